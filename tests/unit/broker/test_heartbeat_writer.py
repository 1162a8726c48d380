"""Heartbeats on a real socket: complete, in order, and never interleaved with the connection owner's writes."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator

import pytest

from greenworker.broker.heartbeat_writer import HeartbeatWriter

SIGN = b"[sign]"


@pytest.fixture
def ends() -> Iterator[tuple[socket.socket, socket.socket]]:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        theirs.settimeout(5.0)
        yield ours, theirs


def read(sock: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        data += sock.recv(count - len(data))
    return data


def test_heartbeat_is_skipped_without_blocking_while_owner_writes(
    ends: tuple[socket.socket, socket.socket],
) -> None:
    ours, theirs = ends
    lifeline = HeartbeatWriter()
    lifeline.send(SIGN)  # not connected yet
    lifeline.attach(ours)
    with lifeline:
        ours.sendall(b"<first ")
        thread = threading.Thread(target=lifeline.send, args=(SIGN,))
        thread.start()
        thread.join(5.0)
        assert not thread.is_alive(), "it waits for the owner"
        ours.sendall(b"half>")
    lifeline.send(SIGN)
    assert read(theirs, 18) == b"<first half>" + SIGN
    lifeline.detach()
    lifeline.send(SIGN)
    ours.sendall(b"end")
    assert read(theirs, 3) == b"end"


def test_heartbeat_pending_on_full_socket_is_sent_once_before_next_write(
    ends: tuple[socket.socket, socket.socket],
) -> None:
    ours, theirs = ends
    lifeline = HeartbeatWriter()
    lifeline.attach(ours)
    filled = 0
    with pytest.raises(BlockingIOError):
        while True:
            filled += ours.send(b"." * 1024)
    lifeline.send(SIGN)
    lifeline.send(SIGN)
    read(theirs, filled)
    with lifeline:
        ours.sendall(b"<next>")
    assert read(theirs, 12) == SIGN + b"<next>"


def test_broken_connection_raises_in_owner_not_in_heartbeat(ends: tuple[socket.socket, socket.socket]) -> None:
    ours, theirs = ends
    lifeline = HeartbeatWriter()
    lifeline.attach(ours)
    theirs.close()
    lifeline.send(SIGN)
    with lifeline, pytest.raises(BrokenPipeError):
        ours.sendall(b"<next>")
