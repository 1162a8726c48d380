"""The two log lines of each task: one when it is received, one when it is done."""

from __future__ import annotations

import logging

from greenworker.execution.middleware import Companion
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
from greenworker.protocol.display import bounded_repr, shortened, text_of
from greenworker.protocol.tracebacks import MAX_TRACEBACK_CHARS

logger = logging.getLogger("greenworker.task")


class TaskLog(Companion):
    """Writes the lines. ``level`` is for ordinary lines; failures are always logged as errors.

    Whether ordinary lines are logged at all is looked up once, so that tasks are faster where they are not.
    """

    def __init__(self, level: int) -> None:
        self._level = level
        self.listening = logger.isEnabledFor(level)

    def minds(self, moment: str) -> bool:
        return super().minds(moment) and (self.listening or moment == "settling")

    def received(self, request: Request) -> None:
        logger.log(self._level, "Task %s received", request, extra=_names(request))

    def settling(self, request: Request, outcome: Outcome) -> None:
        level = self._level_of(outcome)
        if level is not None:
            logger.log(level, "Task %s %s", request, describe(request, outcome), extra=_names(request))

    def _level_of(self, outcome: Outcome) -> int | None:
        """The level of an outcome's line; None if it is not to be logged."""
        match outcome:
            case Failed(expected=False) | TimedOut():
                return logging.ERROR
            case Rejected() | PutBack():
                return logging.WARNING
        return self._level if self.listening else None


def _names(request: Request) -> dict[str, str]:
    """The fields that ``service/logs.TaskFilter`` gives to lines from inside a task; these lines come from outside."""
    return {"task_id": request.message.id, "task_name": request.message.task}


def describe(request: Request, outcome: Outcome) -> str:
    """The outcome as the rest of a sentence that begins with the task's name."""
    text: str
    match outcome:
        case Succeeded(value):
            text = f"succeeded in {request.runtime:.3f}s: {bounded_repr(value)}"
        case Failed(exc, _, True):
            text = f"raised expected {type(exc).__name__}: {shortened(text_of(exc))}"
        case Failed(exc, traceback):
            where = shortened(traceback, MAX_TRACEBACK_CHARS)  # Celery's tracer makes endless ones
            text = f"raised {type(exc).__name__}: {shortened(text_of(exc))}\n{where}".rstrip()
        case TimedOut(limit):
            text = f"was ended by its time limit of {limit:g} s"
        case Retried(retry):
            text = f"is tried again: {shortened(text_of(retry))}"
        case Rejected(reason, _, crashes) if crashes:
            text = f"is not run again: {reason}"
        case Rejected(reason, True):
            text = f"rejected its message, which goes back to its queue: {reason}"
        case Rejected(reason):
            text = f"rejected its message: {reason}"
        case Ignored():
            text = "asked to be ignored"
        case Revoked("terminated"):
            text = "was terminated"
        case Revoked(reason):
            text = f"is not run: {reason}"
        case PutBack():
            text = f"is put back on queue {request.delivery.queue}: the worker stops"
    return text
