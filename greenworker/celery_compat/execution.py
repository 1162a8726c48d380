"""Runs a Celery project's tasks: Celery's tracer wraps the body, and greenworker's limits and settlement wrap both.

Most tasks bypass the tracer (``fast_path``). For all others, the tracer sends the task signals, calls the hooks,
stores the result and sends linked tasks. Celery's Request (``requests``) does the same for outcomes that the tracer
does not see: time limits, revokes, and tasks that exit the process. The classes here are only adapters between those
two and greenworker.
"""

from __future__ import annotations

import functools
import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, cast

from billiard.common import human_status
from celery import VERSION, signals
from celery import exceptions as celery_errors
from celery.app import trace
from celery.app.task import Context

from greenworker.app.context import CURRENT
from greenworker.broker.delivery import Delivery
from greenworker.broker.results.record import Record
from greenworker.broker.results.store import BufferedResults
from greenworker.celery_compat.client import CeleryClient
from greenworker.celery_compat.fast_path import FastTracer, count_accepted
from greenworker.celery_compat.handoff import CeleryHandoff
from greenworker.celery_compat.publishing import send_postponed
from greenworker.celery_compat.requests import CeleryRequest, exception_info
from greenworker.celery_compat.results.backends import OUTAGE_TIMEOUT
from greenworker.celery_compat.results.batched import document_writer
from greenworker.celery_compat.results.store import CeleryPendingResults
from greenworker.celery_compat.running_tasks import patch_active_requests
from greenworker.celery_compat.tasks import make_interruptible
from greenworker.errors import EncodeError, NotRegistered, Retry, WorkerLostError
from greenworker.execution.chords import Chords
from greenworker.execution.executor import RETURNED_NONE, TaskExecutor, stopped, with_traceback
from greenworker.execution.interruption import CatchableLimit, TimedCalls, TimeLimits
from greenworker.execution.links import Link, LinkBuilder, abandoned_by, later_tasks
from greenworker.execution.middleware.base import HookLists
from greenworker.execution.middleware.reporting import TaskLog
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
from greenworker.execution.request import Request
from greenworker.execution.sequences import Operation
from greenworker.execution.settlement import RESULT_LOST, UNSENDABLE, Settler, log_unsent_links
from greenworker.execution.subprocesses import kill_subprocesses
from greenworker.pool.base import Run
from greenworker.protocol.dead_letters import UNKNOWN
from greenworker.protocol.message import TaskMessage, embed
from greenworker.protocol.results import FAILURE, REVOKED
from greenworker.service.logs import log_routine_line
from greenworker.worker.engine import Engine

logger = logging.getLogger(__name__)

# The fields of a refused message that Celery's backend gets in the request with which it stores the failure.
REFUSED_FIELDS = ("id", "root_id", "group", "group_index", "reply_to", "correlation_id")
ON_TIMEOUT_SENDS_SIGNAL = (5, 7)  # the first Celery version whose Request.on_timeout sends task_failure


class CeleryExecutor(TaskExecutor):
    """An executor that runs the task body through Celery's tracer or the fast path."""

    soft_limit_error = celery_errors.SoftTimeLimitExceeded

    def __init__(self, **services: Any) -> None:
        super().__init__(**services)
        patch_active_requests(self._ledger)

    def execute(self, request: Request, run: Run, hooks: HookLists) -> Outcome:
        request.hostname = self._hostname
        CURRENT.set(request)
        for before in hooks.before_run:
            before(request)
        request = cast(CeleryRequest, request)
        outcome = self._trace(request, run)
        if request.postponed:
            send_postponed(request)
        for after in hooks.after_run:
            after(request, outcome)
        return outcome

    def _trace(self, request: CeleryRequest, run: Run) -> Outcome:
        tracer = self._tracer(request.task.celery)
        is_fast = type(tracer) is FastTracer  # otherwise it is Celery's, or is wrapped
        if is_fast:
            count_accepted(request)
        else:
            request.celery.on_accepted(os.getpid(), time.monotonic())
        request.start_limits = self._start_limits
        try:
            if is_fast:
                value, info, runtime, text = tracer.run(request)
            else:
                celery = request.celery
                value, info, runtime, text = tracer(request.id, celery.args, celery.kwargs, request.tracer_request())
        except BaseException as exc:
            stopped_outcome = stopped(request, run)
            if stopped_outcome is not None:
                return stopped_outcome
            return _escaped_outcome(request, run, exc)
        request.trace.reported = True
        if info is None:
            request.trace.result_repr = text
            if not is_fast:
                request.celery.on_success((False, text, runtime))
            if value is None:
                return RETURNED_NONE
            return Succeeded(value)
        if not isinstance(info.retval, MemoryError):  # Celery's Request would exit the worker
            request.celery.on_success((True, value, runtime))
        return _outcome(request, info.retval, value.traceback)

    def _kind_of_limits(self, request: Request) -> tuple[type[TimeLimits], type[BaseException]]:
        error = cast(CeleryRequest, request).task.hard_limit_error
        if error is None:
            return super()._kind_of_limits(request)
        return CatchableLimit, error

    def _tracer(self, task: Any) -> Any:
        """Return the tracer of ``task``. It is built on the first run, when any instrumentation is already in place."""
        if task.__trace__ is None:
            make_interruptible(task, functools.partial(TimedCalls, self._timer, limits=self._limits), self._coroutines)
            task.__trace__ = trace.build_tracer(task.name, task, task.app.loader, self._hostname, app=task.app)
        return task.__trace__


def _escaped_outcome(request: CeleryRequest, run: Run, exc: BaseException) -> Outcome:
    """Return the outcome for an exception that escaped Celery's tracer.

    That happens for a BaseException, such as asyncio's CancelledError, and when the result cannot be stored. If it
    still cannot be stored, this raises and the message is requeued.
    """
    limit = request.time_limit
    if limit is not None and request.is_uncaught_limit(exc):
        kill_subprocesses(request)
        return with_traceback(TimedOut(limit), exc)
    would_kill_child = isinstance(exc, SystemExit | KeyboardInterrupt | MemoryError)
    if would_kill_child:
        run.interrupted = run.interrupted or exc
        status = type(exc).__name__
        if isinstance(exc, SystemExit):
            status = human_status(_exit_code(exc))
        exc = celery_errors.WorkerLostError(f"Worker exited prematurely: {status}.")
    einfo = exception_info(exc)
    request.trace.reported = True
    request.celery.on_failure(einfo)
    return _outcome(request, exc, einfo.traceback)


def _exit_code(exc: SystemExit) -> int:
    """Return the exit code that the process would have had."""
    if isinstance(exc.code, int):
        return exc.code
    if exc.code is None:
        return 0
    return 1


def _outcome(request: CeleryRequest, exc: Any, traceback: str) -> Outcome:
    """Return the outcome for an exception, taking into account whether Celery's Request rejected the message."""
    if isinstance(exc, celery_errors.Reject):
        can_reject = exc.requeue or request.acks_late  # otherwise it is an ordinary failure
        if can_reject:
            return Rejected(str(exc.reason), exc.requeue)
    if request.trace.requeue is not None:
        return Rejected(str(exc), request.trace.requeue)
    if isinstance(exc, celery_errors.Retry):
        retry = Retry(str(exc), exc.exc, exc.when)
        retry.sent = True  # Task.retry has sent it
        # For the circuit breaker: ``exc.exc`` may be a picklable stand-in, but the original is among the arguments.
        reasons = (each for each in exc.args if isinstance(each, BaseException) and each is not exc)
        retry.__cause__ = next(reasons, exc.__cause__)
        retry.__context__ = exc.__context__
        return Retried(retry, traceback)
    if isinstance(exc, celery_errors.Ignore):
        return Ignored.of(exc)
    expected_errors = tuple(request.celery.task.throws or ())
    return Failed(exc, traceback, expected=isinstance(exc, expected_errors))


class CelerySettler(Settler):
    """A settler that first reports an outcome to Celery's Request, unless that already knows it."""

    app: CeleryClient

    def settle(self, request: Request, outcome: Outcome) -> None:
        request = cast(CeleryRequest, request)
        if not request.trace.reported:
            outcome = self._report(request, outcome)
        super().settle(request, outcome)

    def _report(self, request: CeleryRequest, outcome: Outcome) -> Outcome:
        """Report an outcome to Celery's Request, unless that would fail a task that has succeeded or has a retry."""
        was_cleaning_up = isinstance(outcome, Requeued) and request.is_revoke_reported and not request.has_succeeded
        if was_cleaning_up:
            outcome = Revoked("terminated")
        is_lost = isinstance(outcome, Requeued) and request.delivery.settled is not None
        if is_lost and request.has_successor:
            return Ignored()
        if not (is_lost and request.has_succeeded):
            return _report_to_celery(request, outcome)
        OUTAGE_TIMEOUT.set(0.0)  # a shutdown has no time to wait for an unavailable result backend
        log_unsent_links(request)
        if request.message.linked or not request.ignore_result:
            self.store_lost_result(request, RESULT_LOST)
        return Ignored()

    def prepare_result(self, request: Request, outcome: Outcome, links: Sequence[Link]) -> Operation | None:
        """Return the write of the fast path's record, if it made one. Celery's code has stored every other result."""
        state = cast(CeleryRequest, request).trace
        record = state.record
        state.record = None
        if record is None:
            return None
        return partial(self._write, record)

    def _write(self, record: Record, stored: Callable[[], None]) -> None:
        record.stored = stored
        self.app.results_writer.store.writer.put(record)

    def open_chords(self) -> tuple[Chords, BufferedResults] | None:
        writer = self.app.results_writer
        if writer is None or writer.chords is None:
            return None
        return writer.chords, writer.store

    def parts(self, request: Request, outcome: Outcome) -> list[TaskMessage]:
        """See Settler.parts. Celery's code misses some failures, so every failure is counted here, perhaps again."""
        if self._chords is None:
            return []
        is_counted_success = type(outcome) is Succeeded and not cast(CeleryRequest, request).trace.uncounted
        if is_counted_success:
            return []
        return super().parts(request, outcome)

    def store_lost_result(self, request: Request, reason: str) -> None:
        """See Settler.store_lost_result."""
        request = cast(CeleryRequest, request)
        exc = celery_errors.WorkerLostError(reason)
        context = Context(request.tracer_request())
        try:
            request.task.celery.backend.store_result(request.id, exc, FAILURE, request=context)
        except Exception as error:  # backends let their drivers' exceptions through
            logger.error("Task %s: the loss of its result cannot be stored either: %r", request, error)

    def fail_workflow(self, message: TaskMessage, exc: Exception) -> None:
        """Count the parts that Celery's code has missed in ``refuse``."""
        if not isinstance(exc, NotRegistered):
            self.count_now(later_tasks(message.chain or ()), FAILURE, exc)

    def refuse(
        self, message: TaskMessage, delivery: Delivery, exc: Exception, kind: str = UNKNOWN, reason: str = ""
    ) -> None:
        """See Settler.refuse. As in Celery, an unknown task leaves its workflow alone.

        The project may send it to a newer worker, with a dead-letter exchange or from a receiver of task_unknown.
        """
        fields = {name: getattr(message, name) for name in REFUSED_FIELDS}
        context = Context(fields, delivery_info={})
        failure = exc
        if isinstance(exc, NotRegistered):
            failure = celery_errors.NotRegistered(message.task)
        else:
            context.update(embed(message))
        if context.errbacks:  # otherwise leave them out of an extended result, as Celery does
            context.update(task=message.task, args=message.args, kwargs=message.kwargs)
        backend = self.app.celery.backend
        try:
            backend.mark_as_failure(message.id, failure, request=context)
        except celery_errors.Reject:
            raise
        except Exception:  # its links may be as malformed as the rest, and it must still be dead-lettered
            logger.exception("Task %s[%s]: its failure was not passed on to its links", message.task, message.id)
        super().refuse(message, delivery, exc, kind, reason)


def _report_to_celery(request: CeleryRequest, outcome: Outcome) -> Outcome:
    """Let Celery's Request store ``outcome``, fail the task's chord and call its links.

    Return the outcome that applies to the message, because the task's options may require a requeue.
    """
    request.trace.reported = True
    celery = request.celery
    match outcome:
        case TimedOut(limit):
            _report_timeout(celery, limit)
            if request.trace.requeue is not None:
                return Rejected(f"its time limit of {limit:g} s was exceeded", request.trace.requeue)
        case Revoked(reason):
            request.report_revoked(outcome)
            if abandoned_by(request.message, outcome):
                _revoke_chain(request, reason)
        case Requeued(terminated=False) if request.delivery.settled is not None:
            OUTAGE_TIMEOUT.set(0.0)  # a shutdown has no time to wait for an unavailable result backend
            lost = "The worker stopped while the task was running, and its message had been acked early"
            with suppress(celery_errors.Reject):  # raised, and already logged, if the backend is unavailable
                celery.on_failure(exception_info(celery_errors.WorkerLostError(lost)))
        case Failed(error):
            reported = error
            if isinstance(error, WorkerLostError):
                reported = celery_errors.WorkerLostError(*error.args)
            celery.on_failure(exception_info(reported))
            if request.trace.requeue is not None:
                return Rejected(str(error), request.trace.requeue)
        case Rejected(crashes=crashes) if crashes:
            # Avoid Celery's WorkerLostError, for which the task's options could requeue it forever.
            celery.on_failure(exception_info(outcome.error))
    return outcome


def _revoke_chain(request: CeleryRequest, reason: str) -> None:
    """Pass a revoke on to the rest of the task's chain, which Celery leaves pending.

    No errback is called: it might place elsewhere the order that a user has just cancelled.
    """
    context = Context(request.tracer_request(), chord=None)  # the task itself is counted already
    exc = celery_errors.TaskRevokedError(reason)
    stores = request.celery.store_errors
    backend = request.task.celery.backend
    backend.mark_as_failure(request.id, exc, None, context, stores, call_errbacks=False, state=REVOKED)


def _report_timeout(celery: Any, limit: float) -> None:
    """Report a hard time limit to Celery's Request with the same two calls that its pool makes.

    ``return_ok`` stops the second call from storing the failure and calling the errbacks again.
    """
    exc = celery_errors.TimeLimitExceeded(limit)
    einfo = exception_info(exc)
    celery.on_timeout(False, limit)
    celery.on_failure(einfo, return_ok=True)
    if VERSION < ON_TIMEOUT_SENDS_SIGNAL:
        signals.task_failure.send(
            sender=celery.task,
            task_id=celery.id,
            exception=exc,
            args=celery.args,
            kwargs=celery.kwargs,
            traceback=einfo.traceback,
            einfo=einfo,
        )


class CeleryLinks(LinkBuilder):
    """Builds no links, because Celery's code sends them. Only dead letters and requeued copies are sent here."""

    def of(self, request: Request, outcome: Outcome) -> list[Link]:
        return []

    def fail_unsendable(self, request: Request, link: Link) -> None:
        """Fail the task and its chord. This uses a thread, because the replacer must not block on the backend."""
        celery = cast(CeleryRequest, request).celery
        einfo = exception_info(EncodeError(UNSENDABLE))
        thread = threading.Thread(target=celery.on_failure, args=(einfo,), name="unsendable", daemon=True)
        thread.start()


class CeleryTaskLog(TaskLog):
    """Omits what Celery's code has already logged, which is every outcome except requeued and revoked."""

    received_logger = logging.getLogger("celery.worker.strategy")  # projects configure their logging by this name

    @property
    def observes_success(self) -> bool:
        return False

    def on_received(self, request: Request) -> None:
        if cast(CeleryRequest, request).announced:
            return
        message = request.message
        log = self.received_logger
        name = message.shadow or message.task
        fields = {"id": message.id, "name": name, "args": message.argsrepr, "kwargs": message.kwargsrepr}
        fields["eta"] = cast(Any, message.eta)
        is_logged = log_routine_line(log, self._level, trace.LOG_RECEIVED % fields, message.task, message.id)
        if not is_logged:
            extra = {"data": fields, "task_id": message.id, "task_name": message.task}
            log.log(self._level, trace.LOG_RECEIVED, fields, extra=extra)

    def on_outcome(self, request: Request, outcome: Outcome) -> None:
        if isinstance(outcome, Requeued | Revoked):
            super().on_outcome(request, outcome)


def _results(app: CeleryClient) -> CeleryPendingResults:
    app.results_writer = document_writer(app, app.celery)
    return CeleryPendingResults(app.celery, app.results_writer)


ENGINE = Engine(
    executor=CeleryExecutor,
    settler=CelerySettler,
    links=CeleryLinks,
    task_log=CeleryTaskLog,
    handoff=CeleryHandoff,
    results=_results,
    connection_reuse=lambda app: int(app.celery.conf.get("CELERY_DB_REUSE_MAX") or 0),
)
