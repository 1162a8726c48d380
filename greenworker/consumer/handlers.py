"""Strategies: how a task takes its messages, by default or in its own way, in greenworker's form or in Celery's.

One in Celery's form gets the consumer, and returns a handler, which gets a message like kombu's:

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
import inspect
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from greenworker.app.task import Task
from greenworker.broker.delivery import Delivery
from greenworker.consumer.strategy import DefaultStrategy, Strategy, TaskServices, resolve
from greenworker.errors import Reject
from greenworker.protocol.dead_letters import REJECTED
from greenworker.protocol.message import Envelope, TaskMessage, embed

if TYPE_CHECKING:
    from greenworker.consumer.consumer import Consumer

Handler = Callable[..., None]


class ReceivedMessage:
    """A task's message with the parts of a ``kombu.Message`` that are read."""

    def __init__(self, task_message: TaskMessage, delivery: Delivery, envelope: Envelope | None = None) -> None:
        """``envelope``: that of the delivery, if the caller has decoded it anyway. Its body is not kept."""
        self.task_message = task_message
        self.delivery = delivery
        self._properties = None if envelope is None else _properties_of(envelope)

    @property
    def headers(self) -> dict[str, Any]:
        return dict(self.delivery.envelope.headers)

    @property
    def properties(self) -> dict[str, Any]:
        """As kombu has them for AMQP, where the headers are one of them."""
        if self._properties is None:
            self._properties = _properties_of(self.delivery.envelope)
        return self._properties

    @property
    def delivery_info(self) -> Mapping[str, Any]:
        delivery = self.delivery
        return {
            "exchange": delivery.exchange,
            "routing_key": delivery.routing_key,
            "priority": self.task_message.priority,
            "redelivered": delivery.redelivered,
        }

    @property
    def payload(self) -> tuple[Any, Any, Any]:
        """The decoded body, as protocol 2 has it."""
        message = self.task_message
        return list(message.args), message.kwargs, embed(message)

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
        """Whether it is settled, in whatever way."""
        return self.delivery.settled is not None


def _properties_of(envelope: Envelope) -> dict[str, Any]:
    return {
        "content_type": envelope.content_type,
        "content_encoding": envelope.content_encoding,
        "application_headers": envelope.headers,
        **envelope.properties,
    }


def prepare(task: Task, services: TaskServices, consumer: Consumer | None = None) -> Strategy:
    """The strategy of ``task``. Raises AppError if the one it names cannot be found."""
    if not task.Strategy:
        return DefaultStrategy(task, services)
    make = resolve(task.Strategy, task, "Strategy")
    if not _is_celerys(make):
        strategy: Strategy = make(task, services)
        return strategy
    return _with_handler(make(task, task.app, consumer), services)


def default(task: Task, app: Any, consumer: Consumer, **options: Any) -> Handler:
    """The handler for tasks without a strategy of their own. ``options`` are Celery's, and ignored."""
    strategy = DefaultStrategy(task, consumer.parts.services)

    def handle(message: ReceivedMessage, *settling: Any, **more: Any) -> None:
        strategy(message.task_message, message.delivery)

    return handle


def _is_celerys(make: Callable[..., Any]) -> bool:
    """Whether it takes the task, the app and the consumer, and not the task and its services."""
    parameters = inspect.signature(make).parameters.values()
    return sum(each.default is each.empty and each.kind is each.POSITIONAL_OR_KEYWORD for each in parameters) >= 3


def _with_handler(handler: Handler, services: TaskServices) -> Strategy:
    """The strategy that has ``handler`` take each message."""

    def strategy(message: TaskMessage, delivery: Delivery) -> None:
        def ack(*_: Any, **options: Any) -> None:
            delivery.ack()

        def reject(*_: Any, requeue: bool = False, **options: Any) -> None:
            if requeue:
                delivery.requeue()
            else:
                reason = f"the strategy of task {message.task} rejected it"
                refuse = functools.partial(services.settler.refuse, message, delivery, Reject(reason), REJECTED, reason)
                services.dispatcher.in_slot(delivery, refuse)

        handler(ReceivedMessage(message, delivery), None, ack, reject, [])

    return strategy
