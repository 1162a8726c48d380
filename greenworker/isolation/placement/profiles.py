"""The evidence on each task name: what its runs take in children, how they block the worker, and its examination.

Nothing here does I/O or changes a verdict. Durations are in seconds, and times are monotonic.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from greenworker.base.units import DAY, HOUR, MINUTE
from greenworker.isolation.children.channel import Usage
from greenworker.isolation.placement.failures import Failures
from greenworker.isolation.placement.verdicts import DELAY_FACTOR, Cause, Place, Verdict

if TYPE_CHECKING:
    from greenworker.isolation.children.process import ChildProcess

BUSY_TASKS = 10  # in BUSY_PERIOD, or in the time that so many runs take, make a name busy
BUSY_PERIOD = MINUTE
MEASURED_RUNS = 9
VERY_SHORT = 0.004  # of CPU time; handing such a run to a child costs a good part of that
FIRST_RUN_LOAD = 0.6  # below which even a child's first run suggests that the name waits

EXAMINED_RUNS = 5
LONG_EXAMINATION = 10.0  # after which a name goes green with fewer. The others are examined afterwards
MAX_ATTEMPTS = 20  # examined runs without a result, after which the examination pauses
FIRST_PAUSE = MINUTE / 2
MAX_PAUSE = HOUR
# Five runs in a row may all be for one customer, or return early during an outage. So a busy name is examined again.
FIRST_REPEAT = 5 * MINUTE
MAX_REPEAT = DAY

WINDOW = 50  # runs that the mean blocking time covers, roughly
HEAVY = 0.01  # of blocking in the average run
RUN_WEIGHT = 0.2  # of the latest run, in a moving average
MIN_RUNS = 10  # a new name counts as having run this often, because a first run also connects and fills caches
MAX_BLOCK = 1.0  # that one block counts for at most, so that one accident is soon forgotten
LONG_BLOCK = 2.0  # a run that blocks for longer is not given a second chance
WAITING_RUNS = 3  # that must have waited inside C. On a busy machine, a wait for the GIL or the kernel looks the same


def blocks_heavily(seconds: float, runs: float) -> bool:
    """Return whether a name belongs in children if its ``runs`` have blocked for ``seconds``, not counting one run."""
    return seconds >= HEAVY * max(runs, MIN_RUNS)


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
        if not self.cpu or (self.recent and self.cpu < VERY_SHORT):
            return True
        share = self.cpu / (self.cpu + self.waited)  # unlike ``load``, it does not rise on a busy machine
        return share < (max_load if self.recent else FIRST_RUN_LOAD)


class Examination:
    """The runs of a name that one child has examined for shared state."""

    def __init__(self) -> None:
        self.child: ChildProcess | None = None
        self.passed = 0  # the successful runs, up to the last that has left no suspicion open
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
            self.is_repeated &= self._successes < EXAMINED_RUNS
            if self.passed >= EXAMINED_RUNS or self._seconds >= LONG_EXAMINATION:
                return Cause.EXAMINED
        if self._attempts < MAX_ATTEMPTS:
            return None
        self._attempts = 0
        self.resume_at = now + self._pause
        self._pause = min(MAX_PAUSE, DELAY_FACTOR * self._pause)
        return Cause.INCONCLUSIVE


class Blocks:
    """How a name's recent green runs have blocked the worker. Older runs count less in the sums."""

    def __init__(self, runs: int, first_run: float) -> None:
        """``runs`` have ended without a block, before the one that ``first_run`` identifies."""
        self._runs = float(min(runs, WINDOW))
        self._blocked = 0.0
        self._in_c = 0.0  # the part of that which was spent waiting inside C
        self._runs_in_c: set[float] = set()  # the first few that did so
        self._first_run = first_run
        self._in_first_run = 0.0  # which may only have loaded a library
        self._yielded: float | None = None  # a moving average of the time in which a run lets others run

    @property
    def mean(self) -> float:
        return self._blocked / max(self._runs, 1.0)

    @property
    def are_over(self) -> bool:
        return self.mean < HEAVY / 300

    def add_run(self, yielded: float) -> None:
        before = yielded if self._yielded is None else self._yielded
        self._yielded = before + RUN_WEIGHT * (yielded - before)
        decay = 1 - 1 / WINDOW
        self._runs = self._runs * decay + 1
        self._blocked *= decay
        self._in_c *= decay
        self._in_first_run *= decay

    def add_block(self, seconds: float, run: float, *, is_in_c: bool, children: int, waited: float) -> Cause | None:
        """Return why the name must go to ``children`` child processes, if so. A run there has ``waited`` that long."""
        counted = min(seconds, MAX_BLOCK)
        self._blocked += counted
        if run == self._first_run:
            self._in_first_run += counted
        if is_in_c:
            self._in_c += counted
            if len(self._runs_in_c) < WAITING_RUNS:
                self._runs_in_c.add(run)
        is_mostly_in_c = self._in_c > self._blocked / 2
        yielded = self._yielded
        if yielded is None:
            yielded = 0.0 if is_mostly_in_c else waited  # in a child, a wait inside C looks like any other
        # The worker can finish 1 / blocked runs a second, and each child 1 / (blocked + yielded).
        blocked = max(self.mean, seconds) if self._yielded is not None else seconds
        children_keep_up = blocked * children >= blocked + yielded
        is_heavy = children_keep_up and blocks_heavily(self._blocked - self._in_first_run, self._runs + 1)
        is_long = max(seconds, self._in_first_run) >= LONG_BLOCK
        if is_heavy and is_mostly_in_c and len(self._runs_in_c) + is_long >= WAITING_RUNS:  # a long wait counts twice
            return Cause.WAITS_IN_C
        if is_long or (is_heavy and not is_mostly_in_c):
            return Cause.BLOCKS
        return None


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
    green_running: int = 0  # without those that hang
    green_ended: int = 0  # since it last went green
    has_been_busy: bool = False
    starts: deque[float] = field(default_factory=lambda: deque(maxlen=BUSY_TASKS))
    in_children: ChildRuns = field(default_factory=ChildRuns)
    examination: Examination = field(default_factory=Examination)
    blocks: Blocks | None = None
    failures: Failures = field(default_factory=Failures)
    hang: Hang | None = None  # the last, unless a run has hung in a child since

    def __post_init__(self) -> None:
        self.is_green = self.verdict.place is Place.GREEN

    def add_start(self, now: float, waiting: int) -> None:
        """Note that a task starts, while others of its name are ``waiting``."""
        self.starts.append(now)
        period = max(BUSY_PERIOD, BUSY_TASKS * self.failures.longest_success)
        self.has_been_busy = waiting + sum(now - each < period for each in list(self.starts)) >= BUSY_TASKS
