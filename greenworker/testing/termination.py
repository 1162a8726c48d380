"""``terminate`` for the in-process worker, whose tasks run in native threads.

CPython raises an exception in another thread only when that thread next runs Python code. That is too weak for a real
thread pool to promise. Here, a task that stays in a blocking call is settled without waiting for it.
"""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Collection
from typing import Any

from greenworker.errors import TerminateTask
from greenworker.execution.outcome import Outcome
from greenworker.execution.request import Request, Stage
from greenworker.execution.running import RunningTasks

CLEANUP_TIMEOUT = 1.0  # seconds for a terminated task to exit


class TerminableTasks(RunningTasks):
    """Terminates running tasks although their pool cannot."""

    def _terminate(self, running: Collection[Request], outcome: Outcome, error: type[Exception] | None = None) -> int:
        for request in running:
            if error is None:
                request.stopping = outcome
                threading.Timer(CLEANUP_TIMEOUT, self._abandon_blocked, (request, outcome)).start()
            _raise_in(request.run, error or TerminateTask)
        return len(running)

    def _abandon_blocked(self, request: Request, outcome: Outcome) -> None:
        if request.stage is Stage.RUNNING and request.run is not None:
            self._pool.abandon(request.run)
            self._settle(request, outcome)


def _raise_in(run: Any, error: type[BaseException]) -> None:
    slot = run.handle
    if slot is None:
        return
    set_exception = ctypes.pythonapi.PyThreadState_SetAsyncExc
    thread = ctypes.c_ulong(slot.thread_id)
    exception = ctypes.py_object(error)
    interruption = error()
    if run.interruptible:  # no other call may follow this check: it could release the GIL, and the body could end
        run.interrupted = interruption
        set_exception(thread, exception)
