"""Event loop lag: every due tick is counted, and only the last minute is kept."""

from __future__ import annotations

import pytest

from greenworker.execution.watchdog.lag import BEAT_INTERVAL, IDLE_AFTER, IDLE_INTERVAL, WINDOW, Lag, percentile
from tests.support.clocks import FakeClock, FakeTimer


class LagBench:
    def __init__(self) -> None:
        self.clock = FakeClock()
        self.timer = FakeTimer(self.clock)
        self.beats = 0
        self.busy = True
        self.lag = Lag(self.timer, self.clock, self._count, lambda: self.busy)

    def _count(self) -> None:
        self.beats += 1

    def turn(self, seconds: float) -> None:
        """Run one loop iteration after ``seconds``."""
        self.clock.advance(seconds)
        self.timer.run_due()


@pytest.fixture
def bench() -> LagBench:
    bench = LagBench()
    bench.lag.start()
    return bench


def test_punctual_loop_has_no_lag(bench: LagBench) -> None:
    for _ in range(5):
        bench.turn(BEAT_INTERVAL)
    assert bench.beats == 5
    assert bench.lag.delays() == pytest.approx([0.0] * 5, abs=1e-6)


def test_missed_ticks_are_counted(bench: LagBench) -> None:
    bench.turn(BEAT_INTERVAL)
    bench.turn(4.5 * BEAT_INTERVAL)
    assert bench.beats == 2
    expected = [0.5, 1.5, 2.5, 3.5, 0.0]
    assert bench.lag.delays() == pytest.approx([beats * BEAT_INTERVAL for beats in expected], abs=1e-6)
    assert bench.lag.delays(2 * BEAT_INTERVAL) == pytest.approx([0.5 * BEAT_INTERVAL, 1.5 * BEAT_INTERVAL], abs=1e-6)


def test_late_tick_does_not_shift_schedule(bench: LagBench) -> None:
    bench.turn(1.5 * BEAT_INTERVAL)
    assert bench.lag.due == pytest.approx(bench.clock.monotonic() + 0.5 * BEAT_INTERVAL)


def test_hour_long_pause_records_one_minute_of_ticks(bench: LagBench) -> None:
    bench.turn(3_600.0)
    assert len(bench.lag.delays()) == round(WINDOW / BEAT_INTERVAL)


def test_idle_loop_ticks_rarely_and_backfills_samples(bench: LagBench) -> None:
    bench.busy = False
    bench.turn(BEAT_INTERVAL)
    for _ in range(3):
        bench.turn(IDLE_INTERVAL)
    assert bench.beats == 4
    assert bench.lag.delays() == pytest.approx([0.0] * (1 + 3 * round(IDLE_INTERVAL / BEAT_INTERVAL)), abs=1e-6)


def test_wake_schedules_next_tick_soon(bench: LagBench) -> None:
    bench.busy = False
    bench.turn(BEAT_INTERVAL)
    for _ in range(2):  # the second wake is a no-op
        bench.lag.wake()
        assert bench.lag.due == pytest.approx(bench.clock.monotonic() + BEAT_INTERVAL)
    assert bench.timer.pending == 1
    bench.busy = True
    bench.turn(3.5 * BEAT_INTERVAL)
    assert len(bench.lag.delays()) == 4


def test_tick_rate_stays_high_between_short_tasks(bench: LagBench) -> None:
    bench.busy = False
    bench.lag.wake()
    bench.turn(BEAT_INTERVAL)
    assert bench.lag.due == pytest.approx(bench.clock.monotonic() + BEAT_INTERVAL)
    for _ in range(round(IDLE_AFTER / BEAT_INTERVAL) - 1):
        bench.turn(BEAT_INTERVAL)
    assert bench.lag.due == pytest.approx(bench.clock.monotonic() + IDLE_INTERVAL)


def test_wake_after_stop_schedules_no_tick(bench: LagBench) -> None:
    bench.lag.stop()
    bench.lag.wake()
    assert bench.timer.pending == 0


def test_start_and_stop_are_idempotent(bench: LagBench) -> None:
    bench.lag.start()
    assert bench.timer.pending == 1
    bench.lag.stop()
    bench.lag.stop()
    bench.turn(1.0)
    assert (bench.beats, bench.timer.pending) == (0, 0)
    bench.lag.start()
    bench.turn(BEAT_INTERVAL)
    assert bench.beats == 1


@pytest.mark.parametrize(
    ("values", "share", "expected"),
    [([], 0.5, 0.0), ([3.0], 0.99, 3.0), ([float(n) for n in range(100)], 0.5, 50.0), ([2.0, 1.0], 1.0, 2.0)],
)
def test_percentile(values: list[float], share: float, expected: float) -> None:
    assert percentile(values, share) == expected
