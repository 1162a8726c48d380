"""The solo pool: runs one job at a time in the consumer loop's thread, between iterations of the loop."""

from __future__ import annotations

import logging
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextvars import Context
from types import FrameType
from typing import Any

from greenworker.base.threads import LoopThread
from greenworker.pool.base import Capabilities, Job, Pool, PoolClosedError, Run, RunState
from greenworker.pool.slots import JobRun

logger = logging.getLogger(__name__)

KEEP_ALIVE_INTERVAL = 0.25  # seconds between calls of ``keep_alive``, which sends a heartbeat only when one is due
STOP_TIMEOUT = 1.0


class SoloPool(Pool):
    """A pool without slots.

    ``submit`` only queues the job, and the loop runs it with ``run_waiting``. If ``submit`` ran it, a job submitted by
    the timer would run in the timer's thread, concurrently with another job.

    The loop is blocked while a job runs, so a second thread sends heartbeats to the broker. Without them, a task that
    outlasts two heartbeats or a lease would be redelivered to another worker.
    """

    size = 1

    def __init__(self, capabilities: Capabilities, wake: Callable[[], None], keep_alive: Callable[[], None]) -> None:
        """``keep_alive`` is called from a separate thread a few times per second while a job runs."""
        self.capabilities = capabilities
        self._wake = wake
        self._keep_alive = keep_alive
        self._heartbeats = LoopThread("heartbeats", self._send_heartbeats)
        self.pending = 0
        self.is_open = False
        self._thread = 0  # the identifier of the one that runs the jobs
        self._queue: deque[JobRun] = deque()
        self._current: JobRun | None = None

    @property
    def busy(self) -> int:
        return int(self._current is not None)

    @property
    def waiting(self) -> int:
        return len(self._queue) + self.pending

    @property
    def free_slots(self) -> int:
        return self.is_open - self.busy - len(self._queue)

    def start(self) -> None:
        self.is_open = True
        self._heartbeats.start()

    def submit(self, job: Job, subject: Any = None) -> JobRun:
        if not self.is_open:
            raise PoolClosedError("the pool accepts no jobs: it was not started, or was closed")
        run = JobRun(self, job, subject)
        self.submit_run(run)
        return run

    def submit_run(self, run: JobRun) -> None:
        self._queue.append(run)
        self._wake()

    def frame_of(self, run: JobRun) -> FrameType | None:
        if run.state is not RunState.RUNNING:
            return None
        return sys._current_frames().get(self._thread)

    def run_waiting(self) -> bool:
        if self._current is not None:  # called from within a job
            return False
        try:
            run = self._queue.popleft()
        except IndexError:
            return False
        self._thread = threading.get_ident()
        run.state = RunState.RUNNING
        self._current = run
        try:
            Context().run(run.job, run)
        except BaseException:  # as in every pool, the slot survives its jobs
            logger.critical("Unhandled exception in a pool job", exc_info=True)
        finally:
            run.interruptible = False
            run.subject = None  # break the reference cycle, as in slots.py
            run.state = RunState.ENDED
            self._current = None
        if run.on_end is not None:
            run.on_end(run)
        return True

    def grow(self, n: int) -> None:
        """Do nothing: there is always one slot."""

    def shrink(self, n: int) -> None:
        """Do nothing: there is always one slot."""

    def abandon(self, run: Run) -> bool:
        return False

    def cancel_run(self, run: JobRun) -> bool:
        """See ``Run.cancel``."""
        try:
            self._queue.remove(run)
        except ValueError:
            return False
        run.state = RunState.CANCELLED
        return True

    def drain(self) -> None:
        """Do nothing: the consumer loop, which runs the jobs, stops before the next one."""

    def close(self) -> None:
        self.is_open = False

    def terminate(self, exc: BaseException) -> int:
        self._cancel_queued()
        return 0

    def stop(self) -> None:
        self.close()
        self._cancel_queued()
        self._heartbeats.stop(STOP_TIMEOUT)

    def _send_heartbeats(self) -> None:
        while not self._heartbeats.pause(KEEP_ALIVE_INTERVAL):
            if self._current is not None:
                self._keep_alive()

    def _cancel_queued(self) -> None:
        for run in list(self._queue):
            run.cancel()
