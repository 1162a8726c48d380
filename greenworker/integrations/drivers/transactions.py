"""Keeps tasks that use one connection, such as one opened in ``worker_process_init``, out of each other's transactions.

Rule: from its first call until its transaction or its run ends, a connection belongs to one task, and others wait. That
is the order in which a prefork process would run them. A task whose wait would complete a deadlock fails instead.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from functools import cached_property
from typing import ClassVar

from greenworker.base.current import CurrentRun, current_run
from greenworker.base.named_pool import AS_IN_CELERY
from greenworker.green.rollback import DeadlockError
from greenworker.green.task_runs import green_run
from greenworker.integrations.drivers.contention import Contention

logger = logging.getLogger(__name__)

TIMEOUT = 300.0  # seconds for which the first in line waits
POLL_INTERVAL = 0.02  # seconds; nothing signals the end of a task that has left its transaction open
QUEUE_INTERVAL = 5.0  # seconds between checks whether another thread of the waiting task has got the connection


class TransactionOwner:
    """The task that a connection belongs to. Surround each call of the driver with ``enter`` and ``leave``."""

    _awaited: ClassVar[dict[CurrentRun, TransactionOwner]] = {}  # by the runs that wait in their slots

    def __init__(self, can_wait: Callable[[], bool], error: type[Exception]) -> None:
        self._can_wait = can_wait
        self._error = error
        self.is_global = current_run() is None  # it was opened outside any task
        self._owner: CurrentRun | None = None
        self._is_in_slot = True  # otherwise a thread that the owner has started has begun the transaction
        self._taken_at = 0.0  # monotonic
        self.thread_timeout = math.inf  # seconds: see ``_check_threads``
        self._released: threading.Event | None = None
        self._contention: Contention | None = None  # from the first wait on, so that other connections pay nothing

    @cached_property
    def _queue(self) -> threading.Lock:
        """The lock that the first in line holds. Most Sessions never need one."""
        return threading.Lock()

    def enter(self) -> None:
        """Wait until the connection belongs to the calling task. Raise the driver's error on a timeout or deadlock."""
        run = self._newcomer()
        if run is None:
            return
        is_in_slot = run.frame() is None
        if self._owner is None and self._contention is None:  # no task has ever had to wait
            self._owner = run
            self._is_in_slot = is_in_slot
            self._taken_at = time.monotonic()
        elif is_in_slot:
            self._refuse_deadlock(run)
            try:
                self._awaited[run] = self
                self._take_turn(run, is_in_slot)
            finally:
                self._awaited.pop(run, None)
        else:
            self._take_turn(run, is_in_slot)

    def would_wait(self) -> bool:
        """Return whether ``enter`` would wait for another task."""
        is_taken = self._owner is not None and not self._owner.ended
        return (is_taken or self._queue.locked()) and self._newcomer() is not None

    def _newcomer(self) -> CurrentRun | None:
        """Return the calling run, if it needs a turn and does not have it."""
        if AS_IN_CELERY.is_set:  # A wait could outlast a time limit, or be for a task that waits for this one.
            return None
        run = current_run()
        if run is None or run is self._owner or run.ended or not self._can_wait():
            return None
        # A thread pool's thread inherits the task that happened to start it, and may be working for the owner.
        return run if self.is_global or run.frame() is None else None

    def _refuse_deadlock(self, run: CurrentRun) -> None:
        """Raise if the owner waits for ``run``, even through others."""
        rival = self._owner
        awaited = self
        for _ in range(len(self._awaited)):
            if rival is None or awaited._owner not in self._awaited or not awaited._is_in_slot:
                return
            awaited = self._awaited[awaited._owner]
            if awaited.belongs_to(run):
                raise self._refusal(
                    run,
                    f"deadlock: tasks {run.subject} and {rival.subject} share two database connections or Sessions, "
                    "and each needs the one in which the other has a transaction or objects. Open them in each task, "
                    "use them in the same order, or give both tasks isolation = process.",
                )

    def _refusal(self, run: CurrentRun, text: str) -> Exception:
        """Return the error for a run that cannot get its turn. Report it too, because the task may catch it."""
        logger.warning("A task cannot use a shared database connection: %s", text)
        run.interrupted = run.interrupted or DeadlockError(text)
        return self._error(text)

    def _check_threads(self, run: CurrentRun, is_in_slot: bool) -> None:
        """Raise if a thread has waited too long for another task's thread. The waiters may fill their common pool."""
        owner = self._owner
        if is_in_slot or self._is_in_slot or owner is None or owner.ended:
            return
        if time.monotonic() > self._taken_at + self.thread_timeout:
            raise self._refusal(
                run,
                f"expected the transaction of task {owner.subject} to end within {self.thread_timeout:g} s, because "
                "both tasks use the same Session or Connection in threads or coroutines, and may be waiting for each "
                "other. Open one in each task, or give them isolation = process.",
            )

    def _take_turn(self, run: CurrentRun, is_in_slot: bool) -> None:
        began = time.monotonic()
        while not self._queue.acquire(timeout=QUEUE_INTERVAL):
            if run is self._owner:
                return
            self._check_threads(run, is_in_slot)
        try:
            if self._owner is not None:
                self._wait(run, is_in_slot)
            self._owner = run
            self._is_in_slot = is_in_slot
            self._taken_at = time.monotonic()
        finally:
            self._queue.release()
        if self._contention is not None and green_run() is not None:
            self._contention.on_taken(run, time.monotonic() - began)

    def _wait(self, run: CurrentRun, is_in_slot: bool) -> None:
        deadline = time.monotonic() + TIMEOUT
        while (owner := self._owner) is not None and owner is not run and not owner.ended:
            self._check_threads(run, is_in_slot)
            if time.monotonic() > deadline:
                raise self._error(
                    f"expected the transaction of task {owner.subject} to end within {TIMEOUT:g} s, because this task "
                    "uses the same connection. Open a connection for each task, or give them isolation = process."
                )
            if self._contention is None:
                self._contention = Contention(self._queue.locked)
            self._released = threading.Event()
            self._released.wait(POLL_INTERVAL)

    def belongs_to(self, run: object) -> bool:
        """False for the transaction of a task's thread, which outlives a stop and may yet complete it."""
        return self._owner is run and self._is_in_slot

    def is_held_by(self, run: object) -> bool:
        return run is not None and self._owner is run

    def leave(self, in_transaction: bool) -> None:
        """Let the next task in, unless the call has left a transaction open."""
        if not in_transaction:
            self._owner = None
            if self._contention is not None and self._can_wait():
                self._contention.on_released()
            released, self._released = self._released, None
            if released is not None and self._can_wait():
                released.set()


def is_open(status: int) -> bool:
    """Return whether one of libpq's transaction statuses is neither idle nor that of a lost connection."""
    return 0 < status < 4  # active, in a transaction, or in a failed one
