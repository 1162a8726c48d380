"""Detects that more runs at once only make each run slower, as when a service queues its calls.

Run times may vary tenfold by nature, so only the quickest recent runs count: a queue delays those too.
"""

from __future__ import annotations

import math

SLOWER = 1.5  # times the usual run time
JITTER = 0.05  # seconds that a busy event loop adds to any run
SLOW_STREAK = 4  # slow runs in a row that stop the growth
GROUP = 12  # slow runs, of which the quickest is compared
IMPLAUSIBLE = 4  # times the delay that a name's runs would cause each other on a service with one thread
FIRST_SAMPLES = 4  # runs for the first estimate of the usual time, and for a test
SAMPLES = 24  # for each later estimate
SKIPPED = 50  # times quicker than another run, as after a cache hit
TEST_DIVISOR = 4  # the growth overshoots by up to three times, so a quarter as many runs drain the queue
CAREFUL_GROWTH = 0.25  # for each run after a test, up to twice the limit at which runs were slow
MIN_TEST_INTERVAL = 15.0  # seconds
TEST_INTERVAL_RUNS = 12  # run times between two tests, each of which costs about one


def _typical(samples: list[float]) -> float:
    """Return the median, without runs that have skipped the work. Those end first, and would fill the sample."""
    shortest = max(samples) / SKIPPED
    ordered = sorted(seconds for seconds in samples if seconds >= shortest)
    middle = len(ordered) // 2
    return (ordered[middle] + ordered[-middle - 1]) / 2  # importing statistics would take 180 KB


class RunTimes:
    """Compares a task name's runs with ``usual``, the lowest median that they have had.

    While they are slow, it now and then measures ``usual`` again under a low ``cap``, in case the service has become
    slower for good. All names and workers do so at the same times of day. If they took turns, each would take the queue
    of the others for the usual time, and make it longer.
    """

    def __init__(self, floor: int, clock_offset: float) -> None:
        """``clock_offset`` is the Unix time minus the monotonic time."""
        self._floor = floor
        self._clock_offset = clock_offset
        self._ended_at = 0.0
        self.forget()

    def forget(self) -> None:
        """Start afresh."""
        self.usual = math.inf
        self.cap: float = math.inf
        self.is_slower = False
        self.quickest = math.inf  # of the latest slow runs
        self._samples: list[float] = []
        self._streak = 0
        self._test_at = math.inf
        self._careful_below = 0.0

    def growth(self, limit: int) -> float:
        """Return what a run that has ended well adds to ``limit``."""
        if self.is_slower:
            return 0.0
        return CAREFUL_GROWTH if limit < self._careful_below else 1.0

    def add(self, started_at: float, now: float, limit: int) -> float:
        """Count a run that has ended well. Return the share of the limit that is of use: 1, except after a test."""
        seconds = now - started_at
        previous_end = self._ended_at
        self._ended_at = now
        if self.cap < math.inf:
            return self._add_to_test(started_at, seconds)
        self._samples.append(seconds)
        if len(self._samples) >= (FIRST_SAMPLES if self.usual == math.inf else SAMPLES):
            self.usual = min(self.usual, _typical(self._samples))
            self._samples.clear()
        if seconds <= SLOWER * self.usual + JITTER:
            self._streak = 0
            self.is_slower = False
            return 1.0
        self._streak += 1
        self.is_slower = self._streak >= SLOW_STREAK
        is_new_group = self._streak % GROUP == 1
        self.quickest = seconds if is_new_group else min(self.quickest, seconds)
        if self.is_slower and self._is_test_due(previous_end, now, limit):
            self.cap = max(self._floor, limit // TEST_DIVISOR)
            self._test_at = now
            self._samples.clear()
        return 1.0

    def _is_test_due(self, previous_end: float, now: float, limit: int) -> bool:
        is_other_work = self.quickest > IMPLAUSIBLE * limit * self.usual + JITTER  # so few cannot cause such a queue
        if is_other_work and self._streak >= GROUP:
            return True
        interval = MIN_TEST_INTERVAL
        while interval < TEST_INTERVAL_RUNS * self.quickest:
            interval *= 2
        return (now + self._clock_offset) // interval > (previous_end + self._clock_offset) // interval

    def _add_to_test(self, started_at: float, seconds: float) -> float:
        if started_at >= self._test_at:
            self._samples.append(seconds)
        if len(self._samples) < max(FIRST_SAMPLES, min(self.cap, SAMPLES)):
            return 1.0
        careful_below = 2 * TEST_DIVISOR * self.cap
        usual = _typical(self._samples)
        useful_share = min(1.0, (SLOWER * usual + JITTER) / self.quickest)
        self.forget()
        self.usual = usual
        self._careful_below = careful_below
        return useful_share
