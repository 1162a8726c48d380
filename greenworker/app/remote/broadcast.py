"""Broadcasts a command to all nodes over the broker and collects the replies that arrive in time.

The wire format is kombu's pidbox, which Celery's nodes and clients use. Each call has its own reply queue, deleted when
the call ends, so late replies are lost. ``listening`` consumes such private queues, also for events.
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
from greenworker.broker.listener import NoBroadcastsError, can_broadcast
from greenworker.errors import BrokerError
from greenworker.settings.model import Settings

logger = logging.getLogger(__name__)

SERIALIZER = "json"
MESSAGE_TTL = 300.0  # seconds that a command is kept for a node that is not consuming
QUEUE_EXPIRES = 10.0  # seconds until the broker deletes a dead node's mailbox
NO_BROADCASTS = (
    "this broker cannot broadcast, which remote control and events need. To watch a worker, set its [http] listen"
)

type Reply = dict[str, Any]  # node name -> its reply
type Replies = list[Reply] | None
type Nodes = str | Sequence[str] | None


class BroadcastOptions(TypedDict, total=False):
    """The options that every ``app.control`` method accepts besides its own arguments (see Control.broadcast)."""

    reply: bool
    timeout: float
    limit: int | None
    callback: Callable[[Reply], object] | None
    pattern: str | None
    matcher: str | None


@record
class Broadcast:
    """A command for the nodes in ``destination``, the nodes whose names match ``pattern``, or all nodes.

    ``matcher`` is the pattern's syntax: ``glob`` or ``pcre``.
    """

    command: str
    arguments: Mapping[str, Any] = field(default_factory=dict)
    destination: Sequence[str] | None = None
    pattern: str | None = None
    matcher: str | None = None


def make_mailbox(settings: Settings) -> Any:
    """Return a kombu mailbox with Celery's settings. RabbitMQ refuses to redeclare it with different ones.

    Commands are sent as JSON if ``[broker] accept`` lists it.
    """
    accept = settings.broker.accept
    return Mailbox(  # type: ignore[no-untyped-call]
        settings.cluster.control_exchange,
        type="fanout",
        accept=list(accept),
        serializer=SERIALIZER if SERIALIZER in accept else next(iter(accept), SERIALIZER),
        queue_ttl=MESSAGE_TTL,
        queue_expires=QUEUE_EXPIRES,
        reply_queue_ttl=MESSAGE_TTL,
        reply_queue_expires=QUEUE_EXPIRES,
    )


def node_queue(hostname: str, settings: Settings) -> Any:
    """Return the command queue of the node ``hostname``, declared as Celery's workers do with kombu 5.7.

    Earlier kombu versions did not make it exclusive. RabbitMQ 4.3 refuses queues that are neither exclusive nor
    durable.
    """
    queue = make_mailbox(settings).get_queue(hostname)
    queue.exclusive = True
    return queue


def own_queue(hostname: str, settings: Settings) -> Any:
    """Like ``node_queue``, but with a project's ``control_queue_durable``, the queue outlasts its node."""
    queue = node_queue(hostname, settings)
    if settings.durable_mailbox is None:
        return queue
    return Queue(queue.name, queue.exchange, durable=True, **settings.durable_mailbox)  # type: ignore[no-untyped-call]


def send_command(connection: Any, broadcast: Broadcast, settings: Settings) -> None:
    """Send ``broadcast`` without waiting for replies. Raise BrokerError if the kombu connection is lost."""
    with channel_of(connection) as channel:
        _publish(channel, make_mailbox(settings), broadcast, {}, 0.0)


def ask(
    connection: Any,
    broadcast: Broadcast,
    settings: Settings,
    *,
    timeout: float,
    limit: int | None = None,
) -> Iterator[Reply]:
    """Send ``broadcast`` and yield the replies that arrive within ``timeout`` seconds, each as ``{node: reply}``.

    Stops early once all nodes in its ``destination``, or ``limit`` nodes, have replied. Raises BrokerError if the
    connection is lost.
    """
    missing = set(broadcast.destination or ())
    count = 0
    with asking(connection, broadcast, settings, timeout) as receive:
        deadline = time.monotonic() + timeout
        while (missing or not broadcast.destination) and (limit is None or count < limit):
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                return
            for reply in receive(remaining):
                missing.difference_update(reply)
                count += 1
                yield reply


@contextlib.contextmanager
def asking(
    connection: Any, broadcast: Broadcast, settings: Settings, timeout: float
) -> Iterator[Callable[[float], Iterator[Reply]]]:
    """Like ``ask``, for callers that decide from the replies how much longer to wait.

    Yields a function that waits up to the given seconds for a message and yields the replies received. ``timeout`` is
    how long the nodes have to reply. Raises the same errors as ``ask``.
    """
    mailbox = make_mailbox(settings)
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
    """Merge replies into one mapping. If two nodes share a name, keep the later reply and log a warning."""
    merged: Reply = {}
    for reply in replies:
        for node in reply.keys() & merged.keys():
            logger.warning(
                "Two nodes are named %s, and only the later reply is shown: give each its own name ([worker] name)",
                node,
            )
        merged.update(reply)
    return merged


def _reply_queue(mailbox: Any) -> Any:
    """Return a reply queue with a fresh name.

    kombu's ``get_reply_queue`` reuses one name, and RabbitMQ may not have deleted the previous queue yet.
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
            name: dict(value) if isinstance(value, Mapping) else value  # JSON cannot encode other mappings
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
    logger.warning("Dropping a node's reply: %s", reason)


# --- private queues --------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def channel_of(connection: Any) -> Iterator[Any]:
    """Open a channel for the block. Raise BrokerError if the connection or channel is lost, or cannot broadcast.

    If the block raises, the connection is dropped without the closing handshake: an interrupt or time limit may have
    struck in the middle of a reply, and waiting for the next one could hang forever.
    """
    try:
        channel = connection.channel()
        if not can_broadcast(channel):
            raise NoBroadcastsError(NO_BROADCASTS)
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
    """Consume ``queue`` within the block, and yield the channel. Raises the same errors as ``channel_of``.

    ``drain`` calls ``on_body`` with each message's body, or ``on_unreadable`` with the error if it cannot be decoded.
    ``queue`` must be exclusive: RabbitMQ deletes it with its connection, and this function deletes it on other brokers.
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
            with contextlib.suppress(*_errors(connection)):  # re-raise the original exception
                channel.after_reply_message_received(queue.name)
            raise
        channel.after_reply_message_received(queue.name)


def drain(connection: Any, timeout: float) -> None:
    """Wait up to ``timeout`` seconds for a message, and return after the first."""
    with contextlib.suppress(TimeoutError):  # no message is not an error
        connection.drain_events(timeout=timeout)


def _errors(connection: Any) -> tuple[type[Exception], ...]:
    return (OSError, *connection.connection_errors, *connection.channel_errors)
