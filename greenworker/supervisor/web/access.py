"""Access control for the HTTP server.

* Without the token, only numbers and names are shown, and only to local clients. ``/livez``, ``/readyz`` and the
  dashboard's HTML, which contains no data, are public.
* Only a POST with the token changes anything. The token is sent in a header that other sites cannot make a browser
  send, never in a cookie, which rules out CSRF.
* Anyone can point a DNS name at 127.0.0.1 (DNS rebinding), so a request without the token must have a local Host
  header.
* ``Authorization`` with another scheme than Bearer is meant for a proxy in front, and is ignored. The dashboard sends
  the token in TOKEN_HEADER, because a browser has only one ``Authorization`` for both.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable
from http import HTTPStatus
from urllib.parse import SplitResult, urlsplit

from greenworker.settings.kinds import SocketAddress
from greenworker.supervisor.web.server import BadRequestError, HttpRequest

PUBLIC_PATHS = ("/", "/favicon.ico", "/livez", "/readyz")
BEARER = "bearer "
TOKEN_HEADER = "x-greenworker-token"
NEEDS_TOKEN = "expected the header Authorization: Bearer TOKEN with the [http] token"


class Access:
    """Authorizes requests. ``find_token`` returns the current token, which a reload may change, or None."""

    def __init__(self, address: SocketAddress, find_token: Callable[[], str | None]) -> None:
        self._address = address
        self._find_token = find_token

    @property
    def has_token(self) -> bool:
        """Whether [http] token is set."""
        return self._find_token() is not None

    def check(self, request: HttpRequest) -> bool:
        """Return whether the request is authenticated. Raise BadRequestError if it is not allowed."""
        is_read = request.method in ("GET", "HEAD")
        if is_read and request.path in PUBLIC_PATHS:
            return False
        token = self._find_token()
        given = _token_of(request)
        if given is not None:
            _check_token(given, token)  # a wrong one is refused even where none is needed, so that its sender notices
        trusted = given is not None
        if not is_read:
            _check_write(request, token, trusted)
        elif not trusted:
            self._check_anonymous_read(request)
        return trusted

    def _check_anonymous_read(self, request: HttpRequest) -> None:
        if not self._address.is_local:
            raise BadRequestError(HTTPStatus.UNAUTHORIZED, NEEDS_TOKEN)
        if self._address.path:
            return
        host = _split_url(f"//{request.headers.get('host', '')}").hostname or ""
        if host not in (self._address.host, "localhost") and not SocketAddress(host).is_local:
            raise BadRequestError(
                HTTPStatus.MISDIRECTED_REQUEST,
                f"without a token, the Host header must be {self._address} or localhost",
            )


def _token_of(request: HttpRequest) -> str | None:
    if TOKEN_HEADER in request.headers:
        return request.headers[TOKEN_HEADER]
    authorization = request.headers.get("authorization", "")
    if authorization.lower().startswith(BEARER):
        return authorization[len(BEARER) :].strip()
    return None


def _check_token(token: str, expected: str | None) -> None:
    """Raise BadRequestError unless ``token`` is the expected one."""
    if not expected:
        raise BadRequestError(HTTPStatus.UNAUTHORIZED, "[http] token is not set: send no token")
    # The server has decoded the header as Latin-1. Its bytes are that, or UTF-8 as from the dashboard and curl.
    readings = token.encode(), token.encode("latin-1", "backslashreplace")
    if not any(hmac.compare_digest(each, expected.encode()) for each in readings):
        raise BadRequestError(HTTPStatus.UNAUTHORIZED, NEEDS_TOKEN)


def _check_write(request: HttpRequest, token: str | None, trusted: bool) -> None:
    if token is None:
        raise BadRequestError(HTTPStatus.FORBIDDEN, "this server is read-only: [http] token is not set")
    if not trusted:
        raise BadRequestError(HTTPStatus.UNAUTHORIZED, NEEDS_TOKEN)
    origin = request.headers.get("origin")
    hosts = [request.headers[name].lower() for name in ("host", "x-forwarded-host") if request.headers.get(name)]
    if origin is not None and _split_url(origin).netloc.lower() not in hosts:
        raise BadRequestError(
            HTTPStatus.FORBIDDEN, "cross-origin requests cannot make changes (a proxy must forward the Host header)"
        )
    if request.headers.get("content-type", "").partition(";")[0].strip().lower() != "application/json":
        raise BadRequestError(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, "expected Content-Type: application/json")


def _split_url(url: str) -> SplitResult:
    try:
        return urlsplit(url)
    except ValueError:  # for example an IPv6 address without its closing bracket
        return SplitResult("", "", "", "", "")
