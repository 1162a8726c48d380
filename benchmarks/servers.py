"""The slow web server that the Django project's tasks call."""

from __future__ import annotations

import asyncio
import ssl
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import certifi

from tests.support.servers.amqp_certificates import make_certificates

HOST = "127.0.0.1"
BACKLOG = 4_096
RESPONSE_SECONDS = 0.2
STOP_TIMEOUT = 10.0
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
BUSY = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n"


@contextmanager
def slow_server(tls: ssl.SSLContext | None = None) -> Iterator[str]:
    """Yield the URL of a server that answers after RESPONSE_SECONDS."""

    def listen(loop: asyncio.AbstractEventLoop) -> Awaitable[asyncio.Server]:
        return loop.create_server(SlowResponder, HOST, 0, backlog=BACKLOG, ssl=tls)

    with in_thread(listen) as port:
        yield f"https://localhost:{port}/" if tls else f"http://{HOST}:{port}/"


def private_authority(folder: Path) -> tuple[ssl.SSLContext, Path]:
    """Return a server's context, and a CA bundle for its clients: all of certifi's roots, and the server's own."""
    files = make_certificates(folder)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)
    bundle = folder / "bundle.pem"
    bundle.write_bytes(Path(certifi.where()).read_bytes() + files.ca.read_bytes())
    return context, bundle


class SlowResponder(asyncio.Protocol):
    """Answers the one request of a connection. It parses nothing, to leave the processors to the contender."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport)
        asyncio.get_running_loop().call_later(RESPONSE_SECONDS, transport.write, OK)


@contextmanager
def in_thread(listen: Callable[[asyncio.AbstractEventLoop], Awaitable[asyncio.Server]]) -> Iterator[int]:
    """Run the server that ``listen`` makes in a thread, and yield its port."""
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        loop = runner.get_loop()
        with closing(loop.run_until_complete(listen(loop))) as server:
            thread = threading.Thread(target=loop.run_forever, daemon=True)
            thread.start()
            try:
                yield server.sockets[0].getsockname()[1]
            finally:
                loop.call_soon_threadsafe(loop.stop)
                thread.join(STOP_TIMEOUT)
