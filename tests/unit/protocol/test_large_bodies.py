"""Bodies that are packed, unpacked or read in many steps: the outcome is that of kombu's single one."""

from __future__ import annotations

import random

import pytest
from kombu import compression as kombus
from kombu.serialization import dumps

from greenworker.errors import MalformedMessage
from greenworker.protocol import compression
from greenworker.protocol.compression import HAS_ZSTD, compress, decompress
from greenworker.protocol.serialization import PACED_BYTES, decode

STEP = 100
BODIES = {
    "empty": b"",
    "random": random.Random(1).randbytes(50 * STEP + 1),
    "zeros, in whole steps": bytes(50 * STEP),
}


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compression, "_STEP_BYTES", STEP // 10)
    monkeypatch.setattr(compression, "_PART_BYTES", STEP)


@pytest.mark.parametrize("name", ["gzip", "bzip2", "lzma", *["zstd"] * HAS_ZSTD])
@pytest.mark.parametrize("body", BODIES.values(), ids=BODIES)
def test_both_ways_with_kombu(name: str, body: bytes) -> None:
    assert kombus.decompress(*compress(body, name)) == body
    assert decompress(*kombus.compress(body, name), len(body)) == body


@pytest.mark.parametrize("name", ["gzip", "bzip2", "lzma"])
def test_what_is_too_large_too_short_or_too_long_is_refused(name: str) -> None:
    for size in range(3 * STEP, 3 * STEP + STEP // 10):  # one of them ends where a step does
        packed, content_type = compress(BODIES["random"][:size], name)
        for body, most, reason in [
            (packed, size - 1, "unpacks to more"),
            (packed[:-1], size, "it ends too early"),
            (packed + b"x", size, "bytes after its end"),
        ]:
            with pytest.raises(MalformedMessage, match=reason):
                decompress(body, content_type, most)


@pytest.mark.parametrize("name", ["pickle", "msgpack", "yaml"])
def test_other_formats_than_json(name: str) -> None:
    value = {"text": "ä" * PACED_BYTES, "bytes": b"\xff" * 3 * PACED_BYTES, "numbers": [1, 2.5, None]}
    content_type, encoding, body = dumps(value, name)
    body = body.encode() if isinstance(body, str) else body
    assert decode(body, content_type, encoding, [name]) == value
    for damaged in [body[:-9] + b"\x00", *[body + b"\x00"] * (name != "pickle")]:
        with pytest.raises(MalformedMessage, match=f"body: expected {content_type}, but"):
            decode(damaged, content_type, encoding, [name])


def test_a_projects_own_unpickler_also_reads_large_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    content_type, encoding, body = dumps(bytes(2 * PACED_BYTES), "pickle")
    monkeypatch.setattr("kombu.serialization.pickle_loads", lambda body: "its own")
    assert decode(body, content_type, encoding, ["pickle"]) == "its own"
