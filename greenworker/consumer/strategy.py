"""The entry point for messages: each is decoded, turned into a request by its task's strategy, and admitted.

Messages that cannot be processed are dead-lettered. This code runs in the loop and never blocks: slow work, such as
storing a failure, is done in a pool slot.
"""

from __future__ import annotations

import functools
import importlib
import logging
from collections.abc import Callable, Mapping
from dataclasses import field
from typing import TYPE_CHECKING, Any, Protocol

from greenworker.app.app import App
from greenworker.app.task import Task
from greenworker.base.clock import Clock
from greenworker.base.records import record
from greenworker.broker.dead_letters import DeadLetters
from greenworker.broker.delivery import Delivery
from greenworker.errors import AppError, MalformedMessage, NotRegistered, UnsignedMessage
from greenworker.execution.isolation.children.channel import pickle_if_small
from greenworker.execution.ledger import Ledger
from greenworker.execution.middleware.base import MiddlewareStack
from greenworker.execution.request import Request, identity_of
from greenworker.execution.scheduling.dispatch import Dispatcher
from greenworker.execution.scheduling.scheduler import Scheduler
from greenworker.execution.settlement import Settler
from greenworker.protocol.dead_letters import MALFORMED, UNSIGNED
from greenworker.protocol.message import Limits, TaskMessage, decode_task, salvage_task
from greenworker.protocol.redelivery import SENT_AGAIN
from greenworker.protocol.signing import check_signature

if TYPE_CHECKING:
    from greenworker.execution.scheduling.fair.parking import FairParking
    from greenworker.execution.scheduling.gates.child import ChildGate

logger = logging.getLogger(__name__)

# RabbitMQ 4 drops a quorum queue message on its 21st return, even if it never ran. Lost connections count as returns,
# and so, before 4.3, do messages that a worker requeues at a shutdown or pause.
MAX_RETURNS = 10


class Strategy(Protocol):
    """Handles one message for the task that it was created for. It runs in the loop and must not block."""

    def __call__(self, message: TaskMessage, delivery: Delivery) -> None:
        """Ensure that ``delivery`` is eventually settled. If this raises, the message is dead-lettered."""


@record
class TaskServices:
    """The services that process incoming messages. They all outlive the connection.

    ``set_aside`` is called for each message before it is decoded, and returns True if it has diverted a message that
    may not run yet. It is None if no task has a limit that needs it. For ``crash_count``, see
    execution/scheduling/gates/quarantine. For ``paused`` and ``set_aside_paused``, see
    execution/scheduling/gates/task_controls.
    """

    ledger: Ledger
    dispatcher: Dispatcher
    scheduler: Scheduler
    settler: Settler
    dead_letters: DeadLetters
    middleware: MiddlewareStack
    clock: Clock
    set_aside: Callable[[Delivery], bool] | None = None
    crash_count: Callable[[], int] = lambda: 0
    paused: Mapping[str, str] = field(default_factory=dict)
    set_aside_paused: Callable[[str, Delivery], bool] = lambda pattern, delivery: False
    fair: FairParking | None = None  # None if no tasks take turns
    children: ChildGate | None = None  # None if all tasks are green


class Intake:
    """Receives every delivery. The Tasks step fills ``strategies``, which is keyed by task name."""

    def __init__(self, app: App, services: TaskServices) -> None:
        settings = app.settings
        self.strategies: dict[str, Strategy] = {}
        self.received = 0
        self._registry = app.tasks
        self._services = services
        self._accept = frozenset(settings.broker.accept)
        self._limits = Limits.of(settings.worker)
        self._keys = settings.security.keys

    def on_delivery(self, delivery: Delivery) -> None:
        """Process one delivery from the broker. Never raises."""
        self.received += 1
        services = self._services
        if delivery.redelivered and services.ledger.ack_moved(delivery):
            return  # its copy is already elsewhere on the broker, and only the ack was lost
        if services.set_aside is not None and services.set_aside(delivery):
            return  # it waits on the broker for a limit
        envelope = delivery.envelope
        try:
            # Skip oversized bodies, which decode_task rejects more cheaply.
            if self._keys and len(envelope.body) <= self._limits.max_body_bytes:
                check_signature(envelope, self._keys)
            message = decode_task(envelope, self._accept, self._limits)
        except MalformedMessage as exc:
            delivery.content = envelope  # cache it: it is read several times below and may be huge
            self._dead_letter_malformed(delivery, exc)
            return
        if services.paused:
            pattern = services.paused.get(message.task)
            if pattern and services.set_aside_paused(pattern, delivery):
                return
        strategy = self.strategies.get(message.task)
        if strategy is None:
            services.dispatcher.run_in_slot(delivery, functools.partial(self._refuse_unregistered, message, delivery))
            return
        children = services.children
        if children is not None and message.eta is None and message.task in children.names:
            delivery.pickled_envelope = pickle_if_small(envelope)
        try:
            strategy(message, delivery)
        except Exception as exc:  # a bug in a user's strategy or request class must not stop the loop
            logger.exception("The strategy of task %s failed on message %s", message.task, message.id)
            was_handled = delivery.settled is not None or services.ledger.knows(identity_of(message))
            if was_handled:  # before the error
                return
            reason = f"the strategy of task {message.task} failed: {type(exc).__name__}: {exc}"
            refuse = functools.partial(services.settler.refuse, message, delivery, exc, "strategy", reason)
            services.dispatcher.run_in_slot(delivery, refuse)

    def _dead_letter_malformed(self, delivery: Delivery, exc: MalformedMessage) -> None:
        services = self._services
        if isinstance(exc, UnsignedMessage):  # an untrusted sender must not be able to change a result or free a lock
            services.dead_letters.dead_letter(delivery, UNSIGNED, exc.reason)
        else:
            message = salvage_task(delivery.envelope)
            if message is None:
                job = functools.partial(services.settler.dead_letter, delivery, MALFORMED, exc.reason)
            else:
                job = functools.partial(services.settler.refuse, message, delivery, exc, MALFORMED, exc.reason)
            services.dispatcher.run_in_slot(delivery, job)
        for hook in services.middleware.new.on_refused:
            hook(delivery, None, exc)

    def _refuse_unregistered(self, message: TaskMessage, delivery: Delivery) -> None:
        """Store a FAILURE result for an unregistered task and dead-letter its message. Runs in a pool slot."""
        unknown = NotRegistered(self._registry.unknown(message.task))
        for hook in self._services.middleware.new.on_refused:
            hook(delivery, message, unknown)
        self._services.settler.refuse(message, delivery, unknown)


class DefaultStrategy:
    """Creates a request, adds it to the ledger, and admits it.

    A task can replace it with ``Strategy = callable(task, services)`` or a dotted name, and the request class with
    ``Request``.
    """

    def __init__(self, task: Task, services: TaskServices) -> None:
        task.for_runs = None  # drop options cached under a previous worker's settings
        self._task = task
        self._acks_late = task.acks_late
        self._services = services
        self._request_class: type[Request] = Request
        if task.Request:
            self._request_class = resolve(task.Request, task, "Request")

    def __call__(self, message: TaskMessage, delivery: Delivery) -> None:
        services = self._services
        if delivery.redelivered and self._handle_known_redelivery(message, delivery):
            return
        is_duplicate = SENT_AGAIN in message.headers and services.ledger.knows(identity_of(message))
        if is_duplicate:
            logger.info("Task %s[%s] was sent twice; ignoring the duplicate", message.task, message.id)
            delivery.ack()
            return
        request = self._request_class(message, self._task, delivery, services.clock.monotonic(), self._acks_late)
        services.ledger.add(request)
        try:
            hooks = services.middleware.new
            if request.returned:
                hooks = services.middleware.returned
            # A message that this worker has handed back must not be announced as received for a second time.
            released = services.dispatcher.released
            received_hooks = hooks.on_received
            if released:
                was_announced = released.pop(request.identity, False)
                if was_announced:
                    received_hooks = hooks.on_received_again
            for hook in received_hooks:
                hook(request)
            broker_may_drop_it = delivery.redelivered and _delivery_count(delivery) >= MAX_RETURNS
            if broker_may_drop_it:
                services.dispatcher.republish(request)
            else:
                services.dispatcher.admit(request)
        except Exception:  # the message will be dead-lettered, so a shutdown must not wait for it
            services.ledger.remove(request)
            raise

    def _handle_known_redelivery(self, message: TaskMessage, delivery: Delivery) -> bool:
        """Handle a redelivery of a task that is in progress or finished here. Return False for any other."""
        identity = identity_of(message)
        sent_at = message.sent_at
        ledger = self._services.ledger
        if ledger.adopt(identity, delivery, sent_at) is not None:
            return True
        if ledger.resume(identity, delivery, sent_at):
            return True
        if ledger.was_finished(identity, sent_at):
            return delivery.ack()
        return False


def _delivery_count(delivery: Delivery) -> int:
    """Return how often the message was returned to its queue, or 0 if the broker does not count that."""
    count = delivery.envelope.headers.get("x-delivery-count")
    if isinstance(count, int):
        return count
    return 0


def resolve(named: Any, task: Task, option: str) -> Any:
    """Return a task option's value, importing it if it is a ``module:name`` or ``module.name`` string."""
    if not isinstance(named, str):
        return named
    if ":" in named:
        module, _, name = named.partition(":")
    else:
        module, _, name = named.rpartition(".")
    try:
        return getattr(importlib.import_module(module), name)
    except (ImportError, AttributeError, ValueError) as exc:
        raise AppError(
            f"task {task.name}: {option} = {named!r}: expected the dotted name of a class or function: {exc}"
        ) from exc
