"""Detects when concurrent runs overwrite state that separate processes would keep apart.

That state is the attributes of a task object, the working directory and the environment. Runs that have to take turns
with an asyncio loop count too.

Rules:

* Only writes are intercepted, so a task that writes nothing pays nothing. A run counts as using the value that it wrote
  until it ends.
* Caching is not reported. Several runs may find a cache empty and fill it, but they all started before its first write.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from greenworker.base.current import CurrentRun
from greenworker.execution.request import Request, current_request
from greenworker.green.aio.turns import Turns
from greenworker.pool.base import Run

logger = logging.getLogger(__name__)

MAX_WATCHED = 1_000  # names; tasks may make up a new one for each run
FRAMEWORKS = ("celery.", "greenworker.")  # their own writes to task objects are not the project's problem
SCALARS = (str, bytes, int, float)


@dataclass(slots=True)
class LastWrite:
    """The run that last changed a piece of state, and the monotonic time of the first change."""

    run: Run
    first_at: float
    reported: bool = False


class SharedState:
    """Watches the writes of running tasks. It takes no lock: with threads, a race at worst repeats a warning."""

    def __init__(self, on_conflict: Callable[[Request], object]) -> None:
        """``on_conflict`` is called with both runs whenever one overwrites what the other has set."""
        self._on_conflict = on_conflict
        self._writes: dict[tuple[int, str], LastWrite] = {}  # by the owner's id and the name
        self._taking_turns: set[str] = set()  # the task names that have been logged

    def watch(self, tasks: Iterable[Any]) -> None:
        """Intercept writes to these task objects, the working directory and the environment. Idempotent."""
        for task in tasks:
            if not hasattr(type(task).__setattr__, "greenworker_watches"):
                self._watch_attributes(type(task))
        if not hasattr(os.chdir, "greenworker_watches"):
            self._watch_process()
            Turns.listeners.append(self._on_turn)

    def _on_turn(self, what: str, waiting: CurrentRun, owner: CurrentRun) -> None:
        requests = [run.subject for run in (waiting, owner) if run.subject is not None]
        for request in requests:
            self._on_conflict(request)
            if request.name not in self._taking_turns:
                self._taking_turns.add(request.name)
                logger.warning(
                    "Task %s takes turns with other tasks, because they share %s. To run them concurrently, set "
                    "isolation = process; with isolation = auto, its next runs are in child processes",
                    request,
                    what,
                )

    def _watch_attributes(self, kind: Any) -> None:
        original = kind.__setattr__

        def set_attribute(task: Any, name: str, value: Any) -> None:
            before = vars(task).get(name)
            original(task, name, value)
            after = vars(task).get(name)  # unchanged if a property has stored it elsewhere, such as in a thread-local
            is_same = after is before or (type(after) is type(before) and type(after) in SCALARS and after == before)
            if not is_same and not sys._getframe(1).f_globals.get("__name__", "").startswith(FRAMEWORKS):
                self._changed(task, f"self.{name}", may_be_cache=True)

        set_attribute.greenworker_watches = True  # type: ignore[attr-defined]
        kind.__setattr__ = set_attribute

    def _watch_process(self) -> None:
        original_chdir, original_putenv = os.chdir, os.putenv

        def chdir(path: Any) -> None:
            before = os.stat(os.curdir) if os.access(os.curdir, os.X_OK) else None  # noqa: PTH116
            original_chdir(path)
            if before is None or not os.path.samestat(before, os.stat(os.curdir)):  # noqa: PTH116
                self._changed(os, "the working directory (os.chdir)")

        def putenv(name: Any, value: Any, /) -> None:
            """os.environ calls this before it stores the value."""
            original_putenv(name, value)
            if os.environb.get(os.fsencode(name)) != os.fsencode(value):
                self._changed(os, f"os.environ[{os.fsdecode(name)!r}]")

        chdir.greenworker_watches = True  # type: ignore[attr-defined]
        os.supports_fd.add(chdir)
        os.chdir, os.putenv = chdir, putenv

    def _changed(self, owner: object, name: str, *, may_be_cache: bool = False) -> None:
        request = current_request()
        if request is None or request.run is None:
            return
        last = self._writes.get((id(owner), name))
        if last is None:
            if len(self._writes) < MAX_WATCHED:
                self._writes[id(owner), name] = LastWrite(request.run, time.monotonic())
            return
        other, last.run = last.run.subject, request.run  # the subject is None once a run has ended
        if other is None or other is request or (may_be_cache and request.started_at < last.first_at):
            return
        self._on_conflict(request)
        self._on_conflict(other)
        if not last.reported:
            last.reported = True
            _report(request, other, name)


def _report(request: Request, other: Request, name: str) -> None:
    logger.warning(
        "Task %s overwrote %s, which task %s had set and may still be using: all tasks of a process share it. Use "
        "local variables or arguments instead, or set isolation = process for this task; with isolation = auto, its "
        "next runs are in child processes. This is logged only once",
        request,
        name,
        other,
    )
