"""What the Django projects' tasks call: a slow web server, and a proxy that makes the database distant."""

from __future__ import annotations

import asyncio
import math
import ssl
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import certifi

from tests.support.servers.amqp_certificates import make_certificates

HOST = "127.0.0.1"
BACKLOG = 4_096
RESPONSE_SECONDS = 0.2
STOP_TIMEOUT = 10.0
CHUNK_BYTES = 65_536
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
BUSY = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n"


@contextmanager
def slow_server(capacity: float = math.inf, tls: ssl.SSLContext | None = None) -> Iterator[str]:
    """Yield the URL of a server that answers after RESPONSE_SECONDS, and with 503 beyond ``capacity`` calls at once."""
    serving: set[SlowResponder] = set()

    def listen(loop: asyncio.AbstractEventLoop) -> Awaitable[asyncio.Server]:
        return loop.create_server(lambda: SlowResponder(serving, capacity), HOST, 0, backlog=BACKLOG, ssl=tls)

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

    def __init__(self, serving: set[SlowResponder], capacity: float) -> None:
        self._serving = serving
        self._capacity = capacity

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport)
        if len(self._serving) >= self._capacity:
            transport.write(BUSY)
        else:
            self._serving.add(self)
            asyncio.get_running_loop().call_later(RESPONSE_SECONDS, self._answer, transport)

    def _answer(self, transport: asyncio.WriteTransport) -> None:
        self._serving.remove(self)
        transport.write(OK)


@contextmanager
def distant(port: int, delay: float) -> Iterator[int]:
    """Yield a port that leads to ``port``, and adds ``delay`` to each round trip."""

    async def connect(client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.CancelledError):  # the proxy stops; Python 3.11 would log that as an error
            reader, writer = await asyncio.open_connection(HOST, port)
            await asyncio.gather(_forward(client_reader, writer, delay), _forward(reader, client_writer, 0))

    with in_thread(lambda loop: asyncio.start_server(connect, HOST, 0, backlog=BACKLOG)) as proxy_port:
        yield proxy_port


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay: float) -> None:
    with closing(writer), suppress(ConnectionError):  # the worker is killed at the end of a round
        while chunk := await reader.read(CHUNK_BYTES):
            await asyncio.sleep(delay)
            writer.write(chunk)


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
