"""Declares queues on RabbitMQ, tolerating queues that already exist with different arguments."""

from __future__ import annotations

import copy
import logging
from dataclasses import replace
from typing import Any

from amqp.exceptions import AccessRefused, ChannelError, InternalError, NotFound, PreconditionFailed

from greenworker.broker.delivery import QueueSpec
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

# Since RabbitMQ 4, quorum queues by default drop messages that were delivered too often, and browsing a message counts
# as a delivery. RabbitMQ 3 has no value that means "unlimited".
NO_LIMIT = 1_000_000_000


class MissingQueueError(BrokerError):
    """A queue does not exist on the broker, and the settings forbid declaring it."""


def queue_arguments(queue: QueueSpec) -> dict[str, Any]:
    """Return the ``x-`` arguments for declaring ``queue``.

    Celery's clients declare a classic queue without ``x-queue-type``. If the virtual host has another default type, the
    queue gets that type, and RabbitMQ rejects any declaration that says "classic". So "classic" is stated only for a
    queue that no other client declares, or that has priorities, which other types do not support.
    """
    arguments = dict(queue.arguments)
    if queue.type != "classic" or queue.internal or queue.max_priority is not None:
        arguments["x-queue-type"] = queue.type
    if queue.max_priority is not None:
        arguments["x-max-priority"] = queue.max_priority
    if queue.internal and queue.type == "quorum":
        arguments["x-delivery-limit"] = NO_LIMIT
    return arguments


def declare(connection: Any, queue: QueueSpec) -> bool:
    """Declare ``queue`` with its exchange and binding on an open py-amqp connection.

    Return True if the queue matches its spec. Return False if its type is unknown, because we may not declare it or
    because it exists with different arguments. The latter is logged and the queue is used as it is, since it is not
    ours to delete. Raise MissingQueueError if the queue is missing and may not be declared.
    """
    try:
        with connection.channel() as channel:
            return _declare(connection, channel, queue)
    except NotFound:
        raise MissingQueueError(
            f"queue {queue.name} does not exist on the broker and [queue {queue.name}] declare is off (in a Celery "
            "project: its no_declare is set): create it there first"
        ) from None


def _declare(connection: Any, channel: Any, queue: QueueSpec) -> bool:
    if not queue.declare:
        channel.queue_declare(queue.name, passive=True)
        return False
    if not (queue.durable or queue.exclusive or _exists(channel, queue.name) or _may_be_transient(connection, queue)):
        queue = _durable(queue)
    entity, matches = queue.kombu_queue, True
    try:
        if entity is None:
            channel.queue_declare(
                queue.name, durable=queue.durable, auto_delete=False, arguments=queue_arguments(queue)
            )
        else:
            entity.bind(channel).declare()  # with its exchanges and bindings
    except PreconditionFailed as exc:
        if not _exists(channel, queue.name):  # py-amqp has reopened the channel
            raise  # RabbitMQ rejected one of the arguments
        matches = False
        logger.warning(
            "Queue %s exists with different arguments than %s specifies; using it as is. The broker says: %s",
            queue.name if entity is None else f"{queue.name} or one of its exchanges",
            f"[queue {queue.name}]" if entity is None else "the project",
            exc.reply_text,
        )
    if entity is None and queue.exchange:
        channel.exchange_declare(queue.exchange, queue.exchange_type, durable=True, auto_delete=False)
        channel.queue_bind(queue.name, queue.exchange, queue.routing_key or queue.name)
    return matches


def _exists(channel: Any, queue: str) -> bool:
    try:
        channel.queue_declare(queue, passive=True)
    except NotFound:  # py-amqp has reopened the channel
        return False
    return True


def _may_be_transient(connection: Any, queue: QueueSpec) -> bool:
    """Return whether RabbitMQ allows ``queue`` to be neither durable nor exclusive.

    Version 4.3 does not, and earlier ones may not. A refusal closes the connection, so we try on a separate one.
    """
    other = connection.clone()
    try:
        other.channel().queue_declare(
            queue.name, durable=False, auto_delete=queue.auto_delete, arguments=queue_arguments(queue)
        )
    except ChannelError:
        pass  # its arguments were refused, which the caller will discover itself
    except InternalError as exc:
        logger.warning(
            "Declaring queue %s as durable although its durable option is off: RabbitMQ refuses transient queues: %s",
            queue.name,
            exc.reply_text,
        )
        return False
    finally:
        other.close_nowait()
    return True


def _durable(queue: QueueSpec) -> QueueSpec:
    entity = copy.copy(queue.kombu_queue)
    if entity is not None:
        entity.durable = True
    return replace(queue, durable=True, entity=entity)


def is_classic(connection: Any, queue: QueueSpec) -> bool:
    """Return whether ``queue``, which exists and matches its spec, is a classic queue.

    A queue declared without a type gets the default type of its virtual host. AMQP cannot report that type, but
    RabbitMQ rejects a declaration with a different one.
    """
    if queue.type != "classic":
        return False
    if not queue.durable or queue.auto_delete or queue.private:
        return True  # only classic queues can be like this, so the default type does not apply
    arguments = {**queue_arguments(queue), "x-queue-type": "classic"}
    try:
        with connection.channel() as channel:
            channel.queue_declare(queue.name, durable=True, auto_delete=False, arguments=arguments)
    except PreconditionFailed:
        if not queue.internal:
            logger.info(
                "Queue %s is not a classic queue, because its virtual host has another default type. If it is a quorum "
                "queue, set [queue %s] type = quorum, so that its dead-letter queue becomes one too",
                queue.name,
                queue.name,
            )
        return False
    return True


def check_consumable(connection: Any, queue: str) -> None:
    """Briefly consume ``queue`` to check that the broker allows it. Raise ChannelError if it does not.

    This uses a separate channel, because a refusal closes the channel along with all its consumers. Any message
    delivered is requeued.
    """
    with connection.channel() as channel:
        channel.basic_qos(0, 1, False)
        channel.basic_consume(queue, callback=lambda message: None)


def is_missing(exc: NotFound) -> bool:
    """Return whether the queue does not exist. RabbitMQ answers NOT_FOUND also while the queue's node is down."""
    return "no queue" in str(exc.reply_text).partition("'")[0].lower()


def delete_if_empty(connection: Any, queue: QueueSpec) -> bool:
    """Delete a queue on an open py-amqp connection, unless it has messages. Return whether it is gone.

    Quorum queues do not support ``if_empty`` (RabbitMQ closes the connection that uses it), so their messages are
    counted first. A message that arrives between the count and the deletion is lost, so call this only for queues that
    have not been published to for a long time.
    """
    try:
        with connection.channel() as channel:
            if channel.queue_declare(queue.name, passive=True).message_count:
                return False
            if_empty = is_classic(connection, queue)
            if not if_empty and channel.basic_get(queue.name) is not None:  # without a leader, it may have counted 0
                return False
            channel.queue_delete(queue.name, if_empty=if_empty)
    except (PreconditionFailed, AccessRefused):  # a message has just arrived, or this user may not delete it
        return False
    except NotFound as exc:
        return is_missing(exc)
    return True
