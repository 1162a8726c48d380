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

from greenworker.base.threads import LoopThread, without_gc
from greenworker.pool.base import Capabilities, Job, Pool, PoolClosedError, Run, RunState
from greenworker.pool.slots import JobRun

logger = logging.getLogger(__name__)

KEEP_ALIVE_INTERVAL = 0.25  # seconds between calls of ``keep_alive``, which sends a heartbeat only when one is due
STOP_TIMEOUT = 1.0


class SoloRun(JobRun):
    """A run without a slot. ``thread`` is the identifier of the thread that runs it."""

    __slots__ = ("thread",)

    thread: int

    def frame(self) -> FrameType | None:
        return without_gc(sys._current_frames).get(self.thread) if self.state is RunState.RUNNING else None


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
        self._open = False
        self._queue: deque[SoloRun] = deque()
        self._current: SoloRun | None = None

    @property
    def busy(self) -> int:
        return int(self._current is not None)

    @property
    def waiting(self) -> int:
        return len(self._queue)

    def start(self) -> None:
        self._open = True
        self._heartbeats.start()

    def submit(self, job: Job, subject: Any = None) -> SoloRun:
        if not self._open:
            raise PoolClosedError("the pool accepts no jobs: it was not started, or was closed")
        run = SoloRun(self, job, subject)
        self._queue.append(run)
        self._wake()
        return run

    def run_waiting(self) -> bool:
        if self._current is not None:  # called from within a job
            return False
        try:
            run = self._queue.popleft()
        except IndexError:
            return False
        run.thread = threading.get_ident()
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
            self._queue.remove(run)  # type: ignore[arg-type]  # compared by identity
        except ValueError:
            return False
        run.state = RunState.CANCELLED
        return True

    def drain(self) -> None:
        """Do nothing: the consumer loop, which runs the jobs, stops before the next one."""

    def close(self) -> None:
        self._open = False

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
