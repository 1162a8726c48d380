"""Reports the tasks that share state which separate processes would keep apart.

The watch (``shared_state``) sees the project's own assignments. This adds concurrent runs that overwrite the working
directory or the environment, even inside a library, or that have to take turns with an asyncio loop.
State that can be made private to a run is not a conflict: see ``execution/isolation/repairs/task_attributes`` and
``run_output``.

Rule: only writes are intercepted, so a task that writes nothing pays nothing. A run counts as using the value that it
wrote until it ends.
"""

from __future__ import annotations

import linecache
import logging
import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from greenworker.base.clock import Timer
from greenworker.execution.request import current_request
from greenworker.green.aio.turns import Turns
from greenworker.pool.base import Run
from greenworker.watch.shared_state.hazards import NO_LINE, OVERLAPPING, TURNS, Hazard, Hazards, locate_frame
from greenworker.watch.shared_state.source import ACCEPTING_COMMENT, ProjectCode

logger = logging.getLogger(__name__)

MAX_WATCHED = 1_000  # names; tasks may make up a new one for each run
WORKING_DIRECTORY = "the working directory (os.chdir)"


class SharedState:
    """Watches the writes of running tasks. It takes no lock: with threads, a race at worst repeats a warning."""

    def __init__(
        self,
        project: ProjectCode,
        timer: Timer,
        is_cleared: Callable[[Hazard], bool],
        advice: Callable[[str], str | None],
    ) -> None:
        """``advice`` returns a sentence on how to move a green task name to children, or None if it runs there."""
        self.hazards = Hazards()
        self._project = project
        self._timer = timer
        self._is_cleared = is_cleared
        self._advice = advice
        self._writes: dict[str, tuple[Run, Hazard]] = {}  # the last of each, and what to report if another follows

    def report(self, hazard: Hazard) -> None:
        """Keep a hazard. A tracer calls this, so the timer logs it: the log's handlers may be the project's."""
        if not self._is_cleared(hazard) and self.hazards.add(hazard):
            self._timer.call_later(0, partial(self._log, hazard))

    def _log(self, hazard: Hazard) -> None:
        advice = self._advice(hazard.task)
        if advice is None:  # it does no harm in a child
            logger.info("Task %s. To run it in green threads, %s", hazard.text, hazard.cure)
        else:
            logger.warning("Task %s. To keep it in green threads, %s. %s", hazard.text, hazard.cure, advice)

    def watch(self) -> None:
        """Intercept writes to the working directory and the environment. Idempotent."""
        if not hasattr(os.chdir, "greenworker_watches"):
            self._watch_process()
            Turns.listeners.append(self._on_turn)

    def _on_turn(self, what: str) -> None:
        request = current_request()
        if request is not None:
            frame = next(self._project.frames(sys._getframe()), None)
            line = NO_LINE if frame is None else locate_frame(frame)
            self.report(Hazard.at(line, request.name, TURNS, what, is_firm=True))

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
        hazard = Hazard.at(locate_frame(frame), request.name, OVERLAPPING, name, is_firm=True, needs_restart=True)
        last = self._writes.get(name)
        if last is not None or len(self._writes) < MAX_WATCHED:
            self._writes[name] = request.run, hazard
        if last is not None and last[0].subject not in (None, request):  # the subject is None once a run has ended
            self.report(last[1])
            self.report(hazard)
