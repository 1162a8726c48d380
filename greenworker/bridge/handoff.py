"""Divides a Celery task between the worker and a child process, at the same point as Celery's prefork pool.

The child runs the tracer: it sends the task's signals, calls its hooks, stores its result and sends its links. The
worker keeps Celery's Request, so the child records the calls to its own copy and the worker repeats them. A retry, a
replacement and a result that can be batched also go back to the worker, which settles them like a green task's.
"""

from __future__ import annotations

import multiprocessing.util
import threading
from dataclasses import replace
from os import getpid
from time import monotonic
from typing import Any, NamedTuple, cast

from billiard.einfo import ExceptionInfo
from celery.worker.request import Request as BaseRequest

from greenworker.bridge.client import CeleryClient
from greenworker.bridge.plain import count_accepted
from greenworker.bridge.requests import CeleryRequest, CeleryTask
from greenworker.bridge.results.batched import document_writer
from greenworker.bridge.results.store import CeleryResults, share_backend
from greenworker.bridge.versions import reason_for_fallback
from greenworker.errors import WorkerLostError
from greenworker.execution.links import Link
from greenworker.execution.outcome import Failed, Outcome, Rejected, Succeeded
from greenworker.execution.request import Request
from greenworker.isolation.channel import RemoteValue
from greenworker.isolation.handoff import Handoff
from greenworker.protocol.display import bounded_repr
from greenworker.results.record import Record

IN_MESSAGE = frozenset({"args", "kwargs", "callbacks", "errbacks", "chain", "chord"})  # the child decodes these itself


class Failure(NamedTuple):
    """The parts of an ExceptionInfo that go to the worker."""

    error: BaseException
    traceback: str


class TraceState(NamedTuple):
    """What running a task has left in the child's CeleryRequest, whose attributes these are, and in Celery's."""

    reported: bool
    record: Record | None
    successors: list[tuple[Link, Any]]  # each without its QueueSpec, and that queue's kombu Queue or name
    calls: list[tuple[str, tuple[Any, ...]]]
    text: str | None  # the repr of the return value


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


def _exception_info(failure: Failure) -> ExceptionInfo:
    try:
        raise failure.error
    except BaseException:  # ExceptionInfo needs a traceback
        info = ExceptionInfo()
    info.traceback = failure.traceback
    return info


class CeleryHandoff(Handoff):
    """The Handoff of a Celery project."""

    app: CeleryClient

    def export(self, request: Request, pid: int) -> Any:
        request = cast(CeleryRequest, request)
        if not _has_own_request(request):
            count_accepted(request)
            request.runs_plainly = True  # which lists it in celery.worker.state
            return None
        request.celery.on_accepted(pid, monotonic())
        return {key: value for key, value in request.celery.request_dict.items() if key not in IN_MESSAGE}

    def conclude(self, request: Request, outcome: Outcome, state: TraceState | None) -> Outcome:
        request = cast(CeleryRequest, request)
        request.runs_plainly = False
        if state is None:
            return outcome
        request.reported, request.record = state.reported, state.record
        request.successors = tuple(self._with_queue(link, queue) for link, queue in state.successors)
        for name, args in state.calls:
            args = tuple(_exception_info(each) if isinstance(each, Failure) else each for each in args)  # noqa: PLW2901
            if name != "on_success":
                getattr(request.celery, name)(*args)
            elif args[0] or _has_own_request(request):
                request.celery.on_success(args)
        if request.requeue is not None and not isinstance(outcome, Rejected):
            return Rejected(str(outcome.error), request.requeue)
        return outcome if state.text is None else Succeeded(RemoteValue(state.text))

    def _with_queue(self, link: Link, queue: Any) -> Link:
        if queue is None:
            return link
        spec = self.app.queue_spec(queue) if isinstance(queue, str) else self.app.declared_queue_spec(queue)
        return replace(link, outgoing=replace(link.outgoing, queue=spec))

    def crashed(self, request: Request, reason: str) -> Outcome:
        """See Handoff. The settler reports this to Celery's Request, which applies ``reject_on_worker_lost``."""
        return Failed(WorkerLostError(reason), "")

    def start_child(self) -> None:
        app, celery = self.app, self.app.celery
        # What billiard does in a prefork child. Celery, kombu and projects reset their connection pools in these.
        getattr(multiprocessing.util, "_run_after_forkers", getpid)()
        vars(celery).pop("oid", None)  # names the reply queue of rpc://, which processes cannot share
        if reason_for_fallback():
            celery._local = threading.local()  # holds Celery's own backend and reply queue of each thread
        else:
            share_backend(celery, app.settings.results.connections)
        app.use_results(CeleryResults(celery))
        app.results_writer = document_writer(app, celery)  # never started: it only builds records
        for task in app.tasks.values():
            cast(CeleryTask, task).request_class = RecordingRequest

    def restore(self, request: Request, state: Any) -> None:
        if state is not None:
            cast(CeleryRequest, request).celery.request_dict.update(state)

    def report(self, request: Request, outcome: Outcome) -> tuple[Outcome, TraceState]:
        request, text = cast(CeleryRequest, request), None
        if isinstance(outcome, Succeeded) and outcome.value is not None:
            outcome, text = Succeeded(None), bounded_repr(outcome.value)
        successors = [
            (replace(link, outgoing=replace(link.outgoing, queue=None)), spec and (spec.kombu_queue or spec.name))
            for link in request.successors
            for spec in [link.outgoing.queue]
        ]
        calls = request.celery.calls if request.has_celery_request else []
        return outcome, TraceState(request.reported, request.record, successors, calls, text)


def _has_own_request(request: CeleryRequest) -> bool:
    """Return whether the project's code has seen Celery's Request, or would notice that it was not called."""
    return request.has_celery_request or request.task.request_class is not BaseRequest
