"""Middleware that sends Celery's task events (``task-received``, ``task-succeeded``, ...)."""

from __future__ import annotations

from collections.abc import Callable

from greenworker.broker.delivery import Delivery
from greenworker.broker.events import EventDispatcher
from greenworker.errors import MalformedMessage, NotRegistered
from greenworker.execution.middleware import Middleware
from greenworker.execution.outcome import Outcome, Retried, Revoked, Succeeded
from greenworker.execution.request import Request
from greenworker.protocol import events as texts
from greenworker.protocol.display import bounded_repr
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.results import FAILURE, PENDING, REJECTED


class TaskEvents(Middleware):
    """Sends events for every task that has ``send_events`` on."""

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
            send(texts.task_succeeded(task_id, outcome.value, request.runtime))
        elif isinstance(outcome, Retried):
            send(texts.task_retried(task_id, outcome.retry.exc, outcome.traceback))
        elif isinstance(outcome, Revoked):
            terminated, expired = outcome.reason == "terminated", outcome.reason == "expired"
            send(texts.task_revoked(task_id, terminated=terminated, expired=expired))
        elif outcome.result_state == FAILURE:  # includes a reject without requeue
            send(texts.task_failed(task_id, outcome.error, outcome.traceback))
        if outcome.state in {REJECTED, PENDING}:
            send(texts.task_rejected(task_id, requeue=outcome.runs_again))
