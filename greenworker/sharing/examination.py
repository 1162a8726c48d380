"""Examines single runs for shared state, with the watch of lines and by comparing state. The result is never proof."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

from greenworker.base.current import current_run
from greenworker.sharing.calls import follow_calls, following_functions
from greenworker.sharing.comparison import Comparison
from greenworker.sharing.environment import EnvironmentWatch
from greenworker.sharing.hazards import Hazard, Hazards, is_cleared
from greenworker.sharing.history import TaskHistory
from greenworker.sharing.rules import WatchedRun
from greenworker.sharing.sessions import check_session
from greenworker.sharing.source import ProjectCode
from greenworker.sharing.threads import following_threads
from greenworker.sharing.tracers import OUR_BUGS, Watch, thread_waits

MAX_CALLS, FEW_CALLS = 200_000, 15_000  # to follow in a run, at about 2 microseconds each
FIRST_RUN_CALLS = 500_000  # a first run also imports
WATCH_RUNS = 3  # in which the watch of lines, which is more precise, may still settle its own suspicion

Pause = Callable[[], AbstractContextManager[object]]


class Examiner:
    """For a process that runs one task at a time. ``result`` has whether the last run was conclusive, and its findings.

    Places in ``cleared`` are not reported. Each comparison in the middle of a run happens within ``pause()``.
    """

    def __init__(self, project: ProjectCode, cleared: Sequence[str] = (), pause: Pause = nullcontext) -> None:
        self.result: tuple[bool, list[Hazard]] = False, []
        self._cleared = cleared
        self._pause = pause
        self._run: WatchedRun | None = None
        self._histories: dict[str, TaskHistory] = {}
        self._watch = Watch(project, self._current)
        EnvironmentWatch(project, self._current).start()

    def check_session(self, session: object, task: str) -> None:
        """Report a global SQLAlchemy Session. This is meant for ``SessionUsers.on_reuse``."""
        if self._run is not None:
            check_session(self._watch.rules.project, session, task, self._run.report)

    @contextmanager
    def examining(self, task: str, *, is_warm: bool) -> Iterator[None]:
        """Examine one run. State is compared only if it ``is_warm``, and from the name's second examined run on."""
        found = Hazards()
        history = self.history(task)
        run = self._run = WatchedRun(task, self._watch.count_run(task), thread_waits, found.add, is_examined=True)
        if history.is_quiet and run.number > WATCH_RUNS:
            run.max_events = FEW_CALLS
        compared = ComparedRun(self._watch, history, self._pause)
        try:
            with self._following_threads(history), compared.comparing(is_warm=is_warm), self._watch.watching(run):
                yield
        finally:
            self._run = None
            self.result = compared.verdict(run, found.all(), self._cleared)

    @contextmanager
    def preparing(self, task: str) -> Iterator[None]:
        """Only note which code a run enters, so that the next can be compared. That is cheaper than ``examining``."""
        self.result = False, []
        history = self.history(task)
        with self._following_threads(history), ComparedRun(self._watch, history).preparing():
            yield

    def _following_threads(self, history: TaskHistory) -> AbstractContextManager[None]:
        """Enter this before the comparison, which would otherwise see its hooks come and go."""
        return following_threads(partial(history.add_function, project=self._watch.rules.project))

    def history(self, task: str) -> TaskHistory:
        """Return the code that the examined runs of a task name have entered."""
        return self._histories.setdefault(task, TaskHistory(task, minds_locks=True))

    def _current(self) -> WatchedRun | None:
        run = current_run()
        return None if run is not None and run.ended else self._run


class ComparedRun:
    """Makes the comparison around one run, and keeps its errors away from the task."""

    def __init__(self, watch: Watch, history: TaskHistory, pause: Pause = nullcontext) -> None:
        self._watch = watch
        self._history = history
        self._pause = pause
        self._is_complete = False
        self._suspicions: list[tuple[Hazard, bool]] = []

    def preparing(self) -> AbstractContextManager[None]:
        comparison = Comparison(self._history, self._watch.rules, self._pause)
        return following_functions(partial(self._safely, comparison.on_function), FIRST_RUN_CALLS)

    @contextmanager
    def comparing(self, *, is_warm: bool) -> Iterator[None]:
        if sys.getprofile() is not None:  # a profiler's, or that of a run which calls this one eagerly
            yield
            return
        comparison = Comparison(self._history, self._watch.rules, self._pause)
        known_modules = len(self._history.project_modules)
        self._is_complete = is_warm and bool(self._history.modules)
        if self._is_complete:
            self._safely(comparison.take_snapshot)
        on_function = partial(self._safely, comparison.on_function)
        on_call = partial(self._safely, comparison.on_call)
        stop = follow_calls(on_function, on_call, FEW_CALLS if self._history.is_quiet else MAX_CALLS)
        try:
            yield
        finally:
            self._is_complete &= stop() and len(self._history.project_modules) == known_modules
            self._safely(self._suspicions.extend, comparison.finish())
            self._history.is_quiet &= self._is_complete

    def verdict(self, run: WatchedRun, watched: list[Hazard], cleared: Sequence[str] = ()) -> tuple[bool, list[Hazard]]:
        """Return whether no suspicion is open, and the findings, given those of the watch of lines.

        One cause usually changes many places, so the comparison reports only one, and only if the watch has none.
        """
        lines = {(each.path, each.line) for each in watched}
        suspicions = [
            (hazard, is_repeated)
            for hazard, is_repeated in self._suspicions
            if not is_cleared(hazard.expression, cleared) and (hazard.path, hazard.line) not in lines
        ]
        repeated = sorted((hazard for hazard, is_repeated in suspicions if is_repeated), key=lambda each: not each.line)
        if not run.is_conclusive and run.number <= WATCH_RUNS:
            repeated = []
        hazards = [each for each in watched if not is_cleared(each.expression, cleared)] or repeated[:1]
        return self._is_complete and run.is_conclusive and len(repeated) == len(suspicions), hazards

    def _safely(self, step: Callable[..., object], *args: Any) -> None:
        try:
            step(*args)
        except OUR_BUGS as exc:
            self._is_complete = False
            self._watch.on_bug(exc, self._history.task)
