"""Plain tasks of a Celery project: they run without Celery's tracer, which takes more time than most of them.

``why_celerys`` decides which tasks are plain, and ``is_plain`` which of their messages. All others go Celery's way.

Rules this file keeps:

* Whatever a task, its project and its clients can see is as with Celery's tracer, and in the same order.
* What Celery does when a task has not succeeded is done by Celery's own code.
"""

from __future__ import annotations

import logging
import time
from typing import Any
from weakref import ReferenceType

from billiard.einfo import ExceptionInfo
from celery import signals
from celery.app import trace
from celery.app.task import Task as TheirTask
from celery.backends.base import Backend
from celery.exceptions import Ignore, Reject, Retry
from celery.loaders.base import BaseLoader
from celery.states import FAILURE, IGNORED, REJECTED, RETRY, SUCCESS
from celery.worker import state
from celery.worker.request import Request as TheirRequest
from kombu.exceptions import EncodeError
from kombu.utils.encoding import safe_repr
from kombu.utils.imports import symbol_by_name

from greenworker.app.context import CURRENT
from greenworker.bridge.requests import CeleryRequest
from greenworker.bridge.results.backends import NoBackend
from greenworker.bridge.shortcuts import quick_repr
from greenworker.bridge.stacks import find_runs
from greenworker.protocol.message import TaskMessage

logger = logging.getLogger(__name__)

HOOKS = ("before_start", "on_success", "on_retry", "on_failure", "after_return")

# Modules whose receivers of signals do not look for the result of a task that has ended.
NOT_LOOKING = frozenset(
    {
        "celery.fixups.django",
        "greenworker.bridge.app",
        "greenworker.bridge.databases",
        "opentelemetry.instrumentation.celery",
    }
)

prerun, postrun, success = signals.task_prerun, signals.task_postrun, signals.task_success


def tracer_of(task: Any, celerys: Any) -> Any:
    """The tracer to use for ``task``, for which Celery has made ``celerys``."""
    reason = why_celerys(task)
    logger.debug("Task %s is run by %s", task.name, f"Celery's tracer: {reason}" if reason else "greenworker alone")
    return celerys if reason else PlainTracer(task, celerys)


def why_celerys(task: Any) -> str:
    """Why Celery's tracer has to run ``task``, a task of Celery's; empty if it is plain."""
    conf, loader, backend = task.app.conf, type(task.app.loader), task.backend
    request_class = symbol_by_name(task.Request)  # type: ignore[no-untyped-call]
    hooks = ", ".join(name for name in HOOKS if trace.task_has_custom(task, name))
    reasons = {
        f"it has hooks of its own: {hooks}": hooks,
        "it has a Request or a Strategy of its own": (
            request_class is not TheirRequest or task.Strategy != TheirTask.Strategy
        ),
        "its start is stored": task.track_started,
        "its earlier results are looked for": (
            conf.worker_deduplicate_successful_tasks and (conf.task_acks_late or task.acks_late)
        ),
        "it has a result backend of its own, or one that is told of each run": (
            backend is not task.app.backend or type(backend).process_cleanup is not Backend.process_cleanup
        ),
        "the project's loader is told of each run": (
            loader.on_task_init is not BaseLoader.on_task_init
            or loader.on_process_cleanup is not BaseLoader.on_process_cleanup
        ),
        "Celery runs with USE_FAST_LOCALS": not find_runs(task),
    }
    return next((reason for reason, holds in reasons.items() if holds), "")


def is_plain(message: TaskMessage) -> bool:
    """Whether nothing follows a plain task that Celery's tracer would have to see to."""
    return not message.linked


class PlainTracer:
    """Stands for ``celerys``, the tracer that Celery has made for a plain task."""

    def __init__(self, task: Any, celerys: Any) -> None:
        self._task = task
        self._celerys = celerys
        self._stores = not isinstance(task.backend, NoBackend)
        # As in Celery's: whoever watches tasks has wrapped one of the two by now.
        self._body = task.run if type(task).__call__ is TheirTask.__call__ else task

    def __call__(self, task_id: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        """Called as Celery's, by who has wrapped it, or for a message that is not plain."""
        run = CURRENT.get()
        if isinstance(run, CeleryRequest) and run.awaits(self._task) and is_plain(run.message):
            return self.run(run)
        return self._celerys(task_id, args, kwargs, request)

    def run(self, request: CeleryRequest) -> Any:
        """Run the task; returns and raises what Celery's tracer does.

        That is the value, or an ExceptionInfo; a TraceInfo if the task has not succeeded; and two things for events.
        """
        task, message = self._task, request.message
        try:
            return self._run(request)
        except (MemoryError, Reject):
            raise
        except Exception as exc:  # not from the body: its result cannot be stored, for one
            trace._signal_internal_error(task, request.id, message.args, message.kwargs, request.arguments(), exc)
            found = trace.report_internal_error(task, exc)
            info, _ = _not_succeeded(request, exc)
            return found, info, None, None

    def _run(self, request: CeleryRequest) -> Any:
        task, message = self._task, request.message
        args, kwargs = message.args, message.kwargs
        value = ended = None
        began = time.monotonic()
        request.runs_plainly = True
        try:
            if prerun.receivers:
                prerun.send(sender=task, task_id=message.id, task=task, args=args, kwargs=kwargs)
            try:
                value = self._body(*args, **kwargs)
                ended = SUCCESS
                if self._stores and not request.ignore_result:
                    self._store(request, value)
            except Exception as exc:
                if ended and not isinstance(exc, EncodeError):
                    raise
                info, found = _not_succeeded(request, exc)
                value, ended = info.retval, info.state
                return found, info, None, None
            seconds = time.monotonic() - began
            if success.receivers:
                success.send(sender=task, result=value, runtime=seconds)
            if trace.logger.isEnabledFor(logging.INFO):
                _log(task, message, value, seconds)
            return value, None, seconds, None
        finally:
            if postrun.receivers:
                postrun.send(
                    sender=task, task_id=message.id, task=task, args=args, kwargs=kwargs, retval=value, state=ended
                )
            request.runs_plainly = False

    def _store(self, request: CeleryRequest, value: Any) -> None:
        """Store it now if receivers of signals may look for it, else have the settler do it, together with others."""
        writer = request.task.app.results_writer
        if writer is not None and not may_look(success) and not may_look(postrun):
            request.record = writer.record(request, value)
        if request.record is None:
            self._task.backend.mark_as_done(request.id, value, request.seen, True)


def may_look(signal: Any) -> bool:
    """Whether a receiver of ``signal`` may look for the task's result, which has to be stored before it is called."""
    for _, receiver in signal.receivers:
        function = receiver() if isinstance(receiver, ReferenceType) else receiver
        if getattr(function, "__module__", None) not in NOT_LOOKING:
            return True
    return False


def _not_succeeded(request: CeleryRequest, exc: Exception) -> tuple[Any, ExceptionInfo]:
    """Have Celery's code store, log and tell ``exc``, which is being handled, in the order of its tracer."""
    task, context = request.task.celery, request.seen
    if isinstance(exc, Reject | Ignore):
        info, found = (
            trace.TraceInfo(REJECTED if isinstance(exc, Reject) else IGNORED, exc),
            ExceptionInfo(internal=True),
        )
        (info.handle_reject if isinstance(exc, Reject) else info.handle_ignore)(task, context)
    else:
        is_retry = isinstance(exc, Retry)
        info = trace.TraceInfo(RETRY if is_retry else FAILURE, exc)
        found = info.handle_error_state(task, context, call_errbacks=not is_retry)
    trace.traceback_clear(exc)
    return info, found


def _log(task: Any, message: TaskMessage, value: Any, seconds: float) -> None:
    """Log a success as Celery's tracer does: projects read these lines, and filter them."""
    trace.info(
        trace.LOG_SUCCESS,
        {
            "id": message.id,
            "name": message.shadow or task.name,
            "return_value": quick_repr(value, task.resultrepr_maxsize),
            "runtime": seconds,
            "args": message.argsrepr or safe_repr(message.args),  # type: ignore[no-untyped-call]
            "kwargs": message.kwargsrepr or safe_repr(message.kwargs),  # type: ignore[no-untyped-call]
        },
    )


def count(request: CeleryRequest) -> None:
    """Count it in ``celery.worker.state``, as Celery's Request does when it is accepted."""
    state.total_count[request.message.task] += 1
    state.all_total_count[0] += 1
