"""Delayed delivery on RabbitMQ: the queues that hold messages until they are due, and the routes out of them.

These are the exchanges and queues of Celery's native delayed delivery. There are 28 levels, each with a topic exchange
and a queue. A message expires from that queue after 2**level seconds and moves to the next lower level. The first 28
words of the routing key are the delay in binary, so a message waits only in the queues whose TTLs add up to its delay.
The topology is declared on first use. Celery's clients share it, so it must equal what kombu declares
(``kombu.transport.native_delayed_delivery``).

Two routes lead from the last exchange to the destination queue:

* A binding of the queue, which Celery's clients rely on. It is deleted with the
  queue, and a Celery client that recreates the queue does not restore it. It also matches too much: the binding of
  ``high`` matches messages for ``mail.high``.
* The queue's relay, which has neither problem. This is an internal queue whose messages expire immediately and are
  dead-lettered to the destination by name. If the destination is missing, RabbitMQ keeps them and retries every three
  minutes. Their routing keys end in a word that no binding of the first kind matches, so no message takes both routes.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
import zlib
from typing import Any

from amqp.exceptions import ChannelError, NotFound, PreconditionFailed

from greenworker.broker.amqp.codec import MAX_NAME_BYTES
from greenworker.broker.amqp.policies import replaces_routing_keys
from greenworker.broker.delivery import QueueSpec

logger = logging.getLogger(__name__)

CELERY_DELAYED_DELIVERY_EXCHANGE = "celery_delayed_delivery"  # follows the lowest level
MAX_LEVEL = 27
ROUTE_TTL = 10.0  # seconds after which a queue's route is declared again before its next use
POLICY_TTL = 600.0  # seconds after which the policies are checked again
MAX_DELAY = 2 ** (MAX_LEVEL + 1) - 1  # seconds, about 8.5 years
MAX_SUFFIX_BYTES = MAX_NAME_BYTES - len("0.") * (MAX_LEVEL + 1)  # routing key bytes left after the delay

# Possible types of delay queues and relays, Celery's default first. If they already exist with the other type, the
# broker rejects the first declaration and accepts the second.
_QUEUE_TYPES = ("quorum", "classic")


def level_name(level: int) -> str:
    """Return the name of the exchange and the queue that delay messages by 2**level seconds."""
    return f"celery_delayed_{level}"


def relay_of(queue: str) -> str:
    """Return the name of a queue's relay. It starts with the queue's name, because permissions are name patterns."""
    return f"{queue}.greenworker-due"


def copies_of(queue: str) -> str:
    """Return the name of the queue with the copies of a queue's parked messages: see parked_copies.py."""
    name = f"{queue}.greenworker.scheduled"
    if len(f"{name}.lock".encode()) > MAX_NAME_BYTES:
        return f"{zlib.crc32(queue.encode()):08x}.greenworker.scheduled"
    return name


def relay_suffix(queue: str) -> str:
    """Return the suffix of routing keys for a queue's relay: the relay's name, escaped to form a single word."""
    return relay_of(queue).replace("%", "%25").replace(".", "%2E")


def routing_suffix(routing_key: str) -> str:
    """Return the part of a delayed message's routing key that follows the delay."""
    return routing_key.split(".", MAX_LEVEL + 1)[-1]


class DelayTopology:
    """The delay exchanges and queues, and the routes out of them. Caches what was declared on one connection.

    Any client may delete a queue or a relay. So whoever creates a queue also binds it (``restore``), and cached routes
    expire quickly.
    """

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._declared = False
        self._policies_checked_at = -math.inf  # monotonic
        self._routed_at: dict[str, float] = {}  # queue name -> when its route was declared (monotonic)
        self._suffixes: dict[str, str] = {}  # queue name -> routing key suffix for that route

    def has_fresh_route(self, queue: str) -> bool:
        """Return whether the route to ``queue`` was declared recently enough to assume that it still exists."""
        return time.monotonic() - self._routed_at.get(queue, -math.inf) < ROUTE_TTL

    def route(self, delay: float, queue: str, *, temporary: bool = False) -> tuple[str, str]:
        """Return the exchange and routing key that reach ``queue`` after ``delay`` seconds, rounded down.

        A ``temporary`` queue gets no relay, because that would never be deleted. Raise NotFound if the queue does not
        exist and has never been seen, and PreconditionFailed if a policy would lose the message.
        """
        if not self.has_fresh_route(queue):
            self._check_policies()
            try:
                self.bind(QueueSpec(queue))
            except NotFound:  # deleted since, but it may be recreated in time
                if queue not in self._suffixes:
                    raise
            self._suffixes[queue] = relay_suffix(queue) if not temporary and self._make_relay(queue) else queue
            self._routed_at[queue] = time.monotonic()
        seconds = min(int(delay), MAX_DELAY)
        bits = format(seconds, f"0{MAX_LEVEL + 1}b")
        return level_name(seconds.bit_length() - 1), ".".join([*bits, self._suffixes[queue]])

    def _check_policies(self) -> None:
        if time.monotonic() - self._policies_checked_at < POLICY_TTL:
            return
        if replaces_routing_keys(self._connection):
            raise PreconditionFailed(
                "a policy sets dead-letter-routing-key for the queues celery_delayed_*, which would lose a delayed "
                "task: exclude those queues from the policy's pattern"
            )
        self._policies_checked_at = time.monotonic()

    def invalidate_routes(self) -> None:
        """Declare every route again before its next use, because queues were deleted."""
        self._routed_at.clear()

    def exists(self) -> bool:
        """Return whether the delay exchanges exist."""
        try:
            with self._connection.channel() as channel:
                channel.exchange_declare(CELERY_DELAYED_DELIVERY_EXCHANGE, "topic", passive=True, auto_delete=False)
        except NotFound:
            return False
        self._declared = True
        return True

    def restore(self, queue: str) -> None:
        """Bind a queue that may have just been recreated, so that it gets the messages sent to its predecessor."""
        with contextlib.suppress(ChannelError):  # a client without permission to bind can still publish
            if self._declared or self.exists():
                self.bind(QueueSpec(queue))

    def bind(self, queue: QueueSpec) -> None:
        """Bind ``queue``, which must exist, so that delayed messages reach it without its relay.

        This covers messages sent to the queue's name, and messages sent to its exchange, which is what Celery's clients
        do unless the exchange is direct.
        """
        if not self._declared:
            self.declare_levels()
            self._declared = True
        with self._connection.channel() as channel:
            channel.queue_bind(queue.name, CELERY_DELAYED_DELIVERY_EXCHANGE, f"#.{queue.name}")
            # Through a broadcast exchange, every delayed message would reach all workers.
            for binding in () if queue.private else queue.bindings:
                if binding.exchange_type != "direct":
                    key = f"#.{binding.routing_key.removeprefix('#.')}"
                    channel.exchange_bind(binding.exchange, CELERY_DELAYED_DELIVERY_EXCHANGE, key)
                    channel.queue_bind(queue.name, binding.exchange, key)  # the keys still start with the delay

    def _make_relay(self, queue: str) -> bool:
        """Declare and bind the relay of ``queue``. Return False, and log it once, if that is impossible."""
        try:
            if len(relay_suffix(queue).encode()) <= MAX_SUFFIX_BYTES:
                self._declare_relay(queue)
                return True
            reason = "its name would be too long"
        except ChannelError as exc:
            reason = f"RabbitMQ refused it: {exc.reply_text}"
        if self._suffixes.get(queue) != queue:
            logger.warning(
                "Tasks waiting for their ETA will be lost if queue %s is deleted and then recreated only by Celery's "
                "clients. Queue %s would prevent that, but %s",
                queue,
                relay_of(queue),
                reason,
            )
        return False

    def _declare_relay(self, queue: str) -> None:
        relay = relay_of(queue)
        for queue_type in _QUEUE_TYPES:
            arguments = {
                "x-queue-type": queue_type,
                "x-message-ttl": 0,
                "x-dead-letter-exchange": "",
                "x-dead-letter-routing-key": queue,
            }
            if queue_type == "quorum":
                arguments |= {"x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish"}
            try:
                with self._connection.channel() as channel:
                    channel.queue_declare(relay, durable=True, auto_delete=False, arguments=arguments)
                    channel.queue_bind(relay, CELERY_DELAYED_DELIVERY_EXCHANGE, f"#.{relay_suffix(queue)}")
                return
            except PreconditionFailed:
                if queue_type == _QUEUE_TYPES[-1]:
                    raise

    def declare_levels(self) -> None:
        """Declare the delay exchanges and queues. Raise ChannelError if the broker refuses."""
        for queue_type in _QUEUE_TYPES:
            try:
                with self._connection.channel() as channel:
                    _declare_levels(channel, queue_type)
                return
            except PreconditionFailed:
                if queue_type == _QUEUE_TYPES[-1]:
                    raise


def _declare_levels(channel: Any, queue_type: str) -> None:
    """Declare the levels. A 1 in a level's word of the routing key leads into its queue, and a 0 leads past it.

    The final exchange is declared last, because ``DelayTopology.exists`` takes it as proof of the rest.
    """
    channel.exchange_declare(level_name(MAX_LEVEL), "topic", durable=True, auto_delete=False)
    for level in range(MAX_LEVEL, -1, -1):
        name = level_name(level)
        lower = level_name(level - 1) if level else CELERY_DELAYED_DELIVERY_EXCHANGE
        higher_words = "*." * (MAX_LEVEL - level)
        arguments = {
            "x-queue-type": queue_type,
            "x-message-ttl": 2**level * 1000,
            "x-dead-letter-exchange": lower,
            "x-overflow": "reject-publish",
        }
        if queue_type == "quorum":
            arguments["x-dead-letter-strategy"] = "at-least-once"
        channel.queue_declare(name, durable=True, auto_delete=False, arguments=arguments)
        channel.queue_bind(name, name, f"{higher_words}1.#")
        channel.exchange_declare(lower, "topic", durable=True, auto_delete=False)
        channel.exchange_bind(lower, name, f"{higher_words}0.#")
