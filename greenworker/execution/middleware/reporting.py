"""Middleware that reports a task's progress: log lines, Celery's task events, and the STARTED state."""

from __future__ import annotations

import logging
import os
import shlex
from collections.abc import Callable

from greenworker.app.registry import Registry
from greenworker.app.task import Task
from greenworker.broker.delivery import Delivery
from greenworker.broker.events import EventDispatcher
from greenworker.broker.results.store import ResultStore
from greenworker.errors import MalformedMessage, NotRegistered
from greenworker.execution.disposal import failure_if_lost
from greenworker.execution.middleware.base import Hook, Middleware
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
from greenworker.protocol import events as texts
from greenworker.protocol.display import bounded_repr, safe_str, shorten
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.results import FAILURE, PENDING, REJECTED, STARTED, ResultMeta
from greenworker.protocol.stamps import stamps_of
from greenworker.protocol.tracebacks import MAX_TRACEBACK_CHARS
from greenworker.service.logs import log_routine_line

logger = logging.getLogger("greenworker.task")


class TaskLog(Middleware):
    """Logs two lines per task: when it is received, and when it finishes.

    Routine lines have ``level``, and failures are always errors. Whether ``level`` is enabled is checked only once, so
    that tasks run faster when it is not.
    """

    announces = True

    received_logger = logger

    def __init__(self, level: int, *, shows_values: bool = True) -> None:
        self._level = level
        self._shows_values = shows_values  # that tasks return
        self.level_enabled = self.received_logger.isEnabledFor(level)

    @property
    def observes_success(self) -> bool:
        return self.level_enabled

    def uses_hook(self, hook: Hook) -> bool:
        return super().uses_hook(hook) and (self.level_enabled or hook is Middleware.on_outcome)

    def on_received(self, request: Request) -> None:
        self._log(self._level, "Task %s received", request)

    def on_outcome(self, request: Request, outcome: Outcome) -> None:
        level = self._level_of(outcome)
        if level is not None:
            self._log(level, "Task %s %s", request, describe(request, outcome, shows_value=self._shows_values))

    @staticmethod
    def _log(level: int, template: str, request: Request, *more: str) -> None:
        """These lines are logged outside the task, so they need the fields that ``TaskFilter`` adds inside it."""
        name, task_id = request.message.task, request.message.id
        if not log_routine_line(logger, level, template % (request, *more), name, task_id):
            logger.log(level, template, request, *more, extra={"task_id": task_id, "task_name": name}, stacklevel=2)

    def _level_of(self, outcome: Outcome) -> int | None:
        """Return the log level for an outcome, or None if it is not logged."""
        match outcome:
            case Failed(expected=False) | TimedOut():
                return logging.ERROR
            case Rejected() | Requeued(at_checkpoint=False):
                return logging.WARNING
        return self._level if self.level_enabled else None


def describe(request: Request, outcome: Outcome, *, shows_value: bool = True) -> str:
    """Describe the outcome, as the rest of a sentence that begins with the task's name."""
    text: str
    match outcome:
        case Succeeded(value):
            text = f"succeeded in {request.runtime:.3f}s" + (f": {bounded_repr(value)}" if shows_value else "")
        case Failed(exc, _, True):
            text = f"raised expected {type(exc).__name__}: {shorten(safe_str(exc))}"
        case Failed(exc, traceback):
            trace = shorten(traceback, MAX_TRACEBACK_CHARS)  # Celery's tracer does not limit their length
            text = f"raised {type(exc).__name__}: {shorten(safe_str(exc))}\n{trace}".rstrip()
        case TimedOut(limit):
            text = f"exceeded its time limit of {limit:g} s"
        case Retried(retry):
            text = f"will be retried: {shorten(safe_str(retry))}"
        case Rejected(reason, _, crashes) if crashes:
            text = f"will not run again: {reason}"
        case Rejected(reason, True):
            text = f"rejected its message, which is requeued: {reason}"
        case Rejected(reason):
            text = f"rejected its message: {reason}"
        case Ignored(is_replaced):
            text = "has replaced itself" if is_replaced else "asked to be ignored"
        case Revoked():
            text = _describe_revoked(request, outcome)
        case Requeued(at_checkpoint=True):
            text = f"stopped at a checkpoint and is requeued to {request.delivery.queue}: the worker is shutting down"
        case Requeued(terminated):
            reason = "it was terminated" if terminated else "the worker is shutting down"
            text = _describe_requeued(request, outcome, reason)
    return text


def _describe_requeued(request: Request, outcome: Outcome, reason: str) -> str:
    if failure_if_lost(request, outcome) is not outcome:
        return f"was interrupted: {reason}"
    channel = request.delivery.channel
    if getattr(channel, "unavailable", channel.closed):  # some sources stay open, and reconnect by themselves
        return f"was interrupted, and returns to its queue once the broker can be reached: {reason}"
    return f"is requeued to {request.delivery.queue}: {reason}"


def _describe_revoked(request: Request, outcome: Revoked) -> str:
    reason = outcome.reason
    if outcome.with_job:
        return f"was skipped: its job is revoked, as {shorten(shlex.join(outcome.with_job))}"
    if reason != "revoked":
        return "was terminated" if reason == "terminated" else f"was skipped: {reason}"
    names = shorten(shlex.join([request.id, *stamps_of(request.message)]))
    return f"was skipped: revoked. To undo that: greenworker control unrevoke {names}"


class TaskEvents(Middleware):
    """Sends ``task-received``, ``task-succeeded`` etc. for every task that has ``send_events`` on."""

    announces = True

    def __init__(self, events: EventDispatcher) -> None:
        self._events = events

    @property
    def enabled(self) -> bool:
        return self._events.task_events

    def watch(self, refresh: Callable[[], None]) -> None:
        self._events.on_switch = refresh

    def on_refused(
        self, delivery: Delivery, message: TaskMessage | None, exc: MalformedMessage | NotRegistered
    ) -> None:
        """Report an unregistered task as failed. A malformed message has no id to report."""
        if message is not None:
            self._events.send("task-failed", {"uuid": message.id, "exception": bounded_repr(exc)})

    def on_received(self, request: Request) -> None:
        if request.task.send_events:
            self._events.send_encoded(texts.task_received(request.message))

    def before_run(self, request: Request) -> None:
        if request.task.send_events:
            self._events.send_encoded(texts.task_started(request.message.id))

    def after_store(self, request: Request, outcome: Outcome) -> None:
        """Send the event for the outcome. There is none for Ignore."""
        if not request.task.send_events:
            return
        task_id, send = request.message.id, self._events.send_encoded
        if isinstance(outcome, Succeeded):
            send(texts.task_succeeded(task_id, request.result_repr(outcome.value), request.runtime))
        elif isinstance(outcome, Retried):
            send(texts.task_retried(task_id, outcome.retry.exc, outcome.traceback))
        elif isinstance(outcome, Revoked):
            terminated, expired = outcome.reason == "terminated", outcome.reason == "expired"
            send(texts.task_revoked(task_id, terminated=terminated, expired=expired))
        elif outcome.result_state == FAILURE:  # includes a reject without requeue
            send(texts.task_failed(task_id, outcome.error, outcome.traceback))
        if outcome.state in {REJECTED, PENDING}:
            send(texts.task_rejected(task_id, requeue=outcome.runs_again))


class StartedResults(Middleware):
    """Stores a STARTED result, with the worker's pid and node name, before a task with ``track_started`` runs."""

    def __init__(self, tasks: Registry[Task], results: ResultStore, hostname: str) -> None:
        self._tasks = tasks
        self._results = results
        self._info = {"pid": os.getpid(), "hostname": hostname}

    @property
    def enabled(self) -> bool:
        return any(task.track_started for task in self._tasks.values())

    def before_run(self, request: Request) -> None:
        if request.task.track_started and not request.ignore_result:
            self._results.store(ResultMeta.of(request.message, STARTED, self._info), _do_nothing)


def _do_nothing() -> None:
    """With a callback, ``store`` never blocks. That is safe here: the prefetch limit bounds these writes."""
