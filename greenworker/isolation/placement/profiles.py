"""The evidence on each task name: how busy it is, what its runs take in children, and its examination.

Nothing here does I/O or changes a verdict. Durations are in seconds, and times are monotonic.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from greenworker.base.units import DAY, HOUR, MINUTE
from greenworker.isolation.children.channel import Usage
from greenworker.isolation.placement.blocks import Blocks
from greenworker.isolation.placement.failures import Failures
from greenworker.isolation.placement.footprints import Footprint
from greenworker.isolation.placement.verdicts import DELAY_FACTOR, Cause, Place, Verdict

if TYPE_CHECKING:
    from greenworker.isolation.children.process import ChildProcess

BUSY_TASKS = 10  # in BUSY_PERIOD, or in the time that so many runs take, make a name busy
BUSY_PERIOD = MINUTE
LONG_RUN = 5.0  # if such tasks have to queue, their name is busy however few they are
MEASURED_RUNS = 9
VERY_SHORT = 0.004  # of CPU time; handing such a run to a child costs a good part of that
BRIEF_RUN = 1.0  # such a run hardly delays others, in their child or on their CPU
FIRST_RUN_LOAD = 0.6  # below which even a child's first run suggests that the name waits
USUAL_WARM_UP = 0.5  # is assumed if the runs do not show it

EXAMINED_RUNS = 5
LONG_EXAMINATION = 10.0  # after which a name goes green with fewer. The others are examined afterwards
MAX_ATTEMPTS = 20  # examined runs without a result, after which the examination pauses
FIRST_PAUSE = MINUTE / 2
MAX_PAUSE = HOUR
# Five runs in a row may all be for one customer, or return early during an outage. So a busy name is examined again.
FIRST_REPEAT = 5 * MINUTE
MAX_REPEAT = DAY


class ChildRuns:
    """The medians of a name's recent runs in children. ``load`` is the share of its time in which one wants a CPU."""

    def __init__(self) -> None:
        self.started = 0
        self.cpu = 0.0
        self.waited = 0.0
        self.load = 1.0
        self.recent: deque[Usage] = deque(maxlen=MEASURED_RUNS)

    def add(self, usage: Usage, *, is_warm: bool) -> None:
        """A child's first run also imports and connects, so it only stands in until there is another."""
        if is_warm:
            self.recent.append(usage)
        runs = list(self.recent) or [usage]
        middle = len(runs) // 2
        self.cpu = sorted([each.cpu - each.core_wait for each in runs])[middle]
        self.waited = max(0.0, sorted([each.total - each.cpu for each in runs])[middle])
        self.load = min(1.0, sorted([each.cpu / each.total for each in runs])[middle])

    def may_gain(self, max_load: float) -> bool:
        """Return whether the runs mostly wait or are very short, or none has ended yet."""
        if not self.cpu:
            return True
        share = self.cpu / (self.cpu + self.waited)  # unlike ``load``, it does not rise on a busy machine
        if not self.recent:
            return share < FIRST_RUN_LOAD
        return share < max_load or self.cpu < VERY_SHORT

    @property
    def is_measured(self) -> bool:
        """Whether there have been enough runs to judge by."""
        count = len(self.recent)
        return count >= EXAMINED_RUNS or count * self.waited >= LONG_EXAMINATION


class WarmUp:
    """Compares a name's first run in each child with its later ones, to see how long its lazy set-up takes."""

    def __init__(self) -> None:
        self._slowest_first = 0.0
        self._slowest_later = 0.0
        self._fastest_later = math.inf

    def add(self, seconds: float, *, is_warm: bool) -> None:
        if not is_warm:
            self._slowest_first = max(self._slowest_first, seconds)
            return
        self._slowest_later = max(self._slowest_later, seconds)
        self._fastest_later = min(self._fastest_later, seconds)

    @property
    def seconds(self) -> float | None:
        """The estimate, if there is one. Runs of very different lengths can hide a set-up, or feign a long one."""
        if not (self._slowest_first and self._slowest_later):
            return None
        certain = self._slowest_first - self._slowest_later
        possible = self._slowest_first - self._fastest_later
        return max(0.0, certain, min(possible, USUAL_WARM_UP))


class Examination:
    """The runs of a name that one child has examined for shared state."""

    def __init__(self) -> None:
        self.child: ChildProcess | None = None
        self.passed = 0  # the successful runs, up to the last that has left no suspicion open
        self.footprint: Footprint = {}  # of all examined runs in this worker's children
        self.resume_at = 0.0
        self._successes = 0
        self._seconds = 0.0
        self._attempts = 0
        self._pause = FIRST_PAUSE
        self.is_repeated = False
        self._repeat_at: float | None = None
        self._interval = FIRST_REPEAT

    def repeat_if_due(self, now: float) -> None:
        """Call now and then, once the name has passed."""
        if self._repeat_at is None:
            self._repeat_at = now + self._interval
        elif now >= self._repeat_at:
            self._repeat_at = None
            self._interval = min(MAX_REPEAT, DELAY_FACTOR * self._interval)
            self._successes = self._attempts = 0
            self.child = None
            self.is_repeated = True

    @property
    def progress(self) -> int:
        """The successful runs in the present examiner, short of the number that would end the examination."""
        return min(self._successes, EXAMINED_RUNS - 1)

    def begin(self, child: ChildProcess) -> None:
        """Start over in another child, which knows nothing of the earlier runs."""
        self.child = child
        self._successes = 0
        self._seconds = 0.0

    def add(self, seconds: float, now: float, *, has_succeeded: bool, is_conclusive: bool) -> Cause | None:
        """Count a run without findings. One that has failed may have skipped most of the code, so it shows nothing."""
        self._attempts += 1
        if has_succeeded:
            self._successes += 1
            self._seconds += seconds
        if has_succeeded and is_conclusive:
            self.passed = max(self.passed, self._successes)
            if self._successes >= EXAMINED_RUNS:
                self.is_repeated = False
            if self.passed >= EXAMINED_RUNS or self._seconds >= LONG_EXAMINATION:
                return Cause.EXAMINED
        if self._attempts < MAX_ATTEMPTS:
            return None
        self._attempts = 0
        self.resume_at = now + self._pause
        self._pause = min(MAX_PAUSE, DELAY_FACTOR * self._pause)
        return Cause.INCONCLUSIVE


class Hang(NamedTuple):
    """A run in the worker that has not ended by itself."""

    task_id: str
    line: str


@dataclass(slots=True, eq=False)
class Profile:
    """One task name. Only ``table`` changes its verdict, and ``evidence`` gathers the rest."""

    name: str
    verdict: Verdict
    is_green: bool = field(init=False)  # the verdict's place, which each run needs several times
    is_declared_safe: bool = field(init=False)  # its first verdict comes from --thread-safe or begins_green
    green_running: int = 0  # without those that hang
    green_ended: int = 0  # since it last went green
    has_been_busy: bool = False
    has_wavered: bool = False  # between the causes NEW and COMPUTES
    starts: deque[float] = field(default_factory=lambda: deque(maxlen=BUSY_TASKS))
    durations: deque[float] = field(default_factory=lambda: deque(maxlen=BUSY_TASKS))  # until it has been busy
    warm_up: WarmUp = field(default_factory=WarmUp)
    in_children: ChildRuns = field(default_factory=ChildRuns)
    examination: Examination = field(default_factory=Examination)
    blocks: Blocks | None = None
    failures: Failures = field(default_factory=Failures)
    hang: Hang | None = None  # the last, unless a run has hung in a child since

    def __post_init__(self) -> None:
        self.is_green = self.verdict.place is Place.GREEN
        self.is_declared_safe = self.verdict.cause is Cause.BEGINS_GREEN

    @property
    def typical_run(self) -> ChildRuns | Verdict:
        """The best source for ``cpu`` and ``waited``."""
        return self.in_children if self.in_children.recent else self.verdict

    @property
    def longest_warm_up(self) -> float | None:
        """A later examination may see less of it, in a child that other names have prepared."""
        estimates = self.verdict.warm_up, self.warm_up.seconds
        return max((each for each in estimates if each is not None), default=None)

    def add_start(self, now: float, waiting: int, *, has_queued: bool = False) -> None:
        """Note that a task starts while others of its name are ``waiting``, perhaps after it ``has_queued`` itself."""
        self.starts.append(now)
        durations = sorted(self.durations.copy())
        median = durations[(len(durations) - 1) // 2] if durations else 0.0
        period = max(BUSY_PERIOD, BUSY_TASKS * median)
        recent = sum(now - each < period for each in self.starts.copy())
        self.has_been_busy = waiting + recent >= BUSY_TASKS or (has_queued and median >= LONG_RUN)

    def move(self, *, is_green: bool) -> None:
        """Forget the evidence from its last stay in the place that it moves to."""
        self.is_green = is_green
        if self.starts:  # otherwise there are no runs to compare with
            self.failures.on_move(is_green=is_green)
        if is_green:
            self.blocks = None
            self.green_ended = 0
        else:
            self.in_children.recent.clear()
