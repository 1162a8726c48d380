"""Signs of life on a real socket: whole, in order, and never inside what the connection's owner writes."""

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


def test_a_sign_waits_for_nobody_and_is_left_out_while_the_owner_writes(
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


def test_a_sign_that_did_not_fit_comes_once_and_before_anything_else(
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


def test_a_broken_connection_is_the_owners_to_notice(ends: tuple[socket.socket, socket.socket]) -> None:
    ours, theirs = ends
    lifeline = HeartbeatWriter()
    lifeline.attach(ours)
    theirs.close()
    lifeline.send(SIGN)
    with lifeline, pytest.raises(BrokenPipeError):
        ours.sendall(b"<next>")
