"""The chunked AMQP reader yields the same deliveries and methods however the byte stream is split."""

from __future__ import annotations

import contextlib
import errno
import struct
from collections.abc import Iterator
from typing import Any

import pytest
from amqp.exceptions import UnexpectedFrame
from hypothesis import given
from hypothesis import strategies as st

from greenworker.broker.amqp.connection import AmqpConnection

CONSUMER = b"tag"


def frame(kind: int, channel: int, payload: bytes) -> bytes:
    return struct.pack(">BHI", kind, channel, len(payload)) + payload + b"\xce"


def message(channel: int, tag: int, body: bytes, consumer: bytes = CONSUMER, split_at: int = 1000) -> bytes:
    """Return basic.deliver, a header without properties, and the body in frames of ``split_at`` bytes."""
    method = struct.pack(">HHB", 60, 60, len(consumer)) + consumer + struct.pack(">QB", tag, tag % 2)
    route = b"\x01x\x03key"
    header = struct.pack(">HHQH", 60, 0, len(body), 0)
    pieces = [body[at : at + split_at] for at in range(0, len(body), split_at)]
    return b"".join(
        [frame(1, channel, method + route), frame(2, channel, header), *(frame(3, channel, piece) for piece in pieces)]
    )


class Chunks:
    """A fake py-amqp transport that returns the given chunks and then times out."""

    connected = True

    def __init__(self, pieces: list[bytes]) -> None:
        self._pieces = pieces
        self.sock = self

    def recv(self, size: int) -> bytes:
        if not self._pieces:
            raise TimeoutError("timed out")
        return self._pieces.pop(0)

    @contextlib.contextmanager
    def having_timeout(self, timeout: float | None) -> Iterator[None]:
        yield


class Recorder:
    """Feeds chunks to a connection and records what it parses."""

    def __init__(self, pieces: list[bytes]) -> None:
        self.delivered: list[tuple[Any, ...]] = []
        self.methods: list[tuple[int, int, bytes]] = []
        self.connection = AmqpConnection("nowhere")
        self.connection.transport = Chunks(pieces)
        self.connection.on_inbound_frame = self._on_frame
        for channel in (1, 2):
            self.connection.sinks[channel, CONSUMER] = lambda *what, channel=channel: self.delivered.append(
                (channel, *what)
            )

    def _on_frame(self, frame: tuple[int, int, bytes]) -> bool:
        self.methods.append(frame)
        return frame[0] == 1

    def read_all(self) -> None:
        while True:
            try:
                self.connection.drain_events(timeout=0.01)
            except TimeoutError:
                return


bodies = st.binary(max_size=40)
events = st.lists(
    st.one_of(
        st.tuples(st.just("deliver"), st.integers(1, 2), bodies),
        st.tuples(st.just("method"), st.integers(0, 2), bodies),
        st.tuples(st.just("heartbeat"), st.just(0), st.just(b"")),
    ),
    max_size=12,
)


@given(events, st.data())
def test_parsing_is_independent_of_chunk_boundaries(events: list[tuple[str, int, bytes]], data: st.DataObject) -> None:
    stream, deliveries, methods = b"", [], []
    for tag, (kind, channel, payload) in enumerate(events, 1):
        if kind == "deliver":
            stream += message(channel, tag, payload, split_at=data.draw(st.integers(1, 50)))
            deliveries.append((channel, tag, tag % 2 == 1, b"\x01x\x03key", b"\0\0", payload))
        elif kind == "method":
            stream += frame(1, channel, b"\0\x0a\0\x0a" + payload)
            methods.append((1, channel, b"\0\x0a\0\x0a" + payload))
        else:
            stream += frame(8, 0, b"")
            methods.append((8, 0, b""))
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=20)))
    pieces = [stream[left:right] for left, right in zip([0, *cuts], [*cuts, len(stream)], strict=True)]
    recorder = Recorder([piece for piece in pieces if piece])
    recorder.read_all()
    assert recorder.delivered == deliveries
    assert recorder.methods == methods
    assert not recorder.connection.buffered


@given(st.lists(st.tuples(st.integers(1, 2), bodies), min_size=1, max_size=3), st.data())
def test_corrupt_input_does_not_cost_the_messages_before_it(
    messages: list[tuple[int, bytes]], data: st.DataObject
) -> None:
    stream = bytearray(b"".join(message(channel, tag, body) for tag, (channel, body) in enumerate(messages, 2)))
    for _ in range(data.draw(st.integers(1, 3))):
        stream[data.draw(st.integers(0, len(stream) - 1))] = data.draw(st.integers(0, 255))
    recorder = Recorder([message(1, 1, b"intact") + stream])
    with contextlib.suppress(UnexpectedFrame):  # any other error fails the test
        recorder.read_all()
    assert recorder.delivered[0][-1] == b"intact"


def test_drain_events_returns_after_each_non_delivery_method() -> None:
    """py-amqp's ``wait`` checks for its reply after each method."""
    recorder = Recorder([frame(1, 1, b"\0\x0a\0\x0a1") + message(1, 1, b"x") + frame(1, 1, b"\0\x0a\0\x0a2")])
    recorder.connection.drain_events(timeout=1)
    assert (len(recorder.methods), len(recorder.delivered)) == (1, 0)
    assert recorder.connection.buffered
    recorder.connection.drain_events(timeout=1)
    assert (len(recorder.methods), len(recorder.delivered)) == (2, 1)


@pytest.mark.parametrize("rest", [frame(8, 0, b""), message(1, 1, b"body")[:-3]], ids=["heartbeat", "partial_delivery"])
def test_buffered_frames_do_not_cause_a_blocking_read(rest: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    """The loop has not polled the socket then, and a read has no timeout."""
    recorder = Recorder([frame(1, 1, b"\0\x0a\0\x0areply") + rest])
    recorder.connection.drain_events(timeout=1)
    assert recorder.connection.buffered
    monkeypatch.setattr(recorder.connection.transport, "recv", lambda size: pytest.fail("it read the socket"))
    recorder.connection.read_ready()
    assert not recorder.connection.buffered


def test_deliveries_for_other_consumers_go_to_py_amqp() -> None:
    stream = message(1, 1, b"body", consumer=b"pidbox")
    recorder = Recorder([stream])
    recorder.read_all()
    assert recorder.delivered == []
    assert [kind for kind, _, _ in recorder.methods] == [1, 2, 3]


def test_reentrant_read_from_sink_loses_no_frames() -> None:
    """A delivery handler may wait for a reply, which reads further frames reentrantly."""
    stream = message(1, 1, b"first") + frame(1, 1, b"\0\x0a\0\x0areply") + message(1, 2, b"second")
    recorder = Recorder([stream[:-3], stream[-3:]])
    seen: list[int] = []

    def sink(tag: int, *rest: object) -> None:
        seen.append(tag)
        if tag == 1:
            recorder.connection.drain_events(timeout=1)

    recorder.connection.sinks[1, CONSUMER] = sink
    recorder.read_all()
    assert seen == [1, 2]
    assert len(recorder.methods) == 1


def test_etimedout_is_connection_error_not_read_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    def recv(size: int) -> bytes:
        raise TimeoutError(errno.ETIMEDOUT, "Connection timed out")

    recorder = Recorder([])
    monkeypatch.setattr(recorder.connection.transport, "recv", recv)
    with pytest.raises(ConnectionError, match="network"):
        recorder.connection.read_ready()


@pytest.mark.parametrize(
    ("stream", "expected"),
    [
        (struct.pack(">BHI", 1, 0, 4) + b"abcd\x00", "frame end"),
        (b"HTTP/1.1 400 Bad Request\r\n", "frame of at most"),
        (message(1, 1, b"body")[:30] + frame(1, 1, b"\0\x0a\0\x0a"), "content frame"),
    ],
)
def test_invalid_frames_raise_unexpected_frame(stream: bytes, expected: str) -> None:
    if expected == "content frame":
        method_end = message(1, 1, b"body").index(b"\xce") + 1
        stream = message(1, 1, b"body")[:method_end] + frame(1, 1, b"\0\x0a\0\x0a")
    recorder = Recorder([stream])
    with pytest.raises(UnexpectedFrame, match=expected):
        recorder.read_all()
