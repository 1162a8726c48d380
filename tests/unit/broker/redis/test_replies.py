"""Redis replies are parsed correctly however the byte stream is split."""

from __future__ import annotations

import socket
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from redis.exceptions import BusyLoadingError, InvalidResponse, NoScriptError
from redis.exceptions import ConnectionError as RedisConnectionError

from greenworker.broker.redis.connection import ReplyReader

REPLIES = st.recursive(
    st.none() | st.integers() | st.binary(max_size=8) | st.sampled_from([b"\r\n", b"\r", b"$1\r\n"]),
    lambda inner: st.lists(inner, max_size=3),
    max_leaves=6,
)


def written(reply: Any) -> bytes:
    if isinstance(reply, list):
        return b"*%d\r\n" % len(reply) + b"".join(map(written, reply))
    if isinstance(reply, bytes):
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    return b"$-1\r\n" if reply is None else b":%d\r\n" % reply


def coming(data: bytes, at_once: int = 1_000) -> ReplyReader:
    pieces = (data[start : start + at_once] for start in range(0, len(data), at_once))
    return ReplyReader(SimpleNamespace(recv=lambda most: next(pieces, b"")))


@given(st.lists(REPLIES, max_size=3), st.integers(1, 30))
def test_replies_round_trip_in_any_chunk_size(sent: list[Any], at_once: int) -> None:
    replies = coming(b"".join(map(written, sent)), at_once)
    assert [replies.read() for _ in sent] == sent
    with pytest.raises(RedisConnectionError, match="closed"):
        replies.read()


def test_error_reply_is_returned_but_connection_error_is_raised() -> None:
    replies = coming(b"-NOSCRIPT No matching script\r\n+OK\r\n-LOADING Redis is loading\r\n")
    assert isinstance(replies.read(), NoScriptError)
    assert replies.read() == b"OK"
    with pytest.raises(BusyLoadingError):
        replies.read()


@pytest.mark.parametrize(
    "data", [b"HTTP/1.1 400\r\n", b"\r\n", b"$1\r\nab\r\n", b"*1\r\n" * 20, b"x" * 2_000_000], ids=len
)
def test_malformed_reply_raises_invalid_response(data: bytes) -> None:
    with pytest.raises(InvalidResponse, match="expected"):
        coming(data, 100_000).read()


def test_timeout_is_error_only_in_middle_of_reply() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.settimeout(0.02)
        replies = ReplyReader(ours)
        assert not replies.wait_readable(0.0)
        assert not replies.wait_readable(0.001)
        theirs.sendall(b":1\r\n$5\r\nab")
        assert replies.wait_readable(5.0)
        assert replies.read() == 1
        assert replies.wait_readable(0.0)
        with pytest.raises(TimeoutError, match="timed out waiting for Redis"):
            replies.read()
        assert ours.gettimeout() == 0.02
