"""Decides which task names run in child processes to use the other cores, although they never block for long.

Rules:

* A name is *spread* when the event loop is saturated, a core is idle, and much of the loop's time goes to that name's
  runs, which do little else than compute. In a saturated loop, a wait for the other runs looks like any other. So if
  the runs seem to wait, a sample in a child decides, by the same share of CPU time that it takes to stay there.
* It stays so only while the children finish more of its runs than the loop did, and compute for most of their
  time or, if they take turns at a lock, as much as the loop could. So the end of a backlog, runs that hang and children
  that are busy with other names all bring it back.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping
from contextvars import Context
from dataclasses import dataclass, field

from greenworker.base.resources import idle_seconds
from greenworker.green.block_timer import SATURATED, busy_time
from greenworker.isolation.profiles import OVERRULE, Profile

logger = logging.getLogger(__name__)

# All in seconds
INTERVAL = 0.25  # between looks at the loop
MIN_CPU = 0.003  # of a run; below that, handing it to a child saves the loop too little
JUDGE_INTERVAL = 2.0  # between looks at a spread name
RETRY_DELAY = 30.0  # after children did no better with a backlog
RESAMPLE_DELAY = 600.0  # after a sample has mostly waited
ADVICE_DELAY = 30.0

IDLE_CORES = 0.3  # the database and the broker may take the rest of a second core
FULL_LOOP = 0.8  # cores; about the most that the loop can give to tasks
MIN_LOOP_SHARE = 0.25
MAX_STRETCH = 10  # a run's time over its CPU time. In a saturated loop, it also waits for the other runs
MAX_RUNNING = 6  # tasks of a name at once; with more, they mostly wait, even if too few have ended to show it
MIN_CPU_SHARE = 0.4  # a run's CPU time over its time
SAMPLE_RUNS = 5  # of which most must have that share. A child's first run also imports and connects


@dataclass(slots=True)
class RunTotals:
    """Sums over the runs of one name."""

    count: int = 0
    seconds: float = 0.0
    cpu: float = 0.0
    running: int = 0  # the most at once


@dataclass(slots=True)
class SpreadName:
    """A spread name: the runs a second that the loop did, and those in children in the ``period`` from ``since``."""

    green_rate: float
    period: float
    since: float
    runs: RunTotals
    was_busy: bool = False  # the children had work for all of the period. In the first, they have to start
    sample: list[bool] = field(default_factory=list)  # before it is spread: whether each run mostly computed


def measure() -> tuple[float, float]:
    """Return the seconds that the calling thread has wanted a CPU, and that the CPUs it may use have been idle."""
    return busy_time(), idle_seconds(os.sched_getaffinity(0))


def _log(text: str, *args: object) -> None:
    """Log without the name and id of the task that has just ended, which may be any."""
    Context().run(logger.info, text, *args)


def _is_placed_otherwise(profile: Profile) -> bool:
    return profile.moved or profile.uses_gevent or profile.trial is not None


class Spreader:
    """Sets ``Profile.spread``. Use only in the thread of the hub. It has no timer, so that an idle worker sleeps."""

    def __init__(
        self, profiles: Mapping[str, Profile], now: float, measure: Callable[[], tuple[float, float]] = measure
    ) -> None:
        self.sampled: dict[str, RunTotals] = {}  # the names that the loop was seen running in this interval
        self.needs_extra_child = False  # one for each core has left gaps; otherwise another would only slow the runs
        self._profiles = profiles
        self._measure = measure
        self.review_at, self._measured = now + INTERVAL, measure()
        self._spread: dict[str, SpreadName] = {}
        self._candidates: dict[str, SpreadName] = {}  # the names whose sample is under way
        self._warm: set[str] = set()  # names whose first runs, which import and connect, are over
        self._retry_at: dict[str, float] = {}
        self._advise_at: float | None = now + ADVICE_DELAY  # None once it is done

    def add_sample(self, name: str, seconds: float, running: int) -> None:
        """Record that the loop has spent about ``seconds`` of CPU time on a name. Does not log, lock or wait."""
        runs = self.sampled.setdefault(name, RunTotals())
        runs.cpu, runs.running = runs.cpu + seconds, max(runs.running, running)

    def add_green_run(self, name: str, seconds: float) -> None:
        if (runs := self.sampled.get(name)) is not None:
            runs.count += 1
            runs.seconds += seconds

    def add_child_run(self, name: str, seconds: float, cpu: float) -> None:
        if (spread := self._spread.get(name)) is not None:
            spread.runs.count += 1
            spread.runs.seconds += seconds
            spread.runs.cpu += cpu
        elif (candidate := self._candidates.get(name)) is not None:
            candidate.sample.append(cpu >= MIN_CPU_SHARE * seconds)

    def review(self, now: float, *, has_backlog: bool) -> None:
        """Spread names and bring them back, if that is due. ``has_backlog``: spread tasks wait for a child."""
        if not has_backlog:
            for spread in self._spread.values():
                spread.was_busy = False
        if now < self.review_at:
            return
        elapsed, before, sampled = now - self.review_at + INTERVAL, self._measured, self.sampled
        self.review_at, self._measured, self.sampled = now + INTERVAL, self._measure(), {}
        busy, idle = ((new - old) / elapsed for old, new in zip(before, self._measured, strict=True))
        could_use_cores = busy >= SATURATED and idle >= IDLE_CORES
        if not self._spread:
            self.needs_extra_child = False
        elif idle >= IDLE_CORES and any(spread.was_busy for spread in self._spread.values()):
            self.needs_extra_child = True
        for name, spread in list(self._spread.items()):
            if now - spread.since >= spread.period:
                self._judge(name, spread, now, has_backlog)
        for name, candidate in list(self._candidates.items()):
            if len(candidate.sample) >= SAMPLE_RUNS:
                self._judge_sample(self._profiles[name], now)
        if could_use_cores:
            loop_cpu = sum(runs.cpu for runs in sampled.values())
            for name, runs in sampled.items():
                if name in self._warm and runs.cpu >= MIN_LOOP_SHARE * loop_cpu:
                    self._consider(self._profiles[name], runs, now, elapsed)
        self._warm.update(name for name, runs in sampled.items() if runs.count)
        self._advise(now, could_use_cores and not self._spread)

    def _consider(self, profile: Profile, runs: RunTotals, now: float, elapsed: float) -> None:
        if _is_placed_otherwise(profile):
            return
        if profile.needs_sample or profile.spread or now < self._retry_at.get(profile.name, 0.0) or not runs.count:
            return
        if runs.cpu >= MIN_CPU * runs.count and runs.seconds <= MAX_STRETCH * runs.cpu and runs.running <= MAX_RUNNING:
            period = JUDGE_INTERVAL * max(1.0, 2 * runs.seconds / runs.count)
            whole_runs = max(1, runs.count - 1)  # the first has begun earlier, which matters if there are few
            spread = SpreadName(whole_runs / elapsed, period, now, RunTotals())
            if runs.cpu >= MIN_CPU_SHARE * runs.seconds:
                self._begin(profile, spread)
            else:
                self._candidates[profile.name] = spread
                profile.needs_sample = True

    def _judge_sample(self, profile: Profile, now: float) -> None:
        spread = self._candidates.pop(profile.name)
        profile.needs_sample = False
        if 2 * sum(spread.sample) <= len(spread.sample):
            self._retry_at[profile.name] = now + RESAMPLE_DELAY
        elif not _is_placed_otherwise(profile):
            spread.since = now
            self._begin(profile, spread)

    def _begin(self, profile: Profile, spread: SpreadName) -> None:
        self._spread[profile.name] = spread
        profile.spread = True
        profile.load = 1.0
        _log("Task %s moves to child processes: %s. %s", profile.name, profile.reason(), OVERRULE)

    def _judge(self, name: str, spread: SpreadName, now: float, has_backlog: bool) -> None:
        runs, profile = spread.runs, self._profiles[name]
        is_faster = runs.count > spread.green_rate * (now - spread.since)
        is_undecided = has_backlog and not spread.was_busy
        cores = runs.cpu / (now - spread.since)
        spread.since, spread.runs, spread.was_busy = now, RunTotals(), has_backlog
        computes = runs.cpu >= MIN_CPU_SHARE * runs.seconds
        would_fill_loop = has_backlog and cores >= (FULL_LOOP / 2 if is_undecided else FULL_LOOP)
        gains = (is_faster or is_undecided) and (computes or would_fill_loop)
        if gains and runs.cpu >= MIN_CPU * runs.count and not profile.moved:
            return
        del self._spread[name]
        profile.spread = False
        if has_backlog:
            self._retry_at[name] = now + RETRY_DELAY
        if not (profile.moved or profile.uses_gevent):
            reason = "it is no faster there" if has_backlog else "its backlog has ended"
            _log("Task %s moves back from child processes: %s", name, reason)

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
