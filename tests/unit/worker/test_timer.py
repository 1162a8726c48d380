"""The timer: ordering, cancellation, bounds and failing callbacks, on a fake clock and running under each pool."""

from __future__ import annotations

import logging
import tracemalloc
from datetime import UTC, datetime

import pytest

from greenworker.worker.timer import PURGE_FLOOR, HeapTimer
from tests.support.greenproc import POOLS, run_patched
from tests.support.programs import load_program


class HandClock:
    """A clock that the test advances."""

    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        return self.now

    def utcnow(self) -> datetime:
        return datetime.fromtimestamp(self.now, UTC)


@pytest.fixture
def clock() -> HandClock:
    return HandClock()


@pytest.fixture
def timer(clock: HandClock) -> HeapTimer:
    return HeapTimer(clock)


def test_due_calls_run_in_deadline_then_insertion_order(timer: HeapTimer, clock: HandClock) -> None:
    made: list[str] = []
    timer.call_later(2.0, lambda: made.append("third"))
    timer.call_at(1001.0, lambda: made.append("first"))
    timer.call_later(1.0, lambda: made.append("second"))
    assert (timer.run_due(), made) == (0, [])
    clock.now = 1001.0
    assert (timer.run_due(), made) == (2, ["first", "second"])
    clock.now = 1002.0
    assert (timer.run_due(), timer.run_due(), made) == (1, 0, ["first", "second", "third"])


def test_cancelled_call_never_runs_and_cancel_is_idempotent(timer: HeapTimer, clock: HandClock) -> None:
    made: list[str] = []
    kept, dropped = timer.call_later(1.0, lambda: made.append("kept")), timer.call_later(1.0, lambda: made.append("no"))
    dropped.cancel()
    dropped.cancel()
    assert len(timer) == 1
    clock.now += 5
    assert timer.run_due() == 1
    kept.cancel()
    assert (made, len(timer)) == (["kept"], 0)


def test_run_due_limits_calls_per_iteration(timer: HeapTimer, clock: HandClock) -> None:
    for _ in range(25):
        timer.call_later(0.0, lambda: None)
    assert [timer.run_due(10) for _ in range(4)] == [10, 10, 5, 0]


@pytest.mark.parametrize("failure", [ValueError("broken"), SystemExit(3), KeyboardInterrupt()])
def test_raising_call_is_logged_and_next_call_runs(
    timer: HeapTimer, caplog: pytest.LogCaptureFixture, failure: BaseException
) -> None:
    def fail() -> None:
        raise failure

    made: list[str] = []
    timer.call_later(0.0, fail)
    timer.call_later(0.0, lambda: made.append("next"))
    with caplog.at_level(logging.ERROR):
        assert timer.run_due() == 2
    assert made == ["next"]
    record = caplog.records[0]
    assert record.exc_info is not None
    assert record.exc_info[1] is failure


def test_cancelled_entries_do_not_pile_up(timer: HeapTimer) -> None:
    live = [timer.call_later(1e6 + n, lambda: None) for n in range(10)]
    for n in range(10_000):
        timer.call_later(float(n), lambda: None).cancel()
        assert len(timer._heap) <= 2 * (len(live) + PURGE_FLOOR)
    assert len(timer) == len(live)


def test_a_hundred_thousand_entries_cost_under_200_bytes_each(timer: HeapTimer) -> None:
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        entries = [timer.call_at(1e6 + n * 0.5, print) for n in range(100_000)]
        each = (tracemalloc.get_traced_memory()[0] - before) / len(entries)
    finally:
        tracemalloc.stop()
    assert each < 210  # of which 8 are this test's own list


def test_entries_dropped_by_stop_can_still_be_cancelled(timer: HeapTimer) -> None:
    entry = timer.call_later(1.0, lambda: None)
    timer.stop()
    entry.cancel()
    assert len(timer) == 0


@pytest.mark.parametrize("pool", POOLS)
def test_running_timer_wakes_for_earlier_deadline_survives_errors_and_stops(pool: str) -> None:
    out = run_patched(pool, load_program("timer/running"))
    assert out == "passed\n"
