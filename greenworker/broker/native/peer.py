"""Unpatched sockets for the native clients."""

import _socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any

TIMEOUT = 5.0  # seconds for each socket operation
CHUNK_BYTES = 65_536


class Peer:
    """The address and TLS settings of a connected socket. Reusing them avoids name lookups, which are green."""

    def __init__(self, sock: Any) -> None:
        self._family = sock.family
        self._address = sock.getpeername()
        self._context = getattr(sock, "context", None)
        self._hostname = getattr(sock, "server_hostname", None)

    @contextmanager
    def connect(self) -> Iterator[_socket.socket]:
        sock = _socket.socket(self._family) if self._context is None else _TlsSocket(self._family)
        try:
            sock.settimeout(TIMEOUT)
            sock.connect(self._address)
            if isinstance(sock, _TlsSocket):
                sock.handshake(self._context, self._hostname)
            yield sock
        finally:
            with closing(sock), suppress(OSError):  # it is not connected
                sock.shutdown(_socket.SHUT_RDWR)  # a task may have forked, and its child would keep it open


class _TlsSocket(_socket.socket):
    """Encrypts through memory buffers, because ``wrap_socket`` would return a green socket."""

    def handshake(self, context: Any, hostname: str | None) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=hostname)
        self._complete(self._tls.do_handshake)

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        return bytes(self._complete(self._tls.read, size))

    def sendall(self, data: Any, flags: int = 0, /) -> None:
        self._complete(self._tls.write, data)
        super().sendall(self._outgoing.read())

    def _complete(self, operation: Callable[..., Any], *args: Any) -> Any:
        while True:
            with suppress(ssl.SSLWantReadError):  # it needs more input
                return operation(*args)
            super().sendall(self._outgoing.read())
            if not self._incoming.write(super().recv(CHUNK_BYTES)):
                self._incoming.write_eof()
