"""Who may see what, and who may change something, over HTTP.

* Without the token there are numbers and names alone, and to this machine alone. ``/livez``, ``/readyz`` and the page,
  which has no data in itself, are for everybody.
* Only a POST with the token changes something. The token comes in a header that no other site can have a browser send,
  and never in a cookie.
* A name that leads to 127.0.0.1 may be anybody's (DNS rebinding), so whoever has no token must ask for a local host.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable
from http import HTTPStatus
from urllib.parse import SplitResult, urlsplit

from greenworker.settings.kinds import Address
from greenworker.supervisor.web.server import BadRequestError, Request

OPEN = ("/", "/favicon.ico", "/livez", "/readyz")
BEARER = "bearer "
NEEDS_TOKEN = "expected the header Authorization: Bearer TOKEN with the [http] token"


class Access:
    """``find_token`` returns the present one, which a reload may change; None if there is none."""

    def __init__(self, address: Address, find_token: Callable[[], str | None]) -> None:
        self._address = address
        self._find_token = find_token

    def check(self, request: Request) -> bool:
        """Whether all may be shown, and changed. Raises BadRequestError if the request is refused."""
        token = self._find_token()
        trusted = _has_token(request, token)
        if request.method not in ("GET", "HEAD"):
            _check_change(request, token, trusted)
        elif not trusted and request.path not in OPEN:
            self._check_reader(request)
        return trusted

    def _check_reader(self, request: Request) -> None:
        if not self._address.is_local:
            raise BadRequestError(HTTPStatus.UNAUTHORIZED, NEEDS_TOKEN)
        if self._address.path:
            return
        host = _place(f"//{request.headers.get('host', '')}").hostname or ""
        if host not in (self._address.host, "localhost") and not Address(host).is_local:
            raise BadRequestError(
                HTTPStatus.MISDIRECTED_REQUEST,
                f"without a token, ask for {self._address} or localhost, not for another host's name",
            )


def _has_token(request: Request, expected: str | None) -> bool:
    given = request.headers.get("authorization", "")
    if not given:
        return False
    token = given[len(BEARER) :].strip() if given[: len(BEARER)].lower() == BEARER else ""
    if expected is not None and hmac.compare_digest(token.encode(), expected.encode()):
        return True
    raise BadRequestError(HTTPStatus.UNAUTHORIZED, NEEDS_TOKEN if expected else "there is no [http] token: ask without")


def _check_change(request: Request, token: str | None, trusted: bool) -> None:
    if token is None:
        raise BadRequestError(HTTPStatus.FORBIDDEN, "nothing can be changed here: [http] token is not set")
    if not trusted:
        raise BadRequestError(HTTPStatus.UNAUTHORIZED, NEEDS_TOKEN)
    origin = request.headers.get("origin")
    hosts = [request.headers[name].lower() for name in ("host", "x-forwarded-host") if request.headers.get(name)]
    if origin is not None and _place(origin).netloc.lower() not in hosts:
        raise BadRequestError(
            HTTPStatus.FORBIDDEN, "another site's page may change nothing here (a proxy must pass on the header Host)"
        )
    if request.headers.get("content-type", "").partition(";")[0].strip().lower() != "application/json":
        raise BadRequestError(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, "expected Content-Type: application/json")


def _place(url: str) -> SplitResult:
    try:
        return urlsplit(url)
    except ValueError:  # such as an IPv6 address without its end
        return SplitResult("", "", "", "", "")
