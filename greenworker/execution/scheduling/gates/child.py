"""The gate that sends a task to a child process if its name is not green, and holds it until one is free.

Rule: the gate only reserves a child. Forking may block, so the task takes it in its slot.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager

from greenworker.base.clock import Timer
from greenworker.execution.isolation.children.allowance import ChildAllowance
from greenworker.execution.isolation.children.measures import ChildMeasures
from greenworker.execution.isolation.children.pool import ChildPool
from greenworker.execution.isolation.children.process import ChildProcess
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.request import Request
from greenworker.execution.scheduling.gates.base import Answer, Gate
from greenworker.execution.scheduling.pacer import Batch
from greenworker.execution.scheduling.stats import TaskStats
from greenworker.execution.scheduling.waits import CHILD

logger = logging.getLogger(__name__)

# In seconds
MEASURE_INTERVAL = 0.5  # between looks at the children's memory, while they run tasks
FIRST_CHILDREN_TIMEOUT = 5.0  # of the worker's start; the other children start when tasks need them
SLOW_START = 1.0  # in worker_process_init; tasks start such children sooner, since they do so in parallel
START_RETRY_DELAY = 10.0  # until the next attempt, after a child could not be started
RESTART_DELAY = 0.1
BORROW_INTERVAL = 0.02  # between the looks of a batch that waits for a child


class ChildGate(Gate, Middleware):
    """Gives tasks their child processes. It changes its collections by single operations, and needs no lock."""

    names: Container[str]

    def __init__(
        self,
        *,
        names: Container[str],
        pool: ChildPool,
        allowance: ChildAllowance,
        timer: Timer,
        restart: Callable[[], None],
        first_children: int = 0,
    ) -> None:
        """``restart`` restarts the worker, which is the only way to get a new fork server.

        ``first_children`` start with the worker.
        """
        self.names = names
        self.pool = pool
        self.allowance = allowance
        self.measures = ChildMeasures()
        self._first_children = first_children
        self._timer = timer
        self._restart = restart
        self._reserved: set[Request] = set()  # they have a child, or may take one
        self._borrowers: list[object] = []  # batches that have a child or wait for one, oldest first
        self._retry_at = 0.0  # no child is started before this time (monotonic)
        self._is_measuring = False

    @property
    def busy(self) -> int:
        """The number of tasks that have a child."""
        return len(self._reserved) + len(self._borrowers)

    def start(self) -> None:
        """Start the first children. As in prefork, worker_process_init does not wait for the first task."""
        try:
            self.start_children(self._first_children)
        except OSError as exc:
            logger.error("Cannot start a child process: %s. The first task tries again", exc)

    def start_children(self, count: int) -> None:
        """Have up to ``count`` children ready, but only one if they are slow. Raise OSError on failure."""
        children: list[ChildProcess] = []
        deadline = time.monotonic() + FIRST_CHILDREN_TIMEOUT
        try:
            while len(children) < min(count, self.allowance.children()) and time.monotonic() < deadline:
                children.append(child := self.pool.acquire())
                self.allowance.update(time.monotonic())
                if time.monotonic() > child.forked_at + SLOW_START:
                    return
        finally:
            for child in reversed(children):
                self.pool.release(child)

    def stop(self) -> None:
        """Stop the children."""
        self.pool.stop()

    # --- the gate ---------------------------------------------------------------------------------------------------

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        if request in self._reserved:
            return None
        if batch.lacks_child or not self._has_room(batch.now):
            batch.lacks_child = True
            return CHILD
        self._reserved.add(request)
        return None

    def _has_room(self, now: float) -> bool:
        return now >= self._retry_at and self.busy < self.allowance.children()

    def on_wait(self, request: Request) -> None:
        self._reserved.discard(request)

    # --- in the task's slot -----------------------------------------------------------------------------------------

    def may_start(self, request: Request) -> bool:
        if request.stopping is not None:
            return True
        if request not in self._reserved:
            return request.name not in self.names
        try:
            child = self.pool.acquire()
        except OSError as exc:
            self._start_failed(exc, request.name)
            self._reserved.discard(request)
            return False
        request.child = child
        self._measure_later()
        return True

    @contextmanager
    def borrow(self, name: str, closing: threading.Event) -> Iterator[ChildProcess | None]:
        """Lend the next free child to a batch of task ``name``, which passes no gate. Yield None once ``closing``."""
        self._borrowers.append(borrower := object())
        child = None
        try:
            child = self._await_child(borrower, name, closing)
            self._measure_later()
            yield child
        finally:
            if child is not None:
                self._release(child)
            self._borrowers.remove(borrower)

    def _await_child(self, borrower: object, name: str, closing: threading.Event) -> ChildProcess | None:
        while not closing.is_set():
            ahead = len(self._reserved) + self._borrowers.index(borrower)
            if ahead < self.allowance.children() and time.monotonic() >= self._retry_at:
                try:
                    return self.pool.acquire()
                except OSError as exc:
                    self._start_failed(exc, name)
            closing.wait(BORROW_INTERVAL)
        return None

    def _start_failed(self, exc: OSError, name: str) -> None:
        now = time.monotonic()
        is_news = now >= self._retry_at
        self._retry_at = now + START_RETRY_DELAY
        if self.pool.server.failure is not None:
            logger.error("Restarting the worker, because task %s needs a child process: %s", name, exc)
            self._timer.call_later(RESTART_DELAY, self._restart)
        elif is_news:
            logger.error(
                "Cannot start a child process: %s. Tasks that need one wait for the next attempt, in %g s",
                exc,
                START_RETRY_DELAY,
            )

    def on_release(self, request: Request) -> None:
        if request not in self._reserved:
            return
        child = request.child
        request.child = None
        if isinstance(child, ChildProcess):
            self._release(child)
        self._reserved.discard(request)

    def _release(self, child: ChildProcess) -> None:
        child.retired |= self.allowance.is_exceeded
        self.pool.release(child)

    # --- in the timer -----------------------------------------------------------------------------------------------

    def _measure_later(self) -> None:
        if not self._is_measuring:
            self._is_measuring = True
            self._timer.call_later(MEASURE_INTERVAL, self._measure)

    def _measure(self) -> None:
        self._is_measuring = False
        self.allowance.update(time.monotonic())
        if self.busy:
            self._measure_later()
