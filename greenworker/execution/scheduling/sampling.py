"""Chooses the runs whose time is split into parts, and those whose successful calls are observed.

Rules:

* Timing takes at most MAX_SHARE of a process's CPU time, and usually USUAL_SHARE. The difference is kept for task names
  that have too few samples. What a run has cost beyond the budget is saved afterwards.
* Up to QUIET_RATE runs of a name a second, all calls are observed, because the sample of a single burst would be too
  small to trust. Of more runs, a random SAMPLED_RATE are, each of which stands for several.
* Each report of a child wakes its worker. So after a name's first runs, a child reports all its successful calls
  together, with the run's next other report.
* The counts of runs, queries and failed calls are exact. After a failed call, all calls are reported at once for a
  while, because the reports on a service that refuses calls have to know how many were open.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

QUIET_RATE = 200  # runs a second, like the next
SAMPLED_RATE = 50
WATCH_AFTER_FAILURE = 10.0  # seconds
WATCHED_RUNS = 10  # the first ones of a name

USUAL_SHARE = 0.0025
MAX_SHARE = 0.02
FIRST_SAMPLES = 5  # a task name has too few until it has had these
SAMPLE_LIFETIME = 15.0  # seconds; it also has too few if its last one is older
REFILL_INTERVAL = 0.1  # seconds; reading the CPU time is a system call
# In seconds of CPU time
RESERVE = 0.02  # the most that can be saved. A process begins with it, for the CPU time of its start
DEPOSIT = 0.001  # held for a run until its cost is known, or a batch of a thousand would all be timed

_random = Random().random  # not the project's generator, which may have a fixed seed


class CallSampler:
    """Serves one task name. Times are monotonic. Until ``watches_calls_until``, all calls are to be observed."""

    __slots__ = ("_before", "_second_ends_at", "_started", "watches_calls_until")

    def __init__(self) -> None:
        self.watches_calls_until = -math.inf
        self._second_ends_at = -math.inf
        self._started = 0  # runs in this second
        self._before = 0  # and in the one before

    def weigh(self, now: float) -> int:
        """Return for how many runs the one that starts now stands, or 0 if it is not observed."""
        if now >= self._second_ends_at:
            self._before = self._started if now < self._second_ends_at + 1 else 0
            self._started = 0
            self._second_ends_at = now + 1
        self._started += 1
        rate = max(self._started, self._before)
        if rate <= QUIET_RATE or now < self.watches_calls_until:
            return 1
        weight = (rate - 1) // SAMPLED_RATE + 1
        return weight if _random() * weight < 1 else 0

    def on_failed_call(self, now: float) -> None:
        self.watches_calls_until = now + WATCH_AFTER_FAILURE


@dataclass(slots=True)
class _Samples:
    """The timed runs of one task name."""

    count: int = 0
    started_at: float = -math.inf  # the last one


class TimingBudget:
    """The CPU time that one process may spend on timing. It takes no lock: a race at worst loses one run's cost."""

    def __init__(self, *, is_unlimited: bool = False, cpu_clock: Callable[[], float] = time.process_time) -> None:
        self._is_unlimited = is_unlimited
        self._cpu_clock = cpu_clock
        self._samples: dict[str, _Samples] = {}  # no more than there are registered tasks
        self._usual_credit = RESERVE
        self._max_credit = RESERVE
        self._cpu_time = cpu_clock()
        self._refill_at = -math.inf

    def admit(self, name: str, now: float) -> bool:
        """Return whether to time a run that starts now. If so, call ``settle`` once it has ended."""
        if now >= self._refill_at:
            self._refill(now)
        samples = self._samples.get(name)
        if samples is None:  # its first run shows which parts can be measured
            samples = self._samples[name] = _Samples()
        elif self._usual_credit <= 0 and not self._is_unlimited:
            has_too_few = samples.count < FIRST_SAMPLES or now > samples.started_at + SAMPLE_LIFETIME
            if not has_too_few or self._max_credit <= 0:
                return False
        samples.count += 1
        samples.started_at = now
        self._charge(DEPOSIT)
        return True

    def settle(self, cost: float) -> None:
        """Account for the seconds of CPU time that timing a run has taken."""
        self._charge(cost - DEPOSIT)

    def _charge(self, seconds: float) -> None:
        self._usual_credit -= seconds
        self._max_credit -= seconds

    def _refill(self, now: float) -> None:
        self._refill_at = now + REFILL_INTERVAL
        cpu_time = self._cpu_clock()
        used = cpu_time - self._cpu_time
        self._cpu_time = cpu_time
        self._usual_credit = min(RESERVE, self._usual_credit + USUAL_SHARE * used)
        self._max_credit = min(RESERVE, self._max_credit + MAX_SHARE * used)
