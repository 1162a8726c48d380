"""Interrupts code in a slot: a task body on a time limit, shutdown or revoke, and other user code on a timeout.

Rules:

* Each limit is raised once, and only in the body. If the body is waiting, the timer raises it. A CPU-bound body keeps
  the timer from running, so a signal (``execution/watchdog/preemption.py``) makes that greenlet call ``raise_due``
  itself.
* After its hard limit a request is settled, whatever the body does. The body has SETTLE_DELAY to exit; after that it is
  overdue, and the request is settled without it. It may keep cleaning up alongside other tasks. If that cleanup is
  CPU-bound it is made to yield, and after CLEANUP_TIMEOUT it is suspended permanently, because it could otherwise
  starve the other tasks forever.
* The limits do not run while the worker itself makes the body wait: see ``TimeLimits.pause``.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import BuiltinFunctionType
from typing import Any

from greenworker.base.clock import Clock, Timer, TimerEntry
from greenworker.errors import SoftTimeLimitExceeded, StopTask, TerminateTask
from greenworker.execution.outcome import Outcome, Requeued, Revoked, TimedOut
from greenworker.execution.request import Request
from greenworker.execution.subprocesses import kill_subprocesses
from greenworker.green.rollback import rollbacks_of
from greenworker.pool.base import Run

logger = logging.getLogger(__name__)

ROLLBACK_TIMEOUT = 5.0  # seconds
SETTLE_DELAY = 0.1  # seconds after the hard limit; nearly all bodies have exited by then
CLEANUP_TIMEOUT = 1.0  # seconds after the hard limit, for a CPU-bound body
LOCKING_TIMEOUT = 1.0  # seconds by which a limit is postponed while the body may hold a shared lock
STUCK_INTERVAL = 3_600.0  # seconds per sleep of a permanently suspended body
MIN_RECHECK_DELAY = 0.05  # seconds between looks at a limit that was about to expire when it was paused
NEVER = math.inf

type OnOverdue = Callable[[Request, Run, TimedOut], None]
type OnStuck = Callable[[Request], None]


def interrupt(request: Request, run: Run, outcome: Outcome) -> bool:
    """Stop the body of ``request`` with ``outcome``. Return False if it has finished or cannot be interrupted."""
    request.stopping = outcome
    terminates = isinstance(outcome, Revoked) or (isinstance(outcome, Requeued) and outcome.terminated)
    exc = TerminateTask(outcome) if terminates else StopTask(outcome)
    if request.child is not None:
        return request.child.throw(exc)
    return run.throw(exc, partial(kill_subprocesses, request) if terminates else None)


class TimeLimits:
    """The time limits of one running body. At least one of the two is set.

    ``due_at`` (monotonic) is when a CPU-bound body must next be interrupted. It is written in the hub's thread and read
    by the native watchdog thread (execution/watchdog/blocking.py).
    """

    __slots__ = (
        "_clock",
        "_entries",
        "_hard_at",
        "_on_overdue",
        "_on_stuck",
        "_paused_at",
        "_pauses",
        "_request",
        "_run",
        "_settle_at",
        "_soft_at",
        "_soft_limit_error",
        "_stuck_at",
        "_timer",
        "due_at",
    )

    def __init__(
        self,
        request: Request,
        run: Run,
        timer: Timer,
        clock: Clock,
        *,
        on_overdue: OnOverdue,
        on_stuck: OnStuck,
        soft_limit_error: type[BaseException] = SoftTimeLimitExceeded,
    ) -> None:
        """The timer calls ``on_overdue`` for a body that keeps running after its hard limit.

        ``on_stuck`` is called on the body's own stack when it is suspended permanently, and must not block.
        """
        self._request = request
        self._run = run
        self._timer = timer
        self._clock = clock
        self._on_overdue = on_overdue
        self._on_stuck = on_stuck
        self._soft_limit_error = soft_limit_error
        self._entries: list[TimerEntry] = []
        self._pauses = 0  # several of the task's threads may wait at once
        self._paused_at = 0.0
        self._soft_at = self._hard_at = self._settle_at = self._stuck_at = self.due_at = NEVER

    def start(self) -> None:
        """Start the timers, as the body starts."""
        now = self._clock.monotonic()
        soft, hard = self._request.soft_time_limit, self._request.time_limit
        if soft is not None:
            self._soft_at = now + soft
            self._entries.append(self._timer.call_at(self._soft_at, self._soft_limit))
        if hard is not None:
            self._hard_at = now + hard
            self._entries.append(self._timer.call_at(self._hard_at, self._hard_limit))
        self.due_at = min(self._soft_at, self._hard_at)

    def end(self) -> None:
        """Cancel the timers, as the body has finished."""
        self.due_at = NEVER
        for entry in self._entries:
            entry.cancel()

    def pause(self) -> None:
        """Stop the limits' clock until ``resume``. The caller's wait must have a timeout of its own."""
        self._pauses += 1
        if self._pauses == 1:
            self._paused_at = self._clock.monotonic()

    def resume(self) -> None:
        """Postpone the limits by the length of the pause. Their timers notice that when they fire."""
        if self._pauses == 1:
            paused = self._clock.monotonic() - self._paused_at
            self._soft_at += paused
            self._hard_at += paused
            if self.due_at != NEVER and self._settle_at == NEVER:
                self.due_at = min(self._soft_at, self._hard_at)
        self._pauses -= 1

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop the limits' clock during the block."""
        self.pause()
        try:
            yield
        finally:
            self.resume()

    def raise_due(self, *, locking: bool = False) -> None:
        """Raise the limit that is due, if any. The calling greenlet must be the body's.

        ``locking`` means that the body may hold a shared lock. It then gets LOCKING_TIMEOUT to leave that code before a
        limit is raised, and is never suspended permanently there.

        A signal handler calls this between any two lines of the body. It must not take any lock, not even the timer's,
        because the body may hold it.
        """
        now = self._clock.monotonic()
        if now < self.due_at + (LOCKING_TIMEOUT if locking else 0.0) or not self._run.interruptible:
            return
        if self._hard_at == NEVER == self._soft_at:
            if now >= self._stuck_at and not locking:
                self._suspend_forever()
        elif self._pauses:
            return
        elif now >= self._hard_at:
            kill_subprocesses(self._request)
            self._run.raise_here(self._take_hard(now))
        else:
            self._run.raise_here(self._take_soft())

    # --- called by the timer ------------------------------------------------------------------------------------

    def _is_postponed(self, deadline: float, call: Callable[[], None]) -> bool:
        """Return whether a pause has moved ``deadline``. If so, set a new timer for ``call``."""
        if deadline == NEVER:
            return False
        if self._pauses:
            remaining = max(deadline - self._paused_at, MIN_RECHECK_DELAY)
        else:
            remaining = deadline - self._clock.monotonic()
        if remaining > 0:
            self._entries.append(self._timer.call_later(remaining, call))
        return remaining > 0

    def _soft_limit(self) -> None:
        if self._is_postponed(self._soft_at, self._soft_limit):
            return
        if self._soft_at != NEVER and self._run.throw(self._take_soft()):
            logger.info("Task %s has reached its soft time limit of %g s", self._request, self._request.soft_time_limit)

    def _hard_limit(self) -> None:
        if self._is_postponed(self._hard_at, self._hard_limit):
            return
        if self._hard_at != NEVER:
            self._run.throw(self._take_hard(self._clock.monotonic()), partial(kill_subprocesses, self._request))
        self._entries.append(self._timer.call_at(self._settle_at, self._overdue))

    def _overdue(self) -> None:
        if isinstance(self._run.interrupted, StopTask):
            self._on_overdue(self._request, self._run, self._timed_out())
        else:  # the loop is so busy that the limit has not reached the body yet
            self._entries.append(self._timer.call_later(SETTLE_DELAY, self._overdue))

    # --- each limit is raised once ------------------------------------------------------------------------------

    def _take_soft(self) -> BaseException:
        self._soft_at, self.due_at = NEVER, self._hard_at
        return self._soft_limit_error(self._request.soft_time_limit)

    def _take_hard(self, now: float) -> StopTask:
        self._soft_at = self._hard_at = NEVER
        self.due_at = now  # keep interrupting a CPU-bound body from here on, so that it yields
        self._settle_at, self._stuck_at = now + SETTLE_DELAY, now + CLEANUP_TIMEOUT
        self._request.stopping = self._timed_out()
        return StopTask(self._request.stopping)

    def _timed_out(self) -> TimedOut:
        limit = self._request.time_limit
        assert limit is not None
        return TimedOut(limit)

    def _suspend_forever(self) -> None:
        """Suspend the body by sleeping forever on its stack. It keeps any locks that it holds."""
        self._run.interruptible = False
        self.due_at = NEVER
        self._on_stuck(self._request)
        while True:
            time.sleep(STUCK_INTERVAL)


class CatchableLimit(TimeLimits):
    """The hard limit of Celery's gevent pool, to which the first two rules above do not apply.

    It is only an exception, raised once while the body waits. A body that catches it, or never waits, has its own
    outcome.
    """

    __slots__ = ()

    def start(self) -> None:
        limit = self._request.time_limit
        assert limit is not None
        self._hard_at = self._clock.monotonic() + limit
        self._entries.append(self._timer.call_at(self._hard_at, self._hard_limit))

    def _hard_limit(self) -> None:
        if not self._is_postponed(self._hard_at, self._hard_limit):
            self._run.throw(self._soft_limit_error(self._request.time_limit))


class OvertimeError(BaseException):
    """Raised in user code that takes too long. It is a BaseException so that ``except Exception`` misses it."""


class TimedCalls:
    """Calls user code in a slot, before or after the body, with a ``timeout`` in seconds for each call, or None.

    If ``limits`` is false, the pool cannot interrupt a running job, and there is no timeout.
    """

    def __init__(self, timer: Timer, timeout: float | None, *, limits: bool) -> None:
        self._timer = timer
        self._timeout = timeout
        self._limits = limits

    def call(self, function: Callable[[], Any], run: Run) -> Any:
        """Call ``function``. Return its result or raise its exception.

        Raise OvertimeError on a timeout, and StopTask if the worker's shutdown cannot wait any longer.
        """
        if not self._limits:
            return function()

        def throw() -> None:
            run.throw(OvertimeError(f"timed out after {self._timeout:g} s"))

        entry = None if self._timeout is None else self._timer.call_later(self._timeout, throw)
        run.interruptible = True
        try:
            return function()
        finally:
            run.interruptible = False
            if entry is not None:
                entry.cancel()
            discard_pending_throws()


def roll_back_stopped(run: Run, timed: Callable[[float], TimedCalls]) -> None:
    """Roll back what a body has left open, if it has ended in a way that would end its process in prefork."""
    cause = run.interrupted
    for roll_back in rollbacks_of(run):
        try:
            timed(ROLLBACK_TIMEOUT).call(roll_back, run)
        except BaseException as exc:  # nothing may change the task's outcome
            logger.warning("Task %s was stopped, and its open transaction cannot be rolled back: %r", run.subject, exc)
    run.interrupted = cause


def discard_pending_throws() -> None:
    """Yield to the loop once, while this slot is not interruptible.

    This discards any exception that was thrown at the preceding code but has not arrived yet. It would otherwise be
    raised in the code that follows.
    """
    # Without the patches there is no loop to yield to, and the kernel would let the thread sleep for 50 us.
    if not isinstance(time.sleep, BuiltinFunctionType):
        time.sleep(0)
