"""Examines single runs for shared state, with the watch of lines and by comparing state. The result is never proof."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from types import FrameType
from typing import Any, NamedTuple

from greenworker.base.current import current_run
from greenworker.watch.shared_state.calls import follow_calls
from greenworker.watch.shared_state.comparison import Comparison, Suspicion
from greenworker.watch.shared_state.environment import EnvironmentWatch
from greenworker.watch.shared_state.hazards import Hazard, Hazards, is_cleared
from greenworker.watch.shared_state.history import TaskHistory
from greenworker.watch.shared_state.own_connections import is_direct_connection
from greenworker.watch.shared_state.resumed_greenlets import preparing_resumed_greenlets
from greenworker.watch.shared_state.rules import WatchedRun
from greenworker.watch.shared_state.sessions import check_session
from greenworker.watch.shared_state.source import ProjectCode
from greenworker.watch.shared_state.threads import following_threads
from greenworker.watch.shared_state.tracers import OUR_BUGS, Watch, thread_waits

# This many calls are followed in one run, at about 2 microseconds each.
MAX_CALLS = 200_000
MAX_CALLS_AFTER_CLEAN_RUN = 15_000  # if the task's last comparison has shown nothing
# The watch describes a hazard more precisely than the comparison, so it gets this many runs to settle a suspicion.
RUNS_RESERVED_FOR_WATCH = 3

Pause = Callable[[], AbstractContextManager[object]]


class RunFindings(NamedTuple):
    is_conclusive: bool  # The whole run was examined, and no suspicion is left open.
    hazards: list[Hazard]


class Examiner:
    """Examines runs in a process that runs one task at a time. ``result`` is that of the latest run.

    Places in ``cleared`` are not reported. Each comparison in the middle of a run happens within ``pause()``, so that
    the caller can stop the task's time limits.
    """

    def __init__(self, project: ProjectCode, cleared: Sequence[str] = (), pause: Pause = nullcontext) -> None:
        self.result = RunFindings(is_conclusive=False, hazards=[])
        self._cleared = cleared
        self._pause = pause
        self._run: WatchedRun | None = None
        self._histories: dict[str, TaskHistory] = {}
        self._watch = Watch(project, self._examined_run)
        EnvironmentWatch(project, self._examined_run).start()

    def check_session(self, session: object, task: str) -> None:
        """Report a SQLAlchemy Session if it is global. The worker calls this when a run reuses another run's."""
        if self._run is not None:
            check_session(self._watch.rules.project, session, task, self._run.report)

    @contextmanager
    def examining(self, task: str, *, is_warm: bool) -> Iterator[None]:
        """Examine the enclosed run. ``is_warm`` says that the task has already run in this process."""
        found = Hazards()
        history = self.history(task)
        run_number = self._watch.count_run(task)
        run = WatchedRun(task, run_number, wait_marker=thread_waits, report=found.add, is_examined=True)
        self._run = run
        if history.last_run_was_clean and run_number > RUNS_RESERVED_FOR_WATCH:
            run.max_events = MAX_CALLS_AFTER_CLEAN_RUN  # Earlier runs have shown nothing, so trace less of this one.
        compared = ComparedRun(self._watch, history, self._pause)
        try:
            with self._following_threads(history), compared.comparing(is_warm=is_warm), self._watch.watching(run):
                yield
        finally:
            self._run = None
            self.result = compared.verdict(run, found.all(), self._cleared)

    def _following_threads(self, history: TaskHistory) -> AbstractContextManager[None]:
        """Add the functions that the run's threads enter to the history.

        Enter this before the comparison begins. It patches the thread pool, which would otherwise look like a change.
        """
        add_function = partial(history.add_function, project=self._watch.rules.project)
        return following_threads(add_function)

    def history(self, task: str) -> TaskHistory:
        """Return the code that the examined runs of a task name have entered."""
        return self._histories.setdefault(task, TaskHistory(task, reports_locks=True))

    def _examined_run(self) -> WatchedRun | None:
        """Return the run under examination, unless the calling thread is left over from an earlier run."""
        run_of_thread = current_run()
        if run_of_thread is not None and run_of_thread.ended:
            return None
        return self._run


class ComparedRun:
    """Makes the comparison around one run, and keeps its errors away from the task."""

    def __init__(self, watch: Watch, history: TaskHistory, pause: Pause = nullcontext) -> None:
        self._watch = watch
        self._history = history
        self._pause = pause
        self._is_reliable = False  # The snapshot covered the run's modules, and nothing disturbed the comparison.
        self._suspicions: list[Suspicion] = []

    @contextmanager
    def comparing(self, *, is_warm: bool) -> Iterator[None]:
        """Compare the state around the enclosed run. ``is_warm`` says that the task has run in this process before."""
        if sys.getprofile() is not None:
            # A thread has only one profile function. A profiler has it, or a run that calls this task eagerly.
            yield
            return
        history = self._history
        comparison = Comparison(history, self._watch.rules, self._pause)
        module_count_before = len(history.project_modules)
        # A first run is full of lazy set-up. And only an earlier run can show at which modules the snapshot begins.
        can_take_snapshot = is_warm and bool(history.modules)
        self._is_reliable = can_take_snapshot  # An error in any step below sets this to False.
        if can_take_snapshot:
            self._safely(comparison.take_snapshot)
        stop_following = follow_calls(
            on_function=partial(self._safely, comparison.on_function),
            on_call=partial(self._safely, self._on_call, comparison),
            max_calls=MAX_CALLS_AFTER_CLEAN_RUN if history.last_run_was_clean else MAX_CALLS,
        )
        try:
            with preparing_resumed_greenlets(self._watch.monitoring_tool()):
                yield
        finally:
            was_undisturbed = stop_following()
            # ``on_function`` adds each module that the run enters. A new one was not among the snapshot's roots.
            snapshot_missed_modules = len(history.project_modules) != module_count_before
            if snapshot_missed_modules or not was_undisturbed:
                self._is_reliable = False
            self._safely(self._collect_suspicions, comparison)
            if not self._is_reliable:
                history.last_run_was_clean = False  # So the next run is examined in full.

    def _on_call(self, comparison: Comparison, frame: FrameType, name: str, target: Any) -> None:
        comparison.on_call(frame, name, target)
        # A global connection is the comparison's business, and only a snapshot can tell which ones are global.
        if name == "cursor" and self._is_reliable and not comparison.is_shared(target):
            self._history.uses_direct_connection |= is_direct_connection(target, frame, self._watch.rules.project)

    def _collect_suspicions(self, comparison: Comparison) -> None:
        self._suspicions.extend(comparison.finish())

    def verdict(self, run: WatchedRun, found_by_watch: list[Hazard], cleared: Sequence[str] = ()) -> RunFindings:
        """Combine the findings of the watch with the suspicions of the comparison."""
        lines_found_by_watch = {(hazard.path, hazard.line) for hazard in found_by_watch}
        # The watch's findings are more precise, so the comparison holds back while the watch may still make one.
        watch_is_undecided = not run.is_conclusive
        waits_for_watch = watch_is_undecided and run.number <= RUNS_RESERVED_FOR_WATCH
        confirmed = []
        has_open_suspicion = False
        for suspicion in self._suspicions:
            hazard = suspicion.hazard
            is_duplicate = (hazard.path, hazard.line) in lines_found_by_watch
            if is_duplicate or is_cleared(hazard.expression, cleared):
                continue
            if suspicion.is_confirmed and not waits_for_watch:
                confirmed.append(hazard)
            else:
                has_open_suspicion = True

        hazards = [hazard for hazard in found_by_watch if not is_cleared(hazard.expression, cleared)]
        if confirmed and not hazards:
            # One cause usually changes many places. So only one is reported, if possible one whose line is known.
            with_line = [hazard for hazard in confirmed if hazard.line]
            candidates = with_line or confirmed
            hazards.append(candidates[0])
        is_conclusive = self._is_reliable and run.is_conclusive and not has_open_suspicion
        return RunFindings(is_conclusive, hazards)

    def _safely(self, step: Callable[..., object], *args: Any) -> None:
        """Call a step of the comparison. If it fails, the task goes on, but its run is not conclusive."""
        try:
            step(*args)
        except OUR_BUGS as exc:
            self._is_reliable = False
            self._watch.on_bug(exc, self._history.task)
