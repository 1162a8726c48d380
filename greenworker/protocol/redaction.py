"""Keeps secrets out of the texts of a task's arguments and errors. The arguments themselves never change."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import islice, takewhile
from operator import eq
from typing import Any
from urllib.parse import quote, quote_plus

from greenworker.base.frozen import DICTS
from greenworker.protocol.display import MAX_REPR_CHARS, bounded_repr, shorten
from greenworker.protocol.tracebacks import MAX_TRACEBACK_CHARS

MASK = "'***'"
MIN_SECRET_CHARS = 6  # a shorter value is not looked for in errors, because it would match ordinary words and numbers
CUT_SECRET_CHARS = 20  # of a secret's beginning, by which it is recognized if its end is missing
MAX_VALUES = 10_000  # of a call, that are searched for secrets
MIN_CUT_CHARS = 900  # a shorter text was not cut off by its sender's default limit
_ENDINGS = (
    r"(?:pass(?:word|wd|phrase)|secret|token|(?:api|access|private|secret)[_-]?key|authorization|credentials?)\d?"
)
_SECRET_NAME = re.compile(_ENDINGS + "$", re.IGNORECASE)
_SECRET_LABEL = re.compile(_ENDINGS + r"""(?:['"]: ?|=(?=b?['"]))""", re.IGNORECASE)
# A string, which may have been cut off, or one character. Celery escapes no backslash, so not every quote ends one.
_TOKEN = re.compile(r"""'(?:\\+.|.)*?(?:'(?=[,:)\]}])|\Z)|"(?:\\.|[^"])*"?|.""", re.DOTALL)
_URL_PASSWORD = re.compile(r"""(://[^\s/:@'"]*:(?!\d*/)|://(?=[^\s/:?'"]+@))[^\s'"]{1,2048}@""")
# In the query of a URL, or in a connection string such as "host=db password=x"
_SECRET_PARAMETER = re.compile(
    rf"""((?:[?&](?:key|sig|signature)|(?:[?&;]|(?<=[^\s,]) )[\w-]{{0,40}}?(?:pwd|{_ENDINGS}))=)[^\s&;'"]+""",
    re.IGNORECASE,
)
_POSSIBLE_END = re.compile(r"\\'[,:)\]}]")  # of one of Celery's strings
_RETRY_ARGUMENTS = re.compile(r"(Can\\*'t retry \S+\]) .*")
_NOTATION = re.compile(r"\\[nrt]|\W")  # a tuple arrives as a list, and Celery quotes and escapes in its own way


def _long_repr(value: Any) -> str:
    return bounded_repr(value, 4 * MAX_REPR_CHARS)


def is_redacted(text: str | None, value: Any, describe: Callable[[Any], str] = _long_repr) -> bool:
    """Return whether ``text`` differs from what a sender writes for ``value`` by default. No header tells."""
    if text is None:
        return False
    given, default = _NOTATION.sub("", text), _NOTATION.sub("", describe(value))
    return not default.startswith(given) if len(text) >= MIN_CUT_CHARS else given != default


def secrets_in(value: Any, *, is_secret: bool = False) -> Iterator[str]:
    """Yield the strings and integers under keys such as ``password``, at any depth, or all if it ``is_secret``."""
    found = [(value, is_secret)]
    for each, is_hidden in found:  # which grows meanwhile
        room = MAX_VALUES - len(found)
        if isinstance(each, DICTS):
            items = list(islice(each.items(), room))
            found += [(item, is_hidden or is_secret_name(key)) for key, item in items]
        elif isinstance(each, list | tuple):
            found += [(item, is_hidden) for item in each[:room]]
        elif is_hidden and isinstance(each, str | int):
            yield each if isinstance(each, str) else bounded_repr(each)


def is_secret_name(name: object) -> bool:
    """Return whether an argument, key or header has a name such as ``password``."""
    return isinstance(name, str) and _SECRET_NAME.search(name) is not None


def mask_error(text: str, secrets: Collection[str] = ()) -> str:
    """Mask an error's message or traceback like ``mask_secrets``, and wherever it repeats one of ``secrets``.

    A MaxRetriesExceededError repeats all arguments, even if the sender has hidden them, so those are removed.
    """
    text = _RETRY_ARGUMENTS.sub(r"\1", shorten(text, MAX_TRACEBACK_CHARS))
    for secret in sorted(secrets, key=len, reverse=True):
        if len(secret) >= MIN_SECRET_CHARS:
            text = _mask_secret(text, secret)
    if _SECRET_LABEL.search(text):  # by line, so that an unmatched quote does not hide the rest of a traceback
        text = "\n".join(map(_mask_labelled, text.split("\n")))
    return _mask_urls(text)


def _mask_secret(text: str, secret: str) -> str:
    """Mask a secret as it is, as Python, JSON or a URL escapes it, and where a message has cut it off."""
    secret = secret[: max(len(text), CUT_SECRET_CHARS) + 1]  # the text cannot have more, and escaping is slow
    data = secret.encode(errors="backslashreplace")
    escaped = repr(secret)[1:-1], repr(data)[2:-1], json.dumps(secret)[1:-1], quote(data), quote_plus(data)
    for form in dict.fromkeys([secret, *escaped]):
        text = text.replace(form, "***")
        if len(form) > CUT_SECRET_CHARS:
            before, *parts = text.split(form[:CUT_SECRET_CHARS])
            rest = form[CUT_SECRET_CHARS:]
            text = "***".join([before, *(part[_common_length(rest, part) :] for part in parts)])
    return text


def _common_length(first: str, second: str) -> int:
    """Return how many characters both texts have in common at their start."""
    return sum(takewhile(bool, map(eq, first, second)))


def with_masked_errors(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Mask the errors in a record or an event, which Celery or the last release may have written."""
    keys = [key for key in ("exception", "error", "traceback") if isinstance(fields.get(key), str)]
    return {**fields, **{key: mask_error(fields[key]) for key in keys}}


def mask_secrets(text: str, parameters: Sequence[str] = ()) -> str:
    """Mask the values with names such as ``password``, and the passwords in URLs.

    ``parameters`` name the values in the text's leading tuple.
    This edits the text, because a new one made from the arguments would show what the sender has hidden.
    """
    secret = [index for index, name in enumerate(parameters) if is_secret_name(name)]
    if secret and text.startswith(("(", "[")):
        text = _mask_positions(text, secret)
    return _mask_urls(_mask_labelled(text))


def _mask_labelled(text: str) -> str:
    pieces, start = [], 0
    while label := _SECRET_LABEL.search(text, start):
        end = _value_end(text, label.end())
        pieces += [text[start : label.end()], MASK if end > label.end() else ""]
        start = end
    return "".join([*pieces, text[start:]])


def _mask_urls(text: str) -> str:
    text = _URL_PASSWORD.sub(r"\1***@", text)
    return _SECRET_PARAMETER.sub(r"\1***", text) if "=" in text else text


def _mask_positions(text: str, positions: Sequence[int]) -> str:
    start = 1
    for index in range(max(positions) + 1):
        end = _value_end(text, start)
        if _POSSIBLE_END.search(text, start, end):  # the later positions are unknown
            return text[:start] + "..."
        if index in positions and end > start:
            text = text[:start] + MASK + text[end:]
            end = start + len(MASK)
        if not text.startswith(",", end):
            break
        start = end + (2 if text.startswith(", ", end) else 1)
    return text


def _value_end(text: str, start: int) -> int:
    depth = 0
    for token in _TOKEN.finditer(text, start):
        if depth == 0 and token[0] in ",)]}":
            return token.start()
        if token[0] in "([{":
            depth += 1
        elif token[0] in ")]}":
            depth -= 1
    return len(text)
