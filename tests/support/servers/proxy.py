"""A TCP proxy between a client and a broker, which can cut, freeze and resume connections."""

from __future__ import annotations

import socket
import struct
import threading
from types import TracebackType

CHUNK_BYTES = 65_536
CONNECT_TIMEOUT = 5.0
CLOSE_TIMEOUT = 5.0
_RESET = struct.pack("ii", 1, 0)  # SO_LINGER on, 0 s: close() sends RST


class Proxy:
    """Forwards ``port`` of 127.0.0.1 (0 picks a free one) to ``target_port`` on the same address."""

    def __init__(self, target_port: int, port: int = 0) -> None:
        self.target_port = target_port  # a change applies to new connections
        self._listener = socket.create_server(("127.0.0.1", port))
        self.port = int(self._listener.getsockname()[1])
        self._flowing = threading.Event()
        self._flowing.set()
        self._lock = threading.Lock()
        self._sockets: set[socket.socket] = set()
        self._refusing = False
        self.accepted = 0  # connections so far
        # Chunks received and forwarded, in both directions. Compare them with an earlier reading.
        self.taken = 0
        self.passed_on = 0
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def __enter__(self) -> Proxy:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, exc: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def freeze(self) -> None:
        """Stop forwarding in both directions. Connections stay open, and new ones are accepted and frozen too."""
        self._flowing.clear()

    def resume(self) -> None:
        """Resume forwarding, starting with the data that arrived while frozen."""
        self._flowing.set()

    def cut(self) -> None:
        """Reset all connections. New ones are still accepted, unless ``refuse`` was called."""
        with self._lock:
            sockets, self._sockets = self._sockets, set()
        for end in sockets:
            _reset(end)

    def refuse(self, refusing: bool = True) -> None:
        """Reset new connections immediately (True), or accept them again (False)."""
        self._refusing = refusing

    def close(self) -> None:
        """Stop listening and cut all connections. Idempotent."""
        try:
            self._listener.shutdown(socket.SHUT_RDWR)  # close() alone would leave accept() waiting
        except OSError:
            return
        self._acceptor.join(CLOSE_TIMEOUT)
        self._listener.close()
        self._flowing.set()
        self.cut()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            self.accepted += 1
            if self._refusing:
                _reset(client)
                continue
            try:
                server = socket.create_connection(("127.0.0.1", self.target_port), timeout=CONNECT_TIMEOUT)
            except OSError:
                _reset(client)
                continue
            server.settimeout(None)
            with self._lock:
                self._sockets |= {client, server}
            for source, sink in ((client, server), (server, client)):
                threading.Thread(target=self._forward, args=(source, sink), daemon=True).start()

    def _forward(self, source: socket.socket, sink: socket.socket) -> None:
        try:
            while chunk := source.recv(CHUNK_BYTES):
                self.taken += 1
                self._flowing.wait()
                sink.sendall(chunk)
                self.passed_on += 1
            sink.shutdown(socket.SHUT_WR)
        except OSError:
            pass  # cut or disconnected: the other direction's thread, or close(), cleans up


def _reset(end: socket.socket) -> None:
    try:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        end.shutdown(socket.SHUT_RD)  # wakes the thread that reads it
    except OSError:
        pass  # the peer closed it first
    end.close()
