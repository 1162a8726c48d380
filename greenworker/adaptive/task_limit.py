"""How many tasks of one name may run at once with ``concurrency = auto``.

Rule: concurrency is earned by runs that end well, as in TCP's slow start. Waiting earns nothing, because tasks also
wait when their service is overloaded. Failures, run times and memory each put a cap on what has been earned.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from greenworker.adaptive.failures import FailureCap
from greenworker.adaptive.memory import MemoryBudget
from greenworker.adaptive.run_times import RunTimes

SPARE = 1.25  # times the concurrency in use. If a service hangs, tasks start up to the limit, and all of them fail
MIN_PERIOD = 2.0  # seconds; a limit that goes unused halves once in a period
SLOW_INTERVAL = 30.0  # seconds between steps for runs that do not end
OVERDUE = 2.0  # times the longest recent success
RUN_TIME_DECAY = 0.9  # of the longest recent success, in each period that has another
COMPUTING_SAMPLES = 3  # in a row; any program is CPU-bound for a moment while it starts


@dataclass(slots=True)
class Peaks:
    """The highest values in a period."""

    running: int = 0
    sized: int = 0  # tasks at once that have run long enough to take their memory
    memory_bytes: int = 0
    seconds: float = 0.0  # of a run that has ended well


class TaskLimit:
    """The ``limit`` of one task name. Times are monotonic."""

    def __init__(
        self, floor: int, maximum: int, memory: MemoryBudget, clock_offset: float, log: Callable[[str], object]
    ) -> None:
        self.limit = self._floor = min(floor, maximum)
        self._earned: float = self._floor
        self._maximum = maximum
        self._memory = memory
        self._failures = FailureCap(self._floor, log)
        self._run_times = RunTimes(self._floor, clock_offset)
        self._memory_cap = math.inf
        self._useful: float = self._floor  # there is no need to earn more than this
        self._forced = 0  # the limit until a run ends, if none has for long
        self._computing = deque([0.0], maxlen=COMPUTING_SAMPLES)
        self._fills_cores = False
        self._peaks = Peaks()
        self._earlier_peaks = Peaks()
        self._longest = 0.0  # recent success, in seconds
        self._period_end = 0.0
        self._ended_at = self._failed_at = self._stepped_at = self._reached_at = -math.inf

    @property
    def is_capped_by_memory(self) -> bool:
        return self._memory_cap <= self.limit

    def explain(self) -> tuple[str, str]:
        """Return what has set the limit, in a word and in a sentence."""
        failures = self._failures
        times = self._run_times
        if self.is_capped_by_memory:
            usage = f"{self._memory.used >> 20} of {self._memory.budget >> 20} MiB"
            return "memory", f"more would exceed [worker] memory_budget: {usage} are in use"
        if failures.cap <= self.limit:
            return failures.cause, failures.reason
        if self._fills_cores:
            return "subprocesses", "the programs that its tasks have started keep all cores busy"
        if times.is_slower:
            return "slower", f"more at once make its runs slower: {times.quickest:.2f} s instead of {times.usual:.2f} s"
        if self.limit == self._maximum:
            return "maximum", "the most for one task name, which leaves slots for the others"
        cause = "unrelated_failures" if failures.cause == "unrelated_failures" else "backlog"
        return cause, "it starts at one per core, and grows with each run that ends well"

    def on_started(self, now: float, running: int) -> None:
        """Count a start. ``running`` includes it, as in the methods below."""
        if running == 1:
            self._stepped_at = now
        if now >= self._period_end:
            self.review(now, running)
        self._peaks.running = max(self._peaks.running, running)
        if running >= self.limit:
            self._useful = 2 * running
            self._reached_at = now

    def on_success(self, started_at: float, now: float, running: int, *, is_typical: bool = True) -> None:
        """Count a run that has ended well. One that is not typical has skipped the work, and proves nothing."""
        self._failures.on_finished(started_at, now, running, failed=False)
        if not is_typical:
            return
        self._peaks.seconds = max(self._peaks.seconds, now - started_at)
        useful_share = self._run_times.add(started_at, now, self.limit)
        if useful_share < 1:
            self._earned = max(self._floor, int(self._earned * useful_share))
        elif self._earned - 1 < self.limit < self._useful:
            self._earned += self._run_times.growth(self.limit)

    def on_failure(self, started_at: float, now: float, running: int) -> None:
        self._failed_at = now
        self._failures.on_finished(started_at, now, running, failed=True)
        if self._failures.is_outage:  # start no other in its place
            self._earned = max(self._floor, min(self._earned, running) - 1)

    def on_refused(self, now: float) -> None:
        """Note that the name's service has refused a call. That service's own limit acts on it."""
        self._failed_at = now

    def on_ended(self, now: float, running_at_start: int) -> None:
        """Update the limit at the end of any run, after ``on_success`` or ``on_failure`` if it was either."""
        self._ended_at = now
        self._forced = 0
        if running_at_start > self._peaks.sized:
            self._peaks.sized = running_at_start
            self.on_memory_measured()
        else:
            self._update()

    def on_memory_measured(self) -> None:
        peaks = self._peaks
        peaks.memory_bytes = max(peaks.memory_bytes, self._memory.used)
        sized = max(peaks.sized, self._earlier_peaks.sized, self._floor)
        used = max(peaks.memory_bytes, self._earlier_peaks.memory_bytes)
        self._memory_cap = max(self._floor, self._memory.cap(sized, used))
        self._update()

    def on_backlog(self, now: float, ages: Sequence[float], computing: float = 0.0) -> None:
        """Call a few times a second while tasks wait for this limit.

        ``ages`` are those of the running tasks, of which ``computing`` wait for CPU-bound subprocesses.
        """
        self._reached_at = now
        self._computing.append(computing)
        computing = min(self._computing)
        self._fills_cores = computing >= self._floor
        if self._fills_cores:
            excess = int(computing - self._floor)
            self._earned = max(self._floor, min(self._earned, len(ages) - excess))
        elif now >= self._stepped_at + SLOW_INTERVAL:
            self._step(now, ages)
        if self._failures.cap <= self.limit:
            self._failures.on_backlog(now)
        self._update()

    def _step(self, now: float, ages: Sequence[float]) -> None:
        """Make room beside runs that take very long, or that wait for tasks which have not started."""
        self._stepped_at = now
        long_runs = [age for age in ages if age >= SLOW_INTERVAL / 2]
        if now >= self._failed_at + SLOW_INTERVAL and not self._run_times.is_slower:
            overdue_age = OVERDUE * max(self._longest, self._peaks.seconds) or math.inf
            self._earned = max(self._earned, self.limit + sum(age < overdue_age for age in long_runs))
        if now >= self._ended_at + SLOW_INTERVAL:
            self._forced = len(ages) + 1
        self._peaks.sized = max(self._peaks.sized, len(long_runs))
        self.on_memory_measured()

    def review(self, now: float, running: int) -> None:
        """Let a limit that has gone unused fall back, if its period is over."""
        if now < self._period_end:
            return
        peaks = self._peaks
        if peaks.seconds:
            self._longest = max(peaks.seconds, RUN_TIME_DECAY * self._longest)
        period = max(MIN_PERIOD, self._longest)
        idle_periods = (now - max(self._period_end, self._ended_at)) // period
        in_use = running if idle_periods else max(running, peaks.running)
        needed = max(self._floor, math.ceil(SPARE * in_use))
        if running < self.limit and now > self._reached_at + period:
            self._earned = max(min(self._earned, needed), int(self._earned * 0.5 ** (1 + idle_periods)))
            self._useful = needed
            if self._earned == self._floor:
                self._run_times.forget()
        if peaks.sized:
            self._earlier_peaks = peaks
        self._peaks = Peaks(running)
        self._period_end = now + period
        self.on_memory_measured()

    def _update(self) -> None:
        allowed = min(self._earned, self._failures.cap, self._run_times.cap)
        self.limit = int(min(max(allowed, self._forced), self._memory_cap, self._maximum))
