"""Finds out whether a policy would make the delay queues lose their messages.

AMQP does not tell which policies apply. So a message is dead-lettered from a queue with a name like theirs.
"""

from __future__ import annotations

import logging
import time
from typing import Any
from uuid import uuid4

from amqp import Message
from amqp.exceptions import ChannelError

logger = logging.getLogger(__name__)

PROBE_TIMEOUT = 1.0  # seconds, like the next; it usually takes a few milliseconds
POLL_INTERVAL = 0.005
EXPIRES_MS = 60_000  # in case the connection is lost meanwhile


def replaces_routing_keys(connection: Any) -> bool:
    """Return whether a policy's ``dead-letter-routing-key`` replaces the key that leads a delayed message on.

    The delay queues are quorum queues. But one of those is slow to create, so a classic queue is tried first.
    """
    try:
        return all(_probe(connection, queue_type) for queue_type in ("classic", "quorum"))
    except ChannelError as exc:  # this user may not find out
        logger.debug("Cannot check the policies of the delay queues: %s", exc)
        return False


def _probe(connection: Any, queue_type: str) -> bool:
    name = f"celery_delayed_probe.{uuid4().hex}"  # of the queue, and of the exchange that gets its dead letters
    receiver = f"{name}.receiver"
    arguments = {
        "x-queue-type": queue_type,
        "x-message-ttl": 0,
        "x-dead-letter-exchange": name,
        "x-expires": EXPIRES_MS,
    }
    with connection.channel() as channel:
        channel.queue_declare(receiver, exclusive=True, arguments={"x-queue-type": "classic"})
        channel.exchange_declare(name, "fanout", auto_delete=True)  # it is deleted with the receiver
        channel.queue_bind(receiver, name)
        channel.queue_declare(name, durable=True, auto_delete=False, arguments=arguments)
        channel.basic_publish(Message(b""), routing_key=name)
        deadline = time.monotonic() + PROBE_TIMEOUT
        while (message := channel.basic_get(receiver, no_ack=True)) is None and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL)
        channel.queue_delete(name)
        channel.queue_delete(receiver)
    return message is not None and message.delivery_info["routing_key"] != name
