"""Sends the signals of greenworker/signals.py that are about a task (``task_prerun``, ``task_success``, ...).

Those around the body are sent in the task's slot and context, so that receivers have its ``self.request``, its log
labels and its database connections. They come before the result is stored, and there is a ``task_postrun`` for every
``task_prerun``. The task's time limits do not hold for receivers.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextvars import copy_context
from typing import Any

from greenworker.app.context import CURRENT
from greenworker.app.hooks import ExceptionInfo
from greenworker.base.clock import Clock
from greenworker.broker.delivery import Delivery
from greenworker.errors import Ignore, MalformedMessage, NotRegistered
from greenworker.execution.middleware import Companion
from greenworker.execution.outcome import Ignored, Outcome, Retried, Revoked
from greenworker.execution.request import Request
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.results import FAILURE, RETRY, REVOKED, SUCCESS
from greenworker.signals import (
    Signal,
    task_failure,
    task_postrun,
    task_prerun,
    task_received,
    task_rejected,
    task_retry,
    task_revoked,
    task_success,
    task_unknown,
)

logger = logging.getLogger(__name__)

# By the state of the result: a task that rejects its message for good counts as failed. For one that was put back or
# ignored there is no signal.
OF_STATES: Mapping[str | None, Signal] = {
    SUCCESS: task_success,
    FAILURE: task_failure,
    RETRY: task_retry,
    REVOKED: task_revoked,
}
OF_TASKS = (task_rejected, task_unknown, task_received, task_prerun, task_postrun, *OF_STATES.values())
OF_MOMENTS: Mapping[str, Sequence[Signal]] = {
    "refused": (task_rejected, task_unknown),
    "received": (task_received,),
    "began": (task_prerun,),
    "ended": (task_postrun, *OF_STATES.values()),
    "dropped": (*OF_STATES.values(),),
}


class Signals(Companion):
    """Sends those signals that have receivers."""

    def __init__(self, clock: Clock, consumer: Callable[[], Any]) -> None:
        """``consumer`` returns the sender of ``task_received``, which is made after this."""
        self._clock = clock
        self._consumer = consumer

    @property
    def in_force(self) -> bool:
        return any(signal.receivers for signal in OF_TASKS)

    def minds(self, moment: str) -> bool:
        """Only if a signal of that moment has receivers: there are some for refused messages in all Celery projects."""
        return any(signal.receivers for signal in OF_MOMENTS.get(moment, ()))

    def watch(self, refresh: Callable[[], None]) -> None:
        for signal in OF_TASKS:
            signal.watch(refresh)

    def refused(self, delivery: Delivery, message: TaskMessage | None, exc: MalformedMessage | NotRegistered) -> None:
        if message is None:
            if task_rejected.receivers:
                _send(task_rejected, self._consumer(), message=delivery.envelope, exc=exc)
        elif task_unknown.receivers:
            of_task = {"name": message.task, "id": message.id}
            _send(task_unknown, self._consumer(), message=delivery.envelope, exc=exc, **of_task)

    def received(self, request: Request) -> None:
        """For receivers the request is the current task."""
        if task_received.receivers:
            copy_context().run(self._received, request)

    def _received(self, request: Request) -> None:
        CURRENT.set(request)
        _send(task_received, self._consumer(), request=request)

    def began(self, request: Request) -> None:
        if task_prerun.receivers:
            _send(task_prerun, request.task, **_call_of(request), task=request.task)

    def ended(self, request: Request, outcome: Outcome) -> None:
        self._tell(request, outcome)
        if task_postrun.receivers:
            value = _returned(outcome)
            _send(task_postrun, request.task, **_call_of(request), task=request.task, retval=value, state=outcome.state)

    def dropped(self, request: Request, outcome: Outcome) -> None:
        CURRENT.set(request)
        self._tell(request, outcome)

    def _tell(self, request: Request, outcome: Outcome) -> None:
        """Send the signal of the outcome."""
        signal = OF_STATES.get(outcome.result_state)
        if signal is None or not signal.receivers:
            return
        fields: dict[str, Any]
        error = outcome.error
        if signal is task_success:
            fields = {"result": outcome.value, "runtime": self._clock.monotonic() - request.started_at}
        elif isinstance(outcome, Retried):
            info = ExceptionInfo(outcome.retry, outcome.traceback)
            fields = {"request": request.task_context(), "reason": outcome.retry, "einfo": info}
        elif isinstance(outcome, Revoked):
            terminated, expired = outcome.reason == "terminated", outcome.reason == "expired"
            fields = {"request": request.task_context(), "terminated": terminated, "signum": None, "expired": expired}
        else:
            assert error is not None
            info = ExceptionInfo(error, outcome.traceback)
            fields = {**_call_of(request), "exception": error, "traceback": error.__traceback__, "einfo": info}
        _send(signal, request.task, **fields)


def _call_of(request: Request) -> dict[str, Any]:
    message = request.message
    return {"task_id": message.id, "args": message.args, "kwargs": message.kwargs}


def _returned(outcome: Outcome) -> Any:
    """``retval`` for ``task_postrun``: what was returned, or else the exception, if the task raised any."""
    if isinstance(outcome, Retried):
        return outcome.retry
    if isinstance(outcome, Ignored):
        return Ignore()
    return outcome.value if outcome.error is None or isinstance(outcome, Revoked) else outcome.error


def _send(signal: Signal, sender: Any, **arguments: Any) -> None:
    try:
        signal.send(sender, **arguments)
    except BaseException:  # even SystemExit, or a timeout of the receiver's own, must not end the slot or the loop
        logger.exception("a receiver of the signal %s ended it; those after it were not called", signal.name)
