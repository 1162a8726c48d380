"""The decoder matches py-amqp's on anything that py-amqp can write, and raises only known errors on corrupt input."""

from __future__ import annotations

import struct
from datetime import datetime
from decimal import Decimal
from typing import Any

import amqp
import pytest
from amqp.exceptions import FrameSyntaxError
from hypothesis import given
from hypothesis import strategies as st

from greenworker.broker.amqp.codec import PropertyDecoder
from tests.support.broker.amqp_strategies import keys, messages, values

BASIC = 60
UNREADABLE = (struct.error, IndexError, ValueError, FrameSyntaxError)


def stock_decoded(data: bytes) -> dict[str, Any]:
    message = amqp.Message()
    message._load_properties(BASIC, data, 0)
    return dict(message.properties)


def same(left: Any, right: Any) -> bool:
    """Return whether the values are equal and recursively of the same types: True is not 1, and 1.0 is not 1."""
    if type(left) is not type(right):
        return False
    if isinstance(left, dict):
        return list(left) == list(right) and all(same(left[key], right[key]) for key in left)
    if isinstance(left, list):
        return len(left) == len(right) and all(map(same, left, right))
    return bool(left == right)


@given(several=st.lists(messages, min_size=1, max_size=3))
def test_decoder_matches_py_amqp(several: list[dict[str, Any]]) -> None:
    decode = PropertyDecoder().decode
    for properties in several:
        data = amqp.Message("", **properties)._serialize_properties()
        assert same(decode(data), stock_decoded(data))


@given(st.dictionaries(keys, values, min_size=1, max_size=8), st.data())
def test_similar_consecutive_messages_decode_correctly(headers: dict[str, Any], data: st.DataObject) -> None:
    """Values cached from the previous message never leak into one that lacks them."""
    decode = PropertyDecoder().decode
    for _ in range(4):
        encoded = amqp.Message("", application_headers=headers)._serialize_properties()
        found = decode(encoded)
        assert same(found, stock_decoded(encoded))
        if data.draw(st.booleans()):
            found["application_headers"]["added by who has it"] = 1
        headers = dict(headers)
        change = data.draw(st.sampled_from(["nothing", "another value", "one more", "one less", "another order"]))
        if change == "another value":
            headers[data.draw(st.sampled_from([*headers, "new"]))] = data.draw(values)
        elif change == "one more":
            headers[data.draw(keys)] = data.draw(values)
        elif change == "one less" and headers:
            headers.popitem()
        elif change == "another order":
            headers = dict(reversed(headers.items()))


@given(messages, st.data())
def test_caches_do_not_change_how_corrupt_properties_are_read(properties: dict[str, Any], data: st.DataObject) -> None:
    whole = bytearray(amqp.Message("", **properties)._serialize_properties())
    practised = PropertyDecoder()
    practised.decode(bytes(whole))
    for _ in range(data.draw(st.integers(1, 4))):
        at = data.draw(st.integers(0, len(whole) - 1))
        whole[at] = data.draw(st.integers(0, 255))
    damaged = bytes(whole[: data.draw(st.integers(0, len(whole)))])
    assert read(practised, damaged) == read(PropertyDecoder(), damaged)


def read(decoder: PropertyDecoder, data: bytes) -> str:
    """Return the decoded value, or a marker if the decoder raises the error that callers expect."""
    try:
        return repr(decoder.decode(data))  # NaN is not equal to itself
    except UNREADABLE:
        return "unreadable"


def test_excessively_nested_tables_are_rejected() -> None:
    table = b"\0\0\0\0"
    for _ in range(3_000):
        table = struct.pack(">I", len(table) + 3) + b"\x01aF" + table
    with pytest.raises(RecursionError):
        PropertyDecoder().decode(b"\x20\0" + table)


def test_cache_of_names_and_strings_is_bounded() -> None:
    keeping = PropertyDecoder()
    for number in range(3_000):
        headers = {f"x-{number}": f"text {number}"}
        data = amqp.Message("", application_headers=headers)._serialize_properties()
        assert keeping.decode(data) == {"application_headers": headers}
    assert len(keeping._names) <= 1_000
    assert len(keeping._texts) <= 1_000


def test_a_second_flags_word_goes_to_the_stock_decoder() -> None:
    data = struct.pack(">HH", 0x8001, 0) + b"\x04text"
    assert PropertyDecoder().decode(data) == stock_decoded(data)
    no_date = b"\0\0\0\x0b\x01aT" + b"\x7f" * 8
    with pytest.raises(ValueError, match="timestamp out of range"):  # an OSError would count as a lost connection
        PropertyDecoder().decode(struct.pack(">H", 0x2001) + no_date)
    with pytest.raises(ValueError, match="timestamp out of range"):
        PropertyDecoder().decode(struct.pack(">H", 0x2000) + no_date)


@pytest.mark.parametrize("value", [Decimal("1.50"), [1, "two", [3.0]], datetime(2030, 1, 2, 3, 4, 5)])
def test_rare_field_types(value: object) -> None:
    data = amqp.Message("", application_headers={"x": value})._serialize_properties()
    assert same(PropertyDecoder().decode(data), stock_decoded(data))
