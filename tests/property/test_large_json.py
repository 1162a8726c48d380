"""JSON in pieces is what the standard library makes of the whole, wherever the pieces end."""

from __future__ import annotations

import json
from collections import OrderedDict
from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from kombu.utils.json import JSONEncoder, object_hook

from greenworker.errors import EncodeError, MalformedMessage
from greenworker.protocol import large_json
from greenworker.protocol.large_json import LARGE_CHARS, estimated_chars
from greenworker.protocol.serialization import JSON, decode, encode

# What looks like the end of a member or of a string, and characters that are escaped, whole and in halves.
texts = st.lists(
    st.sampled_from(["a", "\\", '"', ", ", "}, {", "], [", '", "', "\n", "ä", "😀", "\ud83d", "\ude00", "u", "\\u"]),
    max_size=20,
).map("".join)
scalars = texts | st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False)
values = st.recursive(
    scalars | st.just(datetime(2026, 1, 31, tzinfo=UTC)),
    lambda inner: st.lists(inner, max_size=8) | st.dictionaries(texts | st.just("id"), inner, max_size=6),
    max_leaves=30,
)
piece_chars = st.integers(1, 120)
styles = st.sampled_from([{}, {"separators": (",", ":")}, {"indent": 1}, {"ensure_ascii": False}])
TYPED = json.JSONDecoder(object_hook=object_hook)


def outcome(read: Any, *arguments: Any) -> str:
    try:
        return ascii(read(*arguments))
    except ValueError as exc:
        return type(exc).__name__


@given(values, styles, piece_chars)
@example([{"id": [{"id": 1}, {"id": 2}]}] * 9, {}, 70)
@example({"__type__": "uuid", "__value__": 1, "other": "x" * 50}, {}, 40)
@example("x" * 7 + "😀" * 9, {}, 20)
def test_what_is_read(value: Any, style: dict[str, Any], chars: int) -> None:
    text = JSONEncoder(**style).encode(value)
    assert ascii(large_json.read(text, TYPED, chars)) == ascii(TYPED.decode(text))


@given(values, piece_chars, st.integers(0, 400), st.integers(0, 3), st.sampled_from(["", *',:]}"\\[{ 1e', "\x00"]))
def test_what_is_damaged_is_refused_alike(value: Any, chars: int, at: int, lost: int, added: str) -> None:
    text = json.dumps(value, default=str)
    at %= len(text)
    text = text[:at] + added + text[at + lost :]
    assert outcome(large_json.read, text, TYPED, chars) == outcome(TYPED.decode, text)


@given(values, piece_chars)
@example(OrderedDict({1: "x" * 50, None: (2.5, "y" * 50), "n": list(range(99))}), 40)
def test_what_is_written(value: Any, chars: int) -> None:
    write = JSONEncoder().encode
    assert "".join(large_json.pieces(value, write, chars)) == write(value)


@pytest.mark.parametrize(
    "value",
    [
        "x" * 300_000,
        {"status": "ok", "rows": [{"id": number, "tags": ["a", "b"]} for number in range(10_000)]},
        [[0.25] * 100] * 500,
        dict.fromkeys(map(str, range(20_000)), "text"),
    ],
    ids=["text", "rows", "matrix", "mapping"],
)
def test_usual_shapes_are_known_for_large_and_have_no_large_piece(value: Any) -> None:
    assert 0.5 < estimated_chars(value) / len(json.dumps(value)) < 3
    assert max(map(len, large_json.pieces(value, json.dumps, 10_000))) < 20_000


def test_what_is_wrong_with_a_large_one_is_told() -> None:
    large: list[Any] = ["x" * LARGE_CHARS]
    with pytest.raises(EncodeError, match="type object is not JSON serializable"):
        encode([large, object()], "json")
    with pytest.raises(MalformedMessage, match=f"Expecting ',' delimiter.*char {LARGE_CHARS + 4}"):
        decode(f'["{large[0]}" 1]', JSON, "utf-8", ["json"])
    with pytest.raises(MalformedMessage, match="at most 3 levels"):
        decode(json.dumps([[[large]]]), JSON, "utf-8", ["json"], 3)
    with pytest.raises(MalformedMessage, match="recursion"):
        decode("[" * 2 * LARGE_CHARS, JSON, "utf-8", ["json"])
    large.append(large)
    with pytest.raises(EncodeError, match="Circular reference"):
        encode(large, "json")
