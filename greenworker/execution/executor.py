"""Runs a request in its slot: checks that it may start, runs its body under its time limits, and settles it.

Rules:

* An interruption (time limit, shutdown, revoke) can only reach the body. The slot itself sets ``run.interruptible``
  right before the body and clears it right after, so nothing is ever thrown into settlement.
* Whatever happens, neither the slot nor the message is lost.
* If a request was settled from outside while its body ran (shutdown, a swallowed time limit), its late outcome is
  logged and discarded.
"""

from __future__ import annotations

import functools
import logging
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from greenworker.app.context import CURRENT
from greenworker.app.retries import deciding_exception
from greenworker.app.typed.calls import TypedCall
from greenworker.base.clock import Clock, Timer
from greenworker.broker.delivery import Settlement
from greenworker.broker.results.record import unstorable
from greenworker.errors import EncodeError, Ignore, Reject, Retry, SoftTimeLimitExceeded, StopTask
from greenworker.execution import coroutines
from greenworker.execution.coroutines import CoroutineRunner
from greenworker.execution.interruption import OnOverdue, OnStuck, TimedCalls, TimeLimits, roll_back_stopped
from greenworker.execution.ledger import Ledger
from greenworker.execution.middleware.base import HookLists, MiddlewareStack
from greenworker.execution.outcome import (
    Failed,
    Ignored,
    Outcome,
    Rejected,
    Requeued,
    Retried,
    Revoked,
    Succeeded,
    TimedOut,
)
from greenworker.execution.request import Move, Request, RunningLimits, Stage
from greenworker.execution.revocations import Revocations
from greenworker.execution.settlement import Settler, log_unstorable
from greenworker.green.rollback import DeadlockError
from greenworker.pool.base import Run
from greenworker.protocol.display import safe_str, shorten
from greenworker.protocol.redelivery import SENT_AGAIN
from greenworker.protocol.results import SUCCESS, ResultMeta
from greenworker.protocol.serialization import encode
from greenworker.protocol.tracebacks import traceback_text

logger = logging.getLogger(__name__)

# Seconds before a message that could not be settled is requeued. Without a delay, it would keep the worker busy.
REQUEUE_DELAY = 5.0

# Called with a request and its Run, as the body starts
type StartLimits = Callable[[Request, Any], RunningLimits | None]

RETURNED_NONE = Succeeded(None)  # most tasks return None, so this outcome is shared

# The worker's own files between a slot and a task's body, which tracebacks and stacks leave out. Three are named by
# path, because they import Celery or asyncio. tests/unit/execution/test_frame_names.py fails if they are renamed.
_PACKAGE = Path(__file__).parents[1]
BODY_CALLER_FILES = frozenset({__file__, str(_PACKAGE / "celery_compat/tasks.py")})
_AROUND_COROUTINES = frozenset({str(_PACKAGE / "execution/asyncio_loop.py"), str(_PACKAGE / "green/aio/runners.py")})
_OWN_FILES = BODY_CALLER_FILES | _AROUND_COROUTINES | {coroutines.__file__}


class TaskExecutor:
    """Executes the tasks of a greenworker App. Its methods run in a slot, unless they say otherwise.

    ``started`` counts the runs of each task by name, for remote control and heartbeats. Slots update it without a lock,
    since it is only a statistic.
    """

    soft_limit_error: type[Exception] = SoftTimeLimitExceeded  # raised in the body at the soft time limit

    def __init__(
        self,
        *,
        hostname: str,
        timer: Timer,
        clock: Clock,
        coroutines: CoroutineRunner,
        middleware: MiddlewareStack,
        settler: Settler,
        ledger: Ledger,
        revocations: Revocations,
        on_overdue: OnOverdue,
        on_stuck: OnStuck,
        limits: bool,
        ack_early: Callable[[Request], None] = lambda request: request.settle(Settlement.ACK),
        postpone: Callable[[Request], None] = lambda request: None,
        start_limits: StartLimits | None = None,
    ) -> None:
        """``on_overdue`` and ``on_stuck`` handle bodies that outlive their hard time limit: see TimeLimits.

        ``limits`` says whether the pool can interrupt a running body. For ``ack_early`` see ``EarlyAcks.ack``, and
        for ``postpone`` ``Dispatcher.postpone``. A child process passes ``start_limits``, because its worker keeps the
        time limits.
        """
        self.started: Counter[str] = Counter()
        self._hostname = hostname
        self._timer = timer
        self._clock = clock
        self._coroutines = coroutines
        self._middleware = middleware
        self._settler = settler
        self._ledger = ledger
        self._revocations = revocations
        self._on_overdue = on_overdue
        self._on_stuck = on_stuck
        self._limits = limits
        self._ack_early = ack_early
        self._postpone = postpone
        self._start_limits = start_limits or self._start_own_limits

    def perform(self, run: Run) -> None:  # noqa: PLR0912 - a helper would cost every task a call
        """Run and settle the request that is the subject of ``run``."""
        request: Request = run.subject
        hooks = self._middleware.new
        if request.returned:
            hooks = self._middleware.returned
        is_postponed = False
        try:
            if not self._may_start(request, hooks):
                is_postponed = request.stage is not Stage.SETTLED
                return

            request.run = run
            request.started_at = self._clock.monotonic()
            request.move(Move.START)
            outcome = self._reason_to_skip(request)
            if outcome is None and not request.acks_late:
                self._ack_early(request)
                # That may have waited for the broker. The task can have been stopped meanwhile, and only starts now.
                outcome = request.stopping
                request.started_at = self._clock.monotonic()

            if outcome is None:
                self.started[request.message.task] += 1
                if request.child is None:
                    outcome = self.execute(request, run, hooks)
                else:
                    outcome = self._delegate(request, hooks)
            else:
                for on_skipped in hooks.on_skipped:
                    on_skipped(request, outcome)

            if request.stage is Stage.RUNNING:
                request.move(Move.FINISH)
                self._settler.settle(request, outcome)
            else:
                _log_discarded(request, outcome)
        except BaseException:
            # A bug in the worker, or a timeout that the task left running. Keep the slot and requeue the message.
            logger.exception(
                "Task %s could not be settled; its message returns to queue %s in %g s",
                request,
                request.delivery.queue,
                REQUEUE_DELAY,
            )
            # Wait first: an immediate requeue would keep the worker busy with this one message.
            self._timer.call_later(REQUEUE_DELAY, functools.partial(self._requeue, request))
        finally:
            if is_postponed:
                self._postpone(request)
            else:
                for on_release in hooks.on_release:
                    on_release(request)
                for finalize in request.finalizers:
                    finalize()

    def _may_start(self, request: Request, hooks: HookLists) -> bool:
        """Return False if the request must wait again, or was requeued. The caller must not settle it then."""
        for may_start in hooks.may_start:
            if not may_start(request):
                return False
        is_delivery_lost = request.delivery.channel.closed and request.delivery.settled is None
        if is_delivery_lost:
            # The connection was lost after dispatch, so another worker may be running this message by now.
            request.move(Move.SETTLE)
            self._requeue(request)
            return False
        return True

    def _requeue(self, request: Request) -> None:
        request.settle(Settlement.REQUEUE)
        request.leave_inflight()
        self._ledger.remove(request)

    def reason_to_skip(self, request: Request) -> Outcome | None:
        """Return an outcome if a waiting request is revoked or has expired. Never blocks, so anyone may call it."""
        return self._reason_to_skip(request, may_block=False)

    def _reason_to_skip(self, request: Request, may_block: bool = True) -> Outcome | None:
        """Return an outcome if the request must not run: it was revoked or expired while queued, or has a result."""
        if request.stopping is not None:
            return request.stopping
        message = request.message
        if self._revocations.by_id or self._revocations.by_stamp:  # usually there are none, which saves the call
            revoked = self._revocations.outcome_for(message, request.delivery)
            if revoked:
                return revoked
        if message.expires is not None and message.expires <= self._clock.utcnow():
            return Revoked("expired")
        if SENT_AGAIN in message.headers and may_block and self._settler.has_result(request):
            return Ignored()
        return None

    def execute(self, request: Request, run: Run, hooks: HookLists) -> Outcome:
        """Run the body under its time limits and return its outcome. Never raise, whatever the body does."""
        request.hostname = self._hostname
        CURRENT.set(request)  # each job has its own contextvars.Context
        for before_run in hooks.before_run:
            before_run(request)
        # A context manager would be neater, but its generator would cost each sleeping task 0.8 KB, limits or not.
        limits = self._start_limits(request, run)
        request.limits = limits
        try:
            outcome = self._run_body(request, run)
        finally:
            if limits is not None:
                limits.end()
                request.limits = None

        # Such a body may have been cut off inside a transaction, which the slot's next task must not inherit.
        has_lost_deadlock = type(run.interrupted) is DeadlockError and type(outcome) is not Succeeded
        was_stopped = isinstance(run.interrupted, (StopTask, SystemExit))
        if has_lost_deadlock or was_stopped:
            roll_back_stopped(run, partial(TimedCalls, self._timer, limits=self._limits))
        if request.task.run_checkpoints.used:
            outcome = _after_checkpoints(request, outcome)
        if hooks.after_run:  # otherwise the settler finds out in time, without encoding the value twice
            outcome = _failed_if_unstorable(request, outcome)
        for after_run in hooks.after_run:
            after_run(request, outcome)
        return outcome

    def _delegate(self, request: Request, hooks: HookLists) -> Outcome:
        """Like ``execute``, for a request that has a child process."""
        assert request.child is not None
        request.hostname = self._hostname
        CURRENT.set(request)
        return request.child.execute(request, hooks)

    def _run_body(self, request: Request, run: Run) -> Outcome:
        if request.stopping is not None:  # stopped while a hook ran before the body
            return request.stopping
        try:
            run.interruptible = True
            try:
                value = self._call_body(request)
            finally:
                run.interruptible = False
        except BaseException as exc:  # a slot survives anything a body raises, even SystemExit and GreenletExit
            # Check ``stopped`` first: a traceback takes a millisecond, and a shutdown stops thousands of tasks at once.
            stopped_outcome = stopped(request, run)
            if stopped_outcome is not None:
                return stopped_outcome
            if isinstance(exc, SystemExit | KeyboardInterrupt):
                run.interrupted = run.interrupted or exc
            return outcome_of(exc, request)
        stopped_outcome = stopped(request, run)
        if stopped_outcome is not None:
            return stopped_outcome
        if value is None:
            return RETURNED_NONE
        return Succeeded(value)

    def _call_body(self, request: Request) -> Any:
        task = request.task
        message = request.message
        body: Callable[..., Any] = task.run  # not cached: users' tests patch ``run``
        if task.has_own_call:
            body = task.__call__
        if task.typed_call is not None:
            return self._call_typed(request, body, task.typed_call)
        if task.is_coroutine:
            return self._coroutines.run(body(*message.args, **message.kwargs))
        args = message.args
        if message.kwargs or len(args) > 1:
            return body(*args, **message.kwargs)
        # A call without * or ** reuses the current C frame, so a sleeping task holds less memory.
        if args:
            return body(args[0])
        return body()

    def _call_typed(self, request: Request, body: Callable[..., Any], typed: TypedCall) -> Any:
        args, kwargs = typed.load_arguments(request.args, request.kwargs, request.message.headers)
        value = body(*args, **kwargs)
        if request.task.is_coroutine:
            value = self._coroutines.run(value)
        return typed.dump_result(value)

    def _start_own_limits(self, request: Request, run: Run) -> RunningLimits | None:
        if not self._limits:
            return None
        if request.soft_time_limit is None and request.time_limit is None:
            return None
        kind, error = self._kind_of_limits(request)
        limits = kind(
            request,
            run,
            self._timer,
            self._clock,
            on_overdue=self._on_overdue,
            on_stuck=self._on_stuck,
            soft_limit_error=error,
        )
        limits.start()
        return limits

    def _kind_of_limits(self, request: Request) -> tuple[type[TimeLimits], type[BaseException]]:
        """Return the class that keeps the request's time limits, and the exception of theirs that a body may catch."""
        return TimeLimits, self.soft_limit_error


def _log_discarded(request: Request, outcome: Outcome) -> None:
    level = logging.WARNING
    if isinstance(outcome, Requeued):
        level = logging.DEBUG  # to be expected at a shutdown
    logger.log(level, "Task %s finished after it was settled; discarding %s", request, type(outcome).__name__)


def outcome_of(exc: BaseException, request: Request) -> Outcome:
    """Return the outcome of a run whose body, or whose ``before_start``, has raised ``exc``."""
    task = request.task
    exc = deciding_exception(task, request, exc)
    if isinstance(exc, Retry):
        reason = exc.exc
        if reason is None or reason.__traceback__ is None:  # it was never raised, so only the retry has a traceback
            return Retried(exc, traceback_of(exc))
        return Retried(exc, traceback_of(reason))
    if isinstance(exc, Reject):
        return Rejected(shorten(safe_str(exc.reason)), exc.requeue)
    if isinstance(exc, Ignore):
        return Ignored.of(exc)
    return Failed(exc, traceback_of(exc), expected=isinstance(exc, task.throws))


def _after_checkpoints(request: Request, outcome: Outcome) -> Outcome:
    """Return the outcome of a run that may have used checkpoints, and delete its checkpoint if it has succeeded."""
    context = request.task_context()
    # This applies even if the body returned: the checkpoint may have ended one of its threads, with its work undone.
    if context.stopped_at_checkpoint and not isinstance(outcome, Revoked):
        return Requeued(at_checkpoint=True)
    outcome = _failed_if_unstorable(request, outcome)
    if isinstance(outcome, Succeeded) and request.stage is Stage.RUNNING:  # otherwise its message has been requeued
        request.task.run_checkpoints.delete(context)
    return outcome


def _failed_if_unstorable(request: Request, outcome: Outcome) -> Outcome:
    """Return a failure if the task's value cannot be encoded, so that hooks and signals agree with its result."""
    if outcome.value is None or request.ignore_result:
        return outcome
    results = request.task.app.settings.results
    if results.url is None:
        return outcome
    try:
        encode({"result": outcome.value}, results.serializer)
    except EncodeError as exc:
        log_unstorable(request, exc)
        meta = ResultMeta(request.id, SUCCESS, outcome.value)
        return Failed(unstorable(meta, exc).result, "")
    return outcome


def traceback_of(exc: BaseException, named: BaseException | None = None) -> str:
    """Format the traceback of ``exc`` for a result, without the worker's own frames above the task's.

    If ``named`` is given, show that exception in the last line instead.
    """
    trace = exc.__traceback__
    while trace is not None and trace.tb_next is not None:  # the last frame stays, even if it is ours
        if trace.tb_frame.f_code.co_filename not in _OWN_FILES:
            break
        trace = trace.tb_next
    return traceback_text(named or exc, trace)


def stopped(request: Request, run: Run) -> Outcome | None:
    """Return the outcome of a body that received StopTask, whether it then returned or raised. Otherwise None."""
    if request.stopping is None or not isinstance(run.interrupted, StopTask):
        return None
    return with_traceback(request.stopping, run.interrupted)


def with_traceback(outcome: Outcome, interruption: BaseException | None) -> Outcome:
    """Add to a TimedOut outcome the traceback of where the task was interrupted."""
    if interruption is None or not isinstance(outcome, TimedOut):
        return outcome
    return replace(outcome, traceback=traceback_of(interruption, outcome.error))
