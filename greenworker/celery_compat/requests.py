"""CeleryRequest: a request for a Celery project's task, paired with the Request that Celery's worker would create.

Celery's Request implements what happens when a task finishes, times out or is revoked: what is stored, which chord
fails, which links and hooks are called, and whether the message is acked. greenworker delegates to it instead of
duplicating that logic. Only the ack stays with greenworker: Celery's Request asks for it and the settler performs it.
"""

from __future__ import annotations

import functools
import inspect
import json
import signal
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import ref

from billiard.einfo import ExceptionInfo
from celery.app.autoretry import add_autoretry_behaviour
from celery.app.task import Context
from celery.app.task import Task as BaseTask
from celery.exceptions import SoftTimeLimitExceeded
from celery.signals import task_revoked
from celery.utils.saferepr import saferepr
from celery.worker.strategy import hybrid_to_proto2

from greenworker.app.context import CURRENT
from greenworker.app.retries import without_overridden
from greenworker.app.task import Task
from greenworker.celery_compat.client import CeleryClient
from greenworker.consumer.handlers import ReceivedMessage
from greenworker.errors import StopTask
from greenworker.execution.inflight import RETRY_SENT
from greenworker.execution.request import Request, Stage, cache_run_options
from greenworker.protocol.message import Envelope, TaskMessage, as_sent, embed, encode_task
from greenworker.protocol.waiting import WAITING_SINCE

if TYPE_CHECKING:
    from threading import Thread

    from greenworker.broker.publisher import Outgoing
    from greenworker.broker.results.record import Record
    from greenworker.execution.executor import StartLimits
    from greenworker.execution.outcome import Revoked


class CeleryTask(Task):
    """A registry task that wraps the project's task, ``celery``. Created by the ``tasks`` module."""

    app: CeleryClient
    celery: Any
    request_class: Any  # celery.worker.request.Request or the project's subclass
    hard_limit_error: type[BaseException] | None = None  # set if its hard limit is a CatchableLimit

    @property
    def declared_function(self) -> Callable[..., Any]:
        function: Callable[..., Any] = self.celery.run
        return function

    @functools.cached_property
    def runs_on_asyncio(self) -> bool:
        return inspect.iscoroutinefunction(inspect.unwrap(self.celery.run))

    def use_retry_policy(self, options: Mapping[str, Any]) -> None:
        """See Task. Celery reads the options once, when it wraps the body, so have it wrap the body again."""
        super().use_retry_policy(options)
        task = self.celery
        body = vars(task).get("_orig_run", task.run)
        if options.get("autoretry_for") and inspect.iscoroutinefunction(body):
            raise ValueError(
                "Celery cannot retry an async def task automatically; leave autoretry_for empty for this task"
            )
        if hasattr(task, "_orig_run"):
            if getattr(task.run, "__wrapped__", None) != body:
                raise ValueError(
                    "the project has wrapped its automatic retries; leave the retry options empty for this task"
                )
            task.run = body
            del task._orig_run
        for name, value in options.items():
            setattr(task, name, value)
        task.retry_kwargs = without_overridden(getattr(task, "retry_kwargs", None) or {}, options)
        add_autoretry_behaviour(task)


@dataclass(slots=True, eq=False)
class TraceState:
    """All that a run leaves for the settler besides its outcome, whichever tracer ran it and in whichever process.

    A child process sends this to the worker whole, so what the settler needs belongs here and not in CeleryRequest.

    * ``reported``: Celery's code knows the outcome and has stored whatever it needs to.
    * ``requeue``: None unless Celery's Request rejected the message, and then whether to requeue it.
    * ``record``: the result for the settler to store (``results/batched``).
    * ``uncounted``: it has succeeded, and the settler is to count it as a part of its chord.
    * ``result_repr``: Celery's text for the return value, if it has been made.
    """

    reported: bool = False
    requeue: bool | None = None
    record: Record | None = None
    uncounted: bool = False
    result_repr: str | None = None


class CeleryRequest(Request):
    """A request with the extra state that Celery needs. All but ``trace`` concerns only the current process.

    * ``announced``: Celery's strategy has logged the message and sent task_received.
    * ``is_continued``: the body has sent its retry or replacement.
    * ``is_revoke_reported``: ``report_revoked`` has succeeded.
    * ``revoke_reporter``: the thread that calls that while a terminated task cleans up in its child.
    * ``start_limits``: starts the time limits. Set by the executor until the run reaches the task body.
    * ``on_fast_path``: it runs without Celery's tracer (``fast_path``), from task_prerun until after task_postrun.
    * ``postponed``: a retry or replacement that cannot be sent before the run has ended (``publishing``).
    """

    __slots__ = (
        "__weakref__",
        "_celery",
        "_celery_context",
        "announced",
        "is_continued",
        "is_revoke_reported",
        "on_fast_path",
        "postponed",
        "revoke_reporter",
        "stack_owner",
        "start_limits",
        "trace",
    )

    task: CeleryTask

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.announced = self.on_fast_path = self.is_revoke_reported = False
        self.stack_owner: object = None  # the thread or greenlet that runs it on the fast path
        self.revoke_reporter: Thread | None = None
        self.start_limits: StartLimits | None = None
        self.trace = TraceState()
        self.is_continued = False
        self.postponed: tuple[Outgoing, ...] = ()
        self._celery: Any = None
        self._celery_context: Any = None

    def __getattr__(self, name: str) -> Any:
        """Delegate to Celery's Request, for code that finds this object in ``celery.worker.state``."""
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.celery, name)

    @property
    def has_successor(self) -> bool:
        return self.is_continued and self.delivery.settled is not None

    def note_successor(self) -> None:
        """Record that the task's retry or replacement is on the broker, so that no crash or stop calls its errbacks."""
        self.is_continued = True
        entry = self.inflight
        if entry is not None:
            entry.mark(RETRY_SENT)
        self.task.app.on_successor(self)

    def report_revoked(self, outcome: Revoked) -> None:
        """Have Celery's Request store REVOKED, fail the task's chord and send task_revoked, unless it has. Blocks."""
        if self.is_revoke_reported:
            return
        terminated = outcome.reason == "terminated"
        signum = (outcome.signum or signal.SIGTERM) if terminated else None
        self.celery._announce_revoked(outcome.reason, terminated, signum, outcome.reason == "expired")
        self.is_revoke_reported = True

    @property
    def soft_time_limit(self) -> float | None:
        """See Request. In Celery, 0 means unset: in the message it defers to the task, and there it means no limit."""
        if "soft_time_limit" in self.task.ignored_limits:
            return None
        return (
            self.message.soft_time_limit or (self.task.for_runs or cache_run_options(self.task)).soft_time_limit or None
        )

    @property
    def time_limit(self) -> float | None:
        """See ``soft_time_limit``."""
        if "time_limit" in self.task.ignored_limits:
            return None
        return self.message.time_limit or (self.task.for_runs or cache_run_options(self.task)).time_limit or None

    def is_uncaught_limit(self, exc: BaseException) -> bool:
        """Return whether Celery's gevent pool would take ``exc``, which has ended the task, for its hard limit."""
        error = self.task.hard_limit_error
        return error is not None and isinstance(exc, error) and self.time_limit is not None

    def result_repr(self, value: Any) -> str:
        """See Request. This is Celery's text, which has the task's ``resultrepr_maxsize``."""
        try:
            return self.trace.result_repr or saferepr(value, self.task.celery.resultrepr_maxsize)
        except Exception:  # the value's __repr__ is broken, which the other text says
            return super().result_repr(value)

    @property
    def celery(self) -> Any:
        """Celery's Request, or the task's subclass of it. Created on first use."""
        if self._celery is None:
            self._celery = self._make()
        return self._celery

    @property
    def has_celery_request(self) -> bool:
        """Whether ``celery`` has been created."""
        return self._celery is not None

    def use(self, celery: Any) -> None:
        """Adopt the Request that Celery's strategy has created."""
        celery._on_ack, celery.on_reject = _on_ack, partial(_on_reject, ref(self))
        self._celery = celery
        self.announced = True

    def _make(self) -> Any:
        task = self.task.celery
        message, envelope = self.message, self.delivery.envelope
        body = (message.args[:], message.kwargs, embed(message))
        return self.task.request_class(
            ReceivedMessage(message, self.delivery, envelope),
            on_ack=_on_ack,
            on_reject=partial(_on_reject, ref(self)),
            hostname=self.task.app.hostname,
            app=task.app,
            task=task,
            body=body,
            headers=headers_of(message, envelope),
            decoded=True,
        )

    def tracer_request(self) -> dict[str, Any]:
        """Return the dict from which Celery's tracer builds ``self.request``."""
        request: dict[str, Any] = self.celery.request_dict
        request.update(embed(self.message), is_eager=False)
        return request

    @property
    def celery_context(self) -> Any:
        """A fast-path task's ``self.request``. Created on first use."""
        if self._celery_context is None:
            message = self.message
            self._celery_context = Context(
                self.tracer_request(), args=message.args, kwargs=message.kwargs, called_directly=False
            )
            if not has_own_call(self.task.celery):
                # Celery's Task.__call__ would have set this. Without it, a task that calls itself keeps its request.
                self._celery_context._protected = 1
        return self._celery_context

    @property
    def has_children(self) -> bool:
        """Whether a fast-path task has sent other tasks."""
        return self._celery_context is not None and bool(self._celery_context.children)

    @property
    def body_ignores_result(self) -> bool:
        """Whether a fast-path task has set ``self.request.ignore_result``."""
        return self._celery_context is not None and bool(self._celery_context.ignore_result)

    @property
    def linked_context(self) -> Any:
        """A fast-path task's ``self.request`` if it has callbacks or a chain, or the task has changed its chord."""
        context, message = self._celery_context, self.message
        if context is None:
            return self.celery_context if message.callbacks or message.chain else None
        return context if context.callbacks or context.chain or context.chord is not message.chord else None

    # --- in the slot, around the body ---------------------------------------------------------------------------

    def is_about_to_run(self, task: Any) -> bool:
        """Return whether the imminent call to the body of the Celery task ``task`` is this request's run."""
        return self.start_limits is not None and task is self.task.celery

    def begin_body(self) -> None:
        """Allow a time limit, a revoke or a shutdown to raise exceptions here from now on."""
        run, start_limits = self.run, self.start_limits
        assert run is not None
        assert start_limits is not None
        self.start_limits = None
        run.interruptible = True
        if self.stopping is not None:  # a stop was requested while hooks and receivers were running
            run.raise_here(StopTask(self.stopping))
        self.limits = start_limits(self, run)

    def end_body(self, has_returned: bool) -> None:
        """Disallow interruptions. Re-raise StopTask if the body swallowed it, because the task has not succeeded."""
        run, limits = self.run, self.limits
        assert run is not None
        run.interruptible = False
        if has_returned and not isinstance(run.interrupted, StopTask):
            self.has_succeeded = True
            if self.message.linked:
                self.note_success()  # now, because sending the links may have to wait for the broker
        if limits is not None:
            limits.end()
            self.limits = None
        if isinstance(run.interrupted, StopTask):
            raise run.interrupted
        if isinstance(run.interrupted, SoftTimeLimitExceeded):
            if run.interrupted.args:
                self.celery.on_timeout(True, self.soft_time_limit)
            else:  # raised by a revoke, not by a time limit
                fields = {"terminated": True, "signum": signal.SIGUSR1, "expired": False}
                task_revoked.send(self.task.celery, request=self.task.celery.request, **fields)


def has_own_call(task: Any) -> bool:
    """Return whether a Celery task overrides ``__call__``. If not, the fast path calls ``run`` directly."""
    return type(task).__call__ is not BaseTask.__call__


def own_request(task_id: str | None) -> CeleryRequest | None:
    """Return the current request if it has this id and is not settled yet."""
    request = CURRENT.get()
    if isinstance(request, CeleryRequest) and request.id == task_id and request.stage is Stage.RUNNING:
        return request
    return None


def exception_info(exc: BaseException, traceback: str | None = None) -> ExceptionInfo:
    """Wrap ``exc`` for Celery's Request. It is raised first, because ExceptionInfo needs a traceback."""
    try:
        raise exc
    except type(exc):
        info = ExceptionInfo()
    if traceback is not None:
        info.traceback = traceback
    return info


def _on_ack(logger: Any, errors: Any) -> None:
    """Ignore the ack from Celery's Request: the settler acks by default."""


def _on_reject(request: ref[CeleryRequest], logger: Any, errors: Any, requeue: bool) -> None:
    """Record a reject from Celery's Request. The weak reference avoids a cycle between the two requests."""
    if (found := request()) is not None:
        found.trace.requeue = requeue


def _was_parked(headers: Mapping[str, Any]) -> bool:
    """Return whether RabbitMQ's dead-letter headers come from parking. Projects count those of their own queues."""
    match headers.get("x-death"):
        case [{"queue": str(queue)}, *_]:  # the latest comes first
            from greenworker.broker.amqp.delays import relay_of  # projects on other brokers need not import amqp

            return queue.endswith(relay_of(""))
    return False


def headers_of(message: TaskMessage, envelope: Envelope) -> Mapping[str, Any]:
    """Return the protocol 2 headers. For protocol 1, derive them from the body as Celery's worker does."""
    if message.protocol == 2:
        headers = as_sent(envelope).headers if _was_parked(envelope.headers) else envelope.headers
        if WAITING_SINCE in headers:
            return {name: value for name, value in headers.items() if name != WAITING_SINCE}
        return headers
    # These may not be JSON-serializable
    bare = replace(message, args=(), kwargs={}, callbacks=None, errbacks=None, chord=None)
    body = json.loads(encode_task(bare, protocol=1).body)
    derived: dict[str, Any] = hybrid_to_proto2(envelope, body)[1]
    return derived
