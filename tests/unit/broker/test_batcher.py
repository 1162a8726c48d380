"""PublishBatcher: how messages are batched, which caller gets an error, and that no connection or message is lost."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from greenworker.broker.batcher import SPLIT_THRESHOLD, PublishBatcher
from greenworker.broker.connection_pool import not_published
from greenworker.broker.delivery import Envelope
from greenworker.broker.publisher import Outgoing
from greenworker.errors import EncodeError, PublishError
from tests.support.polling import wait_until

PATIENCE = 30.0  # seconds


def message(name: str) -> Outgoing:
    return Outgoing(Envelope(b"", None, None, {}, {}), name)


class Broker:
    """Confirms a batch once ``open`` is set. Refuses messages to "nowhere"; "unsendable" and "cut" fail the batch."""

    def __init__(self) -> None:
        self.open = threading.Event()
        self.trips: list[list[str]] = []

    def __call__(self, messages: Sequence[Outgoing], deadline: float) -> None:
        names = [each.routing_key for each in messages]
        self.trips.append(names)
        assert self.open.wait(PATIENCE)
        if "unsendable" in names:
            raise EncodeError("it cannot be encoded")
        if "cut" in names:
            raise KeyboardInterrupt
        refused = [each for each in messages if each.routing_key == "nowhere"]
        if refused:
            raise not_published("no queue takes it", refused)


class Callers:
    """Threads that publish one message each."""

    def __init__(self, places: int) -> None:
        self.broker = Broker()
        self.trips = PublishBatcher(places, self.broker)
        self._threads = ThreadPoolExecutor(SPLIT_THRESHOLD + 2)

    def publish(self, name: str, timeout: float = PATIENCE) -> Future[None]:
        return self._threads.submit(self.trips.publish, [message(name)], timeout)

    def line_up(self, *names: str) -> list[Future[None]]:
        """Queue publishes in this order while all connections are busy."""
        published = []
        for name in names:
            waiting = len(self.trips._waiting)
            published.append(self.publish(name))
            wait_until(lambda expected=waiting + 1: len(self.trips._waiting) == expected, PATIENCE)  # type: ignore[misc]
        return published


@pytest.fixture
def callers() -> Callers:
    return Callers(places=1)


def begin(callers: Callers, name: str = "first") -> Future[None]:
    """Start a publish and wait until it is in flight."""
    published = callers.publish(name)
    wait_until(lambda: callers.broker.trips, PATIENCE)
    return published


def all_free(callers: Callers, places: int = 1) -> Callable[[], bool]:
    return lambda: callers.trips._free_connections == places and not callers.trips._waiting


def test_publishes_queued_during_a_batch_share_the_next_batch(callers: Callers) -> None:
    published = [begin(callers), *callers.line_up("a", "b", "c")]
    callers.broker.open.set()
    for each in published:
        each.result(PATIENCE)
    assert callers.broker.trips == [["first"], ["a", "b", "c"]]
    wait_until(all_free(callers), PATIENCE)


def test_publish_error_is_raised_only_in_caller_of_refused_message(callers: Callers) -> None:
    first = begin(callers)
    good, bad, other = callers.line_up("a", "nowhere", "b")
    callers.broker.open.set()
    for each in (first, good, other):
        each.result(PATIENCE)
    with pytest.raises(PublishError, match="no queue takes it") as caught:
        bad.result(PATIENCE)
    assert [each.routing_key for each in caught.value.unpublished or ()] == ["nowhere"]
    assert callers.broker.trips == [["first"], ["a", "nowhere", "b"], ["nowhere"]]
    wait_until(all_free(callers), PATIENCE)


def test_encode_error_is_raised_only_in_caller_of_bad_message(callers: Callers) -> None:
    first = begin(callers)
    good, bad = callers.line_up("a", "unsendable")
    callers.broker.open.set()
    first.result(PATIENCE)
    good.result(PATIENCE)
    with pytest.raises(EncodeError):
        bad.result(PATIENCE)
    assert sorted(callers.broker.trips[2:]) == [["a"], ["unsendable"]]


def test_messages_of_interrupted_batch_are_retried_separately(callers: Callers) -> None:
    first = begin(callers)
    cut, other = callers.line_up("cut", "a")
    callers.broker.open.set()
    first.result(PATIENCE)
    other.result(PATIENCE)
    with pytest.raises(KeyboardInterrupt):
        cut.result(PATIENCE)
    assert callers.broker.trips[:2] == [["first"], ["cut", "a"]]
    assert sorted(callers.broker.trips[2:]) == [["a"], ["cut"]]
    wait_until(all_free(callers), PATIENCE)


def test_timed_out_publish_is_removed_from_queue(callers: Callers) -> None:
    first = begin(callers)
    with pytest.raises(PublishError, match="all 1 connections are busy"):
        callers.publish("late", timeout=0.05).result(PATIENCE)
    callers.broker.open.set()
    first.result(PATIENCE)
    callers.publish("next").result(PATIENCE)
    assert callers.broker.trips == [["first"], ["next"]]


def test_concurrent_publishes_are_sent_once_and_release_all_connections() -> None:
    callers = Callers(places=3)
    callers.broker.open.set()
    names = [str(number) for number in range(500)]
    for each in [callers.publish(name) for name in names]:
        each.result(PATIENCE)
    assert sorted(name for trip in callers.broker.trips for name in trip) == sorted(names)
    wait_until(all_free(callers, 3), PATIENCE)


def test_large_backlog_is_split_into_two_batches() -> None:
    callers = Callers(places=2)
    first = [begin(callers), callers.publish("second")]
    wait_until(lambda: len(callers.broker.trips) == 2, PATIENCE)
    others = callers.line_up(*map(str, range(SPLIT_THRESHOLD)))
    callers.broker.open.set()
    for each in first + others:
        each.result(PATIENCE)
    sizes = [len(trip) for trip in callers.broker.trips[2:]]
    assert sum(sizes) == SPLIT_THRESHOLD
    assert max(sizes) <= (SPLIT_THRESHOLD + 2) // 2 + 1
