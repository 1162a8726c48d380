"""The order in which prefetched deliveries are released, and how the prefetch is split over channels and queues."""

from __future__ import annotations

import time
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greenworker.broker.amqp.consumption import MAX_WINDOW, PREFERRED_MAX_CHANNELS, split_prefetch, split_windows
from greenworker.broker.amqp.queue_scheduler import QueueScheduler
from greenworker.broker.delivery import Delivery, Envelope, QueueSpec, Settlement
from tests.support.polling import wait_until

PREFETCH = 20


class Nowhere:
    closed = False

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        raise AssertionError("an arranger settles nothing")


def delivery(queue: str, tag: int = 1) -> Delivery:
    return Delivery(tag, queue, Envelope(b"", None, None, {}, {}), "", queue, False, Nowhere())


def has_nothing(queue: str) -> bool:
    """A backlog check that always reports an empty queue."""
    return False


def arranger_of(weights: dict[str, int], *, strict: bool = False) -> tuple[QueueScheduler, list[Delivery]]:
    out: list[Delivery] = []
    made = QueueScheduler(out.append, has_nothing, strict=strict)
    made.set_queues(weights)
    return made, out


@pytest.mark.parametrize("prefetch", [1, 4, 20, 1000])
def test_deliveries_are_released_in_proportion_to_weights(prefetch: int) -> None:
    """Both queues have a backlog: the broker refills each buffer while the previous batch is processed."""
    arranger, out = arranger_of({"a": 3, "b": 1})
    while len(out) < 1000:
        for queue in ("a", "b"):
            while sum(d.queue == queue for d in out) + len(arranger._buffers[queue]) < 10_000 and (
                len(arranger._buffers[queue]) < prefetch
            ):
                arranger.add(delivery(queue))
        arranger.release(prefetch, prefetch, time.monotonic())
    assert abs(Counter(d.queue for d in out[:1000])["a"] - 750) <= prefetch


def test_idle_queue_catches_up_without_starving_others() -> None:
    arranger, out = arranger_of({"a": 1, "b": 1})
    for _ in range(1000):
        arranger.add(delivery("b"))
    arranger.release(500, PREFETCH, time.monotonic())
    assert {d.queue for d in out} == {"b"}
    for _ in range(1000):
        arranger.add(delivery("a"))
    del out[:]
    arranger.release(200, PREFETCH, time.monotonic())
    counts = Counter(d.queue for d in out)
    assert 100 < counts["a"] <= 100 + PREFETCH


def test_strict_order_drains_first_queue_first() -> None:
    arranger, out = arranger_of({"a": 1, "b": 9}, strict=True)
    for number in range(5):
        arranger.add(delivery("b", number))
        arranger.add(delivery("a", number))
    arranger.release(7, PREFETCH, time.monotonic())
    assert [(d.queue, d.tag) for d in out] == [("a", tag) for tag in range(5)] + [("b", 0), ("b", 1)]
    assert arranger.waiting == 3


@pytest.mark.parametrize("strict", [True, False])
def test_scheduler_waits_only_for_queue_with_backlog(strict: bool) -> None:
    """A full window indicates a backlog, so once its deliveries are settled, more are on their way."""
    out: list[Delivery] = []
    arranger = QueueScheduler(out.append, has_nothing, strict=strict)
    arranger.set_queues({"a": 100, "b": 1}, {"a": 4, "b": 4})
    for queue in "aaaab":
        arranger.add(delivery(queue))
    arranger.release(4, PREFETCH, time.monotonic())
    assert [d.queue for d in out] == ["a"] * 4
    for _ in range(4):
        arranger.settled("a")
    arranger.release(4, PREFETCH, time.monotonic())
    assert arranger.awaiting
    assert len(out) == 4, "b took the turn of a"
    for _ in range(4):
        arranger.add(delivery("a"))
    arranger.release(3, PREFETCH, time.monotonic())
    assert [d.queue for d in out[4:]] == ["a"] * 3
    arranger.release(1, PREFETCH, time.monotonic())
    for _ in range(4):
        arranger.settled("a")

    def b_is_out() -> bool:
        arranger.release(4, PREFETCH, time.monotonic())
        return out[-1].queue == "b"

    wait_until(b_is_out, 5.0, "the patience with a is over")
    assert not arranger.awaiting
    arranger.add(delivery("b"))
    arranger.release(1, PREFETCH, time.monotonic())
    assert [d.queue for d in out[8:]] == ["b", "b"]


def test_scheduler_waits_while_broker_reports_backlog() -> None:
    """A slow broker must not look like an empty queue. A timeout alone would cost the queue its share."""
    out: list[Delivery] = []
    answers = [True, True, False]
    asked: list[str] = []

    def has_backlog(queue: str) -> bool:
        asked.append(queue)
        return answers[len(asked) - 1]

    arranger = QueueScheduler(out.append, has_backlog, strict=False)
    arranger.set_queues({"a": 100, "b": 1}, {"a": 4, "b": 4})
    arranger.add(delivery("b"))  # nothing from a yet: its consumer has just started

    def b_is_out() -> bool:
        arranger.release(4, PREFETCH, time.monotonic())
        assert bool(out) == (len(asked) == len(answers))
        return bool(out)

    wait_until(b_is_out, 5.0, "the broker has said that a has no more")
    assert asked == ["a"] * 3


def test_release_respects_capacity_and_take_all_returns_rest() -> None:
    arranger, out = arranger_of({"a": 1, "b": 1})
    for queue in ("a", "b", "a"):
        arranger.add(delivery(queue))
    arranger.release(0, PREFETCH, time.monotonic())
    arranger.release(-3, PREFETCH, time.monotonic())
    assert out == []
    assert [d.queue for d in arranger.take_all("a")] == ["a", "a"]
    assert arranger.waiting == 1
    arranger.set_queues({"c": 1})  # b is no longer consumed, but its buffered delivery is kept
    arranger.add(delivery("c"))
    arranger.release(10, PREFETCH, time.monotonic())
    assert sorted(d.queue for d in out) == ["b", "c"]
    assert arranger.waiting == 0
    assert arranger.take_all() == []


@given(st.integers(1, 5_000_000))
def test_prefetch_shares_are_nonzero_and_fit_16_bits(prefetch: int) -> None:
    shares = split_prefetch(prefetch)
    assert sum(shares) == prefetch
    assert all(1 <= share <= MAX_WINDOW for share in shares)
    assert max(shares) - min(shares) <= 1


def test_large_prefetch_is_spread_over_channels() -> None:
    assert split_prefetch(1_999) == [1_999]
    assert split_prefetch(10_001) == [1_667] * 5 + [1_666]
    assert len(split_prefetch(100_000)) == PREFERRED_MAX_CHANNELS
    assert len(split_prefetch(40 * MAX_WINDOW)) == 40


@given(st.integers(1, MAX_WINDOW), st.lists(st.integers(1, 100), min_size=1, max_size=8), st.booleans())
def test_windows_fit_16_bits_and_allow_each_queue_full_prefetch(
    prefetch: int, weights: list[int], strict: bool
) -> None:
    queues = [QueueSpec(f"q{number}", weight=weight) for number, weight in enumerate(weights)]
    windows = split_windows(prefetch, queues, strict=strict)
    assert set(windows) == {queue.name for queue in queues}
    assert all(min(prefetch, MAX_WINDOW) <= window <= MAX_WINDOW for window in windows.values())


def test_split_windows_without_queues_is_empty() -> None:
    assert split_windows(10, [], strict=False) == {}
