"""Middleware that logs two lines per task: when it is received, and when it finishes."""

from __future__ import annotations

import logging

from greenworker.execution.middleware import Hook, Middleware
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
from greenworker.protocol.display import bounded_repr, safe_str, shorten
from greenworker.protocol.tracebacks import MAX_TRACEBACK_CHARS

logger = logging.getLogger("greenworker.task")


class TaskLog(Middleware):
    """Logs routine lines at ``level``, and failures always as errors.

    Whether ``level`` is enabled is checked only once, so that tasks run faster when it is not.
    """

    def __init__(self, level: int) -> None:
        self._level = level
        self.level_enabled = logger.isEnabledFor(level)

    @property
    def observes_success(self) -> bool:
        return self.level_enabled

    def uses_hook(self, hook: Hook) -> bool:
        return super().uses_hook(hook) and (self.level_enabled or hook is Middleware.on_outcome)

    def on_received(self, request: Request) -> None:
        logger.log(self._level, "Task %s received", request, extra=_log_fields(request))

    def on_outcome(self, request: Request, outcome: Outcome) -> None:
        level = self._level_of(outcome)
        if level is not None:
            logger.log(level, "Task %s %s", request, describe(request, outcome), extra=_log_fields(request))

    def _level_of(self, outcome: Outcome) -> int | None:
        """Return the log level for an outcome, or None if it is not logged."""
        match outcome:
            case Failed(expected=False) | TimedOut():
                return logging.ERROR
            case Rejected() | Requeued():
                return logging.WARNING
        return self._level if self.level_enabled else None


def _log_fields(request: Request) -> dict[str, str]:
    """Return the fields that ``service/logs.TaskFilter`` adds inside a task. These lines are logged outside it."""
    return {"task_id": request.message.id, "task_name": request.message.task}


def describe(request: Request, outcome: Outcome) -> str:
    """Describe the outcome, as the rest of a sentence that begins with the task's name."""
    text: str
    match outcome:
        case Succeeded(value):
            text = f"succeeded in {request.runtime:.3f}s: {bounded_repr(value)}"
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
        case Ignored():
            text = "asked to be ignored"
        case Revoked("terminated"):
            text = "was terminated"
        case Revoked(reason):
            text = f"was skipped: {reason}"
        case Requeued():
            text = f"is requeued to {request.delivery.queue}: the worker is shutting down"
    return text
