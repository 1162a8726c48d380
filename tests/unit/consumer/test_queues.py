"""The consumed queues: what the source is asked when results have no room, and when operators change them."""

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
    """Notes what is asked of it. While it ``refuses``, only queues that may be tried again later can be added."""

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.refuses = self.closed = False

    def cancel_queue(self, name: str) -> None:
        self.asked.append(f"-{name}")

    def add_queue(self, queue: QueueSpec, *, retry: bool = False) -> None:
        if self.refuses and not retry:
            raise BrokerError(f"queue {queue.name}: no")
        self.asked.append(f"+{queue.name}")


class QueuesBench:
    def __init__(self, *, strict_order: bool = False) -> None:
        self.full = False
        self.source: Any = Source()
        self.kept = StateTable("paused_queues")
        self.known = {name: QueueSpec(name) for name in ("a", "b", "c")}
        self.queues = ConsumedQueues(self.known, lambda: self.full, self.kept, strict_order=strict_order)
        self.begin()

    def begin(self) -> list[str]:
        """A new connection; returns what is consumed over it from the start."""
        return [queue.name for queue in self.queues.begin()]

    def turn(self, *, full: bool = False) -> list[str]:
        """One turn of the loop; returns what was asked of the source since the last one."""
        self.full = full
        self.queues.apply(self.source)
        asked: list[str] = self.source.asked
        self.source.asked = []
        return asked


@pytest.fixture
def bench() -> QueuesBench:
    return QueuesBench()


def test_no_room_for_results_stops_all_once_and_lets_them_go_on_once(bench: QueuesBench) -> None:
    assert bench.turn() == []
    assert bench.turn(full=True) == ["-a", "-b", "-c"]
    assert bench.turn(full=True) == []
    assert bench.turn() == ["+a", "+b", "+c"]
    assert bench.turn() == []


def test_a_new_connection_begins_with_what_is_wanted_then(bench: QueuesBench) -> None:
    bench.turn(full=True)
    assert bench.begin() == []
    assert bench.turn() == ["+a", "+b", "+c"]
    assert bench.begin() == ["a", "b", "c"]
    assert bench.turn() == []


def test_nothing_is_consumed_over_a_lost_connection(bench: QueuesBench) -> None:
    """So that places of ``max_running`` go to other workers at once, and not after a reconnect."""
    consumer: Any = SimpleNamespace(source=bench.source, closing=threading.Event(), queues=bench.queues)
    assert Consumer.consumes(consumer, "a")
    bench.source.closed = True
    assert not Consumer.consumes(consumer, "a")


def test_a_paused_queue_is_let_go_of_until_it_is_resumed(bench: QueuesBench) -> None:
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


def test_a_pause_of_the_last_run_holds(bench: QueuesBench, caplog: pytest.LogCaptureFixture) -> None:
    bench.kept.restore({"c": "2026-01-01T00:00:00+00:00", "gone": "2026-01-01T00:00:00+00:00"})
    assert bench.begin() == ["a", "b"]
    assert list(bench.queues.paused) == ["c"], "a queue of an older configuration is none of this worker's"
    assert "Queue c is not consumed: it was paused at 2026-01-01T00:00:00+00:00" in caplog.text


def test_in_strict_order_a_resumed_queue_gets_its_place_back() -> None:
    bench = QueuesBench(strict_order=True)
    bench.queues.pause("b")
    assert bench.turn() == ["-b"]
    bench.queues.resume("b")
    assert bench.turn() == ["-c", "+b", "+c"]


def test_added_and_cancelled_queues_hold_over_connections(bench: QueuesBench) -> None:
    bench.queues.add(bench.source, QueueSpec("d", type="quorum"))
    bench.queues.add(bench.source, QueueSpec("d"))
    assert bench.turn() == ["+d"]
    bench.queues.cancel("a")
    bench.queues.cancel("never there")
    assert bench.turn() == ["-a"]
    assert bench.begin() == ["b", "c", "d"]
    assert [queue.type for queue in bench.queues.specs] == ["classic", "classic", "quorum"]
    assert "a" in bench.known, "its messages may still be in hand, and a dead letter needs to know the queue"


def test_what_is_cancelled_while_paused_is_consumed_when_it_is_added_again(bench: QueuesBench) -> None:
    bench.queues.pause("a")
    bench.queues.cancel("a")
    assert bench.turn() == ["-a"]
    bench.queues.add(bench.source, bench.known["a"])
    assert bench.turn() == ["+a"]
    assert bench.queues.paused == {}


def test_what_the_broker_refuses_changes_nothing(bench: QueuesBench) -> None:
    bench.source.refuses = True
    with pytest.raises(BrokerError):
        bench.queues.add(bench.source, QueueSpec("d"))
    assert bench.begin() == ["a", "b", "c"]


def test_a_known_queue_that_cannot_be_consumed_at_the_moment_does_not_end_the_connection(bench: QueuesBench) -> None:
    bench.turn(full=True)
    bench.source.refuses = True
    assert bench.turn() == ["+a", "+b", "+c"]


@pytest.mark.parametrize("ask", ["pause", "resume"])
def test_a_queue_that_is_not_consumed_is_told_with_those_that_are(bench: QueuesBench, ask: str) -> None:
    with pytest.raises(NotConsumedError, match=r"queue 'mail' is not consumed here; consumed queues: a, b, c"):
        getattr(bench.queues, ask)("mail")


def test_quiet_consumes_nothing_over_connections_until_it_is_over(bench: QueuesBench) -> None:
    bench.queues.quiet = True
    assert bench.turn() == ["-a", "-b", "-c"]
    assert bench.begin() == []
    bench.queues.quiet = False
    assert bench.turn() == ["+a", "+b", "+c"]
    assert bench.kept.entries == {}, "it is no pause: the next process knows nothing of it"


def test_a_pause_is_not_lifted_by_what_all_nodes_were_told_before_it(bench: QueuesBench) -> None:
    bench.queues.pause("a", "2026-01-01T00:00:05+00:00")
    bench.queues.resume("a", "2026-01-01T00:00:04.900+00:00")
    assert "a" in bench.queues.paused
    bench.queues.resume("a", "2026-01-01T00:00:05.100+00:00")
    assert bench.queues.paused == {}
