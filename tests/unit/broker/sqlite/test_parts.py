"""Small parts of the embedded broker: queue order, topic patterns, message heads, wakeup sockets, tags."""

from __future__ import annotations

import math
import os
from collections import Counter
from datetime import UTC, datetime
from pathlib import Path

import pytest

from greenworker.broker.delivery import QueueSpec
from greenworker.broker.sql.content import pack_envelope, priority_of, time_to_live_of
from greenworker.broker.sql.source import QueueOrder, SqlStoredMessage
from greenworker.broker.sql.store import parse_tag, topic_matches
from greenworker.broker.sqlite.wakeup import WakeupNotifier, WakeupSocket
from greenworker.broker.virtual import decode_message, encode_message, envelope_of
from greenworker.errors import EncodeError
from tests.support.broker.queue_file import envelope


@pytest.mark.parametrize(
    ("pattern", "key", "matches"),
    [
        ("a.b", "a.b", True),
        ("a.b", "a.c", False),
        ("a.b", "axb", False),
        ("*.b", "a.b", True),
        ("*.b", "a.a.b", False),
        ("*", "a.b", False),
        ("#", "", True),
        ("#", "a.b.c", True),
        ("a.#", "a", True),
        ("a.#", "a.b.c", True),
        ("a.#", "ab.c", False),
        ("#.c", "c", True),
        ("#.c", "a.b.c", True),
        ("#.c", "a.b.cc", False),
        ("a.#.z", "a.z", True),
        ("a.#.z", "a.b.c.z", True),
        ("a.*.#", "a", False),
        ("a.*.#", "a.b", True),
        ("task.#.+", "task.x.+", True),
    ],
)
def test_topic_patterns_follow_amqp(pattern: str, key: str, matches: bool) -> None:
    assert topic_matches(pattern, key) is matches


def make_order(**weights: int) -> QueueOrder:
    order = QueueOrder()
    for name, weight in weights.items():
        order.add(QueueSpec(name, weight=weight))
    return order


def test_weights_hold_over_many_small_batches() -> None:
    order = make_order(big=3, small=1)
    picks = Counter(pick for _ in range(200) for pick in order.plan(5, ["big", "small"]))
    assert picks == {"big": 750, "small": 250}


def test_picks_of_queues_interleave() -> None:
    assert make_order(a=1, b=1).plan(4, ["a", "b"]) == ["a", "b", "a", "b"]
    assert make_order(a=3, b=1).plan(4, ["a", "b"]).count("a") == 3
    assert make_order(a=3, b=1).plan(4, []) == []


def test_empty_queue_accumulates_no_credit() -> None:
    order = make_order(a=1, b=1)
    order.plan(100, ["a"])
    order.reset_credit("b")
    assert Counter(order.plan(10, ["a", "b"])) == {"a": 5, "b": 5}


def test_head_keeps_message_fields_and_drops_transport_fields() -> None:
    before = envelope(
        b"\x00\xff", headers={"id": "1", "n": [1, None, {"a": "ü"}]}, correlation_id="c", priority=4, delivery_tag="old"
    )
    head = decode_message(pack_envelope(before, "exchange", "key"))
    assert head["properties"]["delivery_info"] == {"exchange": "exchange", "routing_key": "key"}
    after = envelope_of(head, before.body)
    assert after.body == before.body
    assert after.headers == before.headers
    assert after.properties == {"delivery_mode": 2, "correlation_id": "c", "priority": 4}
    assert (after.content_type, after.content_encoding) == ("application/json", "utf-8")


def test_datetime_header_round_trips_and_unserializable_header_raises() -> None:
    now = datetime(2026, 1, 2, tzinfo=UTC)
    head = decode_message(pack_envelope(envelope(headers={"at": now}), "", "q"))
    assert head["headers"] == {"at": now}
    with pytest.raises(EncodeError, match="headers or properties"):
        pack_envelope(envelope(headers={"bad": object()}), "", "q")


@pytest.mark.parametrize(
    ("value", "priority"), [(None, 0), (0, 0), (9, 9), ("7", 7), (-3, 0), (999, 255), ("x", 0), (math.inf, 0)]
)
def test_priorities_are_bounded(value: object, priority: int) -> None:
    assert priority_of({"priority": value}) == priority
    assert priority_of({}) == 0


def test_expiration_applies_only_to_transient_messages() -> None:
    assert time_to_live_of({"delivery_mode": 1, "expiration": "1500"}) == 1.5
    assert time_to_live_of({"delivery_mode": 2, "expiration": "1500"}) is None
    assert time_to_live_of({"delivery_mode": 1, "expiration": "soon"}) is None
    assert time_to_live_of({"delivery_mode": 1, "expiration": math.inf}) is None
    assert time_to_live_of({}) is None


def test_tag_is_parsed_into_row_and_attempt() -> None:
    assert parse_tag("12.3") == (12, 3)


@pytest.mark.parametrize("depth", [1, 60])
def test_wakeup_works_with_any_path_length(tmp_path: Path, depth: int) -> None:
    folder = tmp_path.joinpath(*["deep"] * depth)
    folder.mkdir(parents=True)
    bell, ringer = WakeupSocket(folder), WakeupNotifier(folder)
    assert not bell.wait(0.01)
    ringer.notify()
    ringer.notify()
    assert bell.wait(5.0)
    assert not bell.wait(0.01)  # one wait consumed both notifications
    ringer.notify(exclude=bell.name)
    assert not bell.wait(0.01)
    bell.close()
    bell.close()
    ringer.notify()
    ringer.close()
    assert list(folder.iterdir()) == []


def test_notifier_tolerates_folder_created_later(tmp_path: Path) -> None:
    """The folder is missing if only the database file was copied, for example from a backup."""
    ringer = WakeupNotifier(tmp_path / "later")
    ringer.notify()
    (tmp_path / "later").mkdir()
    bell = WakeupSocket(tmp_path / "later")
    ringer.notify()
    assert bell.wait(5.0)
    bell.close()
    ringer.close()


def test_full_wakeup_socket_counts_as_notified(tmp_path: Path) -> None:
    bell, ringer = WakeupSocket(tmp_path), WakeupNotifier(tmp_path)
    for _ in range(5_000):
        ringer.notify()
    assert bell.wait(1.0)
    assert not bell.wait(0.01)
    bell.close()
    ringer.close()


def test_notify_removes_socket_of_dead_process(tmp_path: Path) -> None:
    child = os.fork()
    if child == 0:
        WakeupSocket(tmp_path)
        os._exit(0)
    os.waitpid(child, 0)
    assert len(list(tmp_path.iterdir())) == 1
    (tmp_path / "no socket").touch()
    ringer = WakeupNotifier(tmp_path)
    ringer.notify()
    ringer.close()
    assert list(tmp_path.iterdir()) == [tmp_path / "no socket"]


@pytest.mark.parametrize("task_id", ["a1", "id", "", None, 7, "\x00", "\x01", 'with "quotes"'])
@pytest.mark.parametrize("argsrepr", ["(1,)", "('a1',)", "", None, "\x00", "\x01", ":"])
def test_a_held_message_returns_its_head_unchanged(task_id: object, argsrepr: object) -> None:
    head = encode_message({"headers": {"id": task_id, "root_id": task_id, "argsrepr": argsrepr}, "properties": {}})
    held = SqlStoredMessage(envelope_of(decode_message(head), b"body"), head, b"body")
    assert held.raw == (head, b"body")
