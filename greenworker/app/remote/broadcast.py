"""Sends a command to all nodes over the broker, and collects the replies that come in time.

The wire format is kombu's pidbox, which Celery's nodes and clients use. Each call has its own reply queue, which is
deleted at the end of the call: later replies are lost. ``listening`` reads such private queues, for events, too.
"""

from __future__ import annotations

import contextlib
import logging
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import field
from typing import Any, TypedDict

from kombu.entity import Queue
from kombu.messaging import Consumer, Producer
from kombu.pidbox import Mailbox

from greenworker.base.records import record
from greenworker.errors import BrokerError
from greenworker.protocol.pidbox import NAMESPACE

logger = logging.getLogger(__name__)

SERIALIZER = "json"
MESSAGE_TTL = 300.0  # seconds that a command is kept for a node that does not read
QUEUE_EXPIRES = 10.0  # seconds until the broker deletes the mailbox of a node that is gone

Reply = dict[str, Any]  # the node's name -> its answer
Replies = list[Reply] | None
Nodes = str | Sequence[str] | None


class BroadcastOptions(TypedDict, total=False):
    """What every method of ``app.control`` takes besides its own arguments: see Control.broadcast."""

    reply: bool
    timeout: float
    limit: int | None
    callback: Callable[[Reply], object] | None
    pattern: str | None
    matcher: str | None


@record
class Broadcast:
    """A command for the nodes in ``destination``, for those whose names match ``pattern``, or for all.

    ``matcher`` says how the pattern is written: ``glob`` or ``pcre``.
    """

    command: str
    arguments: Mapping[str, Any] = field(default_factory=dict)
    destination: Sequence[str] | None = None
    pattern: str | None = None
    matcher: str | None = None


def make_mailbox(accept: Sequence[str] = (SERIALIZER,)) -> Any:
    """A kombu mailbox with Celery's settings: RabbitMQ would refuse to declare its queues and exchanges with others."""
    return Mailbox(  # type: ignore[no-untyped-call]
        NAMESPACE,
        type="fanout",
        accept=list(accept),
        serializer=SERIALIZER,
        queue_ttl=MESSAGE_TTL,
        queue_expires=QUEUE_EXPIRES,
        reply_queue_ttl=MESSAGE_TTL,
        reply_queue_expires=QUEUE_EXPIRES,
    )


def node_queue(hostname: str) -> Any:
    """The queue for commands to the node ``hostname``, declared as Celery's workers with kombu 5.7 declare theirs.

    Before, kombu did not make it exclusive. RabbitMQ 4.3 refuses such queues, which would not outlive a restart.
    """
    queue = make_mailbox().get_queue(hostname)
    queue.exclusive = True
    return queue


def tell(connection: Any, broadcast: Broadcast) -> None:
    """Send ``broadcast`` over a kombu connection without waiting for replies. Raises BrokerError if that is lost."""
    with channel_of(connection) as channel:
        _publish(channel, make_mailbox(), broadcast, {}, 0.0)


def ask(
    connection: Any,
    broadcast: Broadcast,
    *,
    timeout: float,
    limit: int | None = None,
    accept: Sequence[str] = (SERIALIZER,),
) -> Iterator[Reply]:
    """Send ``broadcast``, and yield the replies that come within ``timeout`` seconds, each as ``{node: answer}``.

    Ends earlier when all nodes of its ``destination``, or ``limit`` nodes, have answered. Raises BrokerError if the
    connection is lost.
    """
    missing = set(broadcast.destination or ())
    count = 0
    with asking(connection, broadcast, timeout, accept) as receive:
        deadline = time.monotonic() + timeout
        while (missing or not broadcast.destination) and (limit is None or count < limit):
            left = deadline - time.monotonic()
            if left <= 0:
                return
            for reply in receive(left):
                missing.difference_update(reply)
                count += 1
                yield reply


@contextlib.contextmanager
def asking(
    connection: Any, broadcast: Broadcast, timeout: float, accept: Sequence[str] = (SERIALIZER,)
) -> Iterator[Callable[[float], Iterator[Reply]]]:
    """Send ``broadcast``, for whoever decides from the answers how long to wait for more: otherwise, use ``ask``.

    Yields a function that waits for so many seconds, or until something comes, and gives the replies that are there.
    ``timeout``: for how long the nodes may answer. Raises as ``ask``.
    """
    mailbox = make_mailbox(accept)
    queue = _reply_queue(mailbox)
    received: deque[Any] = deque()

    def receive(seconds: float) -> Iterator[Reply]:
        drain(connection, seconds)
        while received:
            reply = received.popleft()
            if isinstance(reply, dict):
                yield reply
            else:
                _drop(f"expected an object, got {reply!r:.100}")

    with listening(connection, queue, received.append, mailbox.accept, _drop) as channel:
        reply_to = {"exchange": mailbox.reply_exchange.name, "routing_key": queue.routing_key}
        _publish(channel, mailbox, broadcast, {"reply_to": reply_to, "ticket": queue.routing_key}, timeout)
        yield receive


def by_node(replies: Sequence[Reply]) -> Reply:
    """All replies in one mapping. If two nodes have the same name, the later answer is kept, and a warning logged."""
    merged: Reply = {}
    for reply in replies:
        for node in reply.keys() & merged.keys():
            logger.warning(
                "Two nodes are called %s, and only the later answer is shown: give each its own name ([worker] name)",
                node,
            )
        merged.update(reply)
    return merged


def _reply_queue(mailbox: Any) -> Any:
    """A reply queue with a new name. kombu's ``get_reply_queue`` would use one name for successive calls, and RabbitMQ
    may not have deleted the last queue yet.
    """
    key = str(uuid.uuid4())
    return Queue(  # type: ignore[no-untyped-call]
        f"{key}.{mailbox.reply_exchange.name}",
        exchange=mailbox.reply_exchange,
        routing_key=key,
        durable=False,
        exclusive=True,
        auto_delete=True,
        expires=mailbox.reply_queue_expires,
        message_ttl=mailbox.reply_queue_ttl,
    )


def _publish(channel: Any, mailbox: Any, broadcast: Broadcast, reply: Mapping[str, Any], timeout: float) -> None:
    message = {
        "method": broadcast.command,
        "arguments": {
            name: dict(value) if isinstance(value, Mapping) else value  # JSON takes no other mappings
            for name, value in broadcast.arguments.items()
        },
        "destination": None if broadcast.destination is None else list(broadcast.destination),
        "pattern": broadcast.pattern,
        "matcher": broadcast.matcher,
        **reply,
    }
    Producer(channel, auto_declare=False).publish(  # type: ignore[no-untyped-call]
        message,
        exchange=mailbox.exchange.name,
        declare=[mailbox.exchange],
        headers={"clock": mailbox.clock.forward(), "expires": time.time() + timeout if timeout else 0},
        serializer=mailbox.serializer,
    )


def _drop(reason: object) -> None:
    logger.warning("A node's answer is dropped: %s", reason)


# --- private queues --------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def channel_of(connection: Any) -> Iterator[Any]:
    """A channel for the length of the block. Raises BrokerError when the connection is lost or the broker closes it.

    If the block raises anything, the connection is dropped without the closing handshake: an interrupt or a time limit
    may have come in the middle of a reply, so that waiting for the next one could take for ever.
    """
    try:
        channel = connection.channel()
        yield channel
        channel.close()
    except _errors(connection) as exc:
        connection.collect()
        if isinstance(exc, BrokerError):
            raise
        raise BrokerError(f"the connection to the broker was lost: {type(exc).__name__}: {exc}") from exc
    except BaseException:
        connection.collect()
        raise


@contextlib.contextmanager
def listening(
    connection: Any,
    queue: Any,
    on_body: Callable[[Any], object],
    accept: Sequence[str],
    on_unreadable: Callable[[Exception], object],
) -> Iterator[Any]:
    """Consume ``queue`` for the length of the block; yields the channel. Raises as ``channel_of``.

    ``drain`` calls ``on_body`` with the content of each message, or ``on_unreadable`` with the error if it cannot be
    decoded. ``queue`` must be exclusive: RabbitMQ deletes it with its connection, and for other brokers this does.
    """
    with channel_of(connection) as channel:
        consumer: Any = Consumer(  # type: ignore[no-untyped-call]
            channel,
            [queue],
            callbacks=[lambda body, message: on_body(body)],
            accept=list(accept),
            no_ack=True,
            on_decode_error=lambda message, error: on_unreadable(error),
        )
        try:
            consumer.consume()
            yield channel
            consumer.cancel()
        except BaseException:
            with contextlib.suppress(*_errors(connection)):  # the first exception is the one to raise
                channel.after_reply_message_received(queue.name)
            raise
        channel.after_reply_message_received(queue.name)


def drain(connection: Any, timeout: float) -> None:
    """Receive messages for up to ``timeout`` seconds; returns after the first."""
    with contextlib.suppress(TimeoutError):  # nothing came, and the caller goes on
        connection.drain_events(timeout=timeout)


def _errors(connection: Any) -> tuple[type[Exception], ...]:
    return (OSError, *connection.connection_errors, *connection.channel_errors)
