"""Divides a Celery task between the worker and a child process, at the same point as Celery's prefork pool.

The child runs the tracer: it sends the task's signals, calls its hooks, stores its result and sends its links. The
worker keeps Celery's Request, so the child records the calls to its own copy and the worker repeats them. A result that
can be batched also goes back to the worker, which stores it like a green task's.
"""

from __future__ import annotations

import logging
import multiprocessing.util
import signal
import threading
from dataclasses import fields
from datetime import datetime
from operator import attrgetter
from time import monotonic
from typing import Any, NamedTuple, cast

import billiard
from celery.app.defaults import DEFAULTS
from celery.worker.request import Request as BaseRequest

from greenworker.base.gc_threshold import restore_gc_threshold
from greenworker.broker.results.record import Record
from greenworker.celery_compat.client import CeleryClient
from greenworker.celery_compat.fast_path import count_accepted
from greenworker.celery_compat.requests import CeleryRequest, CeleryTask, TraceState, exception_info
from greenworker.celery_compat.results.backends import TIMED_OUT
from greenworker.celery_compat.results.batched import document_writer
from greenworker.celery_compat.results.store import share_backend
from greenworker.celery_compat.versions import reason_for_fallback
from greenworker.errors import WorkerLostError
from greenworker.execution.isolation.children.handoff import Handoff
from greenworker.execution.outcome import Failed, Outcome, Rejected, Revoked, Succeeded
from greenworker.execution.request import Request
from greenworker.protocol.display import RemoteValue, bounded_repr
from greenworker.protocol.results import ResultMeta

logger = logging.getLogger(__name__)

IN_MESSAGE = frozenset({"args", "kwargs", "callbacks", "errbacks", "chain", "chord"})  # the child decodes these itself


class Failure(NamedTuple):
    """The parts of an ExceptionInfo that go to the worker."""

    error: BaseException
    traceback: str


# What running a task has left in the child: the fields of its TraceState, its flattened record, the calls to Celery's
# Request, and the repr and type name of its return value. Plain tuples, because pickling two classes took a fifth of an
# empty task's time.
type TraceReport = tuple[tuple[Any, ...], FlatRecord | None, list[tuple[str, tuple[Any, ...]]], tuple[str, str] | None]
type FlatRecord = tuple[dict[str, Any], list[Any]]  # the fields of its ResultMeta, and its other fields

_trace_values = attrgetter(*(each.name for each in fields(TraceState)))
_record_values = attrgetter(*(each.name for each in fields(Record)))
_META_NAMES = [each.name for each in fields(ResultMeta)]


class RecordingRequest(BaseRequest):  # type: ignore[misc]
    """Celery's Request in a child. It records the calls that prefork makes in the parent process."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.calls: list[tuple[str, tuple[Any, ...]]] = []

    def on_accepted(self, pid: int, time_accepted: float) -> None:
        """Do nothing: the worker has called its own."""

    def on_timeout(self, soft: bool, timeout: float) -> None:
        self.calls.append(("on_timeout", (soft, timeout)))

    def on_success(self, failed__retval__runtime: tuple[Any, Any, Any], **kwargs: Any) -> None:
        failed, value, runtime = failed__retval__runtime
        self.calls.append(("on_success", (failed, _failure(value) if failed else value, runtime)))

    def on_failure(self, exc_info: Any, **kwargs: Any) -> None:
        self.calls.append(("on_failure", (_failure(exc_info),)))


def _failure(info: Any) -> Failure:
    error = info.exception
    return Failure(error.exc if type(error).__name__ == "ExceptionWithTraceback" else error, info.traceback)


class CeleryHandoff(Handoff):
    """The Handoff of a Celery project."""

    app: CeleryClient
    start_advice = " (raise worker_proc_alive_timeout)"
    keeps_context = True
    closes_connections = True  # Celery's Django fixup does, which keeps them for CELERY_DB_REUSE_MAX tasks

    def start_timeout(self) -> float:
        """See Handoff. Celery's default of 4 s does not apply: here children start while others use the CPUs."""
        timeout = self.app.celery.conf.worker_proc_alive_timeout
        return super().start_timeout() if timeout in (None, DEFAULTS["worker_proc_alive_timeout"]) else float(timeout)

    def export(self, request: Request, pid: int) -> Any:
        request = cast(CeleryRequest, request)
        if not _has_own_request(request):
            count_accepted(request)
            request.on_fast_path = True  # which lists it in celery.worker.state
            return None
        request.celery.on_accepted(pid, monotonic())
        return {key: value for key, value in request.celery.request_dict.items() if key not in IN_MESSAGE}

    def note_successor(self, request: Request) -> None:
        cast(CeleryRequest, request).note_successor()

    def allows_cleanup(self, outcome: Outcome) -> bool:
        """See Handoff. Prefork only sends the signal that the command names. ``terminate_task`` names none."""
        return isinstance(outcome, Revoked) and outcome.signum not in (None, signal.SIGKILL)

    def report_terminated(self, request: Request, outcome: Revoked) -> None:
        request = cast(CeleryRequest, request)
        thread = threading.Thread(target=_report_terminated, args=(request, outcome), name="terminated", daemon=True)
        thread.start()
        request.revoke_reporter = thread

    def conclude(self, request: Request, outcome: Outcome, state: TraceReport | None) -> Outcome:
        request = cast(CeleryRequest, request)
        request.on_fast_path = False
        if request.revoke_reporter is not None:
            request.revoke_reporter.join()  # it takes no longer than the slot would need for the same writes
        if state is None:
            return outcome
        values, record, calls, returned = state
        trace = request.trace = TraceState(*values)
        if record is not None:
            trace.record = _unflatten_record(*record)
        for name, args in calls:
            args = tuple(exception_info(*each) if isinstance(each, Failure) else each for each in args)  # noqa: PLW2901
            if name != "on_success":
                getattr(request.celery, name)(*args)
            elif args[0] or _has_own_request(request):
                request.celery.on_success(args)
        if trace.requeue is not None and not isinstance(outcome, Rejected):
            return Rejected(str(outcome.error), trace.requeue)
        return outcome if returned is None else Succeeded(RemoteValue(*returned))

    def crashed(self, request: Request, reason: str) -> Outcome:
        """See Handoff. The settler reports this to Celery's Request, which applies ``reject_on_worker_lost``."""
        return Failed(WorkerLostError(reason), "")

    def start_child(self, index: int) -> None:
        app, celery = self.app, self.app.celery
        restore_gc_threshold()
        app.on_successor = lambda request: self.announce_successor()
        for process in billiard.current_process(), multiprocessing.current_process():
            vars(process).update(_name=f"ForkPoolWorker-{index + 1}", _identity=(index + 1,), index=index)
        # What billiard does in a prefork child. Celery, kombu and projects reset their connection pools in these.
        getattr(multiprocessing.util, "_run_after_forkers", lambda: None)()
        vars(celery).pop("oid", None)  # names the reply queue of rpc://, which processes cannot share
        if reason_for_fallback():
            celery._local = threading.local()  # holds Celery's own backend and reply queue of each thread
        else:
            share_backend(celery, app.settings.results.connections)
        app.results_writer = document_writer(app, celery)  # never started: it only builds records
        if app.results_writer is not None:
            app.results_writer.chords = None  # a part is counted here, because its return value stays here
        for task in app.tasks.values():
            cast(CeleryTask, task).request_class = RecordingRequest

    def restore(self, request: Request, state: Any) -> None:
        TIMED_OUT.set(False)
        if state is not None:
            cast(CeleryRequest, request).celery.request_dict.update(state)

    def report(self, request: Request, outcome: Outcome) -> tuple[Outcome, TraceReport | None]:
        request = cast(CeleryRequest, request)
        returned = None
        if isinstance(outcome, Succeeded) and outcome.value is not None:
            request.trace.result_repr = request.result_repr(outcome.value)
            returned = bounded_repr(outcome.value), type(outcome.value).__name__
            outcome = Succeeded(None)
        calls = request.celery.calls if request.has_celery_request else []
        record = None
        if request.trace.record is not None:
            record = _flatten_record(request.trace.record)
            request.trace.record = None
        return outcome, (_trace_values(request.trace), record, calls, returned)


def _flatten_record(record: Record) -> FlatRecord:
    meta, *rest = _record_values(record)
    meta_fields = {name: getattr(meta, name) for name in _META_NAMES}
    meta_fields["date_done"] = meta.date_done.isoformat()
    return meta_fields, rest


def _unflatten_record(meta_fields: dict[str, Any], rest: list[Any]) -> Record:
    meta_fields["date_done"] = datetime.fromisoformat(meta_fields["date_done"])
    return Record(ResultMeta(**meta_fields), *rest)


def _report_terminated(request: CeleryRequest, outcome: Revoked) -> None:
    try:
        request.report_revoked(outcome)
    except Exception as exc:  # backends let their drivers' exceptions through
        logger.error("Task %s was terminated, but will not be REVOKED before it ends: %r", request, exc)
        return
    request.leave_inflight()  # or after a crash, it would be failed as lost, which calls its errbacks


def _has_own_request(request: CeleryRequest) -> bool:
    """Return whether the project's code has seen Celery's Request, or would notice that it was not called."""
    return request.has_celery_request or request.task.request_class is not BaseRequest
