"""Revocations: matching, the size limit and persistence."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest

from greenworker.broker.delivery import Delivery, Envelope
from greenworker.broker.task_stores import RevokedTasks
from greenworker.execution.revocations import Revocations
from greenworker.execution.state_table import StateTable
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.revoke_times import MARKER, RevokeTime, read_times, with_marker
from greenworker.protocol.stamps import stamps_in
from greenworker.protocol.waiting import mark_waiting
from greenworker.worker.recovery import DeadChannel

REVOKED_AT = 1_800_000_000
EXPIRES = 10_800


def message(task_id: str = "a", **stamps: Any) -> TaskMessage:
    return TaskMessage(task_id, "tests.add", stamps=stamps, stamped_headers=list(stamps))


def delivery(headers: dict[str, Any] | None = None, **properties: Any) -> Delivery:
    envelope = Envelope(b"", None, None, headers or {}, properties)
    return Delivery("", "celery", envelope, "", "celery", False, DeadChannel())


def test_empty_revocations_cover_nothing() -> None:
    revocations = Revocations()
    assert not revocations.covers(message(), delivery())


def test_revoke_by_id() -> None:
    revocations = Revocations()
    revocations.revoke(["a", "b"])
    assert (revocations.covers(message("a"), delivery()), revocations.covers(message("c"), delivery())) == (True, False)


@pytest.mark.parametrize(
    ("headers", "covered"),
    [
        ({"tenant": "x"}, True),
        ({"tenant": ["y", "x"]}, True),
        ({"tenant": "y"}, False),
        ({"other": "x"}, False),
        ({"tenant": [["x"], {"x": 1}]}, False),
        ({}, False),
    ],
)
def test_revoke_by_stamp(headers: dict[str, Any], covered: bool) -> None:
    revocations = Revocations()
    revocations.revoke_stamped(stamps_in({"tenant": ["x", 42]}))
    assert revocations.covers(message(**headers), delivery()) is covered
    assert revocations.covers(message(tenant=42), delivery()), (
        "a number is revoked by its text, as a command line gives it"
    )


def test_stamped_header_without_value_is_not_covered() -> None:
    revocations = Revocations()
    revocations.revoke_stamped(["tenant=x"])
    assert not revocations.covers(
        TaskMessage("a", "tests.add", stamps={"x": 1}, stamped_headers=["tenant"]), delivery()
    )


def test_oldest_revocations_are_evicted_beyond_limit() -> None:
    revocations = Revocations(StateTable("revoked", limit=3))
    revocations.revoke(["a", "b", "c"])
    revocations.revoke(["a"])
    revocations.revoke(["d"])
    assert revocations.listing() == ["c", "a", "d"]
    revocations.revoke(str(number) for number in range(10))
    assert revocations.listing() == ["7", "8", "9"]


def test_only_changes_are_persisted() -> None:
    written: list[Any] = []
    kept = StateTable("revoked", lambda *change: written.append(change), limit=2)
    revocations = Revocations(kept, now=lambda: REVOKED_AT)
    revocations.merge(["a", "b"])
    revocations.merge(["b", "a"])
    revocations.revoke(["c"])
    at = RevokeTime(REVOKED_AT)
    assert written == [("revoked", {"a": at, "b": at}, []), ("revoked", {"c": at}, ["a"])]


def started(after: float, entries: list[str], table: StateTable | None = None) -> Revocations:
    """Return the revokes of a worker that starts that long after REVOKED_AT, and finds ``entries`` on the broker."""
    revocations = Revocations(table, expires=EXPIRES, now=lambda: REVOKED_AT + after)
    revocations.inherit()
    revocations.load(RevokedTasks(entries))
    return revocations


@pytest.mark.parametrize(("after", "is_in_force"), [(EXPIRES, True), (EXPIRES + 1, False)])
def test_a_starting_worker_adopts_only_recent_revokes(after: float, is_in_force: bool) -> None:
    revocations = started(after, with_marker(["a"], REVOKED_AT))
    assert revocations.covers(message("a"), delivery()) is is_in_force
    assert revocations.listing() == revocations.recent() == (["a"] if is_in_force else [])
    revocations.revoke(["a"])
    assert revocations.covers(message("a"), delivery())


def test_a_running_worker_keeps_its_revokes_but_stops_passing_them_on() -> None:
    times = [REVOKED_AT]
    revocations = Revocations(expires=EXPIRES, now=lambda: times[-1])
    revocations.revoke(["a"])
    times.append(REVOKED_AT + 10 * EXPIRES)
    assert revocations.covers(message("a"), delivery())
    assert (revocations.listing(), revocations.recent()) == (["a"], [])


def test_another_node_puts_an_expired_revoke_in_force_without_renewing_it() -> None:
    revocations = started(2 * EXPIRES, with_marker(["a"], REVOKED_AT))
    revocations.merge(["a", RevokeTime(REVOKED_AT).marker])
    assert (revocations.listing(), revocations.recent()) == (["a"], [])


@pytest.mark.parametrize(("age", "is_covered"), [(-5, True), (EXPIRES - 5, True), (EXPIRES + 5, False)])
def test_an_expired_revoke_covers_the_messages_from_its_time(age: int, is_covered: bool) -> None:
    revocations = started(10 * EXPIRES, with_marker(["a"], REVOKED_AT))
    since = REVOKED_AT + age
    death = {"queue": "celery_delayed_16", "time": datetime.fromtimestamp(since + 2**16, UTC)}
    for each in (
        delivery(timestamp=since),
        delivery(mark_waiting(delivery().envelope, since).headers),
        delivery({"x-death": [{"queue": "other"}, "nonsense", death]}),
    ):
        assert revocations.covers(message("a"), each) is is_covered


def test_a_revoke_without_a_time_expires_from_its_discovery_except_for_tasks_with_an_eta() -> None:
    table = StateTable("revoked")
    table.restore({"in the file": True, RevokeTime(0).marker: True})
    assert started(0, ["on the broker"], table).listing() == ["in the file", "on the broker"]
    later = started(2 * EXPIRES, [], table)
    for task_id in ("in the file", "on the broker"):
        assert not later.covers(message(task_id), delivery())
        assert later.covers(TaskMessage(task_id, "tests.add", eta=datetime.now(UTC)), delivery())


def test_each_stored_revoke_has_the_time_of_the_next_marker() -> None:
    entries = [*with_marker(["a", "b"], 10.2), f"{MARKER}nonsense", *with_marker(["c"], 20), "d"]
    times = {name: time.at for name, time in read_times(entries, RevokeTime(99))}
    assert times == {"a": 11, "b": 11, "c": 20, "d": 99}
