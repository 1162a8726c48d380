"""Finds the tasks that change the environment in run after run, where no two runs overlap.

The watch of assignments misses these if the key is computed, or if a library such as ``mock.patch.dict`` writes it.
"""

from __future__ import annotations

import linecache
import os
import sys
from collections.abc import Callable
from typing import Any

from greenworker.sharing.hazards import OVERWRITTEN, Hazard, locate
from greenworker.sharing.rules import WatchedRun
from greenworker.sharing.source import ACCEPTED, ProjectCode, module_of

MAX_NAMES = 1_000  # tasks may make up a new one for each run


class EnvironmentWatch:
    """For a process that runs one task at a time. A change in only one run is taken to be lazy set-up."""

    def __init__(self, project: ProjectCode, current: Callable[[], WatchedRun | None]) -> None:
        self._project = project
        self._current = current
        self._run: WatchedRun | None = None
        self._before_run: dict[bytes, bytes] = {}
        self._first_runs: dict[tuple[str, bytes], int] = {}  # by task and variable
        self._putenv = os.putenv

    def start(self) -> None:
        os.putenv = self._on_putenv

    def _on_putenv(self, name: Any, value: Any, /) -> None:
        """os.environ calls this before it stores the value."""
        self._putenv(name, value)
        run = self._current()
        if run is None or len(self._first_runs) >= MAX_NAMES:
            return
        if run is not self._run:
            self._run = run
            self._before_run = dict(os.environb)
        name = os.fsencode(name)
        if self._before_run.get(name) == os.fsencode(value):
            return
        is_first_run = self._first_runs.setdefault((run.task, name), run.number) == run.number
        frame = next(self._project.frames(sys._getframe(1)), None)
        if is_first_run or frame is None:
            return
        if not ACCEPTED.search(linecache.getline(frame.f_code.co_filename, frame.f_lineno)):
            place = locate(frame.f_code, module_of(frame), frame.f_lineno)
            run.report(Hazard(run.task, OVERWRITTEN, f"os.environ[{os.fsdecode(name)!r}]", False, False, *place))
