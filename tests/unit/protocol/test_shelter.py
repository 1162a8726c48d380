"""The lists and dicts of large messages are hidden from the garbage collector, and none of them stays for ever."""

from __future__ import annotations

import gc
import weakref
from collections import deque
from dataclasses import replace
from typing import Any

import pytest

from greenworker.errors import EncodeError
from greenworker.protocol import shelter as shelters
from greenworker.protocol.message import (
    DEFAULT_LIMITS,
    Envelope,
    TaskMessage,
    decode_again,
    decode_sheltered,
    decode_task,
    encode_task,
)
from greenworker.protocol.serialization import encode
from greenworker.protocol.shelter import Shelter, without_full_collections
from tests.support.worker import wait_until


class Witness:
    """Tells by its end that what had it was freed."""


@pytest.fixture
def crowded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shelters, "CROWD_CHARS", 0)


def rows(count: int = 20) -> list[Any]:
    return [[{"tags": [number]} for number in range(count)]]


def test_nothing_is_hidden_until_all_messages_together_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shelters, "CROWD_CHARS", shelters._process.chars + 1_000)  # each has 690
    first, second, values = Shelter(), Shelter(), [rows(), rows(), rows()]
    first.add(values[0])
    second.add(values[1])
    assert [gc.is_tracked(value[0]) for value in values] == [True, False, True]
    first.end()
    del second
    third = Shelter()
    third.add(values[2])
    assert [gc.is_tracked(value[0]) for value in values] == [True, True, True]


@pytest.mark.usefixtures("crowded")
@pytest.mark.parametrize("serializer", ["json", "pickle", "msgpack", "yaml"])
def test_arguments_are_hidden_until_the_end_also_those_of_a_retry(serializer: str) -> None:
    envelope = Envelope(*encode([rows(), {"more": rows()}, {}], serializer), {"id": "1", "task": "t"}, {})
    message = decode_sheltered(envelope, [serializer], DEFAULT_LIMITS)
    again = decode_again(envelope, message)
    inner = [message.args[0][5], message.kwargs["more"][0][5]["tags"], again.args[0][5]]
    assert message.args == again.args == rows()
    assert not any(map(gc.is_tracked, inner))
    assert message.shelter is not None
    message.shelter.end()
    assert all(map(gc.is_tracked, inner))


@pytest.mark.parametrize("compression", [None, "zlib"])
def test_a_large_retry_is_encoded_again_only_if_its_body_changes(compression: str | None) -> None:
    sent = encode_task(TaskMessage("1", "t", [Pickled()]), serializer="pickle", compression=compression)
    message = decode_sheltered(sent, ["pickle"], DEFAULT_LIMITS)
    again = replace(decode_again(sent, message), retries=1)

    def arrives(**changes: Any) -> TaskMessage:
        return decode_task(encode_task(replace(again, **changes), serializer="pickle"), ["pickle"])

    assert (arrives().retries, arrives().args[0].times) == (1, 1)
    assert arrives(kwargs={"more": 1}).args[0].times == 2
    assert arrives(errbacks=[{"task": "other"}]).args[0].times == 2
    with pytest.raises(EncodeError, match="json"):
        encode_task(again, serializer="json")


class Pickled:
    """Counts how often."""

    times = 0

    def __getstate__(self) -> dict[str, int]:
        return {"times": self.times + 1}


class Row:
    def __init__(self, number: int) -> None:
        self.tags = {number}


class Table(list[Any]):
    pass


def test_so_are_the_instances_of_a_pickle(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also if the arguments are just one of them."""
    monkeypatch.setattr(shelters, "CROWD_CHARS", shelters._process.chars + 1_000)
    whole = Row(0)
    whole.tags = Table([*map(Row, range(200)), deque([[]])])
    envelope = Envelope(*encode([[whole], {}, {}], "pickle"), {"id": "1", "task": "t"}, {})
    message = decode_sheltered(envelope, ["pickle"], DEFAULT_LIMITS)
    table = message.args[0].tags
    inner = [table, table[5], table[5].tags]
    assert not any(map(gc.is_tracked, inner))
    assert gc.is_tracked(table[-1])  # its class is written in C
    table[6].tags = table[6]
    in_a_cycle = weakref.ref(table.pop(6))
    assert message.shelter is not None
    message.shelter.end()
    assert all(map(gc.is_tracked, inner))
    gc.collect()
    assert in_a_cycle() is None


@pytest.mark.usefixtures("crowded")
def test_what_others_have_too_is_left_alone() -> None:
    shared: list[Any] = [[]]
    shared.append(shared)
    shelter = Shelter()
    shelter.add([shared])
    assert gc.is_tracked(shared)
    assert gc.is_tracked(shared[0])


@pytest.mark.usefixtures("crowded")
@pytest.mark.parametrize("most_at_once", [1_000, 1], ids=["at once", "in the background"])
def test_a_cycle_that_a_task_has_made_is_collected(most_at_once: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shelters, "MANY", most_at_once)
    shelter, value = Shelter(), rows()
    shelter.add(value)
    value[0][3]["tags"] += [value, shelter, Witness()]  # as an exception would, by its traceback
    witness = weakref.ref(value[0][3]["tags"][-1])
    shelter.end()
    del shelter, value

    def is_collected() -> bool:
        gc.collect()
        return witness() is None

    wait_until(is_collected, 10.0)


@pytest.mark.usefixtures("crowded")
def test_what_is_still_in_use_stays_hidden_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shelters, "MANY", 1)
    monkeypatch.setattr(shelters, "LARGE_CHARS", 100)
    shelter, value = Shelter(), rows()
    shelter.add(value)
    result, value[0] = value[0], Witness()
    witness = weakref.ref(value[0])
    del value
    shelter.end()
    wait_until(lambda: witness() is None, 10.0, "the rest is freed")
    assert not gc.is_tracked(result)
    monkeypatch.setattr(shelters, "PATIENCE", 0.0)
    wait_until(lambda: gc.is_tracked(result[-1]), 10.0)
    assert [result] == rows()


def test_full_collections_are_put_off_until_the_last_reader_is_done() -> None:
    before = gc.get_threshold()
    first, second = without_full_collections(), without_full_collections()
    first.__enter__()
    second.__enter__()
    first.__exit__(None, None, None)
    assert gc.get_threshold() != before
    second.__exit__(None, None, None)
    assert gc.get_threshold() == before
