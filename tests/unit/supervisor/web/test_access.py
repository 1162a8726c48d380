"""HTTP access control: who may read, and who may make changes."""

from __future__ import annotations

import pytest

from greenworker.settings.kinds import SocketAddress
from greenworker.supervisor.web.access import Access
from greenworker.supervisor.web.server import BadRequestError, HttpRequest

TOKEN = "0123456789abcdef"
LOCAL, PUBLIC, UNIX = SocketAddress("127.0.0.1", 9270), SocketAddress("0.0.0.0", 9270), SocketAddress(path="/run/web")
WITH_TOKEN = {"authorization": f"Bearer {TOKEN}"}
BASIC = {"authorization": f"Basic {TOKEN}"}  # meant for a proxy
JSON = {"content-type": "application/json; charset=utf-8"}


def outcome(
    address: SocketAddress, path: str, headers: dict[str, str], method: str = "GET", token: str | None = TOKEN
) -> int:
    """Return 200 for full access, 203 for numbers and names only, or else the error status."""
    request = HttpRequest(method, path, {}, {"host": "127.0.0.1:9270", **headers}, b"{}", "10.0.0.1")
    try:
        return 200 if Access(address, lambda: token).check(request) else 203
    except BadRequestError as exc:
        return exc.status


@pytest.mark.parametrize(
    ("address", "path", "headers", "expected"),
    [
        (LOCAL, "/status", {}, 203),
        (LOCAL, "/status", WITH_TOKEN, 200),
        (LOCAL, "/status", {"authorization": "bearer  0123456789abcdef"}, 200),
        (LOCAL, "/status", {"authorization": f"Bearer {TOKEN}0"}, 401),
        (LOCAL, "/status", BASIC, 203),
        (PUBLIC, "/status", BASIC, 401),
        (PUBLIC, "/status", {**BASIC, "x-greenworker-token": TOKEN}, 200),
        (LOCAL, "/status", {**BASIC, "x-greenworker-token": f"{TOKEN}0"}, 401),
        (PUBLIC, "/livez", BASIC, 203),
        (PUBLIC, "/readyz", {"authorization": "Bearer for-the-proxy"}, 203),
        (LOCAL, "/status", {"authorization": "Bearer \xff"}, 401),
        (LOCAL, "/status", {"host": "localhost:1"}, 203),
        (LOCAL, "/status", {"host": "[::1]:9270"}, 203),
        (LOCAL, "/status", {"host": "rebound.example"}, 421),
        (LOCAL, "/status", {"host": "127.0.0.1.rebound.example"}, 421),
        (LOCAL, "/status", {"host": "["}, 421),
        (LOCAL, "/status", {"host": ""}, 421),
        (LOCAL, "/status", {"host": "workers.example", **WITH_TOKEN}, 200),
        (LOCAL, "/livez", {"host": "10.1.2.3:9270"}, 203),
        (PUBLIC, "/status", {}, 401),
        (PUBLIC, "/metrics", {}, 401),
        (PUBLIC, "/metrics", WITH_TOKEN, 200),
        (PUBLIC, "/readyz", {}, 203),
        (PUBLIC, "/", {}, 203),
        (UNIX, "/status", {"host": "any"}, 203),
    ],
)
def test_read_access_depends_on_address_host_and_token(
    address: SocketAddress, path: str, headers: dict[str, str], expected: int
) -> None:
    assert outcome(address, path, headers) == expected


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ({**WITH_TOKEN, **JSON}, 200),
        ({**WITH_TOKEN, **JSON, "origin": "http://127.0.0.1:9270"}, 200),
        ({**WITH_TOKEN, **JSON, "origin": "https://ops.example", "x-forwarded-host": "ops.example"}, 200),
        ({**WITH_TOKEN, **JSON, "origin": "http://evil.example"}, 403),
        ({**WITH_TOKEN, **JSON, "origin": "http://["}, 403),
        ({**WITH_TOKEN, **JSON, "origin": "null"}, 403),
        ({**WITH_TOKEN, "content-type": "text/plain"}, 415),
        (JSON, 401),
        ({**BASIC, **JSON}, 401),
    ],
)
def test_changes_require_token_json_and_same_origin(headers: dict[str, str], expected: int) -> None:
    for address in LOCAL, UNIX:
        assert outcome(address, "/pause", headers, "POST") == expected


def test_changes_are_forbidden_when_no_token_is_configured() -> None:
    assert outcome(LOCAL, "/pause", JSON, "POST", None) == 403
    assert outcome(LOCAL, "/status", WITH_TOKEN, token=None) == 401


@pytest.mark.parametrize(("last", "encoding"), [("\u201d", "utf-8"), ("\xe9", "utf-8"), ("\xe9", "latin-1")])
def test_a_token_need_not_be_ascii(last: str, encoding: str) -> None:
    headers = {"x-greenworker-token": f"{TOKEN}{last}".encode(encoding).decode("latin-1")}  # as the server reads it
    assert outcome(PUBLIC, "/status", headers, token=TOKEN + last) == 200
    assert outcome(PUBLIC, "/status", headers, token=f"{TOKEN}?") == 401
