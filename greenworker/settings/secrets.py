"""Masks secrets in everything that is displayed or logged.

When it is unclear which part of a value is secret, all of it is hidden. A user who sees too little can check the INI
file, but a password that was displayed has leaked.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

MASK = "***"
HIDDEN = "<hidden>"  # replaces a whole value in an error message

_SCHEME = re.compile(r"[A-Za-z][A-Za-z0-9+.\-]*://")
_USER = re.compile(r"[^/?#@]*")
_PASSWORD = re.compile(
    r"://[^/?@]*:.+@|^rediss?://[^/?:]+@|(pass(word|wd)?|pwd|secret|token|(?<!ssl)key|sig)=.", re.IGNORECASE
)
_HOST_AND_PORT = re.compile(r"(\[[0-9A-Fa-f:.]*(?:%[\w.%-]*)?\]|[^:\[\]]*)(:\d*)?")


def mask_url(url: str) -> str:
    """Return ``url`` with its secrets masked: ``amqp://user:***@host//``.

    This hides the password, a username without a password (``redis://token@host``), all query values, the fragment, and
    a non-numeric port (``amqp://user:password``, where the host was forgotten). Text that is not a URL is hidden
    completely. Passwords may contain any unescaped character, so the user part is assumed to end at the *last* ``@``: a
    malformed URL may be masked too much, but never too little. If a ``?`` precedes that ``@``, the ``@`` could be part
    of a secret in the query, so only the scheme is shown. The alias of Django's database is no secret.
    """
    scheme = _SCHEME.match(url)
    if scheme is None:
        return MASK if url else ""
    user_part, at, rest = url[scheme.end() :].rpartition("@")
    if "?" in user_part:
        return scheme.group() + MASK
    rest, hash_sign, _ = rest.partition("#")
    rest, question_mark, query = rest.partition("?")
    authority, slash, path = rest.partition("/")
    # Not a host but a connection string, such as azureblockblob://AccountKey=..., whose key may contain a slash.
    if "=" in authority:
        return scheme.group() + MASK
    return "".join(
        (
            scheme.group(),
            _mask_user_part(user_part) + at if at else "",
            _mask_authority(authority),
            slash + path,
            question_mark + _mask_query(query) if question_mark else "",
            hash_sign + MASK if hash_sign else "",
        )
    )


def has_password(url: str) -> bool:
    """Return whether a URL visibly contains a secret. ``mask_url`` also hides what only might be one."""
    return _PASSWORD.search(url) is not None


def mask(value: object) -> str:
    """Return a secret value in a form that is safe to display. URLs, also in a list, go through :func:`mask_url`."""
    if value is None:
        return ""
    if isinstance(value, str):
        return mask_url(value)
    if isinstance(value, Iterable):
        return " ".join(mask(item) for item in value)
    return MASK


def _mask_user_part(user_part: str) -> str:
    user, _, password = user_part.partition(":")
    # A username alone may be a token. One that contains /?#@ is really a path or query that includes an "@".
    if not password or not _USER.fullmatch(user):
        return MASK
    return f"{user}:{MASK}"


def _mask_authority(authority: str) -> str:
    """Mask a URL's hosts, which are separated by ``,`` or ``;``. After a ``:``, only digits are shown."""
    hosts = re.split(r"([,;])", authority)
    return "".join(
        host if separator or _HOST_AND_PORT.fullmatch(host) else f"{host.partition(':')[0]}:{MASK}"
        for separator, host in ((index % 2, part) for index, part in enumerate(hosts))
    )


def _mask_query(query: str) -> str:
    return "&".join(
        f"{name}={value if name == 'django_database' and value.isidentifier() else MASK}" if equals else MASK
        for name, equals, value in (part.partition("=") for part in query.split("&"))
        if name or equals
    )
