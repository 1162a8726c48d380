"""Compression and serialization of bodies: compatible with kombu, bounded, and strict about damaged input."""

from __future__ import annotations

import random
from typing import Any

import pytest
from kombu import compression as kombus
from kombu.serialization import dumps

from greenworker.errors import EncodeError, MalformedMessage, SoftTimeLimitExceeded
from greenworker.protocol.compression import HAS_ZSTD, compress, decompress
from greenworker.protocol.serialization import decode, encode

BODIES = {"empty": b"", "random": random.Random(1).randbytes(5_000), "zeros": bytes(3 * 2**20)}


@pytest.mark.parametrize("name", ["gzip", "bzip2", "lzma", *["zstd"] * HAS_ZSTD])
@pytest.mark.parametrize("body", BODIES.values(), ids=BODIES)
def test_compression_interoperates_with_kombu(name: str, body: bytes) -> None:
    assert kombus.decompress(*compress(body, name)) == body
    assert decompress(*kombus.compress(body, name), len(body)) == body


@pytest.mark.parametrize("name", ["gzip", "bzip2", "lzma"])
def test_decompress_rejects_oversized_truncated_and_trailing_data(name: str) -> None:
    size = len(BODIES["random"])
    packed, content_type = compress(BODIES["random"], name)
    for body, max_bytes, reason in [
        (packed, size - 1, "decompresses to more"),
        (packed[:-1], size, "it is truncated"),
        (packed + b"x", size, "trailing data"),
    ]:
        with pytest.raises(MalformedMessage, match=reason):
            decompress(body, content_type, max_bytes)


@pytest.mark.parametrize("name", ["pickle", "msgpack", "yaml"])
def test_non_json_serializers_round_trip_and_reject_damaged_input(name: str) -> None:
    value = {"text": "ä" * 100, "bytes": b"\xff" * 300, "numbers": [1, 2.5, None]}
    content_type, encoding, body = dumps(value, name)
    body = body.encode() if isinstance(body, str) else body
    assert decode(body, content_type, encoding, [name]) == value
    for damaged in [body[:-9] + b"\x00", *[body + b"\x00"] * (name != "pickle")]:
        with pytest.raises(MalformedMessage, match=f"body: expected {content_type}, but"):
            decode(damaged, content_type, encoding, [name])


def test_a_circular_reference_is_reported() -> None:
    value: list[Any] = []
    value.append(value)
    with pytest.raises(EncodeError, match="Circular reference"):
        encode(value, "json")


def time_is_up(*_: object) -> None:
    raise SoftTimeLimitExceeded


class InterruptedWhileEncoded:
    __json__ = __reduce__ = time_is_up  # type: ignore[assignment]


class InterruptedWhileDecoded:
    def __reduce__(self) -> Any:
        return time_is_up, ()


def test_a_soft_time_limit_passes_through_the_codecs() -> None:
    for name in ("json", "pickle"):
        with pytest.raises(SoftTimeLimitExceeded):
            encode(InterruptedWhileEncoded(), name)
    encoded = encode(InterruptedWhileDecoded(), "pickle")
    with pytest.raises(SoftTimeLimitExceeded):
        decode(*encoded, ["pickle"])
