"""Strategies: how a task receives its messages. A custom strategy can have greenworker's signature or Celery's.

A Celery-style strategy takes the consumer and returns a handler, which is called with a kombu-like message:

    from greenworker.consumer.handlers import default  # with Celery: from celery.worker.strategy import default

    def without_demos(task, app, consumer, **options):
        handle = default(task, app, consumer, **options)

        def handler(message, body, ack, reject, callbacks, **more):
            if message.headers.get("tenant") == "demo":
                ack()
            else:
                handle(message, body, ack, reject, callbacks, **more)

        return handler
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from greenworker.app.task import Task
from greenworker.base.introspection import signature_of
from greenworker.broker.delivery import Delivery
from greenworker.consumer.strategy import DefaultStrategy, Strategy, TaskServices, resolve
from greenworker.errors import Reject
from greenworker.protocol.dead_letters import REJECTED
from greenworker.protocol.message import Envelope, TaskMessage, embed

if TYPE_CHECKING:
    from greenworker.consumer.consumer import Consumer

type Handler = Callable[..., None]


class ReceivedMessage:
    """A task message with the read-only attributes of a ``kombu.Message``."""

    def __init__(self, task_message: TaskMessage, delivery: Delivery, envelope: Envelope | None = None) -> None:
        """Pass the delivery's ``envelope`` if it is already decoded. No reference to its body is kept."""
        self.task_message = task_message
        self.delivery = delivery
        self._properties = None if envelope is None else _properties_of(envelope)

    @property
    def headers(self) -> dict[str, Any]:
        return dict(self.delivery.envelope.headers)

    @property
    def properties(self) -> dict[str, Any]:
        """The properties in kombu's AMQP layout, which includes the headers."""
        if self._properties is None:
            self._properties = _properties_of(self.delivery.envelope)
        return self._properties

    @property
    def delivery_info(self) -> Mapping[str, Any]:
        delivery = self.delivery
        return {
            "exchange": delivery.exchange,
            # Celery sends a retry there, and nothing would expect it in a side queue.
            "routing_key": delivery.queue if delivery.fetched_from else delivery.routing_key,
            "priority": self.task_message.priority,
            "redelivered": delivery.redelivered,
        }

    @property
    def payload(self) -> tuple[Any, Any, Any]:
        """The decoded body in protocol 2 format."""
        message = self.task_message
        return message.args[:], message.kwargs, embed(message)

    @property
    def body(self) -> Any:
        return self.delivery.envelope.body

    @property
    def content_type(self) -> str | None:
        return self.delivery.envelope.content_type

    @property
    def content_encoding(self) -> str | None:
        return self.delivery.envelope.content_encoding

    @property
    def acknowledged(self) -> bool:
        """Whether the message has been settled in any way."""
        return self.delivery.settled is not None


def _properties_of(envelope: Envelope) -> dict[str, Any]:
    return {
        "content_type": envelope.content_type,
        "content_encoding": envelope.content_encoding,
        "application_headers": envelope.headers,
        **envelope.properties,
    }


def make_strategy(task: Task, services: TaskServices, consumer: Consumer | None = None) -> Strategy:
    """Return the strategy for ``task``. Raises AppError if its custom strategy cannot be found."""
    if not task.Strategy:
        return DefaultStrategy(task, services)
    factory = resolve(task.Strategy, task, "Strategy")
    if not _has_celery_signature(factory):
        strategy: Strategy = factory(task, services)
        return strategy
    return _wrap_handler(factory(task, task.app, consumer), services)


def default(task: Task, app: Any, consumer: Consumer, **options: Any) -> Handler:
    """Return the default message handler. ``options`` are accepted for Celery compatibility and ignored."""
    strategy = DefaultStrategy(task, consumer.parts.services)

    def handle(message: ReceivedMessage, *args: Any, **more: Any) -> None:
        strategy(message.task_message, message.delivery)

    return handle


def _has_celery_signature(factory: Callable[..., Any]) -> bool:
    """Return whether the factory takes Celery's ``(task, app, consumer)`` rather than ``(task, services)``."""
    parameters = signature_of(factory).parameters.values()
    return sum(each.default is each.empty and each.kind is each.POSITIONAL_OR_KEYWORD for each in parameters) >= 3


def _wrap_handler(handler: Handler, services: TaskServices) -> Strategy:
    """Wrap a Celery-style ``handler`` as a strategy."""

    def strategy(message: TaskMessage, delivery: Delivery) -> None:
        def ack(*_: Any, **options: Any) -> None:
            delivery.ack()

        def reject(logger: Any = None, errors: Any = None, requeue: bool = False, **options: Any) -> None:
            if requeue:
                delivery.requeue()
            else:
                reason = f"the strategy of task {message.task} rejected it"
                refuse = functools.partial(services.settler.refuse, message, delivery, Reject(reason), REJECTED, reason)
                services.dispatcher.run_in_slot(delivery, refuse)

        handler(ReceivedMessage(message, delivery), None, ack, reject, [])

    return strategy
