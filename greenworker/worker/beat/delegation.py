"""Runs a project's own scheduler while this node holds its lease.

The scheduler has a thread to itself, because it may wait for a database or a lock for longer than the lease lasts.
"""

from __future__ import annotations

import logging
import time
from contextvars import copy_context
from functools import partial

from greenworker.app.periodic import ProjectScheduler
from greenworker.base.threads import LoopThread

logger = logging.getLogger(__name__)

STOP_TIMEOUT = 3.0
MIN_DELAY = 0.001  # seconds; lets other green threads run while many entries are due


class SchedulerThread:
    """The thread that runs ``task``. Only beat's thread calls the methods."""

    def __init__(self, task: ProjectScheduler) -> None:
        self.task = task
        self._deadline = 0.0  # monotonic; written by ``run_until``
        self._thread = LoopThread("project-scheduler", partial(copy_context().run, self._run))

    def run_until(self, deadline: float) -> None:
        """Keep the scheduler running until ``deadline``, when the lease expires. Restart it if it has ended."""
        self._deadline = deadline
        if not self._thread.running:
            self._thread.start()

    def stop(self) -> None:
        """Stop the scheduler, and wait for it to save its state. Idempotent."""
        if self._thread.running and not self._thread.stop(STOP_TIMEOUT):
            logger.warning(
                "Beat: %s did not stop within %g s; continuing without it", self.task.call.task, STOP_TIMEOUT
            )

    def _run(self) -> None:
        logger.info("Beat: starting %s", self.task.call.task)
        try:
            self.task.run(self._wait)
        except Exception:  # for example, its database is down
            logger.exception("Beat: %s failed and will be restarted", self.task.call.task)

    def _wait(self, seconds: float) -> bool:
        return not self._thread.pause(max(seconds, MIN_DELAY)) and time.monotonic() < self._deadline
