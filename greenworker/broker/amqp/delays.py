"""What holds messages back on RabbitMQ until they are due, and their way from there to their queue.

These are the exchanges and queues of Celery's native delayed delivery. There are 28 levels, each with a topic exchange
and a queue. A message expires in that queue after 2**level seconds, and goes on to the next lower level. The first 28
words of the routing key are the delay in binary, so that a message waits only in the queues whose times add up to its
delay. All this is declared when it is first needed, by kombu's own code (``kombu.transport.native_delayed_delivery``),
so that Celery's clients can use it, too.

From the last exchange there are two ways on:

* A binding of the queue, which Celery's clients and earlier versions of greenworker count on. It is deleted with the
  queue, and a client of Celery that makes the queue again does not bind it. It also takes too much: that of ``high``
  matches the messages for ``mail.high``.
* The queue's relay, which has neither fault: a queue of ours, whose messages expire at once and go to the queue by its
  name. If that is missing, RabbitMQ keeps them, and tries again every three minutes. Their routing keys end in a word
  that no binding of the first kind matches, so that none comes both ways.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from typing import Any

from amqp.exceptions import ChannelError, NotFound, PreconditionFailed
from kombu.transport.native_delayed_delivery import (
    CELERY_DELAYED_DELIVERY_EXCHANGE,
    MAX_LEVEL,
    calculate_routing_key,
    declare_native_delayed_delivery_exchanges_and_queues,
    level_name,
)

from greenworker.broker.amqp.codec import LONGEST_NAME
from greenworker.broker.delivery import QueueSpec

logger = logging.getLogger(__name__)

TRUSTED_FOR = 10.0  # seconds after which the way to a queue is made once more before a delayed message takes it
LONGEST_DELAY = 2 ** (MAX_LEVEL + 1) - 1  # seconds, about 8.5 years
LONGEST_ENDING = LONGEST_NAME - len("0.") * (MAX_LEVEL + 1)  # bytes of a routing key that the delay leaves

# The types that delay queues and relays may have; Celery's default first. If they exist as the other type, the broker
# refuses the first declaration, and the second one finds them.
_KINDS = ("quorum", "classic")


def relay_of(queue: str) -> str:
    """The name of a queue's relay. It begins like that of the queue, since rights are given by patterns of names."""
    return f"{queue}.greenworker-due"


def relay_word(queue: str) -> str:
    """What the routing keys of messages for that relay end in: its name, as one word."""
    return relay_of(queue).replace("%", "%25").replace(".", "%2E")


def ending_of(routing_key: str) -> str:
    """What follows the delay in the routing key of a message that is held back."""
    return routing_key.split(".", MAX_LEVEL + 1)[-1]


class DelayTopology:
    """The delay exchanges and queues, and the ways on. Remembers what was declared and bound over one connection.

    Anybody may delete a queue or a relay. So whoever makes a queue binds it (``restore``), and nobody relies for long
    on a way.
    """

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._declared = False
        self._made_at: dict[str, float] = {}  # queue name -> when the way there was made (monotonic)
        self._endings: dict[str, str] = {}  # queue name -> the ending of routing keys that take that way

    def trusts(self, queue: str) -> bool:
        """Whether the way to ``queue`` was made so lately that it will still be there."""
        return time.monotonic() - self._made_at.get(queue, -math.inf) < TRUSTED_FOR

    def route(self, delay: float, queue: str, *, temporary: bool = False) -> tuple[str, str]:
        """The exchange and routing key that bring a message to ``queue`` after ``delay`` whole seconds (rounded down).

        A ``temporary`` queue gets no relay, which would stay for ever. Raises NotFound if the queue is not there, and
        was never seen.
        """
        if not self.trusts(queue):
            try:
                self.bind(QueueSpec(queue))
            except NotFound:  # it was deleted meanwhile, and may be there again in time
                if queue not in self._endings:
                    raise
            self._endings[queue] = relay_word(queue) if not temporary and self._make_relay(queue) else queue
            self._made_at[queue] = time.monotonic()
        seconds = min(int(delay), LONGEST_DELAY)
        return str(level_name(seconds.bit_length() - 1)), str(calculate_routing_key(seconds, self._endings[queue]))

    def distrust(self) -> None:
        """Make the way to each queue again before the next delayed message takes it, since queues were deleted."""
        self._made_at.clear()

    def exists(self) -> bool:
        """Whether anybody has declared the delay exchanges."""
        channel = self._connection.channel()
        try:
            channel.exchange_declare(CELERY_DELAYED_DELIVERY_EXCHANGE, "topic", passive=True, auto_delete=False)
        except NotFound:
            return False
        finally:
            if channel.is_open:  # also after an error, since py-amqp opens the channel again
                channel.close()
        self._declared = True
        return True

    def restore(self, queue: str) -> None:
        """Bind a queue that may just have been made, for messages that were sent to an earlier one of its name."""
        with contextlib.suppress(ChannelError):  # whoever lacks the right to bind it can still publish
            if self._declared or self.exists():
                self.bind(QueueSpec(queue))

    def bind(self, queue: QueueSpec) -> None:
        """Let delayed messages reach ``queue``, which must exist, without its relay.

        These are messages that were sent to the queue's name, or to its exchange, as Celery's clients do unless that is
        a direct one.
        """
        if not self._declared:
            self._declare()
            self._declared = True
        with self._connection.channel() as channel:
            channel.queue_bind(queue.name, CELERY_DELAYED_DELIVERY_EXCHANGE, f"#.{queue.name}")
            # Through a broadcast's exchange, each delayed message would reach all workers.
            for binding in () if queue.private else queue.bindings:
                if binding.exchange_type != "direct":
                    key = f"#.{binding.routing_key.removeprefix('#.')}"
                    channel.exchange_bind(binding.exchange, CELERY_DELAYED_DELIVERY_EXCHANGE, key)
                    channel.queue_bind(queue.name, binding.exchange, key)  # since keys still begin with the delay

    def _make_relay(self, queue: str) -> bool:
        """Declare and bind the relay of ``queue``. Returns False if it cannot have one, which is logged once."""
        try:
            if len(relay_word(queue).encode()) <= LONGEST_ENDING:
                self._declare_relay(queue)
                return True
            why = "its name would be too long"
        except ChannelError as exc:
            why = f"RabbitMQ refuses it: {exc.reply_text}"
        if self._endings.get(queue) != queue:
            logger.warning(
                "Tasks that wait for their ETA are lost if queue %s is deleted meanwhile and only Celery's clients "
                "make it again. Queue %s would prevent that, but %s",
                *(queue, relay_of(queue), why),
            )
        return False

    def _declare_relay(self, queue: str) -> None:
        relay = relay_of(queue)
        for kind in _KINDS:
            arguments = {
                "x-queue-type": kind,
                "x-message-ttl": 0,
                "x-dead-letter-exchange": "",
                "x-dead-letter-routing-key": queue,
            }
            if kind == "quorum":
                arguments |= {"x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish"}
            try:
                with self._connection.channel() as channel:
                    channel.queue_declare(relay, durable=True, auto_delete=False, arguments=arguments)
                    channel.queue_bind(relay, CELERY_DELAYED_DELIVERY_EXCHANGE, f"#.{relay_word(queue)}")
                return
            except PreconditionFailed:
                if kind == _KINDS[-1]:
                    raise

    def _declare(self) -> None:
        before = set(self._connection.channels)
        for kind in _KINDS:
            try:
                declare_native_delayed_delivery_exchanges_and_queues(self._connection, kind)
                return
            except PreconditionFailed:
                if kind == _KINDS[-1]:
                    raise
            finally:
                for number in set(self._connection.channels or ()) - before:  # kombu leaves its channel open
                    self._connection.channels[number].close()
