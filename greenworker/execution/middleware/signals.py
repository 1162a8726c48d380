"""Middleware that sends the task signals of greenworker/signals.py (``task_prerun``, ``task_success``, ...).

Signals around the body are sent in the task's slot and context, so receivers see its ``self.request``, log labels and
database connections. They are sent before the result is stored, and every ``task_prerun`` has a ``task_postrun``. The
task's time limits do not apply to receivers.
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
from greenworker.execution.middleware.base import Hook, Middleware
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

# Keyed by result state, so a reject without requeue counts as a failure. A requeued or ignored task has no signal.
SIGNALS_BY_STATE: Mapping[str | None, Signal] = {
    SUCCESS: task_success,
    FAILURE: task_failure,
    RETRY: task_retry,
    REVOKED: task_revoked,
}
TASK_SIGNALS = (task_rejected, task_unknown, task_received, task_prerun, task_postrun, *SIGNALS_BY_STATE.values())
SIGNALS_BY_HOOK: Mapping[Hook, Sequence[Signal]] = {
    Middleware.on_refused: (task_rejected, task_unknown),
    Middleware.on_received: (task_received,),
    Middleware.before_run: (task_prerun,),
    Middleware.after_run: (task_postrun, *SIGNALS_BY_STATE.values()),
    Middleware.on_skipped: (*SIGNALS_BY_STATE.values(),),
}


class Signals(Middleware):
    """Sends the task signals that have receivers."""

    announces = True
    runs_in_child = True

    def __init__(self, clock: Clock, consumer: Callable[[], Any]) -> None:
        """``consumer`` returns the sender of ``task_received``, which is created later."""
        self._clock = clock
        self._consumer = consumer

    @property
    def enabled(self) -> bool:
        return any(signal.receivers for signal in TASK_SIGNALS)

    def uses_hook(self, hook: Hook) -> bool:
        """Enable only hooks whose signals have receivers. Every Celery project has some for refused messages."""
        return any(signal.receivers for signal in SIGNALS_BY_HOOK.get(hook, ()))

    def watch(self, refresh: Callable[[], None]) -> None:
        for signal in TASK_SIGNALS:
            signal.watch(refresh)

    def on_refused(
        self, delivery: Delivery, message: TaskMessage | None, exc: MalformedMessage | NotRegistered
    ) -> None:
        if message is None:
            if task_rejected.receivers:
                _send(task_rejected, self._consumer(), message=delivery.envelope, exc=exc)
        elif task_unknown.receivers:
            fields = {"name": message.task, "id": message.id}
            _send(task_unknown, self._consumer(), message=delivery.envelope, exc=exc, **fields)

    def on_received(self, request: Request) -> None:
        """Send ``task_received``, with the request as the current task."""
        if task_received.receivers:
            copy_context().run(self._received, request)

    def _received(self, request: Request) -> None:
        CURRENT.set(request)
        _send(task_received, self._consumer(), request=request)

    def before_run(self, request: Request) -> None:
        if task_prerun.receivers:
            _send(task_prerun, request.task, **_call_fields(request), task=request.task)

    def after_run(self, request: Request, outcome: Outcome) -> None:
        self._send_outcome(request, outcome)
        if task_postrun.receivers:
            value = _retval(outcome)
            _send(
                task_postrun,
                request.task,
                **_call_fields(request),
                task=request.task,
                retval=value,
                state=outcome.state,
            )

    def on_skipped(self, request: Request, outcome: Outcome) -> None:
        CURRENT.set(request)
        self._send_outcome(request, outcome)

    def _send_outcome(self, request: Request, outcome: Outcome) -> None:
        """Send the signal for the outcome."""
        signal = SIGNALS_BY_STATE.get(outcome.result_state)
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
            fields = {**_call_fields(request), "exception": error, "traceback": error.__traceback__, "einfo": info}
        _send(signal, request.task, **fields)


def _call_fields(request: Request) -> dict[str, Any]:
    message = request.message
    return {"task_id": message.id, "args": message.args, "kwargs": message.kwargs}


def _retval(outcome: Outcome) -> Any:
    """Return ``retval`` for ``task_postrun``: the return value, or the exception that the task raised."""
    if isinstance(outcome, Retried):
        return outcome.retry
    if isinstance(outcome, Ignored):
        return Ignore()
    return outcome.value if outcome.error is None or isinstance(outcome, Revoked) else outcome.error


def _send(signal: Signal, sender: Any, **arguments: Any) -> None:
    try:
        signal.send(sender, **arguments)
    except BaseException:  # even SystemExit, or a receiver's own timeout, must not kill the slot or the loop
        logger.exception("A receiver aborted the signal %s; the remaining receivers were not called", signal.name)
