"""Finds the tasks that change the environment in run after run.

The watch of assignments misses these if the key is computed, or if a library such as ``mock.patch.dict`` writes it.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any

from greenworker.watch.shared_state.hazards import OVERWRITTEN, Hazard, locate_frame
from greenworker.watch.shared_state.rules import Rules, WatchedRun
from greenworker.watch.shared_state.source import is_at_accepted_line

MAX_NAMES = 1_000  # A task may set a variable with a new name in each run.


class EnvironmentWatch:
    """Reports a variable that two runs of a task have changed. A change in only one run is taken to be lazy set-up.

    It looks only at examined runs, because those do not overlap.
    """

    def __init__(self, rules: Rules, current_run: Callable[[], WatchedRun | None]) -> None:
        self._rules = rules
        self._current_run = current_run
        self._last_writing_run: WatchedRun | None = None  # the latest run that has set a variable
        self._environ_before_run: dict[str, str] = {}
        # For each task and variable, this has the number of the first run that changed the variable.
        self._first_run_numbers: dict[tuple[str, str], int] = {}

    def start(self) -> None:
        self._original_putenv = os.putenv
        os.putenv = self._on_putenv

    def _on_putenv(self, name: Any, value: Any, /) -> None:
        """``os.environ[name] = value`` calls this first, so ``os.environ`` still has the old value here."""
        self._original_putenv(name, value)
        run = self._current_run()
        if run is None or not run.is_examined or len(self._first_run_numbers) >= MAX_NAMES:
            return
        is_first_write_of_run = run is not self._last_writing_run
        if is_first_write_of_run:
            self._last_writing_run = run
            self._environ_before_run = dict(os.environ)

        name = os.fsdecode(name)
        is_unchanged = self._environ_before_run.get(name) == os.fsdecode(value)
        if is_unchanged:
            return
        first_run_number = self._first_run_numbers.setdefault((run.task, name), run.number)
        if run.number == first_run_number:  # This may be lazy set-up.
            return

        project_frames = self._rules.project.frames(sys._getframe(1))
        caller = next(project_frames, None)
        if caller is None or is_at_accepted_line(caller):
            return
        expression = f"os.environ[{name!r}]"
        run.report(Hazard.at(locate_frame(caller), run.task, OVERWRITTEN, expression))
