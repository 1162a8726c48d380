"""Deadlines in the embedded broker: delays of parked messages, delivery leases and expiry."""

from __future__ import annotations

import sqlite3
import time
from pathlib import Path

import pytest

from greenworker.broker.delivery import QueueSpec, Settlement
from greenworker.broker.source import SourceOptions
from greenworker.broker.sql.store import QueueDeclaration
from greenworker.broker.sqlite.maintenance import SqliteSession, has_dead_sessions, release_dead_sessions
from greenworker.broker.sqlite.store import MessageRow, QueueStore
from tests.support import speed
from tests.support.broker.queue_file import QUEUE, Consumer, count, outgoing, publish
from tests.support.polling import wait_until

# --- parked messages ------------------------------------------------------------------------------------------------


def test_parked_message_is_hidden_until_due_then_wakes_consumer(path: Path) -> None:
    consumer = Consumer(path)
    published = time.monotonic()
    publish(path, outgoing("later", delay=0.4), outgoing("now"))
    first, late = consumer.take(2)
    took = time.monotonic() - published
    assert {first.envelope.body, late.envelope.body} == {"now", "later"}
    if first.envelope.body != "now":
        speed.miss("the plain message was not delivered before the parked one was due")
    assert not late.redelivered
    assert took >= 0.35  # the delay uses the wall clock, so the monotonic time may be slightly shorter
    speed.at_most(took, 0.9, "seconds until it is delivered")  # woken when due, not by the poll
    consumer.close()


def test_many_parked_messages_fall_due_at_once(path: Path, consumer: Consumer) -> None:
    consumer.source.set_prefetch(1_000)
    publish(path, *[outgoing(str(number), delay=0.05) for number in range(450)])
    assert len(consumer.take(450)) == 450


# --- leases -----------------------------------------------------------------------------------------------------------


def test_live_consumer_keeps_its_lease(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    consumer = Consumer(path, options=SourceOptions(lease_timeout=0.6))
    other = Consumer(path)
    publish(path, outgoing())
    (delivery,) = consumer.take(1)
    end = time.monotonic() + 2.0
    while time.monotonic() < end:
        consumer.source.pump(0.05)
        other.source.pump(0.0)
    assert other.got == []
    delivery.ack()
    consumer.source.flush()
    assert count(path) == 0
    assert "lease" not in caplog.text
    consumer.close()
    other.close()


def test_expired_lease_redelivers_and_late_ack_is_ignored(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    stuck = Consumer(path, options=SourceOptions(lease_timeout=0.3))
    publish(path, outgoing("1"), outgoing("2"))
    mine, unfinished = stuck.take(2)
    other = Consumer(path)
    theirs = other.take(2)  # while ``stuck`` is not pumped, its lease runs out
    assert [delivery.redelivered for delivery in theirs] == [True, True]
    mine.ack()
    unfinished.requeue()
    stuck.source.flush()
    assert count(path) == 2
    assert "after their lease expired" in caplog.text
    publish(path, outgoing("3"))
    assert stuck.take(1)[0].envelope.body == "3"  # under a new lease
    for delivery in theirs:
        delivery.ack()
    other.source.flush()
    assert count(path) == 1
    stuck.close()
    other.close()
    assert count(path, "owner IS NULL") == 1


def test_ack_after_lease_expiry_succeeds_if_not_yet_redelivered(path: Path) -> None:
    stuck = Consumer(path, options=SourceOptions(lease_timeout=0.2))
    publish(path, outgoing())
    (delivery,) = stuck.take(1)
    store = QueueStore(path)
    wait_until(lambda: has_dead_sessions(store, 60.0), 10.0, "its lease has run out")
    with store.transaction() as tx:
        assert release_dead_sessions(tx, 60.0) == 1
    delivery.ack()
    stuck.source.flush()
    assert count(path) == 0
    store.close()
    stuck.close()


def test_a_reused_row_never_makes_a_stale_tag_valid(path: Path) -> None:
    consumer = Consumer(path)
    publish(path, outgoing("1"))
    (first,) = consumer.take(1)
    first.ack()
    consumer.source.flush()
    publish(path, outgoing("2"))
    (second,) = consumer.take(1)
    assert second.tag != first.tag
    consumer.source.settle(first, Settlement.ACK)
    consumer.source.flush()
    assert count(path) == 1
    consumer.close()


def test_sessions_from_previous_boot_expire_immediately(path: Path) -> None:
    consumer = Consumer(path)
    publish(path, outgoing())
    consumer.take(1)
    with sqlite3.connect(path) as db:
        db.execute("UPDATE sessions SET boot = 'before the power cut', lease_until = lease_until + 1e6")
    db.close()
    other = Consumer(path)
    assert other.take(1)[0].redelivered
    other.close()
    consumer.close()


def test_running_consumer_that_reads_another_boot_id_keeps_its_messages(path: Path) -> None:
    """In a system container, a service with systemd's sandbox and a command in a shell read different ids."""
    service = Consumer(path)
    publish(path, outgoing("running"))
    service.take(1)
    with sqlite3.connect(path) as db:
        db.execute("UPDATE sessions SET boot = 'the host''s'")
    db.close()
    other = Consumer(path)
    publish(path, outgoing("next"))
    assert [delivery.envelope.body for delivery in other.take(1)] == ["next"]
    assert count(path, "owner IS NULL") == 0
    other.close()
    service.close()


def test_renewing_released_session_starts_new_one(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 1_000.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    store = QueueStore(path, create=True)
    session = SqliteSession(store, 60.0)
    first = session.id
    assert not session.renew_due
    now += 20
    assert session.renew_due
    with store.transaction() as tx:
        assert session.renew(tx)
    assert session.id == first
    now += 61
    assert has_dead_sessions(store, 60.0)
    with store.transaction() as tx:
        release_dead_sessions(tx, 60.0)
        assert not session.renew(tx)
    assert session.id != first
    assert not has_dead_sessions(store, 60.0)
    store.close()


# --- expiry -----------------------------------------------------------------------------------------------------------


def test_expiration_deletes_only_transient_messages(path: Path, consumer: Consumer) -> None:
    consumer.source.stop()
    publish(path, outgoing("transient", delivery_mode=1, expiration="1"), outgoing("persistent", expiration="1"))
    consumer.pump_until(lambda: count(path) == 1)
    other = Consumer(path)
    assert [each.envelope.body for each in other.take(1)] == ["persistent"]
    other.close()


def test_unconsumed_queue_expires_with_its_messages_and_bindings(path: Path, consumer: Consumer) -> None:
    store = QueueStore(path)
    with store.transaction() as tx:
        store.declare_queue(tx, QueueDeclaration("reply", expires_after=0.2))
        store.declare_exchange(tx, "replies", "direct")
        store.bind(tx, "reply", "replies", "reply")
        store.put(tx, [MessageRow("reply", 0, "{}", "x")] * 250)
    consumer.pump_until(lambda: not store.has_queue("reply"))
    assert count(path, "queue = 'reply'") == 0
    assert store.read("SELECT * FROM bindings") == []
    store.close()


def test_a_consumed_queue_does_not_expire(path: Path) -> None:
    spec = QueueSpec("short", arguments={"x-expires": 2_000})
    consumer = Consumer(path, [spec])
    store = QueueStore(path)
    end = time.monotonic() + 3.5
    while time.monotonic() < end:
        consumer.source.pump(0.1)
        assert store.has_queue("short")
    store.close()
    consumer.close()


def test_deleted_queue_is_redeclared_by_its_consumer(path: Path, consumer: Consumer) -> None:
    store = QueueStore(path)
    store.delete_queue("celery")
    consumer.pump_until(lambda: store.has_queue("celery"))
    publish(path, outgoing("again", QUEUE))
    assert consumer.take(1)[0].envelope.body == "again"
    store.close()
