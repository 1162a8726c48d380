"""Many HTTPS hosts on loopback addresses, which keep their connections open, and of which some may be broken."""

from __future__ import annotations

import asyncio
import re
import ssl
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import certifi

from benchmarks.servers import BACKLOG, BUSY, OK, in_thread
from tests.support.servers.amqp_certificates import COMMAND_TIMEOUT, Certificates, make_certificates

FIRST_ADDRESS = IPv4Address("127.1.0.1")
HOSTS_OF_A_CERTIFICATE = 20  # with all names in one certificate, each handshake would cost the client more
HEALTHY, UNAVAILABLE, REFUSING, HANGING = "healthy", "unavailable", "refusing", "hanging"
ALL_HEALTHY = (HEALTHY,)
A_SEVENTH_BROKEN = tuple(kind for broken in (UNAVAILABLE, REFUSING, HANGING) for kind in (*[HEALTHY] * 6, broken))


class Hosts:
    """``count`` hosts, whose kinds repeat as in ``kinds``. A healthy one answers after ``delay`` seconds.

    ``bundle`` is the CA file for clients: all of certifi's roots, and the hosts' own.
    """

    def __init__(self, folder: Path, count: int, kinds: Sequence[str], delay: float) -> None:
        self.delay = delay
        self.urls: list[str] = []
        self.requests = 0  # written by the server's thread, and read by the benchmark's
        self._count = count
        self._kinds = kinds
        self._cleanups: list[asyncio.Task[None]] = []  # a loop does not keep its tasks alive
        self._files = make_certificates(folder)
        self.bundle = folder / "bundle.pem"
        self.bundle.write_bytes(Path(certifi.where()).read_bytes() + self._files.ca.read_bytes())

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Serve in a thread, and fill ``urls``."""
        with ExitStack() as servers, in_thread(partial(self._listen, servers)):
            yield

    async def _listen(self, servers: ExitStack, loop: asyncio.AbstractEventLoop) -> asyncio.Server:
        addresses = [str(FIRST_ADDRESS + number) for number in range(self._count)]
        for number, address in enumerate(addresses):
            if number % HOSTS_OF_A_CERTIFICATE == 0:
                context = _context(self._files, addresses[number : number + HOSTS_OF_A_CERTIFICATE])
            kind = self._kinds[number % len(self._kinds)]
            server = await loop.create_server(
                partial(Responder, self, kind), address, 0, backlog=BACKLOG, ssl=context, start_serving=kind != REFUSING
            )
            servers.enter_context(closing(server))
            self._cleanups.append(loop.create_task(_abort_clients_at_exit(server)))
            self.urls.append(f"https://{address}:{server.sockets[0].getsockname()[1]}/hook")
        return server


async def _abort_clients_at_exit(server: asyncio.Server) -> None:
    """From Python 3.13 on, a connection that outlives its server prints a traceback when it is freed."""
    try:
        await asyncio.Event().wait()
    finally:
        if sys.version_info >= (3, 13):
            server.abort_clients()
            await asyncio.sleep(0)


class Responder(asyncio.Protocol):
    """Answers each request of a connection, once its whole body has arrived."""

    def __init__(self, hosts: Hosts, kind: str) -> None:
        self._hosts = hosts
        self._kind = kind
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport)
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._received += data
        head, _, body = self._received.partition(b"\r\n\r\n")
        length = re.search(rb"(?i)content-length: (\d+)", head)
        if length is None or len(body) < int(length[1]):
            return
        self._received = b""
        self._hosts.requests += 1
        if self._kind != HANGING:
            asyncio.get_running_loop().call_later(self._hosts.delay, self._answer)

    def _answer(self) -> None:
        if not self._transport.is_closing():
            self._transport.write(OK if self._kind == HEALTHY else BUSY)


def _context(files: Certificates, addresses: Sequence[str]) -> ssl.SSLContext:
    """Return a server's context, with a new certificate for ``addresses``."""
    certificate = files.ca.with_name(f"{addresses[0]}.pem")
    names = ", ".join(f"IP:{address}" for address in addresses)
    command: list[str | Path] = ["openssl", "req", "-x509", "-key", files.key, "-subj", "/CN=host", "-out", certificate]
    command += ["-CA", files.ca, "-CAkey", files.ca.with_suffix(".key")]
    command += ["-addext", f"subjectAltName = {names}", "-addext", "basicConstraints = CA:FALSE"]
    subprocess.run(command, capture_output=True, timeout=COMMAND_TIMEOUT, check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, files.key)
    return context
