"""The events that a worker sends about a task (``task-received``, ``task-succeeded``, ...), as Celery's workers do."""

from __future__ import annotations

from collections.abc import Callable

from greenworker.broker.delivery import Delivery
from greenworker.broker.events import EventDispatcher
from greenworker.errors import MalformedMessage, NotRegistered
from greenworker.execution.middleware import Companion
from greenworker.execution.outcome import Outcome, Retried, Revoked, Succeeded
from greenworker.execution.request import Request
from greenworker.protocol import events as texts
from greenworker.protocol.display import bounded_repr
from greenworker.protocol.message import TaskMessage
from greenworker.protocol.results import FAILURE, PENDING, REJECTED


class TaskEvents(Companion):
    """Sends the events of all tasks whose ``send_events`` is on."""

    def __init__(self, events: EventDispatcher) -> None:
        self._events = events

    @property
    def in_force(self) -> bool:
        return self._events.task_events

    def watch(self, refresh: Callable[[], None]) -> None:
        self._events.on_switch = refresh

    def refused(self, delivery: Delivery, message: TaskMessage | None, exc: MalformedMessage | NotRegistered) -> None:
        """Monitors know a task that is not registered here by its id, and a malformed message not at all."""
        if message is not None:
            self._events.send("task-failed", {"uuid": message.id, "exception": bounded_repr(exc)})

    def received(self, request: Request) -> None:
        if request.task.send_events:
            self._events.tell(texts.task_received(request.message))

    def began(self, request: Request) -> None:
        if request.task.send_events:
            self._events.tell(texts.task_started(request.message.id))

    def settled(self, request: Request, outcome: Outcome) -> None:
        """There is no event for a task that raised Ignore."""
        if not request.task.send_events:
            return
        task_id, tell = request.message.id, self._events.tell
        if isinstance(outcome, Succeeded):
            tell(texts.task_succeeded(task_id, outcome.value, request.runtime))
        elif isinstance(outcome, Retried):
            tell(texts.task_retried(task_id, outcome.retry.exc, outcome.traceback))
        elif isinstance(outcome, Revoked):
            terminated, expired = outcome.reason == "terminated", outcome.reason == "expired"
            tell(texts.task_revoked(task_id, terminated=terminated, expired=expired))
        elif outcome.result_state == FAILURE:  # also if it is rejected for good: it does not run again
            tell(texts.task_failed(task_id, outcome.error, outcome.traceback))
        if outcome.state in {REJECTED, PENDING}:
            tell(texts.task_rejected(task_id, requeue=outcome.runs_again))
