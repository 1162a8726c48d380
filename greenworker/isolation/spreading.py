"""Decides which task names run in child processes to use the other cores, although they never block for long.

Rules:

* A name is *spread* when the event loop is saturated, a core is idle, and as many children as prefork would have could
  compute more for it than the loop can. In a saturated loop, a wait for the other runs looks like any other. So if the
  runs seem to wait, a sample in a child decides, by the same share of CPU time that it takes to stay there.
* The other names that compute in the loop follow it. Otherwise the children would idle while they wait for the loop.
* The names are judged together. They stay only while the children finish more of their work than the loop did, and
  have that share or, if they take turns at a lock, compute as much as the loop could. So the end of a backlog, runs
  that hang and children that are busy with other names all bring them back.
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
INTERVAL_PER_CHILD = 1 / 12  # between looks at the loop. The more children would start, the longer a burst must last
MIN_CPU = 0.003  # of a run; below that, handing it to a child saves the loop too little
JUDGE_INTERVAL = 2.0  # between looks at the spread names
RETRY_DELAY = 30.0  # after children did no better with a backlog
RESAMPLE_DELAY = 600.0  # after a sample has mostly waited
ADVICE_DELAY = 30.0

IDLE_CORES = 0.3  # the database and the broker may take the rest of a second core
FULL_LOOP = 0.8  # cores; about the most that the loop can give to tasks
MIN_CORES = 1.2  # that the children must be able to use together
# No more children than this count towards those cores. Tasks that need more mostly wait, and the children cost what
# they add: on two CPUs, starting 32 made a backlog of webhooks a quarter slower, in six times the memory.
CHILDREN_PER_CPU = 5
MIN_LOOP_SHARE = 0.25  # of the names together
MAX_STRETCH = 4  # how much longer than in a child a run may take in a saturated loop, where it waits for the others
MAX_RUNNING = 2  # tasks of a name for each child; with more, they mostly wait, even if too few have ended to show it
CLEAR_CPU_SHARE = 0.4  # a run's CPU time over its time, from which it needs no sample
SAMPLE_RUNS = 5  # of which most must compute enough. A child's first run also imports and connects


@dataclass(slots=True)
class RunTotals:
    """Sums over the runs of one name."""

    count: int = 0
    seconds: float = 0.0
    cpu: float = 0.0
    running: int = 0  # the most at once


@dataclass(slots=True)
class SpreadName:
    """A spread name, with what its runs took in the loop, and its ``runs`` in children since it was last judged."""

    loop_share: float
    loop_cpu: float  # seconds for each run
    period: float  # the seconds that it takes to judge it
    runs: RunTotals = field(default_factory=RunTotals)
    sample: list[bool] = field(default_factory=list)  # before it is spread: whether each run computed enough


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
        self,
        profiles: Mapping[str, Profile],
        children: int,
        cpus: int,
        now: float,
        measure: Callable[[], tuple[float, float]] = measure,
    ) -> None:
        """``children`` is the most that spread tasks may have, and ``cpus`` how many CPUs they share."""
        self.sampled: dict[str, RunTotals] = {}  # the names that the loop was seen running in this interval
        self.needs_extra_child = False  # prefork's number has left gaps; otherwise another would only slow the runs
        self._profiles = profiles
        self._measure = measure
        self._children = children
        useful_children = min(children, CHILDREN_PER_CPU * cpus)
        self._min_cpu_share = min(MIN_CORES / useful_children, CLEAR_CPU_SHARE)
        self._interval = INTERVAL_PER_CHILD * children
        self.review_at, self._measured = now + self._interval, measure()
        self.spread: dict[str, SpreadName] = {}
        self._judged_at = now
        self._was_busy = False  # the children have had work ever since. In the first period, they have to start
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
        if (spread := self.spread.get(name)) is not None:
            spread.runs.count += 1
            spread.runs.seconds += seconds
            spread.runs.cpu += cpu
        elif (candidate := self._candidates.get(name)) is not None:
            candidate.sample.append(cpu >= self._min_cpu_share * seconds)

    def review(self, now: float, *, has_backlog: bool) -> None:
        """Spread names and bring them back, if that is due. ``has_backlog``: spread tasks wait for a child or slot."""
        if not has_backlog:
            self._was_busy = False
        if now < self.review_at:
            return
        elapsed, before, sampled = now - self.review_at + self._interval, self._measured, self.sampled
        self.review_at, self._measured, self.sampled = now + self._interval, self._measure(), {}
        busy, idle = ((new - old) / elapsed for old, new in zip(before, self._measured, strict=True))
        could_use_cores = busy >= SATURATED and idle >= IDLE_CORES
        if not self.spread:
            self.needs_extra_child = False
        elif idle >= IDLE_CORES and self._was_busy:
            self.needs_extra_child = True
        for name, candidate in list(self._candidates.items()):
            if len(candidate.sample) >= SAMPLE_RUNS or 2 * sum(candidate.sample) > SAMPLE_RUNS:
                self._judge_sample(self._profiles[name], now)
        if could_use_cores or self.spread:
            self._consider(sampled, now, elapsed)
        if self.spread and now - self._judged_at >= max(each.period for each in self.spread.values()):
            self._judge(now, has_backlog)
        self._warm.update(name for name, runs in sampled.items() if runs.count)
        self._advise(now, could_use_cores and not self.spread)

    def _consider(self, sampled: Mapping[str, RunTotals], now: float, elapsed: float) -> None:
        total_cpu = sum(runs.cpu for runs in sampled.values())
        suitable = {name: runs for name, runs in sampled.items() if self._may_gain(self._profiles[name], runs, now)}
        if sum(runs.cpu for runs in suitable.values()) < MIN_LOOP_SHARE * total_cpu:
            return
        for name, runs in suitable.items():
            whole_runs = max(1, runs.count - 1)  # the first has begun earlier, which matters if there are few
            period = JUDGE_INTERVAL * max(1.0, 2 * runs.seconds / runs.count)
            spread = SpreadName(runs.cpu / elapsed, runs.cpu / whole_runs, period)
            if self.spread or runs.cpu >= CLEAR_CPU_SHARE * runs.seconds:
                self._begin(self._profiles[name], spread, now)
            else:
                self._candidates[name] = spread
                self._profiles[name].needs_sample = True

    def _may_gain(self, profile: Profile, runs: RunTotals, now: float) -> bool:
        if _is_placed_otherwise(profile) or profile.spread or now < self._retry_at.get(profile.name, 0.0):
            return False
        may_be_first = profile.name in self._warm and not profile.needs_sample
        if not runs.count or not (self.spread or may_be_first):
            return False
        return self._may_compute(runs) and runs.running <= MAX_RUNNING * self._children

    def _may_compute(self, runs: RunTotals) -> bool:
        is_long_enough = min(runs.cpu, runs.seconds) >= MIN_CPU * runs.count  # a brief run may get a whole sample
        return is_long_enough and MAX_STRETCH * runs.cpu >= self._min_cpu_share * runs.seconds

    def _judge_sample(self, profile: Profile, now: float) -> None:
        spread = self._candidates.pop(profile.name)
        profile.needs_sample = False
        if 2 * sum(spread.sample) <= len(spread.sample):
            self._retry_at[profile.name] = now + RESAMPLE_DELAY
        elif not _is_placed_otherwise(profile):
            self._begin(profile, spread, now)

    def _begin(self, profile: Profile, spread: SpreadName, now: float) -> None:
        self._candidates.pop(profile.name, None)
        self.spread[profile.name] = spread
        self._begin_period(now, is_busy=False)
        profile.spread = True
        profile.needs_sample = False
        profile.load = 1.0
        _log("Task %s moves to child processes: %s. %s", profile.name, profile.reason(), OVERRULE)

    def _begin_period(self, now: float, *, is_busy: bool) -> None:
        self._judged_at = now
        self._was_busy = is_busy
        for spread in self.spread.values():
            spread.runs = RunTotals()

    def _judge(self, now: float, has_backlog: bool) -> None:
        elapsed, names = now - self._judged_at, self.spread.values()
        loop_share = min(1.0, sum(each.loop_share for each in names))
        is_faster = sum(each.runs.count * each.loop_cpu for each in names) > loop_share * elapsed
        is_undecided = has_backlog and not self._was_busy
        cpu = sum(each.runs.cpu for each in names)
        computes = cpu >= self._min_cpu_share * sum(each.runs.seconds for each in names)
        would_fill_loop = has_backlog and cpu / elapsed >= (FULL_LOOP / 2 if is_undecided else FULL_LOOP)
        gains = (is_faster or is_undecided) and (computes or would_fill_loop)
        for name, spread in list(self.spread.items()):
            profile = self._profiles[name]
            if not (gains and self._may_compute(spread.runs)) or profile.moved:
                self._bring_back(profile, now, has_backlog)
        self._begin_period(now, is_busy=has_backlog)

    def _bring_back(self, profile: Profile, now: float, has_backlog: bool) -> None:
        del self.spread[profile.name]
        profile.spread = False
        if has_backlog:
            self._retry_at[profile.name] = now + RETRY_DELAY
        if not (profile.moved or profile.uses_gevent):
            reason = "it is no faster there" if has_backlog else "its backlog has ended"
            _log("Task %s moves back from child processes: %s", profile.name, reason)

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
