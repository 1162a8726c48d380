"""Runs the tasks of a Celery project: Celery's tracer around the body, greenworker's limits and settlement around both.

Plain tasks do without the tracer (``plain``). For the others it sends the signals of a task, calls its hooks, stores
its result and sends what follows it. Celery's Request (``requests``) does the same for what the tracer does not see:
time limits, revokes, tasks that end the process. So the classes here only carry word between these and greenworker.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, cast

from billiard.common import human_status
from billiard.einfo import ExceptionInfo
from celery import VERSION, signals
from celery import exceptions as celerys
from celery.app import trace
from celery.app.task import Context

from greenworker.app.context import CURRENT
from greenworker.bridge.client import CeleryClient
from greenworker.bridge.plain import PlainTracer, count, is_plain
from greenworker.bridge.requests import CeleryRequest
from greenworker.bridge.results.backends import PATIENCE
from greenworker.bridge.results.batched import document_writer
from greenworker.bridge.results.store import CeleryResults
from greenworker.bridge.stacks import find_active
from greenworker.bridge.tasks import let_interrupt
from greenworker.broker.delivery import Delivery
from greenworker.errors import EncodeError, NotRegistered, Retry, WorkerLostError
from greenworker.execution.executor import NOTHING, TaskExecutor, stopped
from greenworker.execution.interruption import TimedCalls
from greenworker.execution.links import Link, Links
from greenworker.execution.middleware import Moments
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
from greenworker.execution.request import Request
from greenworker.execution.settlement import UNSENDABLE, Operation, Settler
from greenworker.middleware.hooks import HOOK_TIMEOUT
from greenworker.middleware.task_log import TaskLog
from greenworker.pool.base import Run
from greenworker.protocol.dead_letters import UNKNOWN
from greenworker.protocol.message import TaskMessage
from greenworker.results.record import Record
from greenworker.worker.engine import Engine

ON_TIMEOUT_SENDS_SIGNAL = (5, 7)  # the first version of Celery whose Request.on_timeout sends task_failure


class CeleryExecutor(TaskExecutor):
    """Has Celery's tracer run the body."""

    soft_limit_error = celerys.SoftTimeLimitExceeded

    def __init__(self, **services: Any) -> None:
        """See TaskExecutor."""
        super().__init__(**services)
        find_active(self._ledger)

    def execute(self, request: Request, run: Run, companions: Moments) -> Outcome:
        request.hostname = self._hostname
        CURRENT.set(request)
        for began in companions.began:
            began(request)
        outcome = self._trace(cast(CeleryRequest, request), run)
        for ended in companions.ended:
            ended(request, outcome)
        return outcome

    def _trace(self, request: CeleryRequest, run: Run) -> Outcome:
        tracer = self._tracer(request.task.celery)
        if type(tracer) is PlainTracer and is_plain(request.message):  # else it is Celery's, or somebody has wrapped it
            return self._run_plainly(tracer, request, run)
        celery = request.celery
        celery.on_accepted(os.getpid(), time.monotonic())
        request.start_limits = self._start_limits
        try:
            value, info, runtime, text = tracer(request.id, celery.args, celery.kwargs, request.arguments())
        except BaseException as exc:
            return stopped(request, run) or _fallen_through(request, exc)
        request.told = True
        if info is None:
            celery.on_success((False, text, runtime))
            return Succeeded(value)
        if not isinstance(info.retval, MemoryError):  # for which it would end the worker
            celery.on_success((True, value, runtime))
        return _outcome(request, info.retval, value.traceback)

    def _run_plainly(self, tracer: PlainTracer, request: CeleryRequest, run: Run) -> Outcome:
        request.start_limits = self._start_limits
        count(request)
        try:
            value, info, runtime, _ = tracer.run(request)
        except BaseException as exc:
            return stopped(request, run) or _fallen_through(request, exc)
        request.told = True
        if info is None:
            return NOTHING if value is None else Succeeded(value)
        if not isinstance(info.retval, MemoryError):  # for which it would end the worker
            request.celery.on_success((True, value, runtime))
        return _outcome(request, info.retval, value.traceback)

    def _tracer(self, task: Any) -> Any:
        """The tracer of ``task``, made at its first run: by then, whoever wraps Celery's tracers has done so."""
        if task.__trace__ is None:
            calls = TimedCalls(self._timer, HOOK_TIMEOUT, limits=self._limits)
            let_interrupt(task, calls, self._coroutines)
            task.__trace__ = trace.build_tracer(task.name, task, task.app.loader, self._hostname, app=task.app)
        return task.__trace__


def _fallen_through(request: CeleryRequest, exc: BaseException) -> Outcome:
    """The outcome of a task whose exception Celery's tracer has let through.

    It does so for SystemExit and the like, which end a process of Celery's pool, and where the result cannot be stored.
    If that is still so, this raises, and the message goes back to its queue.
    """
    if isinstance(exc, MemoryError) or not isinstance(exc, Exception):
        status = human_status(_exit_code(exc)) if isinstance(exc, SystemExit) else type(exc).__name__
        exc = celerys.WorkerLostError(f"Worker exited prematurely: {status}.")
    einfo = _info(exc)
    request.told = True
    request.celery.on_failure(einfo)
    return _outcome(request, exc, einfo.traceback)


def _exit_code(exc: SystemExit) -> int:
    """What the process would have exited with."""
    return exc.code if isinstance(exc.code, int) else int(exc.code is not None)


def _info(exc: BaseException) -> ExceptionInfo:
    """``exc`` as Celery's Request takes it. It is raised for that, as it needs a traceback."""
    try:
        raise exc
    except type(exc):
        return ExceptionInfo()


def _outcome(request: CeleryRequest, exc: Any, traceback: str) -> Outcome:
    """What the worker makes of an exception, and of what Celery's Request has said to it."""
    if isinstance(exc, celerys.Reject) and (exc.requeue or request.acks_late):  # else it has failed, and that is all
        return Rejected(str(exc.reason), exc.requeue)
    if request.requeue is not None:
        return Rejected(str(exc), request.requeue)
    if isinstance(exc, celerys.Retry):
        retry = Retry(str(exc), exc.exc, exc.when)
        retry.sent = True  # by Task.retry
        return Retried(retry, traceback)
    if isinstance(exc, celerys.Ignore):
        return Ignored()
    return Failed(exc, traceback, expected=isinstance(exc, tuple(request.celery.task.throws or ())))


class CelerySettler(Settler):
    """Tells Celery's Request of outcomes that it does not know of yet, before the message is settled."""

    def settle(self, request: Request, outcome: Outcome) -> None:
        request = cast(CeleryRequest, request)
        if not request.told:
            outcome = _tell(request, outcome)
        super().settle(request, outcome)

    def prepare_result(self, request: Request, outcome: Outcome, links: Sequence[Link]) -> Operation | None:
        """Return the write of a plain task's record, if it has one. Celery's code has stored every other result."""
        request = cast(CeleryRequest, request)
        record, request.record = request.record, None
        return None if record is None else partial(self._write, record)

    def _write(self, record: Record, stored: Callable[[], None]) -> None:
        record.stored = stored
        cast(CeleryResults, self.results).write(record)

    def successors(self, request: Request) -> Sequence[Link]:
        """Return the task's retry or replacement, to be published before the ack unless the message is requeued."""
        request = cast(CeleryRequest, request)
        successors, request.successors = request.successors, ()
        return successors

    def refuse(
        self, message: TaskMessage, delivery: Delivery, exc: Exception, kind: str = UNKNOWN, reason: str = ""
    ) -> None:
        """See Settler.refuse."""
        context = Context(
            id=message.id, root_id=message.root_id, reply_to=message.reply_to, correlation_id=message.correlation_id
        )
        backend = cast(Any, self.app).celery.backend
        failure = celerys.NotRegistered(message.task) if isinstance(exc, NotRegistered) else exc
        backend.mark_as_failure(message.id, failure, request=context)
        super().refuse(message, delivery, exc, kind, reason)


def _tell(request: CeleryRequest, outcome: Outcome) -> Outcome:
    """Have Celery's Request store ``outcome``, fail the task's chord and call what is linked to it.

    Returns the outcome that counts for the message: the task's options may want it back on its queue.
    """
    request.told = True
    celery = request.celery
    match outcome:
        case TimedOut(limit):
            _time_out(celery, limit)
            if request.requeue is not None:
                return Rejected(f"its time limit of {limit:g} s was over", request.requeue)
        case Revoked(reason):
            terminated = reason == "terminated"
            celery._announce_revoked(reason, terminated, signal.SIGTERM if terminated else None, reason == "expired")
        case PutBack() if request.delivery.settled is not None:
            PATIENCE.set(0.0)  # the shutdown has no time to wait for a result backend that is away
            lost = "The worker stopped while the task ran, whose message was acked when it started"
            with suppress(celerys.Reject):  # raised if that is so, and logged there
                celery.on_failure(_info(celerys.WorkerLostError(lost)))
        case Failed(WorkerLostError() as lost):
            celery.on_failure(_info(celerys.WorkerLostError(*lost.args)))
        case Rejected(crashes=crashes) if crashes:
            # Not Celery's WorkerLostError, for which the task's options may want it run again, and again.
            celery.on_failure(_info(outcome.error))
    return outcome


def _time_out(celery: Any, limit: float) -> None:
    """Tell Celery's Request of a hard limit, in both ways in which its pool does.

    ``return_ok`` keeps the second one from storing the failure and calling errbacks, which the first one has done.
    """
    exc = celerys.TimeLimitExceeded(limit)
    einfo = _info(exc)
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


class CeleryLinks(Links):
    """Makes no links, since Celery's own code sends them. Only a task's retry or replacement is sent from here."""

    def of(self, request: Request, outcome: Outcome) -> list[Link]:
        return []

    def fail_unsendable(self, request: Request, link: Link) -> None:
        """Fail the task, its chord included. A thread does it, since the replacer must not wait for the backend."""
        celery = cast(CeleryRequest, request).celery
        threading.Thread(
            target=celery.on_failure, args=(_info(EncodeError(UNSENDABLE)),), name="unsendable", daemon=True
        ).start()


class CeleryTaskLog(TaskLog):
    """Leaves out what Celery's code has logged: all ends but those of tasks that were put back or revoked."""

    @property
    def observes_success(self) -> bool:
        return False

    def received(self, request: Request) -> None:
        if not cast(CeleryRequest, request).announced:
            super().received(request)

    def settling(self, request: Request, outcome: Outcome) -> None:
        if isinstance(outcome, PutBack | Revoked):
            super().settling(request, outcome)


def _results(app: CeleryClient) -> CeleryResults:
    app.results_writer = document_writer(app, app.celery)
    return CeleryResults(app.celery, app.results_writer)


ENGINE = Engine(
    executor=CeleryExecutor,
    settler=CelerySettler,
    links=CeleryLinks,
    task_log=CeleryTaskLog,
    results=_results,
    releases_django=False,  # bridge/databases sees to them
)
