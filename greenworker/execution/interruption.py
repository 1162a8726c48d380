"""Ends what runs in a slot: the body by its time limits, at shutdown, or by a revoke; other user code by a timeout.

Rules this file keeps:

* Each limit is raised once, and only in the body. If the body waits, the timer does it. If it computes, the timer
  cannot run; then a signal (``preemption.py``) makes the computing greenlet itself call ``raise_due``.
* After its hard limit a request is settled, whatever the body does. A body may take SETTLE_DELAY to end; if it takes
  longer it is overdue, and the request is settled without it. It can go on to clean up, beside the other tasks. If it
  computes in that time, others get their turns, but after CLEANUP_TIMEOUT it is stopped for good where it is, since
  otherwise it could keep them from running for ever.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from typing import Any

from greenworker.base.clock import Clock, Timer, TimerEntry
from greenworker.errors import SoftTimeLimitExceeded, StopTask
from greenworker.execution.outcome import Outcome, TimedOut
from greenworker.execution.request import Request
from greenworker.pool.base import Run

logger = logging.getLogger(__name__)

SETTLE_DELAY = 0.1  # seconds after the hard limit; nearly all bodies have ended by then
CLEANUP_TIMEOUT = 1.0  # seconds after the hard limit, for a body that computes
LOCKING_TIMEOUT = 1.0  # seconds that a limit is put off while the body may hold a lock that others need
STUCK_INTERVAL = 3_600.0  # seconds of one sleep of a body that is stopped for good
NEVER = math.inf

OnOverdue = Callable[[Request, Run, TimedOut], None]
OnStuck = Callable[[Request], None]


def interrupt(request: Request, run: Run, outcome: Outcome) -> bool:
    """End the body of ``request`` with ``outcome``. Returns False if the body has ended or cannot be interrupted."""
    request.stopping = outcome
    return run.throw(StopTask(outcome))


class TimeLimits:
    """The time limits of one body, of which at least one is set.

    ``due_at`` (monotonic) is when the body has to be interrupted next if it computes. It is written in the hub's thread
    and read by the native thread that watches the loop (blocks.py).
    """

    __slots__ = (
        "_clock",
        "_entries",
        "_hard_at",
        "_on_overdue",
        "_on_stuck",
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
        soft_limit_error: type[Exception] = SoftTimeLimitExceeded,
    ) -> None:
        """``on_overdue`` is called by the timer for a body that goes on after its hard limit.

        ``on_stuck`` is called on the body's own stack when it is stopped for good. It must not wait.
        """
        self._request = request
        self._run = run
        self._timer = timer
        self._clock = clock
        self._on_overdue = on_overdue
        self._on_stuck = on_stuck
        self._soft_limit_error = soft_limit_error
        self._entries: list[TimerEntry] = []
        self._soft_at = self._hard_at = self._settle_at = self._stuck_at = self.due_at = NEVER

    def start(self) -> None:
        """The body starts now."""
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
        """The body has ended."""
        self.due_at = NEVER
        for entry in self._entries:
            entry.cancel()

    def raise_due(self, *, locking: bool = False) -> None:
        """Raise the limit that is due, if any, in the calling greenlet, which must be the body's.

        ``locking``: the body may hold a lock that others need. Then it gets LOCKING_TIMEOUT to leave that code before a
        limit is raised, and is not stopped for good there.

        It is called by a signal handler, between any two lines of the body. So it must not take a lock, not even the
        timer's, because the body may hold it.
        """
        now = self._clock.monotonic()
        if now < self.due_at + (LOCKING_TIMEOUT if locking else 0.0) or not self._run.interruptible:
            return
        if self._hard_at == NEVER == self._soft_at:
            if now >= self._stuck_at and not locking:
                self._stop_for_good()
        elif now >= self._hard_at:
            self._run.raise_here(self._take_hard(now))
        else:
            self._run.raise_here(self._take_soft())

    # --- by the timer -------------------------------------------------------------------------------------------

    def _soft_limit(self) -> None:
        if self._soft_at != NEVER and self._run.throw(self._take_soft()):
            logger.info("Task %s has reached its soft time limit of %g s", self._request, self._request.soft_time_limit)

    def _hard_limit(self) -> None:
        if self._hard_at != NEVER:
            self._run.throw(self._take_hard(self._clock.monotonic()))
        self._entries.append(self._timer.call_at(self._settle_at, self._overdue))

    def _overdue(self) -> None:
        if isinstance(self._run.interrupted, StopTask):
            self._on_overdue(self._request, self._run, self._timed_out())
        else:  # the loop is so busy that the limit was not raised in the body yet
            self._entries.append(self._timer.call_later(SETTLE_DELAY, self._overdue))

    # --- each limit is raised once ------------------------------------------------------------------------------

    def _take_soft(self) -> Exception:
        self._soft_at, self.due_at = NEVER, self._hard_at
        return self._soft_limit_error(self._request.soft_time_limit)

    def _take_hard(self, now: float) -> StopTask:
        self._soft_at = self._hard_at = NEVER
        self.due_at = now  # from now on a body that computes is interrupted again and again, to let others run
        self._settle_at, self._stuck_at = now + SETTLE_DELAY, now + CLEANUP_TIMEOUT
        self._request.stopping = self._timed_out()
        return StopTask(self._request.stopping)

    def _timed_out(self) -> TimedOut:
        limit = self._request.time_limit
        assert limit is not None
        return TimedOut(limit)

    def _stop_for_good(self) -> None:
        """Stop the body for good, by sleeping for ever on its stack. It keeps the locks that it has."""
        self._run.interruptible = False
        self.due_at = NEVER
        self._on_stuck(self._request)
        while True:
            time.sleep(STUCK_INTERVAL)


class OvertimeError(BaseException):
    """Raised in user code that takes too long. A BaseException, so that its ``except Exception`` does not catch it."""


class TimedCalls:
    """Calls user code in a slot before or after the body, and ends each call after ``timeout`` seconds.

    Without ``limits`` the pool cannot interrupt a running job, and calls take as long as they take.
    """

    def __init__(self, timer: Timer, timeout: float, *, limits: bool) -> None:
        self._timer = timer
        self._timeout = timeout
        self._limits = limits

    def call(self, function: Callable[[], Any], run: Run) -> Any:
        """Call ``function``; returns what it returns, and raises what it raises.

        Also raises OvertimeError when its time is up, and StopTask when the worker stops and does not wait any longer.
        """
        if not self._limits:
            return function()
        late = OvertimeError(f"not done in {self._timeout:g} s")

        def throw() -> None:
            run.throw(late)

        entry = self._timer.call_later(self._timeout, throw)
        run.interruptible = True
        try:
            return function()
        finally:
            run.interruptible = False
            entry.cancel()
            let_throws_pass()


def let_throws_pass() -> None:
    """Let the loop run once, while nothing can be raised in this slot.

    An exception that was meant for the code before this call, but has not arrived yet, is dropped then. Otherwise it
    would be raised in the code after it.
    """
    time.sleep(0)
