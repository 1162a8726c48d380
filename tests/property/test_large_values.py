"""What is read or written in pieces is what the library makes of the whole, wherever the pieces end."""

from __future__ import annotations

import json
from collections import OrderedDict
from datetime import UTC, datetime
from typing import Any

import msgpack
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from kombu.serialization import dumps, loads, registry
from kombu.utils.json import JSONEncoder, object_hook

from greenworker.errors import EncodeError, MalformedMessage
from greenworker.protocol import large_json, large_values, serialization
from greenworker.protocol.large_formats import PACED_BYTES, msgpack_pieces
from greenworker.protocol.large_values import LARGE_CHARS, PIECE_CHARS, sampled_size, size_of
from greenworker.protocol.serialization import JSON, check_depth, decode, encode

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
packables = st.recursive(
    st.text() | st.binary() | st.floats() | st.integers(-(2**63), 2**63),
    lambda inner: st.lists(inner, max_size=20) | st.dictionaries(st.text(), inner, max_size=6),
    max_leaves=30,
)
piece_chars = st.integers(1, 120)
styles = st.sampled_from([{}, {"separators": (",", ":")}, {"indent": 1}, {"ensure_ascii": False}])
TYPED = json.JSONDecoder(object_hook=object_hook)


def outcome(read: Any, *arguments: Any) -> str:
    try:
        return ascii(read(*arguments))
    except (ValueError, MalformedMessage) as exc:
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
@pytest.mark.parametrize("measure", [size_of, sampled_size], ids=["compiled", "sampled"])
def test_usual_shapes_are_known_for_large_and_have_no_large_piece(
    value: Any, measure: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (large_json, large_values):
        monkeypatch.setattr(module, "size_of", measure)
    assert 0.5 < measure(value, LARGE_CHARS) / len(json.dumps(value)) < 3
    assert max(map(len, large_json.pieces(value, json.dumps, 10_000))) < 20_000


class Rows(list[Any]):
    """As the serializers of Django REST framework return."""


LONG = "x" * 100_000


@pytest.mark.parametrize(
    "value",
    [
        [*range(501), LONG, *range(500)],
        {**dict.fromkeys(map(str, range(99))), "last": {"inner": LONG}},
        {f"{number}{LONG[:1000]}": 0 for number in range(100)},
        Rows([Rows([LONG])]),
        [LONG.encode(), b"\xff" * 100_000],
    ],
    ids=["in a list", "in a mapping", "keys", "subclass", "bytes"],
)
def test_nothing_large_is_overlooked(value: Any) -> None:
    write = JSONEncoder().encode
    found = list(large_json.pieces(value, write, 10_000))
    assert "".join(found) == write(value)
    assert max(map(len, found)) < 20_000


@given(packables, piece_chars)
@example([{"text": "ä" * (PIECE_CHARS + 1), 1: b"x" * (PIECE_CHARS + 1)}, msgpack.ExtType(1, b"x" * 99)], 50)
def test_what_is_written_as_msgpack(value: Any, chars: int) -> None:
    assert b"".join(msgpack_pieces(value, msgpack.Packer(), chars)) == msgpack.packb(value)


@pytest.mark.parametrize("serializer", ["pickle", "msgpack", "yaml"])
@pytest.mark.parametrize("is_large", [False, True])
def test_other_formats_are_kombus(serializer: str, is_large: bool) -> None:
    chars = 1 if not is_large else PACED_BYTES if serializer == "yaml" else LARGE_CHARS
    value = [{"text": "ä b\n" * (chars // 3), "numbers": list(range(99))}, {}]
    body, content_type, encoding = encode(value, serializer)
    *kombus, expected = dumps(value, serializer)
    assert [content_type, encoding] == kombus
    assert loads(body, content_type, encoding, accept=[content_type]) == value
    assert serializer == "pickle" or body == (expected.encode() if serializer == "yaml" else expected)


def test_a_projects_own_encoder_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("pickle", "msgpack", "yaml"):
        monkeypatch.setitem(registry._encoders, name, registry._encoders[name]._replace(encoder=lambda value: b"own"))
        assert encode([1], name)[0] == b"own"


@given(values, st.integers(1, 5))
def test_compiled_code_refuses_the_same_depths(value: Any, depth: int) -> None:
    compiled = outcome(check_depth, value, depth, 1_000)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(serialization, "compiled", None)
        assert outcome(check_depth, value, depth, 1_000) == compiled


def test_what_is_wrong_with_a_large_one_is_told() -> None:
    large: list[Any] = ["x" * LARGE_CHARS]
    with pytest.raises(EncodeError, match="type object is not JSON serializable"):
        encode([large, object()], "json")
    with pytest.raises(MalformedMessage, match=f"Expecting ',' delimiter.*char {LARGE_CHARS + 4}"):
        decode(f'["{large[0]}" 1]', JSON, "utf-8", ["json"])
    with pytest.raises(MalformedMessage, match="at most 3 levels"):
        decode(json.dumps([[[large]]]), JSON, "utf-8", ["json"], 3)
    with pytest.raises(MalformedMessage, match=r"recursion|Stack overflow"):
        decode("[" * 2 * LARGE_CHARS, JSON, "utf-8", ["json"])
    large.append(large)
    for serializer in ("json", "msgpack"):
        with pytest.raises(EncodeError, match="Circular reference"):
            encode(large, serializer)


def test_others_run_while_the_depth_is_checked_and_may_change_the_value(monkeypatch: pytest.MonkeyPatch) -> None:
    deep: Any = {"rows": [[0] * 1_500_000, [[[]]]]}
    monkeypatch.setattr(serialization, "let_others_run", deep["rows"].clear)
    check_depth(deep, 3, 3_000_000)
    assert deep == {"rows": []}

    def time_is_up() -> None:
        raise TimeoutError

    monkeypatch.setattr(serialization, "let_others_run", time_is_up)
    with pytest.raises(TimeoutError):
        check_depth([0] * 1_500_000, 3, 3_000_000)
