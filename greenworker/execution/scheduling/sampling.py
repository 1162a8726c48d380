"""Chooses the runs of a task name whose successful calls are observed, or reported at once by a child.

Rules:

* Up to QUIET_RATE runs of a name a second, all calls are observed, because the sample of a single burst would be too
  small to trust. Of more runs, a random SAMPLED_RATE are, each of which stands for several.
* Each report of a child wakes its worker. So after a name's first runs, a child reports all its successful calls
  together, with the run's next other report.
* The counts of runs and of failed calls are exact. After a failed call, all calls are reported at once for a
  while, because the reports on a service that refuses calls have to know how many were open.
"""

from __future__ import annotations

import math
from random import Random

QUIET_RATE = 200  # runs a second, like the next
SAMPLED_RATE = 50
WATCH_AFTER_FAILURE = 10.0  # seconds
WATCHED_RUNS = 10  # the first ones of a name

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
            self._before = self._started
            if now >= self._second_ends_at + 1:  # a whole second has passed without a run
                self._before = 0
            self._started = 0
            self._second_ends_at = now + 1
        self._started += 1
        rate = max(self._started, self._before)  # or the first runs of each second would all be observed
        if rate <= QUIET_RATE or now < self.watches_calls_until:
            return 1
        weight = (rate - 1) // SAMPLED_RATE + 1
        is_chosen = _random() * weight < 1
        if is_chosen:
            return weight
        return 0

    def on_failed_call(self, now: float) -> None:
        self.watches_calls_until = now + WATCH_AFTER_FAILURE
