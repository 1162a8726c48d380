"""Consumed queues: the calls made to the source when the result buffer is full or an operator changes the queues."""

from __future__ import annotations

import threading
from types import SimpleNamespace
from typing import Any

import pytest

from greenworker.broker.delivery import QueueSpec
from greenworker.consumer.consumer import Consumer
from greenworker.consumer.queues import ConsumedQueues, NotConsumedError
from greenworker.errors import BrokerError
from greenworker.execution.state_table import StateTable


class Source:
    """Records its calls. While ``refuses`` is set, ``add_queue`` fails unless ``retry`` is true."""

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.refuses = self.closed = False

    def cancel_queue(self, name: str) -> None:
        self.asked.append(f"-{name}")

    def add_queue(self, queue: QueueSpec, *, retry: bool = False) -> None:
        if self.refuses and not retry:
            raise BrokerError(f"queue {queue.name}: no")
        self.asked.append(f"+{queue.name}")

    def resume_queues(self, queues: list[QueueSpec]) -> None:
        self.asked += [f"+{queue.name}" for queue in queues]


class QueuesBench:
    def __init__(self, *, strict_order: bool = False) -> None:
        self.full = False
        self.source: Any = Source()
        self.kept = StateTable("paused_queues")
        self.known = {name: QueueSpec(name) for name in ("a", "b", "c")}
        self.queues = ConsumedQueues(self.known, lambda: self.full, self.kept, strict_order=strict_order)
        self.begin()

    def begin(self) -> list[str]:
        """Simulate a new connection and return the queues it initially consumes."""
        return [queue.name for queue in self.queues.begin()]

    def turn(self, *, full: bool = False) -> list[str]:
        """Run one loop iteration and return the calls made to the source since the previous one."""
        self.full = full
        self.queues.apply(self.source)
        asked: list[str] = self.source.asked
        self.source.asked = []
        return asked


@pytest.fixture
def bench() -> QueuesBench:
    return QueuesBench()


def test_full_result_buffer_cancels_and_resumes_each_queue_once(bench: QueuesBench) -> None:
    assert bench.turn() == []
    assert bench.turn(full=True) == ["-a", "-b", "-c"]
    assert bench.turn(full=True) == []
    assert bench.turn() == ["+a", "+b", "+c"]
    assert bench.turn() == []


def test_new_connection_consumes_currently_wanted_queues(bench: QueuesBench) -> None:
    bench.turn(full=True)
    assert bench.begin() == []
    assert bench.turn() == ["+a", "+b", "+c"]
    assert bench.begin() == ["a", "b", "c"]
    assert bench.turn() == []


def test_nothing_is_consumed_over_a_lost_connection(bench: QueuesBench) -> None:
    """This hands ``max_running`` permits to other workers immediately, instead of after a reconnect."""
    consumer: Any = SimpleNamespace(source=bench.source, closing=threading.Event(), queues=bench.queues)
    assert Consumer.consumes(consumer, "a")
    bench.source.closed = True
    assert not Consumer.consumes(consumer, "a")


def test_paused_queue_is_not_consumed_until_resumed(bench: QueuesBench) -> None:
    bench.queues.pause("b")
    bench.queues.pause("b")
    assert bench.turn() == ["-b"]
    assert (bench.queues.names, list(bench.queues.paused)) == (("a", "b", "c"), ["b"])
    assert bench.begin() == ["a", "c"]
    assert bench.turn(full=True) == ["-a", "-c"]
    assert bench.turn() == ["+a", "+c"], "room for results does not resume what an operator paused"
    bench.queues.resume("b")
    assert bench.turn() == ["+b"]
    assert bench.queues.paused == {}


def test_persisted_pause_survives_restart(bench: QueuesBench, caplog: pytest.LogCaptureFixture) -> None:
    bench.kept.restore({"c": "2026-01-01T00:00:00+00:00", "gone": "2026-01-01T00:00:00+00:00"})
    assert bench.begin() == ["a", "b"]
    assert list(bench.queues.paused) == ["c"], "a queue of an older configuration is none of this worker's"
    assert "Queue c is not consumed: it was paused at 2026-01-01T00:00:00+00:00" in caplog.text


def test_resumed_queue_regains_its_position_in_strict_order() -> None:
    bench = QueuesBench(strict_order=True)
    bench.queues.pause("b")
    assert bench.turn() == ["-b"]
    bench.queues.resume("b")
    assert bench.turn() == ["-c", "+b", "+c"]


def test_added_and_cancelled_queues_survive_reconnect(bench: QueuesBench) -> None:
    bench.queues.add(bench.source, QueueSpec("d", type="quorum"))
    bench.queues.add(bench.source, QueueSpec("d"))
    assert bench.turn() == ["+d"]
    bench.queues.cancel("a")
    bench.queues.cancel("never there")
    assert bench.turn() == ["-a"]
    assert bench.begin() == ["b", "c", "d"]
    assert [queue.type for queue in bench.queues.specs] == ["classic", "classic", "quorum"]
    assert "a" in bench.known, "its messages may still be in hand, and a dead letter needs to know the queue"


def test_cancelling_a_queue_clears_its_pause(bench: QueuesBench) -> None:
    bench.queues.pause("a")
    bench.queues.cancel("a")
    assert bench.turn() == ["-a"]
    bench.queues.add(bench.source, bench.known["a"])
    assert bench.turn() == ["+a"]
    assert bench.queues.paused == {}


def test_queue_refused_by_broker_is_not_added(bench: QueuesBench) -> None:
    bench.source.refuses = True
    with pytest.raises(BrokerError):
        bench.queues.add(bench.source, QueueSpec("d"))
    assert bench.begin() == ["a", "b", "c"]


def test_known_queues_are_resumed_with_retry_when_broker_refuses(bench: QueuesBench) -> None:
    bench.turn(full=True)
    bench.source.refuses = True
    assert bench.turn() == ["+a", "+b", "+c"]


@pytest.mark.parametrize("ask", ["pause", "resume"])
def test_pause_or_resume_of_unknown_queue_lists_consumed_queues(bench: QueuesBench, ask: str) -> None:
    with pytest.raises(NotConsumedError, match=r"queue 'mail' is not consumed here; consumed queues: a, b, c"):
        getattr(bench.queues, ask)("mail")


def test_quiet_mode_consumes_nothing_across_reconnects(bench: QueuesBench) -> None:
    bench.queues.quiet = True
    assert bench.turn() == ["-a", "-b", "-c"]
    assert bench.begin() == []
    bench.queues.quiet = False
    assert bench.turn() == ["+a", "+b", "+c"]
    assert bench.kept.entries == {}, "it is no pause: the next process knows nothing of it"


def test_older_resume_does_not_lift_newer_pause(bench: QueuesBench) -> None:
    bench.queues.pause("a", "2026-01-01T00:00:05+00:00")
    bench.queues.resume("a", "2026-01-01T00:00:04.900+00:00")
    assert "a" in bench.queues.paused
    bench.queues.resume("a", "2026-01-01T00:00:05.100+00:00")
    assert bench.queues.paused == {}
