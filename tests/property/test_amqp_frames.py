"""The encoder writes the same bytes as py-amqp, for any message."""

from __future__ import annotations

import struct
from typing import Any

import amqp
import pytest
from hypothesis import given
from hypothesis import strategies as st

from greenworker.broker.amqp.codec import FrameEncoder
from greenworker.broker.delivery import Envelope
from greenworker.errors import EncodeError
from tests.support.broker.amqp_strategies import messages, short

FRAME_MAX = 131_072
CHANNEL = 7


def encode(envelope: Envelope, exchange: str = "", routing_key: str = "q", mandatory: bool = True) -> bytes:
    return FrameEncoder(CHANNEL, FRAME_MAX).publish(envelope, exchange, routing_key, mandatory=mandatory)


def frames_of(data: bytes) -> list[tuple[int, int, bytes]]:
    """Return the type, channel and payload of each frame."""
    frames, at = [], 0
    while at < len(data):
        kind, channel, size = struct.unpack_from(">BHI", data, at)
        assert data[at + 7 + size] == 0xCE
        frames.append((kind, channel, data[at + 7 : at + 7 + size]))
        at += size + 8
    return frames


@given(messages, short, short, st.booleans())
def test_encoder_matches_py_amqp(properties: dict[str, Any], exchange: str, routing_key: str, mandatory: bool) -> None:
    own = dict(properties)
    headers, content_type = own.pop("application_headers", {}), own.pop("content_type", None)
    envelope = Envelope(b"body", content_type, own.pop("content_encoding", None), headers, own)
    method, header, body = frames_of(encode(envelope, exchange, routing_key, mandatory))
    arguments = amqp.serialization.dumps("Bssbb", (0, exchange, routing_key, mandatory, False))
    assert method == (1, CHANNEL, struct.pack(">HH", 60, 40) + arguments)
    stock = amqp.Message(b"body", **{"delivery_mode": 2, "application_headers": headers, **properties})
    assert header == (2, CHANNEL, struct.pack(">HHQ", 60, 0, 4) + stock._serialize_properties())
    assert body == (3, CHANNEL, b"body")


@pytest.mark.parametrize("size", [0, 1, FRAME_MAX - 8, FRAME_MAX - 7, 3 * FRAME_MAX])
def test_a_large_body_takes_several_frames(size: int) -> None:
    body = bytes(range(256)) * (size // 256 + 1)
    frames = frames_of(encode(Envelope(body[:size], None, None, {}, {})))
    assert b"".join(payload for kind, _, payload in frames if kind == 3) == body[:size]
    assert all(len(payload) <= FRAME_MAX - 8 for _, _, payload in frames)
    assert len(frames) == 2 + -(-size // (FRAME_MAX - 8))


def test_text_body_uses_its_content_encoding() -> None:
    assert frames_of(encode(Envelope("é", None, "latin-1", {}, {})))[-1][2] == b"\xe9"
    plain = Envelope("é", None, None, {}, {})
    assert encode(plain) == encode(Envelope("é".encode(), None, "utf-8", {}, {}))


def test_error_names_the_value_that_amqp_cannot_encode() -> None:
    with pytest.raises(EncodeError, match="header 'colour': expected a value that AMQP can represent"):
        encode(Envelope(b"", None, None, {"colour": {1}}, {}))
    with pytest.raises(EncodeError, match="header 'count': expected a value that AMQP can represent"):
        encode(Envelope(b"", None, None, {"count": 2**64}, {}))
    with pytest.raises(EncodeError, match="at most 255 bytes"):
        encode(Envelope(b"", None, None, {"é" * 128: 1}, {}))
    with pytest.raises(EncodeError, match="at most 255 bytes"):
        encode(Envelope(b"", None, None, {}, {}), routing_key="q" * 256)


def test_headers_have_to_fit_into_a_frame() -> None:
    fixed = len(frames_of(encode(Envelope(b"", None, None, {"x": ""}, {})))[1][2])
    largest = FRAME_MAX - 8
    _, header, _ = frames_of(encode(Envelope(b"body", None, None, {"x": "x" * (largest - fixed)}, {})))
    assert len(header[2]) == largest
    for body in (b"", b"body"):
        with pytest.raises(EncodeError, match=f"at most {largest} bytes in total, got {largest + 1}"):
            encode(Envelope(body, None, None, {"x": "x" * (largest - fixed + 1)}, {}))


@pytest.mark.parametrize(
    "value",
    [2**31 - 1, 2**31, 1 - 2**31, -(2**31), True, "\ud800", "é" * 1_000, ("a", ["b", {"c": None}]), "long " * 10_000],
)
def test_header_value_at_a_type_boundary(value: object) -> None:
    _, header, _ = frames_of(encode(Envelope(b"x", None, None, {"x": value, "last": 1}, {})))
    stock = amqp.Message(b"x", delivery_mode=2, application_headers={"x": value, "last": 1})
    assert header[2][12:] == stock._serialize_properties()


def test_deeply_nested_tables() -> None:
    value: dict[str, Any] = {}
    for _ in range(50):
        value = {"in": value}
    _, header, _ = frames_of(encode(Envelope(b"x", None, None, value, {})))
    assert header[2][12:] == amqp.Message(b"x", delivery_mode=2, application_headers=value)._serialize_properties()
