"""Measures the runs in children, and chooses those that are examined for shared state.

Rule: a task name's runs are examined in one child, because findings come from comparing them, and because an examined
run is slow. The other tasks run meanwhile, unexamined. Durations are in seconds, and times are monotonic.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field

from greenworker.base.units import HOUR, MINUTE
from greenworker.execution.isolation.advice.symptoms import symptom_of
from greenworker.execution.isolation.children.channel import Usage
from greenworker.execution.isolation.children.process import ChildProcess
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.outcome import Failed, Outcome, Retried
from greenworker.execution.request import Request
from greenworker.watch.shared_state.hazards import EXAMINED_RUNS, Hazard

MEASURED_RUNS = 9
MIN_WARM_RUNS = 2  # before short runs count as computing; first runs also import
BRIEF_RUN = 1.0
VERY_SHORT = 0.004  # of CPU time; handing such a run to a child costs a good part of that
# A run "mostly waits" if it computes for less than a share of its time. The share is the one at which the children
# together could use little more than one core, within these bounds.
MIN_LOAD, MAX_LOAD = 0.25, 0.5
MIN_CORES = 1.2

FIRST_RUNS = 10  # these are examined even if they compute
MAX_ATTEMPTS = 20  # examined runs without a result, after which the examination pauses
FIRST_PAUSE = MINUTE / 2
PAUSE_FACTOR = 4
MAX_PAUSE = HOUR
EXAMINER_TIMEOUT = MINUTE  # if a task keeps the examining child that much longer than usual, another one starts over
MAX_OBSTACLES = 10  # for each task name


class ChildRuns:
    """The medians of a name's recent runs in children: for how long one computes, and waits."""

    def __init__(self) -> None:
        self.count = 0
        self.cpu = 0.0
        self.waited = 0.0
        self.recent: deque[Usage] = deque(maxlen=MEASURED_RUNS)

    def add(self, usage: Usage, *, is_warm: bool) -> None:
        """A child's first run also imports and connects, so it only stands in until there is another."""
        if is_warm:
            self.recent.append(usage)
        runs = list(self.recent) or [usage]
        middle = len(runs) // 2
        self.cpu = sorted([each.cpu - each.core_wait for each in runs])[middle]
        self.waited = max(0.0, sorted([each.total - each.cpu for each in runs])[middle])

    def computes(self, max_load: float) -> bool | None:
        """Return whether the runs compute too much to gain from green threads, or None if that is not known yet."""
        if not self.cpu:
            return None
        if self.cpu < VERY_SHORT or self.cpu < max_load * (self.cpu + self.waited):
            return False
        is_certain = len(self.recent) >= MIN_WARM_RUNS or self.cpu >= BRIEF_RUN
        return True if is_certain else None


class Examination:
    """The runs of a name that one child has examined."""

    def __init__(self) -> None:
        self.child: ChildProcess | None = None
        self.passed = 0  # the successful runs, up to the last that has left no suspicion open
        self.resume_at = 0.0
        self._successes = 0
        self._attempts = 0
        self._pause = FIRST_PAUSE

    @property
    def is_complete(self) -> bool:
        return self.passed >= EXAMINED_RUNS

    def begin(self, child: ChildProcess) -> None:
        """Start over in another child, which knows nothing of the earlier runs."""
        self.child = child
        self._successes = 0

    def add(self, now: float, *, has_succeeded: bool, is_conclusive: bool) -> None:
        """Count a run. One that has failed may have skipped most of the code, so it shows nothing."""
        self._attempts += 1
        self._successes += has_succeeded
        if has_succeeded and is_conclusive:
            self.passed = max(self.passed, self._successes)
        if self._attempts >= MAX_ATTEMPTS:
            self._attempts = 0
            self.resume_at = now + self._pause
            self._pause = min(MAX_PAUSE, PAUSE_FACTOR * self._pause)


@dataclass(slots=True)
class Profile:
    """What the runs of one task name have shown."""

    runs: ChildRuns = field(default_factory=ChildRuns)
    examination: Examination = field(default_factory=Examination)
    obstacles: set[str] = field(default_factory=set)


class Examinations(Middleware):
    """The ``profiles`` of the names that have run in children. It takes no lock: a race at worst repeats a run's."""

    def __init__(self, children: int, report: Callable[[Hazard], object], *, can_examine: bool) -> None:
        """``report`` takes the findings. Without ``can_examine``, runs are only measured."""
        self.profiles: defaultdict[str, Profile] = defaultdict(Profile)  # no more than there are registered tasks
        self.can_examine = can_examine
        self._report = report
        self._max_load = min(MAX_LOAD, max(MIN_LOAD, MIN_CORES / children))

    def computes(self, profile: Profile) -> bool | None:
        """See ``ChildRuns.computes``."""
        return profile.runs.computes(self._max_load)

    def examiner(self, name: str) -> ChildProcess | None:
        """Return the child that should get the name's next run, if it is idle."""
        profile = self.profiles[name]
        child = profile.examination.child
        if child is None or child.retired or not self._is_due(profile):
            return None
        timeout = EXAMINER_TIMEOUT + 2 * (profile.runs.cpu + profile.runs.waited)
        if child.has_job and time.monotonic() > child.job_started_at + timeout:
            return None
        return child

    def assign(self, name: str, child: ChildProcess) -> None:
        """Tell a child whether to examine the run that it has just been given."""
        profile = self.profiles[name]
        is_due = self._is_due(profile)
        if is_due and self.examiner(name) is None:
            profile.examination.begin(child)
        child.examines = is_due and child is profile.examination.child

    def _is_due(self, profile: Profile) -> bool:
        examination = profile.examination
        if not self.can_examine or examination.is_complete or time.monotonic() < examination.resume_at:
            return False
        return profile.runs.count < FIRST_RUNS or not self.computes(profile)

    def after_run(self, request: Request, outcome: Outcome) -> None:
        child = request.child
        if not isinstance(child, ChildProcess):
            return
        profile = self.profiles[request.name]
        if len(profile.obstacles) < MAX_OBSTACLES:
            profile.obstacles |= child.obstacles
        if child.usage is None:  # it has crashed
            return
        _measure(profile.runs, request.name, child, child.usage)
        if child.examined is None:
            return
        for hazard in child.examined.hazards:
            self._report(hazard)
        if child is profile.examination.child:
            profile.examination.add(
                time.monotonic(),
                has_succeeded=_has_succeeded(request, outcome),
                is_conclusive=child.examined.is_conclusive,
            )


def _measure(runs: ChildRuns, name: str, child: ChildProcess, usage: Usage) -> None:
    runs.count += 1
    is_warm = name in child.names
    child.names.add(name)
    if child.retired:  # with max_tasks_per_child = 1, there are only first runs, and many are examined
        runs.add(usage, is_warm=True)
    elif not (child.examines and runs.recent):  # tracing slows a run down
        runs.add(usage, is_warm=is_warm)


def _has_succeeded(request: Request, outcome: Outcome) -> bool:
    """Return whether a run has probably gone through all of the task's code."""
    if isinstance(outcome, Failed | Retried):
        return False
    return symptom_of(request, outcome) is None and request.stopping is None
