"""The solo pool: runs one job at a time in the thread of the consumer's loop, between two turns of the loop."""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextvars import Context
from types import FrameType
from typing import Any

from greenworker.base.threads import keep_running, without_gc
from greenworker.pool.base import Capabilities, Job, PoolClosedError, Run, RunState
from greenworker.pool.slots import JobRun

logger = logging.getLogger(__name__)

ALIVE_INTERVAL = 0.25  # seconds between two calls of ``keep_alive``, which sends a sign of life only when one is due
STOP_TIMEOUT = 1.0


class SoloRun(JobRun):
    """A run without a slot. ``thread`` is the identity of the thread that runs it."""

    __slots__ = ("thread",)

    thread: int

    def frame(self) -> FrameType | None:
        return without_gc(sys._current_frames).get(self.thread) if self.state is RunState.RUNNING else None


class SoloPool:
    """Implements pool/base.Pool.

    ``submit`` only queues the job; the loop runs it with ``run_waiting``. If ``submit`` ran it, a job that the timer
    submits would run in the timer's thread, beside another job.

    While a job runs, the loop stands still. So a second thread sends the broker signs of life; without them a task that
    takes longer than two heartbeats, or than a lease, would be delivered to another worker.
    """

    size = 1

    def __init__(self, capabilities: Capabilities, wake: Callable[[], None], keep_alive: Callable[[], None]) -> None:
        """``keep_alive`` is called a few times a second while a job runs, in a thread of its own."""
        self.capabilities = capabilities
        self._wake = wake
        self._keep_alive = keep_alive
        self._stopping = threading.Event()
        self._companion: threading.Thread | None = None
        self._open = False
        self._line: deque[SoloRun] = deque()
        self._current: SoloRun | None = None

    @property
    def busy(self) -> int:
        return int(self._current is not None)

    @property
    def waiting(self) -> int:
        return len(self._line)

    def start(self) -> None:
        self._open = True
        if self._companion is None:
            self._stopping.clear()
            self._companion = threading.Thread(
                target=keep_running, args=("heartbeats", self._show_life), name="signs of life", daemon=True
            )
            self._companion.start()

    def submit(self, job: Job, subject: Any = None) -> SoloRun:
        if not self._open:
            raise PoolClosedError("the pool takes no jobs: it was not started, or was closed")
        run = SoloRun(self, job, subject)
        self._line.append(run)
        self._wake()
        return run

    def run_waiting(self) -> bool:
        if self._current is not None:  # called from within a job
            return False
        try:
            run = self._line.popleft()
        except IndexError:
            return False
        run.thread = threading.get_ident()
        run.state = RunState.RUNNING
        self._current = run
        try:
            Context().run(run.job, run)
        except BaseException:  # as in any pool: the slot outlives its jobs
            logger.critical("an exception escaped from a job of the pool", exc_info=True)
        finally:
            run.interruptible = False
            run.subject = None  # as in pool_slots
            run.state = RunState.ENDED
            self._current = None
        return True

    def grow(self, n: int) -> None:
        """Does nothing: there is always one slot."""

    def shrink(self, n: int) -> None:
        """Does nothing: there is always one slot."""

    def runs(self) -> list[JobRun]:
        current = self._current
        return [] if current is None else [current]

    def give_up(self, run: Run) -> bool:
        return False

    def take_out(self, run: JobRun) -> bool:
        """See JobRun.cancel."""
        try:
            self._line.remove(run)  # type: ignore[arg-type]  # whatever it is, ours are found by identity
        except ValueError:
            return False
        run.state = RunState.CANCELLED
        return True

    def drain(self) -> None:
        """Does nothing: the consumer's loop, which runs the jobs, closes before it runs the next one."""

    def close(self) -> None:
        self._open = False

    def join(self, timeout: float) -> bool:
        """Runs the waiting jobs in the calling thread, since the loop does not run them any more."""
        deadline = time.monotonic() + timeout
        while self._line and time.monotonic() < deadline:
            self.run_waiting()
        return not self._line and self._current is None

    def terminate(self, exc: BaseException) -> int:
        self._cancel_line()
        return 0

    def stop(self) -> None:
        self.close()
        self._cancel_line()
        self._stopping.set()
        companion, self._companion = self._companion, None
        if companion is not None:
            companion.join(STOP_TIMEOUT)

    def _show_life(self) -> None:
        while not self._stopping.wait(ALIVE_INTERVAL):
            if self._current is not None:
                self._keep_alive()

    def _cancel_line(self) -> None:
        for run in list(self._line):
            run.cancel()
