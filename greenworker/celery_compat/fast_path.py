"""The fast path for most tasks of a Celery project. It bypasses Celery's tracer, which costs more than most tasks do.

``reason_for_celery_tracer`` decides which tasks take it. All other tasks go through Celery's tracer.

Invariants:

* Everything that a task, its project and its clients can observe is the same as with Celery's tracer, in the same
  order.
* Any outcome other than success is handled by Celery's own code.
"""

from __future__ import annotations

import logging
import time
from typing import Any
from weakref import ReferenceType

from billiard.einfo import ExceptionInfo
from celery import VERSION, group, signals
from celery.app import trace
from celery.app.task import Task as BaseTask
from celery.backends.base import Backend
from celery.canvas import maybe_signature
from celery.exceptions import Ignore, Reject, Retry
from celery.loaders.base import BaseLoader
from celery.states import FAILURE, IGNORED, REJECTED, RETRY, SUCCESS
from celery.utils.saferepr import saferepr
from celery.utils.threads import get_ident
from celery.worker import state
from celery.worker.request import Request as BaseRequest
from kombu.exceptions import EncodeError, OperationalError
from kombu.utils.encoding import safe_repr
from kombu.utils.imports import symbol_by_name

from greenworker.app.context import CURRENT
from greenworker.celery_compat.requests import CeleryRequest, has_own_call
from greenworker.celery_compat.results.backends import NoBackend
from greenworker.celery_compat.running_tasks import patch_stacks
from greenworker.celery_compat.versions import reason_for_fallback
from greenworker.protocol.message import TaskMessage
from greenworker.service.logs import log_routine_line

logger = logging.getLogger(__name__)

# The methods of a task that Celery calls around a run. A task that overrides one cannot take the fast path.
HOOKS = ("before_start", "on_success", "on_retry", "on_failure", "after_return")

# Modules whose signal receivers never read a finished task's result. A test checks the names of our own.
RESULT_AGNOSTIC_RECEIVERS = frozenset(
    {
        "celery.fixups.django",
        "greenworker.celery_compat.app",
        "opentelemetry.instrumentation.celery",
    }
)

MESSAGE_OVERRIDES_IGNORE_RESULT = (5, 6, 3)  # in earlier versions of Celery, a task's ignore_result=True always wins

STOCK_LOG_SUCCESS = "Task %(name)s[%(id)s] succeeded in %(runtime)ss: %(return_value)s"  # projects may replace it

# The signals that Celery's tracer sends around a successful run, and that the fast path therefore sends too.
prerun = signals.task_prerun
postrun = signals.task_postrun
success = signals.task_success


def select_tracer(task: Any, celery_tracer: Any) -> Any:
    """Return the tracer to use for ``task``: a FastTracer if possible, or else ``celery_tracer``."""
    reason = reason_for_celery_tracer(task)
    if reason:
        logger.debug("Task %s uses Celery's tracer: %s", task.name, reason)
        return celery_tracer
    logger.debug("Task %s uses the fast path", task.name)
    return FastTracer(task, celery_tracer)


def reason_for_celery_tracer(task: Any) -> str:
    """Return why a Celery task needs Celery's tracer, or "" if it can take the fast path."""
    fallback_reason = reason_for_fallback()
    if fallback_reason:
        return fallback_reason
    conf = task.app.conf
    loader = type(task.app.loader)
    backend = task.backend
    request_class = symbol_by_name(task.Request)  # type: ignore[no-untyped-call]
    hooks = ", ".join(name for name in HOOKS if trace.task_has_custom(task, name))
    reasons = {
        f"it has custom hooks: {hooks}": hooks,
        "it has a custom Request or Strategy": (request_class is not BaseRequest or task.Strategy != BaseTask.Strategy),
        "it tracks the STARTED state": task.track_started,
        "it is deduplicated against earlier results": (
            conf.worker_deduplicate_successful_tasks and (conf.task_acks_late or task.acks_late)
        ),
        "it has its own result backend, or one with a process_cleanup hook": (
            backend is not task.app.backend or type(backend).process_cleanup is not Backend.process_cleanup
        ),
        "the project's loader has per-task hooks": (
            loader.on_task_init is not BaseLoader.on_task_init
            or loader.on_process_cleanup is not BaseLoader.on_process_cleanup
        ),
        "Celery runs with USE_FAST_LOCALS": not patch_stacks(task),
    }
    for reason, applies in reasons.items():
        if applies:
            return reason
    return ""


class FastTracer:
    """Replaces ``celery_tracer``, the tracer that Celery built for the task."""

    def __init__(self, task: Any, celery_tracer: Any) -> None:
        self._task = task
        self._celery_tracer = celery_tracer
        always_ignores = task.ignore_result and VERSION < MESSAGE_OVERRIDES_IGNORE_RESULT
        self._stores = not always_ignores and not isinstance(task.backend, NoBackend)
        self._inherits_priority = bool(task.app.conf.task_inherit_parent_priority)
        self._body = task if has_own_call(task) else task.run  # any instrumentation has wrapped one of them by now

    def __call__(self, task_id: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        """Run the task for a wrapper of the tracer, which calls this with the arguments of Celery's tracer."""
        run = CURRENT.get()
        if isinstance(run, CeleryRequest) and run.is_about_to_run(self._task):
            return self.run(run)
        return self._celery_tracer(task_id, args, kwargs, request)

    def run(self, request: CeleryRequest) -> Any:
        """Run the task, returning and raising the same as Celery's tracer.

        Return the value or an ExceptionInfo, a TraceInfo unless the task succeeded, and two fields for events.
        """
        task = self._task
        message = request.message
        try:
            return self._run(request)
        except (MemoryError, Reject):
            raise
        except Exception as exc:  # not raised by the task body; for example, storing the result failed
            trace._signal_internal_error(task, request.id, message.args, message.kwargs, request.tracer_request(), exc)
            exc_info = trace.report_internal_error(task, exc)
            info, _ = _handle_exception(request, exc)
            return exc_info, info, None, None

    def _run(self, request: CeleryRequest) -> Any:
        task = self._task
        message = request.message
        args = message.args
        kwargs = message.kwargs
        value = None
        final_state = None
        started_at = time.monotonic()
        request.on_fast_path = True
        request.stack_owner = get_ident()
        try:
            if prerun.receivers:
                prerun.send(sender=task, task_id=message.id, task=task, args=args, kwargs=kwargs)
            try:
                value = self._body(*args, **kwargs)
                final_state = SUCCESS
                context = request.linked_context
                if context is not None:
                    _send_links(request, context, value)
                stores = self._stores and not request.ignore_result and not request.body_ignores_result
                has_changed_chord = context is not None and context.chord is not message.chord
                if has_changed_chord:
                    task.backend.mark_as_done(request.id, value, context, stores)
                elif stores or message.chord:
                    self._store(request, value, stores)
            except Exception as exc:
                # Once the body has returned, only these two errors count as failures of the task itself.
                is_internal_error = final_state and not isinstance(exc, EncodeError | OperationalError)
                if is_internal_error:
                    raise
                info, exc_info = _handle_exception(request, exc)
                value = info.retval
                final_state = info.state
                return exc_info, info, None, None
            seconds = time.monotonic() - started_at
            if success.receivers:
                success.send(sender=task, result=value, runtime=seconds)
            if trace.logger.isEnabledFor(logging.INFO):
                _log_success(task, message, value, seconds)
            return value, None, seconds, None
        finally:
            if postrun.receivers:
                postrun.send(
                    sender=task,
                    task_id=message.id,
                    task=task,
                    args=args,
                    kwargs=kwargs,
                    retval=value,
                    state=final_state,
                )
            request.on_fast_path = False
            # A copy of the context may keep the request for ever. It must not keep the greenlet and its thread-locals.
            request.stack_owner = None

    def _store(self, request: CeleryRequest, value: Any, stores: bool) -> None:
        """Store and count the result now if signal receivers may read it. Otherwise the settler batches that."""
        writer = request.task.app.results_writer
        can_store_later = writer is not None and not may_read_result(success) and not may_read_result(postrun)
        if can_store_later:
            is_part = bool(request.message.chord)
            must_count_now = is_part and (writer.chords is None or self._is_sending_observed())
            # Even if it is not stored, a record proves that the value of a part can be encoded.
            record = None if must_count_now else writer.record(request, value)
            if record is not None:
                request.trace.record = record if stores else None
                request.trace.uncounted = is_part
                return
        self._task.backend.mark_as_done(request.id, value, request.celery_context, stores)

    def _is_sending_observed(self) -> bool:
        """Return whether a chord's body must be sent while its last part is still the current task."""
        is_wrapped = self._task.__trace__ is not self
        return is_wrapped or self._inherits_priority or bool(signals.before_task_publish.receivers)


def may_read_result(signal: Any) -> bool:
    """Return whether a receiver of ``signal`` may read the task's result, which must then be stored first."""
    for _, receiver in signal.receivers:
        function = receiver
        if isinstance(receiver, ReferenceType):
            function = receiver()
        if getattr(function, "__module__", None) not in RESULT_AGNOSTIC_RECEIVERS:
            return True
    return False


def _send_links(request: CeleryRequest, context: Any, value: Any) -> None:
    """Send the callbacks and the next step of the chain in ``context``, the task's ``self.request``."""
    app = request.task.celery.app
    priority = None
    if app.conf.task_inherit_parent_priority:
        priority = context.delivery_info.get("priority")
    options = {"parent_id": context.id, "root_id": context.root_id or context.id, "priority": priority}
    callbacks = [maybe_signature(each, app=app) for each in context.callbacks or ()]
    singles = [each for each in callbacks if not isinstance(each, group)]
    if len(callbacks) > 1 and singles:  # they appear as one group in the result's children
        groups = [each for each in callbacks if isinstance(each, group)]
        callbacks = [*groups, group(singles, app=app)]
    for callback in callbacks:
        callback.apply_async((value,), **options)
    if context.chain:
        *rest, following = context.chain
        step = maybe_signature(following, app=app)
        step.apply_async((value,), chain=rest, **options)


def _handle_exception(request: CeleryRequest, exc: Exception) -> tuple[Any, ExceptionInfo]:
    """Let Celery's code store, log and signal ``exc``, the exception being handled, in its tracer's order."""
    task = request.task.celery
    context = request.celery_context
    if isinstance(exc, Reject):
        info = trace.TraceInfo(REJECTED, exc)
        exc_info = ExceptionInfo(internal=True)
        info.handle_reject(task, context)
    elif isinstance(exc, Ignore):
        info = trace.TraceInfo(IGNORED, exc)
        exc_info = ExceptionInfo(internal=True)
        info.handle_ignore(task, context)
    elif isinstance(exc, Retry):
        info = trace.TraceInfo(RETRY, exc)
        exc_info = info.handle_error_state(task, context, call_errbacks=False)
    else:
        info = trace.TraceInfo(FAILURE, exc)
        exc_info = info.handle_error_state(task, context, call_errbacks=True)
    trace.traceback_clear(exc)
    return info, exc_info


def _log_success(task: Any, message: TaskMessage, value: Any, seconds: float) -> None:
    """Log a success exactly as Celery's tracer does, because projects parse and filter these lines."""
    fields = {
        "id": message.id,
        "name": message.shadow or task.name,
        "return_value": saferepr(value, task.resultrepr_maxsize),
        "runtime": seconds,
        "args": message.argsrepr or safe_repr(message.args),  # type: ignore[no-untyped-call]
        "kwargs": message.kwargsrepr or safe_repr(message.kwargs),  # type: ignore[no-untyped-call]
    }
    is_stock = trace.LOG_SUCCESS == STOCK_LOG_SUCCESS and trace.info.__module__ == trace.__name__
    is_logged = False
    if is_stock:
        is_logged = log_routine_line(trace.logger, logging.INFO, trace.LOG_SUCCESS % fields, task.name, message.id)
    if not is_logged:
        trace.info(trace.LOG_SUCCESS, fields)


def count_accepted(request: CeleryRequest) -> None:
    """Count the request in ``celery.worker.state``, as Celery's Request does when it is accepted."""
    state.total_count[request.message.task] += 1
    state.all_total_count[0] += 1
