"""Chooses the runs whose time is split into parts, by what timing them costs.

Rules:

* Timing takes at most MAX_SHARE of a process's CPU time, and usually USUAL_SHARE. The difference is kept for task names
  that have too few samples. What a run has cost beyond the budget is saved afterwards.
* The chance to be timed falls gradually with that debt. With a sharp limit, the sample would have only the first runs
  of each burst, which do not wait for a connection or for the event loop.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

USUAL_SHARE = 0.0025
MAX_SHARE = 0.02
FIRST_SAMPLES = 5  # a task name has too few until it has had these
SAMPLE_LIFETIME = 15.0  # seconds; it also has too few if its last one is older
REFILL_INTERVAL = 0.1  # seconds; reading the CPU time is a system call
# In seconds of CPU time
RESERVE = 0.02  # the most that can be saved. A worker begins with it, for the CPU time of its start
DEBT_SCALE = 0.01  # each such debt lowers the chance of a run to about a third
# In place of the first credit and of DEBT_SCALE. A child has not paid for a start, and has no bursts of runs.
CHILD_ADVANCE = 0.001
DEPOSIT = 0.0002  # held for a run until its cost is known, or a batch of a thousand would all be timed

_random = Random().random  # not the project's generator, which may have a fixed seed


@dataclass(slots=True)
class _Samples:
    """The timed runs of one task name."""

    count: int = 0
    started_at: float = -math.inf  # the last one


class TimingBudget:
    """The CPU time that one process may spend on timing. It takes no lock: a race at worst loses one run's cost."""

    def __init__(
        self, *, is_unlimited: bool = False, is_child: bool = False, cpu_clock: Callable[[], float] = time.process_time
    ) -> None:
        self._is_unlimited = is_unlimited
        self._cpu_clock = cpu_clock
        self._samples: dict[str, _Samples] = {}  # no more than there are registered tasks
        self._debt_scale = DEBT_SCALE
        first_credit = RESERVE
        if is_child:
            self._debt_scale = first_credit = CHILD_ADVANCE
        self._usual_credit = first_credit
        self._max_credit = first_credit
        self._cpu_time = cpu_clock()
        self._refill_at = -math.inf

    def admit(self, name: str, now: float) -> bool:
        """Return whether to time a run that starts now. If so, call ``settle`` once it has ended."""
        if now >= self._refill_at:
            self._refill(now)
        samples = self._samples.get(name)
        if samples is None:  # its first run shows which parts can be measured
            samples = self._samples[name] = _Samples()
        elif not self._is_unlimited and _random() > math.exp(self._usual_credit / self._debt_scale):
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
