"""The connection between the gate of a child process and its worker's arbiter. Each packet is one message in JSON."""

from __future__ import annotations

import json
import posix
import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from operator import call
from typing import Any

from greenworker.base.readable import wait_readable
from greenworker.broker.limits.calls.gate import CallGate
from greenworker.broker.limits.calls.rules import HostRules

MAX_PACKET_BYTES = 65_536
MAX_GRANTS = 1_000  # in one packet


def child_gate(rules: HostRules, descriptor: int) -> CallGate:
    """Return the gate of this child process, and start the thread that receives its grants."""
    connection = socket.socket(fileno=descriptor)
    connection.setblocking(True)

    def send(message: tuple[Any, ...]) -> None:
        with suppress(ConnectionError):  # the worker is gone, which ``receive`` notices
            connection.send(json.dumps(message).encode())

    def receive() -> None:
        with suppress(ConnectionError):
            while True:
                if wait_readable([connection], gate.poll_interval):
                    if not (packet := connection.recv(MAX_PACKET_BYTES)):
                        break
                    for number in json.loads(packet):
                        gate.on_granted(number)
                gate.report_unread()
        gate.close()

    gate = CallGate(rules, send, call)
    threading.Thread(target=receive, name="host-limits", daemon=True).start()
    return gate


class ChildLink:
    """The worker's end, which never blocks. ``theirs`` is for the child, and the caller closes it."""

    def __init__(self) -> None:
        self._socket, self.theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.setblocking(False)
        self.unsent: list[int] = []  # the numbers of the calls that may go ahead

    def fileno(self) -> int:
        return self._socket.fileno()

    def receive(self) -> Iterator[list[Any]]:
        """Yield the messages that have arrived. Raise EOFError if the child is gone."""
        try:
            while packet := posix.read(self.fileno(), MAX_PACKET_BYTES):
                yield json.loads(packet)
        except BlockingIOError:
            return
        except ConnectionError:
            pass
        raise EOFError

    def flush(self) -> None:
        """Send as much of ``unsent`` as the child takes."""
        with suppress(BlockingIOError, ConnectionError):  # it is busy in C code, or gone
            while self.unsent:
                posix.write(self.fileno(), json.dumps(self.unsent[:MAX_GRANTS]).encode())
                del self.unsent[:MAX_GRANTS]

    def close(self) -> None:
        self._socket.close()
