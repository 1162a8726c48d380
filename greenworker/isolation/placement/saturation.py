"""Finds the green task names that saturate the worker's core, although they never block it for long.

Rule: such a name goes to children only if a core is idle, and prefork's children could compute more for it than the
event loop can. In a saturated loop, a wait for the other runs looks like any other, so runs in a child say that best.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from greenworker.base.resources import idle_seconds
from greenworker.green.block_timer import SATURATED, busy_time
from greenworker.isolation.placement.profiles import Profile

logger = logging.getLogger("greenworker.isolation.saturation")  # the released name

# All in seconds
INTERVAL_PER_CHILD = 1 / 12  # between looks at the loop. The more children would start, the longer a burst must last
MIN_CPU = 0.003  # of a run; below that, handing it to a child saves the loop too little
ADVICE_DELAY = 30.0

IDLE_CORES = 0.3  # the database and the broker may take the rest of a second core
MIN_CORES = 1.2  # that the children must be able to use together
# No more children than this count towards those cores. Tasks that need more mostly wait, and the children cost what
# they add: on two CPUs, starting 32 made a backlog of webhooks a quarter slower, in six times the memory.
CHILDREN_PER_CPU = 5
MIN_LOOP_SHARE = 0.25  # of the names together
MAX_STRETCH = 4  # how much longer than in a child a run may take in a saturated loop, where it waits for the others
MAX_RUNNING = 2  # tasks of a name for each child; with more, they mostly wait, even if too few have ended to show it


@dataclass(slots=True)
class RunTotals:
    """Sums over the runs of one name."""

    count: int = 0
    seconds: float = 0.0
    cpu: float = 0.0
    running: int = 0  # the most at once


def measure() -> tuple[float, float]:
    """Return the seconds that the calling thread has wanted a CPU, and that the CPUs it may use have been idle."""
    return busy_time(), idle_seconds(os.sched_getaffinity(0))


class Saturation:
    """Use only in the thread of the hub. It has no timer, so that an idle worker sleeps."""

    def __init__(
        self,
        profiles: Mapping[str, Profile],
        children: int,
        cpus: int,
        now: float,
        measure: Callable[[], tuple[float, float]] = measure,
    ) -> None:
        """``children`` is how many the names would get, and ``cpus`` how many CPUs those share."""
        self.sampled: dict[str, RunTotals] = {}  # the names that the loop was seen running in this interval
        self._profiles = profiles
        self._measure = measure
        self._children = children
        self._min_cpu_share = MIN_CORES / min(children, CHILDREN_PER_CPU * cpus)
        self._interval = INTERVAL_PER_CHILD * children
        self._reviewed_at = now
        self._measured = measure()
        self._warm: set[str] = set()  # names whose first runs, which import and connect, are over
        self._advise_at: float | None = now + ADVICE_DELAY  # None once it is done

    def add_sample(self, name: str, seconds: float, running: int) -> None:
        """Record that the loop has spent about ``seconds`` of CPU time on a name. Does not log, lock or wait."""
        runs = self.sampled.setdefault(name, RunTotals())
        runs.cpu += seconds
        runs.running = max(runs.running, running)

    def add_run(self, name: str, seconds: float, now: float) -> list[str]:
        """Count a green run of a ``sampled`` name, and return the names that should go to children."""
        runs = self.sampled[name]
        runs.count += 1
        runs.seconds += seconds
        return self._review(now) if now >= self._reviewed_at + self._interval else []

    def is_faster_in_children(self, cpu: float, waited: float) -> bool:
        """Return whether runs that compute and wait for so many seconds would keep more than one core busy there."""
        return cpu >= self._min_cpu_share * (cpu + waited)

    def _review(self, now: float) -> list[str]:
        before, self._measured = self._measured, self._measure()
        sampled, self.sampled = self.sampled, {}
        busy, idle = ((new - old) / (now - self._reviewed_at) for old, new in zip(before, self._measured, strict=True))
        self._reviewed_at = now
        could_use_cores = busy >= SATURATED and idle >= IDLE_CORES
        names = self._names_to_move(sampled) if could_use_cores else []
        self._warm.update(name for name, runs in sampled.items() if runs.count)
        self._advise(now, could_use_cores and not names)
        return names

    def _names_to_move(self, sampled: Mapping[str, RunTotals]) -> list[str]:
        names = [name for name, runs in sampled.items() if self._may_gain(name, runs)]
        their_cpu = sum(sampled[name].cpu for name in names)
        all_cpu = sum(runs.cpu for runs in sampled.values())
        return names if their_cpu >= MIN_LOOP_SHARE * all_cpu else []

    def _may_gain(self, name: str, runs: RunTotals) -> bool:
        if name not in self._warm or not runs.count:  # there is too little to judge by
            return False
        if runs.running > MAX_RUNNING * self._children:
            return False
        if min(runs.cpu, runs.seconds) < MIN_CPU * runs.count:  # a brief run may get a whole sample
            return False
        verdict = self._profiles[name].verdict
        if verdict.cpu and not self.is_faster_in_children(runs.cpu / runs.count, verdict.waited):
            return False
        return MAX_STRETCH * runs.cpu >= self._min_cpu_share * runs.seconds

    def _advise(self, now: float, applies: bool) -> None:
        if self._advise_at is None:
            return
        if not applies:
            self._advise_at = now + ADVICE_DELAY
        elif now >= self._advise_at:
            self._advise_at = None
            logger.warning(
                "This worker has used all of one core for %g s while others were idle, with tasks that are too short "
                "or wait too much to gain from child processes. To use more cores, start it with --processes",
                ADVICE_DELAY,
            )
