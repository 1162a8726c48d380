"""The host of a URL, for keys such as ``per host of argument url``."""

from __future__ import annotations

import ipaddress
import re
from encodings.idna import nameprep
from urllib.parse import unquote

MAX_HOST_CHARS = 254  # the longest name in DNS, with its trailing dot

# urlsplit takes "example.com:8080" for a scheme, and unlike urllib3 it does not end the host at a backslash.
_URL = re.compile(
    r"\s*+(?:(?:[a-z][a-z0-9+.-]*+:)?//)?+"  # the scheme
    r"(?:[^/?#\\]*@)?+"  # the user and the password
    r"(?:\[(?P<address>[^\]/]++)\]|(?P<name>[^/?#\\:\s]++))"
    r"(?::\d*+)?(?:[/?#\\]|\s*+$)",
    re.IGNORECASE,
)
_NAME = re.compile(r"(?:[a-z0-9_-]{1,63}\.)*[a-z0-9_-]{1,63}")
# Python's codec follows IDNA 2003, which replaces these. Clients follow IDNA 2008, where they make another name.
_KEPT = re.compile("([\u00df\u03c2\u200c\u200d])")
_DOTS = re.compile("[.\u3002\uff0e\uff61]")


def ascii_name(name: str) -> str:
    """Return a host name or a pattern as HTTP clients look it up: in lower-case ASCII, and without a trailing dot."""
    if not name.isascii():
        name = ".".join(map(_ascii_label, _DOTS.split(name)))
    return name.lower().removesuffix(".")


def _ascii_label(label: str) -> str:
    try:
        label = "".join(part if _KEPT.fullmatch(part) else nameprep(part) for part in _KEPT.split(label))
    except UnicodeError:  # no client can call it
        return label
    return label if label.isascii() else f"xn--{label.encode('punycode').decode()}"


def host_of(url: object) -> str | None:
    """Return the host in lower-case ASCII, without a port or a trailing dot. Return None if there is none."""
    if isinstance(url, bytes):
        url = url.decode(errors="replace")
    elif hasattr(url, "scheme") and hasattr(url, "host"):  # the URL classes of pydantic, httpx, yarl and urllib3
        url = str(url)
    found = _URL.match(url) if isinstance(url, str) else None
    if found is None or len(found["address"] or found["name"]) > MAX_HOST_CHARS:
        return None
    try:
        if found["address"]:
            return f"[{ipaddress.IPv6Address(found['address'].partition('%')[0])}]"
        name = ascii_name(unquote(found["name"]))
    except ValueError:  # it is no valid address or name
        return None
    return name if _NAME.fullmatch(name) else None
