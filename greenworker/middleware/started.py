"""Middleware that stores the STARTED state of tasks with ``track_started``."""

from __future__ import annotations

import os

from greenworker.app.registry import Registry
from greenworker.app.task import Task
from greenworker.execution.middleware import Middleware
from greenworker.execution.request import Request
from greenworker.protocol.results import STARTED, ResultMeta
from greenworker.results.store import ResultStore


class StartedResults(Middleware):
    """Stores a STARTED result, with the worker's pid and node name, before the task runs."""

    def __init__(self, tasks: Registry[Task], results: ResultStore, hostname: str) -> None:
        self._tasks = tasks
        self._results = results
        self._info = {"pid": os.getpid(), "hostname": hostname}

    @property
    def enabled(self) -> bool:
        return any(task.track_started for task in self._tasks.values())

    def before_run(self, request: Request) -> None:
        if request.task.track_started and not request.ignore_result:
            self._results.store(ResultMeta.of(request.message, STARTED, self._info), _do_nothing)


def _do_nothing() -> None:
    """With a callback, ``store`` never blocks. That is safe here: the prefetch limit bounds these writes."""
