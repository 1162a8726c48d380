"""Reports the tasks that share state which separate processes would keep apart, and has them moved.

The watch (``sharing``) sees the project's own assignments. This adds concurrent runs that overwrite the working
directory or the environment, even inside a library, or that have to take turns with an asyncio loop or a connection.
State that can be made private to a run is not a conflict: see ``isolation/repairs/task_attributes`` and ``run_output``.

Rule: only writes are intercepted, so a task that writes nothing pays nothing. A run counts as using the value that it
wrote until it ends.
"""

from __future__ import annotations

import linecache
import logging
import os
import sys
from collections.abc import Callable
from typing import Any

from greenworker.base.clock import Timer
from greenworker.base.current import CurrentRun
from greenworker.execution.request import Request, current_request
from greenworker.green.aio.turns import Turns
from greenworker.pool.base import Run
from greenworker.sharing.hazards import OVERLAPPING, Hazard, Hazards, locate
from greenworker.sharing.source import ACCEPTING_COMMENT, ProjectCode, module_of

logger = logging.getLogger(__name__)

MAX_WATCHED = 1_000  # names; tasks may make up a new one for each run
WORKING_DIRECTORY = "the working directory (os.chdir)"
MOVE_NOTE = "With isolation = auto, its next runs are in child processes; isolation = green would share it again"


class SharedState:
    """Watches the writes of running tasks. It takes no lock: with threads, a race at worst repeats a warning."""

    def __init__(
        self,
        project: ProjectCode,
        timer: Timer,
        on_conflict: Callable[[Request, str], object],
        move: Callable[[Hazard], bool],
        is_cleared: Callable[[Hazard], bool],
    ) -> None:
        """``on_conflict`` is called for runs that take turns. ``move`` returns whether it has moved the task name."""
        self.hazards = Hazards()
        self._project = project
        self._timer = timer
        self._on_conflict = on_conflict
        self._move = move
        self._is_cleared = is_cleared
        self._writes: dict[str, tuple[Run, Hazard]] = {}  # the last of each, and what to report if another follows
        self._taking_turns: set[str] = set()  # the task names that have been logged

    def report(self, hazard: Hazard) -> None:
        """Act on a hazard. A tracer calls this, so the timer logs it: the log's handlers may be the project's."""
        if self._is_cleared(hazard):
            return
        has_moved = self._move(hazard)
        if self.hazards.add(hazard):
            verdict = f". {MOVE_NOTE}" if has_moved else ""
            message = "Task %s%s. To run it in green threads, %s"
            self._timer.call_later(0, lambda: logger.warning(message, hazard.text, verdict, hazard.cure))

    def watch(self) -> None:
        """Intercept writes to the working directory and the environment. Idempotent."""
        if not hasattr(os.chdir, "greenworker_watches"):
            self._watch_process()
            Turns.listeners.append(self._on_turn)

    def _on_turn(self, what: str, waiting: CurrentRun, owner: CurrentRun) -> None:
        requests = [run.subject for run in (waiting, owner) if run.subject is not None]
        for request in requests:
            self._on_conflict(request, what)
            if request.name not in self._taking_turns:
                self._taking_turns.add(request.name)
                logger.warning(
                    "Task %s takes turns with other tasks, because they share %s. To run them concurrently, set "
                    "isolation = process. %s",
                    request,
                    what,
                    MOVE_NOTE,
                )

    def _watch_process(self) -> None:
        original_chdir, original_putenv = os.chdir, os.putenv

        def chdir(path: Any) -> None:
            before = os.stat(os.curdir) if os.access(os.curdir, os.X_OK) else None  # noqa: PTH116
            original_chdir(path)
            if before is None or not os.path.samestat(before, os.stat(os.curdir)):  # noqa: PTH116
                self._changed(WORKING_DIRECTORY)

        def putenv(name: Any, value: Any, /) -> None:
            """os.environ calls this before it stores the value."""
            original_putenv(name, value)
            if os.environb.get(os.fsencode(name)) != os.fsencode(value):
                self._changed(f"os.environ[{os.fsdecode(name)!r}]")

        chdir.greenworker_watches = True  # type: ignore[attr-defined]
        os.supports_fd.add(chdir)
        os.chdir, os.putenv = chdir, putenv

    def _changed(self, name: str) -> None:
        request = current_request()
        if request is None or request.run is None:
            return
        caller = sys._getframe(2)
        frame = next(self._project.frames(caller), caller)
        if ACCEPTING_COMMENT.search(linecache.getline(frame.f_code.co_filename, frame.f_lineno)):
            return
        place = locate(frame.f_code, module_of(frame), frame.f_lineno)
        hazard = Hazard(request.name, OVERLAPPING, name, True, True, *place)
        last = self._writes.get(name)
        if last is not None or len(self._writes) < MAX_WATCHED:
            self._writes[name] = request.run, hazard
        if last is not None and last[0].subject not in (None, request):  # the subject is None once a run has ended
            self.report(last[1])
            self.report(hazard)
