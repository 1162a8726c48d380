"""The supervisor's HTTP server with pipelining, idle, non-reading and numerous clients."""

from __future__ import annotations

import json
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from greenworker.errors import SettingsError
from greenworker.settings.kinds import SocketAddress
from greenworker.supervisor.web import server as serving
from greenworker.supervisor.web.server import Certificate, HttpRequest, HttpResponse, HttpServer
from tests.support import speed
from tests.support.polling import wait_until
from tests.support.servers import amqp_certificates

HERE = SocketAddress("127.0.0.1", 0)
LARGE = b"x" * 10_000_000  # larger than any socket buffer


async def answer(request: HttpRequest) -> HttpResponse:
    """Echo the request."""
    if request.path == "/large":
        return HttpResponse(LARGE)
    if request.path == "/fault":
        raise RuntimeError("ours")
    told = [request.method, request.path, dict(request.query), request.body.decode()]
    return HttpResponse(json.dumps(told).encode(), "application/json")


@pytest.fixture
def serve() -> Iterator[Callable[..., HttpServer]]:
    servers: list[HttpServer] = []

    def start(address: SocketAddress = HERE, tls: Callable[[], ssl.SSLContext] | None = None) -> HttpServer:
        servers.append(HttpServer(address, answer, tls))
        servers[-1].start()
        wait_until(lambda: servers[-1].url)
        return servers[-1]

    yield start
    for server in servers:
        server.stop()


def connect(server: HttpServer) -> socket.socket:
    host, port = server.url.partition("://")[2].split(":")
    return socket.create_connection((host, int(port)), timeout=10.0)


def read_all(client: socket.socket) -> bytes:
    text = b""
    while more := client.recv(65_536):
        text += more
    return text


def test_server_handles_valid_oversized_and_malformed_requests(serve: Any, caplog: pytest.LogCaptureFixture) -> None:
    server = serve()
    with httpx.Client(base_url=server.url) as client:
        assert client.get("/a?b=%C3%A9&c=").json() == ["GET", "/a", {"b": "é", "c": ""}, ""]
        assert client.post("/a", content="<b>").json() == ["POST", "/a", {}, "<b>"]
        assert client.head("/a").headers["content-length"] == "22"
        assert client.post("/a", content=b"x" * 70_000).status_code == 413
        assert client.get("/fault").status_code == 500 and "ours" in caplog.text
        assert client.get("/a", headers={"X-Long": "a" * 100_000}).status_code == 431
    with connect(server) as client:
        client.sendall(b"GET /1 HTTP/1.1\r\nHost: a\r\n\r\nGET /2 HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        text = read_all(client)
        assert b"/1" in text and b"/2" in text
    for nonsense in b"\x16\x03\x01\x02\x00\r\n\r\n", b"GET http://[ HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n":
        with connect(server) as client:
            client.sendall(nonsense)
            assert read_all(client).startswith(b"HTTP/1.1 400")


def test_stalled_clients_do_not_lock_out_others(serve: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serving, "MAX_CONNECTIONS", 10)
    server = serve()
    greedy = [connect(server) for _ in range(30)]
    for place, client in enumerate(greedy):
        client.sendall(b"GET /large HTTP/1.1\r\nHost: a\r\n\r\n" if place % 2 else b"GET / HT")
    assert httpx.get(server.url).status_code == 200
    wait_until(lambda: len(server._connections) <= 10)
    for client in greedy:
        client.close()


def test_pipelining_client_does_not_starve_others() -> None:
    answered: list[str] = []
    go_on = threading.Event()

    async def noting(request: HttpRequest) -> HttpResponse:
        answered.append(request.path)
        if request.path == "/hold":
            assert go_on.wait(10.0)  # blocks the server's thread until both clients have sent
        return HttpResponse(b"ok")

    server = HttpServer(HERE, noting)
    server.start()
    try:
        wait_until(lambda: server.url)
        with connect(server) as hurried, connect(server) as other:
            wait_until(lambda: len(server._connections) == 2)
            hurried.sendall(b"GET /hold HTTP/1.1\r\nHost: a\r\n\r\n" + b"GET /more HTTP/1.1\r\nHost: a\r\n\r\n" * 100)
            wait_until(lambda: answered)
            other.sendall(b"GET /other HTTP/1.1\r\nHost: a\r\n\r\n")
            go_on.set()
            wait_until(lambda: len(answered) == 102)
    finally:
        server.stop()
    assert answered.index("/other") < 20


def test_slow_client_is_disconnected_after_timeout(serve: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serving, "REQUEST_TIMEOUT", 0.2)
    monkeypatch.setattr(serving, "IDLE_TIMEOUT", 0.2)
    server = serve()
    for begun in b"", b"GET / HT", b"GET /large HTTP/1.1\r\nHost: a\r\n\r\n":
        with connect(server) as client:
            client.sendall(begun)
            wait_until(lambda: server._connections)
            wait_until(lambda: not server._connections)


def test_tls_serves_requests_and_reloads_certificate(serve: Any, tmp_path: Path) -> None:
    if missing := amqp_certificates.missing():
        pytest.skip(missing)
    files = amqp_certificates.make_certificates(tmp_path)
    server = serve(tls=Certificate(str(files.certificate), str(files.key)).context)
    trusting = ssl.create_default_context(cafile=files.ca)
    with connect(server):  # never begins the handshake
        assert httpx.get(server.url, verify=trusting).status_code == 200
    with connect(server) as client:
        client.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert b"HTTP/1.1 200" not in read_all(client)
    files.certificate.write_text("half of it")
    assert httpx.get(server.url, verify=trusting).status_code == 200
    renewed = amqp_certificates.make_certificates(tmp_path, "another authority")
    assert httpx.get(server.url, verify=ssl.create_default_context(cafile=renewed.ca)).status_code == 200


def test_invalid_certificate_is_rejected_at_startup(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match=r"expected a certificate and its key in .*none\.pem"):
        Certificate(str(tmp_path / "none.pem"), None)


def test_a_unix_socket_is_taken_over_only_if_nobody_listens(
    serve: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(serving, "BIND_INTERVAL", 0.05)
    address = SocketAddress(path=str(tmp_path / "web"))
    with socket.socket(socket.AF_UNIX) as killed:
        killed.bind(address.path)
    first = serve(address)
    assert Path(address.path).stat().st_mode & 0o777 == 0o660
    second = HttpServer(address, answer)
    second.start()
    wait_until(lambda: "Address already in use" in caplog.text)
    with httpx.Client(transport=httpx.HTTPTransport(uds=address.path)) as client:
        assert client.get("http://any/").status_code == 200
    first.stop()
    wait_until(lambda: second.url)
    second.stop()
    assert not Path(address.path).exists()


def test_an_ordinary_file_at_the_sockets_path_is_never_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(serving, "BIND_INTERVAL", 0.05)
    path = tmp_path / "web"
    path.write_text("there before")
    server = HttpServer(SocketAddress(path=str(path)), answer)
    server.start()
    try:
        wait_until(lambda: server.url or "found another file" in caplog.text)
        assert path.read_text() == "there before"
        path.unlink()
        wait_until(lambda: server.url)
        path.unlink()
        path.write_text("put there later")
    finally:
        server.stop()
    assert path.read_text() == "put there later"


def test_cpu_time_per_request_is_low(serve: Any) -> None:
    server = serve()
    with connect(server) as client:
        request = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
        client.sendall(request)
        size = len(client.recv(65_536))
        began = time.process_time()
        for _ in range(20):
            client.sendall(request * 100)
            left = 100 * size
            while left:
                left -= len(client.recv(left))
        speed.at_most((time.process_time() - began) / 2_000, 0.005, "CPU seconds a request, of client and server")
