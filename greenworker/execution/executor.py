"""The life of a request in its slot: may it start, its body under its time limits, and its outcome on to the settler.

Rules this file keeps:

* An interruption (time limit, put-back, revoke) can reach the body alone. ``run.interruptible`` is set right before the
  body and cleared right after it, by the slot itself, so nothing is ever thrown into settlement.
* Whatever happens, neither the slot nor the message is lost.
* A request that was settled from outside while its body ran (shutdown, a swallowed limit) drops its late outcome, and
  says so.
"""

from __future__ import annotations

import functools
import logging
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from greenworker.app.context import CURRENT
from greenworker.app.retries import deciding_exception
from greenworker.base.clock import Clock, Timer
from greenworker.broker.delivery import ACK, Settlement
from greenworker.errors import Ignore, Reject, Retry, SoftTimeLimitExceeded, StopTask
from greenworker.execution import coroutines
from greenworker.execution.coroutines import CoroutineRunner
from greenworker.execution.interruption import OnOverdue, OnStuck, TimeLimits
from greenworker.execution.ledger import Ledger
from greenworker.execution.middleware import Companions, Moments
from greenworker.execution.outcome import (
    Failed,
    Ignored,
    Outcome,
    PutBack,
    Rejected,
    Retried,
    Revoked,
    Succeeded,
    TimedOut,
)
from greenworker.execution.request import FINISH, RUNNING, SETTLE, SETTLED, START, Request
from greenworker.execution.revocations import Revocations
from greenworker.execution.settlement import Settler
from greenworker.pool.base import Run
from greenworker.protocol.display import shortened, text_of
from greenworker.protocol.redelivery import SENT_AGAIN
from greenworker.protocol.tracebacks import traceback_text

logger = logging.getLogger(__name__)

FAULT_DELAY = 5.0  # seconds until a message that could not be settled goes back

NOTHING = Succeeded(None)  # most tasks return None, so this outcome is shared

# The worker's own files between a slot and a task's body, which tracebacks and stacks leave out. Three are named by
# path, because they import Celery or asyncio. tests/unit/execution/test_frame_names.py fails if they are renamed.
_PACKAGE = Path(__file__).parents[1]
AROUND_BODIES = frozenset({__file__, str(_PACKAGE / "bridge/tasks.py")})
_AROUND_COROUTINES = frozenset({str(_PACKAGE / "execution/asyncio_loop.py"), str(_PACKAGE / "green/aio/runners.py")})
_OWN_FILES = AROUND_BODIES | _AROUND_COROUTINES | {coroutines.__file__}


class TaskExecutor:
    """Executes tasks of a greenworker App. All its methods but ``__init__`` run in slots.

    ``started`` counts the runs of each task by its name, for remote control and heartbeats. Slots write it without a
    lock, for it is one item of a dictionary and a statistic.
    """

    soft_limit_error: type[Exception] = SoftTimeLimitExceeded  # what the soft time limit raises in the body

    def __init__(
        self,
        *,
        hostname: str,
        timer: Timer,
        clock: Clock,
        coroutines: CoroutineRunner,
        companions: Companions,
        settler: Settler,
        ledger: Ledger,
        revocations: Revocations,
        on_overdue: OnOverdue,
        on_stuck: OnStuck,
        limits: bool,
        ack_early: Callable[[Request], None] = lambda request: request.settle(ACK),
    ) -> None:
        """``on_overdue`` and ``on_stuck`` are for bodies that go on after their time: see TimeLimits.

        ``limits``: whether the pool can interrupt a running body. ``ack_early``: see EarlyAcks.ack.
        """
        self.started: Counter[str] = Counter()
        self._hostname = hostname
        self._timer = timer
        self._clock = clock
        self._coroutines = coroutines
        self._companions = companions
        self._settler = settler
        self._ledger = ledger
        self._revocations = revocations
        self._on_overdue = on_overdue
        self._on_stuck = on_stuck
        self._limits = limits
        self._ack_early = ack_early

    def perform(self, run: Run) -> None:
        """The life of a request, the run's subject, in its slot."""
        request: Request = run.subject
        companions = self._companions.returned if request.returned else self._companions.new
        comes_again = False
        try:
            if not self._may_start(request, companions):
                comes_again = request.stage is not SETTLED  # where slots are threads, it may run again already
                return
            request.run = run  # where slots are threads, ``submit`` may not have returned yet
            request.started_at = self._clock.monotonic()
            request.move(START)
            outcome = self._unwanted(request)
            if outcome is None and not request.acks_late:
                self._ack_early(request)
                outcome = request.stopping
                request.started_at = self._clock.monotonic()
            if outcome is None:
                self.started[request.message.task] += 1
                outcome = self.execute(request, run, companions)
            else:
                for dropped in companions.dropped:
                    dropped(request, outcome)
            if request.stage is RUNNING:
                request.move(FINISH)
                self._settler.settle(request, outcome)
            else:
                level = logging.DEBUG if isinstance(outcome, PutBack) else logging.WARNING  # as it was to end
                logger.log(level, "Task %s ended after it was settled; dropped: %s", request, type(outcome).__name__)
        except BaseException:
            # A fault of our own, or a timeout that the task left running: it must cost neither the slot nor the
            # message, which the broker gets back.
            logger.exception(
                "Task %s could not be settled, its message goes back to queue %s in %g s",
                request,
                request.delivery.queue,
                FAULT_DELAY,
            )
            # Not at once: it would come back at once, and the worker would do nothing else.
            self._timer.call_later(FAULT_DELAY, functools.partial(self._give_back, request))
        finally:
            if not comes_again:
                for left in companions.left:
                    left(request)

    def _may_start(self, request: Request, companions: Moments) -> bool:
        """If not, it is seen to."""
        for may_start in companions.may_start:
            if not may_start(request):
                return False
        if request.delivery.channel.closed and request.delivery.settled is None:
            # The connection was lost after it was given this slot. Others may have its message by now, and run it.
            request.move(SETTLE)
            self._give_back(request)
            return False
        return True

    def _give_back(self, request: Request) -> None:
        request.settle(Settlement.REQUEUE)
        request.leave_inflight()
        self._ledger.remove(request)

    def _unwanted(self, request: Request) -> Outcome | None:
        """The outcome of a request that must not run: revoked or expired while it waited for its slot, or done."""
        if request.stopping is not None:
            return request.stopping
        message, revocations = request.message, self._revocations
        if (revocations.by_id or revocations.by_stamp) and revocations.covers(message):
            return Revoked("revoked")
        if message.expires is not None and message.expires <= self._clock.utcnow():
            return Revoked("expired")
        if SENT_AGAIN in message.headers and self._settler.has_result(request):
            return Ignored()
        return None

    def execute(self, request: Request, run: Run, companions: Moments) -> Outcome:
        """Run the body under its limits. Never raises: whatever the body does is an Outcome."""
        request.hostname = self._hostname
        CURRENT.set(request)  # the slot's contextvars.Context is this job's own
        for began in companions.began:
            began(request)
        # Not a context manager: its generator would cost each of 10,000 sleeping tasks 0.8 KB, limits or none.
        limits = request.limits = self._start_limits(request, run)
        try:
            outcome = self._run_body(request, run)
        finally:
            if limits is not None:
                limits.end()
                request.limits = None
        for ended in companions.ended:
            ended(request, outcome)
        return outcome

    def _run_body(self, request: Request, run: Run) -> Outcome:
        if request.stopping is not None:  # the worker stopped while a hook ran before the body
            return request.stopping
        try:
            run.interruptible = True
            try:
                value = self._call_body(request)
            finally:
                run.interruptible = False
        except BaseException as exc:  # a slot survives whatever a body raises, SystemExit and GreenletExit included
            # In this order: a traceback takes a millisecond, and at a shutdown thousands are stopped at once.
            return stopped(request, run) or self._outcome_of(exc, request)
        return stopped(request, run) or (NOTHING if value is None else Succeeded(value))

    def _call_body(self, request: Request) -> Any:
        task, message = request.task, request.message
        body = task.__call__ if task.has_own_call else task.run  # looked up now: tests put others in place of ``run``
        if task.is_coroutine:
            return self._coroutines.run(body(*message.args, **message.kwargs))
        args = message.args
        if not message.kwargs and len(args) <= 1:
            # Without a star Python calls in the C frame it is in: a sleeping task keeps that much less memory.
            return body(args[0]) if args else body()
        return body(*args, **message.kwargs)

    def _outcome_of(self, exc: BaseException, request: Request) -> Outcome:
        task = request.task
        exc = deciding_exception(task, request, exc)
        if isinstance(exc, Retry):
            reason = exc.exc  # may never have been raised: then the retry alone knows its place
            return Retried(exc, traceback_of(exc if reason is None or reason.__traceback__ is None else reason))
        if isinstance(exc, Reject):
            return Rejected(shortened(text_of(exc.reason)), exc.requeue)
        if isinstance(exc, Ignore):
            return Ignored()
        return Failed(exc, traceback_of(exc), expected=isinstance(exc, task.throws))

    def _start_limits(self, request: Request, run: Run) -> TimeLimits | None:
        if not self._limits or (request.soft_time_limit is None and request.time_limit is None):
            return None
        limits = TimeLimits(
            request,
            run,
            self._timer,
            self._clock,
            on_overdue=self._on_overdue,
            on_stuck=self._on_stuck,
            soft_limit_error=self.soft_limit_error,
        )
        limits.start()
        return limits


def traceback_of(exc: BaseException, named: BaseException | None = None) -> str:
    """The traceback of ``exc`` as stored in results, without the worker's own frames above the task's.

    ``named``: the exception that stands in its last line instead.
    """
    trace = exc.__traceback__
    while trace is not None and trace.tb_next is not None and trace.tb_frame.f_code.co_filename in _OWN_FILES:
        trace = trace.tb_next
    return traceback_text(named or exc, trace)


def stopped(request: Request, run: Run) -> Outcome | None:
    """The outcome of a body that was interrupted for good, whatever it did with that, returning or raising."""
    if request.stopping is None or not isinstance(run.interrupted, StopTask):
        return None
    return with_place(request.stopping, run.interrupted)


def with_place(outcome: Outcome, interruption: BaseException | None) -> Outcome:
    """A time-out tells where in the task the time ran out."""
    if interruption is None or not isinstance(outcome, TimedOut):
        return outcome
    return replace(outcome, traceback=traceback_of(interruption, outcome.error))
