"""Asks RabbitMQ about its alarms and queues, over AMQP alone: the management plugin may be off or out of reach."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from amqp import Message, spec
from amqp.exceptions import AccessRefused, AMQPError, NotFound, ResourceLocked

from greenworker.broker.amqp.delays import MAX_LEVEL, level_name
from greenworker.broker.amqp.kombu import open_amqp
from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.health import DISK, MEMORY, BrokerCounts, QueueCounts, ServerHealth
from greenworker.errors import BrokerError

NOWHERE = "greenworker.no-such-queue"
# RabbitMQ does not read from a blocked connection. It notices that we have left only when it sends a heartbeat.
HEARTBEAT = 10.0


def read_health(urls: Sequence[str], connecting: ConnectionOptions) -> ServerHealth:
    """See Driver.health."""
    with connected(urls, connecting) as connection:
        server, alarms = connection.server_properties, _alarms(connection)
        return ServerHealth(server.get("product", "AMQP"), server.get("version"), alarms, blocked=bool(alarms))


def _alarms(connection: Any) -> list[str] | None:
    """Publish a message that no queue receives, because RabbitMQ tells only publishers about alarms."""
    reasons: list[str] = []
    confirmed: list[bool] = []
    dispatch = connection.dispatch_method

    def note_reason(method: tuple[int, int], payload: bytes, content: Any) -> None:
        if method == spec.Connection.Blocked:  # py-amqp's on_blocked is not told the reason
            reasons.append(bytes(payload[5:]).decode(errors="replace"))
        dispatch(method, payload, content)

    connection.dispatch_method = note_reason
    channel = connection.channel()
    channel.events["basic_ack"].add(lambda *_: confirmed.append(True))
    channel.confirm_select()
    channel.basic_publish(Message(b"?"), routing_key=NOWHERE)
    deadline = time.monotonic() + connection.reply_timeout
    try:
        while not (confirmed or reasons):
            connection.drain_events(timeout=max(0.0, deadline - time.monotonic()))
    except AccessRefused:
        return None  # this user may not publish
    return [alarm for alarm in (MEMORY, DISK) if alarm in " ".join(reasons)] or reasons


def count_queues(urls: Sequence[str], connecting: ConnectionOptions, queues: Sequence[str]) -> BrokerCounts:
    """See Driver.count_queues. All queues share the delay queues, so their messages are counted only in total."""
    with connected(urls, connecting) as connection:
        channel = connection.channel()
        delayed = 0
        for level in range(MAX_LEVEL + 1):
            depth, _ = _count(channel, level_name(level))
            if depth is None:
                break  # they are declared together, and RabbitMQ logs an error for each missing queue
            delayed += depth
        counts = {name: QueueCounts(*_count(channel, name), delayed=None if delayed else 0) for name in queues}
        return BrokerCounts(counts, delayed)


def _count(channel: Any, queue: str) -> tuple[int | None, int | None]:
    """Return the numbers of ready messages and of consumers."""
    try:
        found = channel.queue_declare(queue, passive=True)
    except NotFound:  # py-amqp has reopened the channel
        return None, 0
    except (ResourceLocked, AccessRefused):  # exclusive to another connection, or not for this user
        return None, None
    return found.message_count, found.consumer_count


@contextlib.contextmanager
def connected(urls: Sequence[str], connecting: ConnectionOptions) -> Iterator[Any]:
    """Yield a py-amqp connection for a few questions. Raise BrokerError if it fails."""
    connection = open_first(urls, replace(connecting, heartbeat=HEARTBEAT), math.inf, open_amqp).connection
    try:
        yield connection
        connection.close_gracefully()
    except (OSError, AMQPError) as exc:
        raise BrokerError(f"RabbitMQ did not answer: {type(exc).__name__}: {exc}") from exc
    finally:
        connection.close_nowait()
