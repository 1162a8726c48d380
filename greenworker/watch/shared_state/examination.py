"""The examination of a task name, and the comparison around each of its runs. The result is never proof."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from greenworker.watch.shared_state.calls import follow_calls
from greenworker.watch.shared_state.comparison import Comparison, Suspicion
from greenworker.watch.shared_state.hazards import Hazard, is_cleared
from greenworker.watch.shared_state.history import TaskHistory
from greenworker.watch.shared_state.resumed_greenlets import preparing_resumed_greenlets
from greenworker.watch.shared_state.rules import WatchedRun
from greenworker.watch.shared_state.tracers import OUR_BUGS, Watch

EXAMINED_RUNS = 5  # An examination is complete after this many successful runs, if the last one is conclusive.
MAX_RUNS = 20  # Examined runs are slow, so it gives up after this many.

# This many calls are followed in one run, at about 2 microseconds each.
MAX_CALLS = 200_000
MAX_CALLS_AFTER_CLEAN_RUN = 15_000  # if the task's last comparison has shown nothing
# The watch describes a hazard more precisely than the comparison, so it gets this many runs to settle a suspicion.
RUNS_RESERVED_FOR_WATCH = 3


class RunFindings(NamedTuple):
    is_conclusive: bool  # The whole run was examined, and no suspicion is left open.
    hazards: list[Hazard]


class Examination:
    """Counts the examined runs of one task name in this process."""

    def __init__(self, history: TaskHistory) -> None:
        self.history = history
        self.runs = 0
        self.successes = 0
        self.is_complete = False
        self.has_finding = False

    @property
    def is_over(self) -> bool:
        return self.is_complete or self.has_finding or self.runs >= MAX_RUNS

    def add_run(self, *, has_succeeded: bool, is_conclusive: bool) -> None:
        """Count a run. One that has failed may have skipped most of the code, so it shows nothing."""
        self.runs += 1
        if has_succeeded:
            self.successes += 1
            self.is_complete = is_conclusive and self.successes >= EXAMINED_RUNS


class ComparedRun:
    """Makes the comparison around one run, and keeps its errors away from the task."""

    def __init__(self, watch: Watch, history: TaskHistory) -> None:
        self._watch = watch
        self._history = history
        self._is_reliable = False  # The snapshot covered the run's modules, and nothing disturbed the comparison.
        self._suspicions: list[Suspicion] = []

    @contextmanager
    def comparing(self) -> Iterator[None]:
        """Compare the state around the enclosed run."""
        if sys.getprofile() is not None:
            # A thread has only one profile function. A profiler has it, or a run that calls this task eagerly.
            yield
            return
        history = self._history
        comparison = Comparison(history, self._watch.rules)
        module_count_before = len(history.project_modules)
        # A first run is full of lazy set-up. And only an earlier run can show at which modules the snapshot begins.
        can_take_snapshot = bool(history.modules)
        self._is_reliable = can_take_snapshot  # An error in any step below sets this to False.
        if can_take_snapshot:
            self._safely(comparison.take_snapshot)
        stop_following = follow_calls(
            on_function=partial(self._safely, comparison.on_function),
            on_call=partial(self._safely, comparison.on_call),
            max_calls=MAX_CALLS_AFTER_CLEAN_RUN if history.last_run_was_clean else MAX_CALLS,
        )
        try:
            with preparing_resumed_greenlets(self._watch.tool_id):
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

    def _collect_suspicions(self, comparison: Comparison) -> None:
        self._suspicions.extend(comparison.finish())

    def discard(self) -> None:
        """Forget what the comparison has shown."""
        self._is_reliable = False
        self._suspicions.clear()

    def verdict(self, run: WatchedRun, found_by_watch: list[Hazard], cleared: Sequence[str]) -> RunFindings:
        """Combine the findings of the watch with the suspicions of the comparison, except those in ``cleared``."""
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
