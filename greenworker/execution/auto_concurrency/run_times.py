"""Detects that more runs at once only make each run slower, as when a service queues its calls.

Run times may vary tenfold by nature, so only the quickest recent runs count: a queue delays those too. A lock that
lets new runs overtake old ones does not. It shows in the ends of the runs, which come no faster than one at a time.
"""

from __future__ import annotations

import math

from greenworker.base.units import MINUTE

SLOWER = 1.5  # times the usual run time
JITTER = 0.05  # seconds that a busy event loop adds to any run
SLOW_STREAK = 4  # slow runs in a row that stop the growth
GROUP = 12  # slow runs, of which the quickest is compared
IMPLAUSIBLE = 4  # times the delay that a name's runs would cause each other on a service with one thread
FIRST_SAMPLES = 4  # runs for the first estimate of the usual time
SAMPLES = 24  # for each later estimate
SKIPPED = 50  # times quicker than another run, as after a cache hit
SERIAL_GAP = 0.6  # of a run's time. Two runs side by side end at most half of that time apart
STEADY = 2.0  # the largest ratio of two such gaps. Runs whose times vary by nature end at irregular intervals
SERIAL_STREAK = 2  # such gaps in a row that stop the growth
MIN_MEASURE_INTERVAL = 15.0  # seconds
MEASURE_INTERVAL_RUNS = 12  # run times between two measurements, each of which costs about one


def _typical(samples: list[float]) -> float:
    """Return the median, without runs that have skipped the work. Those end first, and would fill the sample."""
    shortest = max(samples) / SKIPPED
    ordered = sorted(seconds for seconds in samples if seconds >= shortest)
    middle = len(ordered) // 2
    return (ordered[middle] + ordered[-middle - 1]) / 2  # importing statistics would take 180 KB


class RunTimes:
    """Compares a task name's runs with ``usual``, the lowest median that they have had."""

    def __init__(self) -> None:
        self.usual = math.inf
        self.quickest = math.inf  # of the latest slow runs
        self.last = 0.0
        self.slow_streak = 0
        self.serial_streak = 0
        self._gap = math.inf
        self._unqueued = math.inf  # the quickest run of that streak
        self._samples: list[float] = []
        self._needed = FIRST_SAMPLES

    def forget(self, samples: int = FIRST_SAMPLES) -> None:
        """Estimate ``usual`` afresh, from about that many runs."""
        self.usual = math.inf
        self._samples.clear()
        self._needed = min(max(FIRST_SAMPLES, samples), SAMPLES)

    def add(self, seconds: float, gap: float, load: int) -> None:
        """Count a run that has ended well, ``gap`` seconds after the one before. ``load`` is that at its start."""
        is_steady = self._gap == math.inf or self._gap / STEADY < gap < self._gap * STEADY
        if seconds < self._unqueued or not self.serial_streak:
            self._unqueued = seconds
        if not (is_steady and gap > SERIAL_GAP * self._unqueued):
            self.serial_streak = 0
        elif load > 1:
            self.serial_streak += 1
        self._gap = gap
        self.last = seconds
        is_slow = seconds > SLOWER * self.usual + JITTER
        self._samples.append(seconds)
        if len(self._samples) >= self._needed:
            self.usual = min(self.usual, _typical(self._samples))
            self._samples.clear()
            self._needed = SAMPLES
        if not is_slow:
            self.slow_streak = 0
            return
        self.slow_streak += 1
        is_new_group = self.slow_streak % GROUP == 1
        self.quickest = seconds if is_new_group else min(self.quickest, seconds)

    def add_failure(self, seconds: float) -> None:
        """A run that fails without having waited explains a gap between two successes."""
        if seconds < SLOWER * self._unqueued:
            self.serial_streak = 0

    def explain(self) -> str:
        """Say why more runs at once do not pay."""
        if self.serial_streak >= SERIAL_STREAK:
            return "its runs end no faster than one at a time would, as behind a lock or under steady, light traffic"
        return f"more at once make its runs slower: even the quickest take {self.quickest:.2f} s"

    @property
    def useful_share(self) -> float:
        """The share of the latest slow runs' time that they did not spend in a queue."""
        return min(1.0, (SLOWER * self.usual + JITTER) / self.quickest)

    def is_measurement_due(self, previous_end: float, end: float, limit: int) -> bool:
        """Return whether to find out, after two runs with these Unix times, if the service is slower for good.

        All names and workers do so at the same times of day. If they took turns, each would take the queue of the
        others for the usual time, and make it longer.
        """
        is_other_work = self.quickest > IMPLAUSIBLE * limit * self.usual + JITTER  # so few cannot cause such a queue
        if is_other_work and self.slow_streak >= GROUP:
            return True
        interval = MIN_MEASURE_INTERVAL
        while interval < MEASURE_INTERVAL_RUNS * self.quickest:
            interval = max(MINUTE, 2 * interval)  # few steps, so that workers with similar times choose the same
        return end // interval > previous_end // interval
