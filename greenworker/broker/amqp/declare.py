"""Declares queues on RabbitMQ, and accepts those that exist with other arguments."""

from __future__ import annotations

import copy
import logging
from dataclasses import replace
from typing import Any

from amqp.exceptions import ChannelError, InternalError, NotFound, PreconditionFailed

from greenworker.broker.delivery import QueueSpec
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

# Quorum queues drop messages that were delivered too often, by default since RabbitMQ 4. To look at a message is to
# have it delivered. In RabbitMQ 3 no value means "no limit".
NO_LIMIT = 1_000_000_000


class MissingQueueError(BrokerError):
    """A queue is not on the broker, and the settings say that we must not declare it."""


def queue_arguments(queue: QueueSpec) -> dict[str, Any]:
    """The ``x-`` arguments of a declaration.

    Celery's clients declare a classic queue without ``x-queue-type``. In a virtual host whose default is another type,
    it becomes one of that type, and RabbitMQ refuses whoever says "classic". So the type is only given for a queue that
    nobody else declares, or that has priorities, which other types have not.
    """
    arguments = dict(queue.arguments)
    if queue.type != "classic" or queue.own or queue.max_priority is not None:
        arguments["x-queue-type"] = queue.type
    if queue.max_priority is not None:
        arguments["x-max-priority"] = queue.max_priority
    if queue.own and queue.type == "quorum":
        arguments["x-delivery-limit"] = NO_LIMIT
    return arguments


def declare(connection: Any, queue: QueueSpec) -> bool:
    """Declare ``queue`` with its exchange and binding on an open py-amqp connection.

    Returns True if the queue is as described. Returns False if it may be of any type: because we must not declare it,
    or because it exists with other arguments. The latter is logged, and the queue is used as it is, since it is not for
    us to delete. Raises MissingQueueError if it is missing and must not be declared.
    """
    channel = connection.channel()
    try:
        if not queue.declare:
            channel.queue_declare(queue.name, passive=True)
            return False
        if not (
            queue.durable or queue.exclusive or _exists(channel, queue.name) or _may_be_transient(connection, queue)
        ):
            queue = _durable(queue)
        if queue.declared_as is not None:
            return _declare_entity(channel, queue.declared_as)
        as_described = _declare_queue(channel, queue)
        if queue.exchange:
            channel.exchange_declare(queue.exchange, queue.exchange_type, durable=True, auto_delete=False)
            channel.queue_bind(queue.name, queue.exchange, queue.routing_key or queue.name)
    except NotFound:
        raise MissingQueueError(
            f"queue {queue.name} is not on the broker and [queue {queue.name}] declare is off (in a Celery project: "
            "its no_declare is set): create it there first"
        ) from None
    finally:
        if channel.is_open:
            channel.close()
    return as_described


def _exists(channel: Any, queue: str) -> bool:
    try:
        channel.queue_declare(queue, passive=True)
    except NotFound:  # py-amqp has opened the channel again
        return False
    return True


def _may_be_transient(connection: Any, queue: QueueSpec) -> bool:
    """Whether RabbitMQ lets ``queue`` be neither durable nor exclusive. Version 4.3 does not, nor may earlier ones.

    It ends the connection of whoever tries, hence another one.
    """
    other = connection.twin()
    try:
        other.channel().queue_declare(
            queue.name, durable=False, auto_delete=queue.auto_delete, arguments=queue_arguments(queue)
        )
    except ChannelError:
        pass  # it has arguments that are refused, which the caller will find out
    except InternalError as exc:
        logger.warning(
            "Queue %s is durable now, although its durable is off, since RabbitMQ refuses such queues: %s",
            queue.name,
            exc.reply_text,
        )
        return False
    finally:
        other.leave()
    return True


def _durable(queue: QueueSpec) -> QueueSpec:
    entity = copy.copy(queue.declared_as)
    if entity is not None:
        entity.durable = True
    return replace(queue, durable=True, entity=entity)


def is_classic(connection: Any, queue: QueueSpec) -> bool:
    """Whether ``queue``, which exists as described, is a classic one.

    A queue that was declared without a type has the default one of its virtual host. AMQP tells nobody which that is,
    but RabbitMQ refuses a declaration with another type.
    """
    if queue.type != "classic":
        return False
    if not queue.durable or queue.auto_delete or queue.private:
        return True  # no other type has such queues, so the default does not count for them
    channel = connection.channel()
    arguments = {**queue_arguments(queue), "x-queue-type": "classic"}
    try:
        channel.queue_declare(queue.name, durable=True, auto_delete=False, arguments=arguments)
    except PreconditionFailed:
        if not queue.own:
            logger.info(
                "Queue %s is no classic queue, since its virtual host has another default. If it is a quorum queue, "
                "say so by [queue %s] type = quorum: then that of its dead letters becomes one, too",
                queue.name,
                queue.name,
            )
        return False
    finally:
        if channel.is_open:  # also after an error, since py-amqp opens the channel again
            channel.close()
    return True


def try_to_consume(connection: Any, queue: str) -> None:
    """Consume ``queue`` for a moment, to find out whether the broker allows it. Raises ChannelError if it does not.

    This has a channel of its own, because a refusal closes the channel and would end its other consumers. A message
    that is delivered goes back to the queue.
    """
    channel = connection.channel()
    try:
        channel.basic_qos(0, 1, False)
        channel.basic_consume(queue, callback=_leave_unacked)
    finally:
        if channel.is_open:
            channel.close()


def _leave_unacked(message: Any) -> None:
    """Do nothing: when the channel is closed, the message goes back."""


def delete_if_empty(connection: Any, queue: QueueSpec) -> None:
    """Delete a queue on an open py-amqp connection, unless it has messages.

    For quorum queues there is no ``if_empty`` (RabbitMQ closes the connection on which it is used), so their messages
    are counted first. A message that arrives between the count and the deletion is lost: call this only for queues to
    which nobody has published for long.
    """
    if_empty = is_classic(connection, queue)
    channel = connection.channel()
    try:
        if if_empty:
            channel.queue_delete(queue.name, if_empty=True)
        elif not channel.queue_declare(queue.name, passive=True).message_count:
            channel.queue_delete(queue.name)
    except (PreconditionFailed, NotFound):
        pass  # it has messages, or was deleted already
    finally:
        if channel.is_open:
            channel.close()


def _declare_entity(channel: Any, queue: Any) -> bool:
    """Declare a kombu Queue with its exchanges and bindings; returns as ``declare``."""
    try:
        queue.bind(channel).declare()
    except PreconditionFailed as exc:
        _check_existence(channel, queue.name, exc)
        logger.warning(
            "Queue %s, or an exchange of it, exists with other arguments than the project says; used as it is. "
            "The broker says: %s",
            queue.name,
            exc.reply_text,
        )
        return False
    return True


def _check_existence(channel: Any, queue: str, refusal: ChannelError) -> None:
    """Raise ``refusal`` of a declaration unless the queue exists. If not, RabbitMQ does not know one of its arguments.

    py-amqp has opened the channel again after the refusal.
    """
    if not _exists(channel, queue):
        raise refusal


def _declare_queue(channel: Any, queue: QueueSpec) -> bool:
    try:
        channel.queue_declare(queue.name, durable=queue.durable, auto_delete=False, arguments=queue_arguments(queue))
    except PreconditionFailed as exc:
        _check_existence(channel, queue.name, exc)
        logger.warning(
            "Queue %s exists with other arguments than [queue %s] says; used as it is. The broker says: %s",
            queue.name,
            queue.name,
            exc.reply_text,
        )
        return False
    return True
