"""Gives each green task a thread of its own for ``sync_to_async``, and so for Django's async ORM.

Outside ``async_to_sync``, asgiref runs all such calls of a process in one thread. Under prefork, that is one per task.
"""

from __future__ import annotations

import _thread
import logging
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextvars import Context
from functools import partial
from typing import Any

from asgiref.sync import SyncToAsync

from greenworker.base.current import CurrentRun
from greenworker.green.task_runs import at_run_end, green_run
from greenworker.integrations.django.release import close_django_connections, uses_django
from greenworker.integrations.drivers.threads import DriverThreads

logger = logging.getLogger(__name__)


def install(threads: DriverThreads) -> None:
    """Replace asgiref's executor of last resort. A ThreadSensitiveContext for each task would slow down all tasks."""
    owner: Any = SyncToAsync
    owner.single_thread_executor = ThreadPerRun(owner.single_thread_executor, threads.can_wait)


class ThreadPerRun(Executor):
    """Runs the calls of each run in order, in a green thread that ends with the run. Others go to ``shared``."""

    def __init__(self, shared: Executor, can_wait: Callable[[], bool]) -> None:
        self._shared = shared
        self._can_wait = can_wait
        self._executors: dict[CurrentRun, Executor] = {}

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        run = green_run()
        if run is None or not self._can_wait():
            return self._shared.submit(function, *args, **kwargs)
        if run not in self._executors:
            self._executors[run] = ThreadPoolExecutor(1, "sync_to_async")
            # In another thread, because the slot must not wait, and submitting takes a lock.
            at_run_end(run, partial(Context().run, _thread.start_new_thread, self._finish, (run,)))
        return self._executors[run].submit(function, *args, **kwargs)

    def _finish(self, run: CurrentRun) -> None:
        executor = self._executors.pop(run)
        if uses_django():
            executor.submit(_release_connections)
        executor.shutdown(wait=False)


def _release_connections() -> None:
    try:
        close_django_connections()
    except Exception:  # the task has ended, and nobody reads the future
        logger.exception("Cannot close the connections that a task has opened through sync_to_async")
