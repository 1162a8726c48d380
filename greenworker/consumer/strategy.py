"""A message's way in, in the loop: it is decoded, and its task's strategy makes a request of it, which is admitted.

What cannot go on is buried. Nothing here waits: storing a failure, say, is done in a slot.
"""

from __future__ import annotations

import functools
import importlib
import logging
from collections.abc import Callable
from typing import Any, Protocol

from greenworker.app.app import App
from greenworker.app.task import Task
from greenworker.base.clock import Clock
from greenworker.base.records import record
from greenworker.broker.dead_letters import DeadLetters
from greenworker.broker.delivery import Delivery
from greenworker.errors import AppError, MalformedMessage, NotRegistered, UnsignedMessage
from greenworker.execution.dispatch import Dispatcher
from greenworker.execution.ledger import Ledger
from greenworker.execution.middleware import Companions
from greenworker.execution.request import Request, identity_of
from greenworker.execution.settlement import Settler
from greenworker.protocol.dead_letters import MALFORMED, UNSIGNED
from greenworker.protocol.message import Limits, TaskMessage, decode_task, readable_part
from greenworker.protocol.redelivery import SENT_AGAIN
from greenworker.protocol.signing import check_signature

logger = logging.getLogger(__name__)

# RabbitMQ 4 drops a message of a quorum queue that comes back for the 21st time, though it may never have run: lost
# connections count and, before 4.3, what a worker gives back at a shutdown or a pause.
MOST_RETURNS = 10


class Strategy(Protocol):
    """Takes one message of the task it was prepared for. Runs in the loop: it must not block."""

    def __call__(self, message: TaskMessage, delivery: Delivery) -> None:
        """See to it that ``delivery`` is settled sooner or later. An exception sends it to the dead-letter queue."""


@record
class TaskServices:
    """What a message's way in leads to. All of it outlives the connection.

    ``set_aside`` is asked about each message before it is decoded; True: it may not run now, and was dealt with. None:
    no task has a limit for which that is done. ``deaths``: see Crashes.
    """

    ledger: Ledger
    dispatcher: Dispatcher
    settler: Settler
    dead_letters: DeadLetters
    companions: Companions
    clock: Clock
    set_aside: Callable[[Delivery], bool] | None = None
    deaths: Callable[[], int] = lambda: 0


class Intake:
    """Where all messages come in. ``strategies``, by the names of tasks, is written by the Tasks step."""

    def __init__(self, app: App, services: TaskServices) -> None:
        settings = app.settings
        self.strategies: dict[str, Strategy] = {}
        self._registry = app.tasks
        self._services = services
        self._accept = frozenset(settings.broker.accept)
        self._limits = Limits.of(settings.worker)
        self._keys = settings.security.keys

    def on_delivery(self, delivery: Delivery) -> None:
        """Take one message off the broker. Never raises."""
        services = self._services
        if delivery.redelivered and services.ledger.ack_moved(delivery):
            return
        if services.set_aside is not None and services.set_aside(delivery):
            return
        envelope = delivery.envelope
        try:
            # A larger one is refused by decode_task, which costs less.
            if self._keys and len(envelope.body) <= self._limits.max_body_bytes:
                check_signature(envelope, self._keys)
            message = decode_task(envelope, self._accept, self._limits)
        except MalformedMessage as exc:
            delivery.content = envelope  # what follows looks at it several times, and it may be too large for that
            self._bury(delivery, exc)
            return
        strategy = self.strategies.get(message.task)
        if strategy is None:
            services.dispatcher.in_slot(delivery, functools.partial(self._refuse, message, delivery))
            return
        try:
            strategy(message, delivery)
        except Exception as exc:  # a strategy or request class of the user's own: its fault must not end the loop
            logger.exception("The strategy of task %s failed on message %s", message.task, message.id)
            if delivery.settled is not None or services.ledger.knows(identity_of(message)):
                return  # it was dealt with before that
            reason = f"the strategy of task {message.task} failed: {type(exc).__name__}: {exc}"
            services.dispatcher.in_slot(
                delivery, functools.partial(services.settler.refuse, message, delivery, exc, "strategy", reason)
            )

    def _bury(self, delivery: Delivery, exc: MalformedMessage) -> None:
        services, kind = self._services, UNSIGNED if isinstance(exc, UnsignedMessage) else MALFORMED
        if kind is UNSIGNED:  # whoever has sent it may change no result, and free no lock
            services.dead_letters.bury(delivery, kind, exc.reason)
        elif (message := readable_part(delivery.envelope)) is not None:
            refuse = functools.partial(services.settler.refuse, message, delivery, exc, kind, exc.reason)
            services.dispatcher.in_slot(delivery, refuse)
        else:
            services.dispatcher.in_slot(delivery, functools.partial(services.settler.bury, delivery, kind, exc.reason))
        for refused in services.companions.new.refused:
            refused(delivery, None, exc)

    def _refuse(self, message: TaskMessage, delivery: Delivery) -> None:
        """There is no task for it. In a slot: a FAILURE result is stored; then it goes to the dead-letter queue."""
        unknown = NotRegistered(self._registry.unknown(message.task))
        for refused in self._services.companions.new.refused:
            refused(delivery, message, unknown)
        self._services.settler.refuse(message, delivery, unknown)


class DefaultStrategy:
    """A request is made, entered in the ledger, and admitted.

    A task replaces it by ``Strategy = callable(task, services)`` or its dotted name, and the request's class by
    ``Request``.
    """

    def __init__(self, task: Task, services: TaskServices) -> None:
        task.for_runs = None  # the settings may be others than those of a worker before
        self._task = task
        self._acks_late = task.acks_late
        self._services = services
        self._request_class: type[Request] = resolve(task.Request, task, "Request") if task.Request else Request

    def __call__(self, message: TaskMessage, delivery: Delivery) -> None:
        services = self._services
        if delivery.redelivered and self._is_known(message, delivery):
            return
        if SENT_AGAIN in message.headers and services.ledger.knows(identity_of(message)):
            logger.info("Task %s[%s] was sent twice, and is known here: it runs once", message.task, message.id)
            delivery.ack()
            return
        request = self._request_class(message, self._task, delivery, services.clock.monotonic(), self._acks_late)
        services.ledger.add(request)
        try:
            companions = services.companions.returned if request.returned else services.companions.new
            for received in companions.received:
                received(request)
            if delivery.redelivered and _returns(delivery) >= MOST_RETURNS:
                services.dispatcher.renew(request)
            else:
                services.dispatcher.admit(request)
        except Exception:  # its message will be buried: a shutdown must not wait for it
            services.ledger.remove(request)
            raise

    def _is_known(self, message: TaskMessage, delivery: Delivery) -> bool:
        """Whether a redelivery is of work that is in hand, or finished here; then it is seen to."""
        identity, sent_at = identity_of(message), message.sent_at
        ledger = self._services.ledger
        if ledger.adopt(identity, delivery, sent_at) is not None or ledger.resume(identity, delivery, sent_at):
            return True
        return ledger.was_finished(identity, sent_at) and delivery.ack()


def _returns(delivery: Delivery) -> int:
    """How often the message came back to its queue; 0 where nobody counts."""
    count = delivery.envelope.headers.get("x-delivery-count")
    return count if isinstance(count, int) else 0


def resolve(named: Any, task: Task, option: str) -> Any:
    """What a task's option stands for: the object itself, or the one that ``module:name`` or ``module.name`` names."""
    if not isinstance(named, str):
        return named
    module, _, name = named.partition(":") if ":" in named else named.rpartition(".")
    try:
        return getattr(importlib.import_module(module), name)
    except (ImportError, AttributeError, ValueError) as exc:
        raise AppError(
            f"task {task.name}: {option} = {named!r}: expected the dotted name of a class or function: {exc}"
        ) from exc
