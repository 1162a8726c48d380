"""How many tasks of one name may run at once with ``concurrency = auto``.

Rules:

* Concurrency is earned by runs that end well, as in TCP's slow start. Waiting earns nothing, because tasks also wait
  when their service is overloaded. Neither do runs that end no faster than they would one at a time.
* A run that is no slower than usual proves the concurrency at its start, and what is proven is kept. The concurrency
  at its end would be no proof: the later runs may all be waiting in the service's queue.
"""

from __future__ import annotations

import enum
import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from greenworker.base.units import DAY, HOUR
from greenworker.execution.auto_concurrency.ceiling import PROBING, Ceiling
from greenworker.execution.auto_concurrency.memory import MemoryBudget
from greenworker.execution.auto_concurrency.run_times import SERIAL_STREAK, SLOW_STREAK, RunTimes

SPARE = 1.25  # times the proven concurrency. If a service hangs, tasks start up to the limit, and all of them fail
PROOF_LIFETIME = DAY + HOUR  # without use; the extra hour lets a daily job find it
SHORT_RUN = 1.0  # seconds; for shorter runs, it costs little to wait for one success after any lull
LONG_LULL = 900.0  # seconds without a success, after which longer runs do so too
MIN_PERIOD = 2.0  # seconds between reviews
SLOW_INTERVAL = 30.0  # seconds between steps for runs that do not end
OVERDUE = 2.0  # times the longest recent success
RUN_TIME_DECAY = 0.9  # of the longest recent success, in each period that has another
COMPUTING_SAMPLES = 3  # in a row; any program is CPU-bound for a moment while it starts
MEASURE_DIVISOR = 4  # the growth overshoots by up to three times, so a quarter as many runs drain the queue
LOCK_PAUSE = 600.0  # seconds without growth after a long wait for a lock
CAREFUL_GROWTH = 0.25  # for each run after a measurement, up to twice the limit at which runs were slow


class Phase(enum.Enum):
    GROWING = enum.auto()  # each success raises the limit, while tasks wait for it
    SLOWER = enum.auto()  # runs take longer than usual, so the limit stays
    MEASURING = enum.auto()  # few tasks run, to show whether the load has made them slower


GROWING, SLOWER, MEASURING = Phase


@dataclass(slots=True)
class Peaks:
    """The highest values in a period."""

    sized: int = 0  # tasks at once that have run long enough to take their memory
    memory_bytes: int = 0
    seconds: float = 0.0  # of a run that has ended well


class TaskLimit:
    """The ``limit`` of one task name. Times are monotonic; ``clock_offset`` turns them into Unix times."""

    def __init__(self, floor: int, maximum: int, failures: Ceiling, memory: MemoryBudget, clock_offset: float) -> None:
        self.limit = self._floor = min(floor, maximum)
        self.phase = GROWING
        self.failures = failures
        self.memory_cap = math.inf
        self._maximum = maximum
        self._memory = memory
        self._clock_offset = clock_offset
        self._earned: float = self._floor
        self._proven = 0.0
        self._fitted = 0.0  # as much of that as this process has seen to fit into its memory
        self._useful = 0  # there is no need to earn more than this
        self._careful_below = 0
        self._lock_cap = math.inf
        self._lock_wait_at = -math.inf
        self._forced = 0  # the limit until a run ends, if none has for long
        self._times = RunTimes()
        self._computing = deque([0.0], maxlen=COMPUTING_SAMPLES)
        self._peaks = Peaks()
        self._earlier_peaks = Peaks()
        self._longest = 0.0  # recent success, in seconds
        self._period_end = self._proof_used_at = self._lowered_at = self._reached_at = -math.inf
        self._succeeded_at = self._failed_at = self._ended_at = self._stepped_at = -math.inf
        self.waited_at = -math.inf  # when tasks last waited for any limit

    @property
    def is_capped_by_memory(self) -> bool:
        return self.memory_cap <= self.limit

    @property
    def takes_turns(self) -> bool:
        """Whether its runs have ended one at a time for longer than chance would explain."""
        return self._times.serial_streak >= 2 * SERIAL_STREAK

    def explain(self) -> tuple[str, str]:
        """Return what has set the limit, in a word and in a sentence."""
        if self.is_capped_by_memory:
            usage = f"{self._memory.used >> 20} of {self._memory.budget >> 20} MiB"
            return "memory", f"more would exceed [worker] memory_budget: {usage} are in use"
        if self.failures.limit <= self.limit:
            cause = "probe" if self.failures.state is PROBING else "failures"
            return cause, self.failures.reason
        if min(self._computing) >= self._floor:
            return "subprocesses", "the programs that its tasks have started keep all cores busy"
        has_met_lock = self._lock_cap <= self.limit
        if has_met_lock or self.phase is not GROWING or self.takes_turns:
            return "slower", "its runs have waited long for a Redis lock" if has_met_lock else self._times.explain()
        if self.limit == self._maximum:
            return "maximum", "the most for one task name, which leaves slots for the others"
        cause = "unrelated_failures" if self.failures.fails_at_random else "backlog"
        start = f"{self._proven:.0f} at once have worked" if self._proven > self._floor else "it starts at one per core"
        return cause, f"{start}, and it grows with each run that ends well"

    def on_started(self, now: float, running: int) -> int:
        """Count a start, which ``running`` includes, and return the run's number."""
        if running == 1:
            self._stepped_at = now
        if now >= self._period_end:
            self.review(now, running)
        if running >= self.limit:
            self._reached_at = now
            self._useful = 2 * running
        return self.failures.begin(running, now)

    def on_success(self, started_at: float, now: float, load: int, is_busy: Callable[[float], bool]) -> None:
        """Count a run that has done its work, with the ``load`` at its start. For ``is_busy`` see Ceiling."""
        previous_end = self._succeeded_at
        self._succeeded_at = now
        self._peaks.seconds = max(self._peaks.seconds, now - started_at)
        if started_at < self._lowered_at:
            return
        times = self._times
        times.add(now - started_at, now - previous_end, load)
        if self.phase is MEASURING:
            if times.usual < math.inf:
                self.phase = GROWING
                self._lower(int(self._earned * times.useful_share), now)
        elif times.serial_streak >= SERIAL_STREAK and self.limit >= max(2, self._proven):
            if self.takes_turns and self.limit <= self._floor + 2 * SERIAL_STREAK:
                self._lower(self._floor, now)  # take back the first steps, which have not paid
        elif times.slow_streak < SLOW_STREAK:
            self.phase = GROWING
            self._grow(load, now)
        else:
            self.phase = SLOWER
            is_due = times.is_measurement_due(previous_end + self._clock_offset, now + self._clock_offset, self.limit)
            if is_due and self.waited_at >= started_at and not is_busy(now):
                self.phase = MEASURING
                self._lowered_at = now
                self._earned = max(self._floor, min(self.limit, load))
                self._careful_below = 2 * self.limit
                times.forget(self.limit // MEASURE_DIVISOR)

    def on_failure(self, number: int, load: int, started_at: float, now: float) -> None:
        self._failed_at = now
        self._times.add_failure(now - started_at)
        self.failures.on_failure(number, load, started_at, now, "runs failed, retried or timed out")

    def on_stream(self, started_at: float, now: float, load: int, is_busy: Callable[[float], bool]) -> None:
        """Like ``on_success``, at the headers of a streamed answer. The run keeps its place, so it earns two."""
        self.on_success(started_at, now, load, is_busy)
        self._update()
        if self.phase is GROWING:
            self._grow(load, now)
            self._update()

    def on_timeout(self, started_at: float, now: float, load: int) -> None:
        """Count one of many timeouts. If answers have taken almost as long, it is a queue and no outage."""
        if started_at >= self._lowered_at and now - started_at < 2 * self._times.last:
            self._lower(load // 2, now)
            self._times.usual = min(self._times.usual, self._times.last / MEASURE_DIVISOR)  # it included the queue

    def on_long_lock_wait(self, started_at: float, now: float, running: int) -> None:
        """Halve the limit before runs give up. Probing it, as after failures, would cost runs each time."""
        if started_at >= self._lock_wait_at:
            self._lock_wait_at = now
            self._lock_cap = max(self._floor, min(self._lock_cap, running) // 2)
            self._lower(self._lock_cap, now)
            self._update()

    def _grow(self, load: int, now: float) -> None:
        if load > self._fitted and not self._times.slow_streak and SPARE * load <= self.memory_cap:
            self._fitted = load
            self._proven = max(self._proven, load)
        if self._earned - 1 < self.limit < self._useful:
            self._earned += CAREFUL_GROWTH if self.limit < self._careful_below else 1
        if 2 * load >= self._proven:
            self._proof_used_at = now
        self._earned = max(self._earned, SPARE * self._proven)

    def _lower(self, limit: float, now: float) -> None:
        if limit < self._earned:
            self._earned = max(self._floor, limit)
            self._lowered_at = now
        self._proven = min(self._proven, self._earned / SPARE)
        self._fitted = min(self._fitted, self._proven)

    def on_ended(self, now: float, load: int) -> None:
        """Update the limit at the end of any run, after its success or failure has been counted."""
        self._ended_at = now
        self._forced = 0
        if load > self._peaks.sized:
            self._peaks.sized = load
            self.on_memory_measured()
        else:
            self._update()

    def on_memory_measured(self) -> None:
        peaks = self._peaks
        peaks.memory_bytes = max(peaks.memory_bytes, self._memory.used)
        sized = max(peaks.sized, self._earlier_peaks.sized, self._floor)
        used = max(peaks.memory_bytes, self._earlier_peaks.memory_bytes)
        self.memory_cap = max(self._floor, self._memory.cap(sized, used))
        if self.memory_cap >= 2 * sized:  # in a lull, what Python has kept from a burst makes a few tasks look large
            self.memory_cap = max(self.memory_cap, SPARE * self._fitted)
        elif self.memory_cap < SPARE * sized:  # the way up must be measured each time: other names may take the room
            self._fitted = 0
            self._proven = 0
        self._update()

    def on_backlog(self, now: float, ages: Sequence[float], computing: float = 0.0) -> None:
        """Call a few times a second while tasks wait for this limit.

        ``ages`` are those of the running tasks, of which ``computing`` wait for CPU-bound subprocesses.
        """
        self._reached_at = now
        self._computing.append(computing)
        excess = min(self._computing) - self._floor
        if excess >= 0:
            self._lower(len(ages) - int(excess), now)
        elif now >= self._stepped_at + SLOW_INTERVAL:
            self._step(now, ages)
        self._update()

    def _step(self, now: float, ages: Sequence[float]) -> None:
        """Make room beside runs that take very long, or that wait for tasks which have not started."""
        self._stepped_at = now
        long_runs = [age for age in ages if age >= SLOW_INTERVAL / 2]
        if now >= self._failed_at + SLOW_INTERVAL and self.phase is GROWING:
            overdue_age = OVERDUE * max(self._longest, self._peaks.seconds) or math.inf
            self._earned = max(self._earned, len(ages) + sum(age < overdue_age for age in long_runs))
        if now >= self._ended_at + SLOW_INTERVAL:
            self._forced = len(ages) + 1
        self._peaks.sized = max(self._peaks.sized, len(long_runs))
        self.on_memory_measured()

    def review(self, now: float, running: int) -> None:
        """Let what has gone unused fall back, if the period is over."""
        if now < self._period_end:
            return
        peaks = self._peaks
        if peaks.seconds:
            self._longest = max(peaks.seconds, RUN_TIME_DECAY * self._longest)
        period = max(MIN_PERIOD, self._longest)
        if now > self._lock_wait_at + LOCK_PAUSE:
            self._lock_cap = math.inf
        if now > self._proof_used_at + PROOF_LIFETIME:
            self._proven = self._fitted = 0
        if now > max(self._reached_at, self.waited_at) + period:
            self._earned = max(self._floor, min(self._earned, SPARE * max(self._proven, running)))
            self.phase = GROWING
            self._useful = self._careful_below = 0
        lull = MIN_PERIOD if min(self._times.usual, self._longest) < SHORT_RUN else LONG_LULL
        if running <= self._floor and now > self._succeeded_at + lull:
            self._earned = self._floor  # until the next success
            self._times.slow_streak = 0
        if peaks.sized:
            self._earlier_peaks = peaks
        self._peaks = Peaks()
        self._period_end = now + period
        self.on_memory_measured()

    def _update(self) -> None:
        allowed = min(self._earned, self.failures.limit, self._lock_cap)
        if self.phase is MEASURING:
            allowed = max(self._floor, allowed // MEASURE_DIVISOR)
        self.limit = int(min(max(allowed, self._forced), self.memory_cap, self._maximum))
