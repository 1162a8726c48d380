"""Deliveries (messages received from a broker), their settlement, and queue descriptions.

Invariant: only the first settlement of a delivery takes effect. Any later one is a no-op that returns False, so a late
outcome (from a task that outlived its time limit) can never ack a message twice.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from greenworker.base.records import record
from greenworker.protocol.message import Envelope as Envelope  # noqa: PLC0414 - the drivers import it from here


class Settlement(enum.Enum):
    """How a delivery is settled with the broker.

    Use DISCARD only on queues whose rejected messages the broker dead-letters itself (QueueSpec.broker_dead_letters).
    On any other queue the message would be lost.
    """

    __hash__ = object.__hash__  # Enum's own is written in Python

    ACK = "ack"
    REQUEUE = "requeue"
    RELEASE = "release"  # requeued as if it had not been delivered; requires Driver.can_release
    DISCARD = "discard"
    REPLACED = "replaced"  # acked by the broker in the same atomic step that published its replacement


class Channel(Protocol):
    """The path a delivery arrived on and is settled through: an AMQP channel, or for other brokers the source."""

    @property
    def closed(self) -> bool:
        """Whether the connection is lost or closed. The broker then redelivers all unsettled messages."""

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        """Queue the settlement and wake the consumer loop, which writes it.

        Safe to call from any greenlet or thread. Never blocks.
        """


class RawMessage(Protocol):
    """A message in its wire format. It is decoded on demand, because the raw form takes less memory."""

    @property
    def size(self) -> int:
        """The size of the body in bytes (slightly overestimated with some brokers)."""

    @property
    def raw(self) -> tuple[str | bytes, ...]:
        """The message as received, in the form of arguments for ``Source.decode``."""

    def read(self) -> Envelope:
        """Decode the message. Never raises: if decoding fails, the envelope contains only the body."""


class PredecodedMessage:
    """Base class for a RawMessage that already had to be decoded to build its delivery.

    The first ``read`` returns that envelope and drops the reference to it. Later calls decode the message again.
    """

    __slots__ = ("_envelope",)

    def __init__(self, envelope: Envelope) -> None:
        self._envelope: Envelope | None = envelope

    def read(self) -> Envelope:
        """See RawMessage.read."""
        envelope = self._envelope
        self._envelope = None
        if envelope is None:
            return self.decode_again()
        return envelope

    def decode_again(self) -> Envelope:
        """Decode the message from its raw form."""
        raise NotImplementedError


@dataclass(slots=True, eq=False)
class Delivery:
    """A message received from a queue, and its settlement.

    ``tag`` is only meaningful to ``channel``. After a reconnect that channel is closed: it ignores the settlement, and
    the broker redelivers the message.

    ``fetched_from`` is the side queue of ``queue`` that the message came from, if any. It is requeued there too.
    ``held_for`` is the queue to which the broker has refused to move it, so that it has waited in this worker instead.
    ``on_settled`` is called, in any thread, once the settlement is in the outbox. It must not block.
    ``pickled_envelope`` saves decoding a small message again when a child process is to run it.
    """

    tag: int | str
    queue: str
    content: Envelope | RawMessage
    exchange: str
    routing_key: str
    redelivered: bool
    channel: Channel
    settled: Settlement | None = field(default=None)  # set by settle()
    fetched_from: str = ""
    held_for: str = ""
    on_settled: Callable[[], None] | None = None
    pickled_envelope: bytes | None = None

    @property
    def envelope(self) -> Envelope:
        """The decoded message.

        Every access may decode it again: few callers need it twice, and keeping only the raw form halves the memory.
        """
        content = self.content
        if isinstance(content, Envelope):
            return content
        return content.read()

    @property
    def size(self) -> int:
        """The size of the body in bytes (slightly overestimated with some brokers). Does not decode the message."""
        content = self.content
        if isinstance(content, Envelope):
            return len(content.body)
        return content.size

    def settle(self, settlement: Settlement) -> bool:
        """Settle the delivery. Return False and do nothing if it is already settled."""
        if self.settled is not None:
            return False
        self.settled = settlement
        self.channel.settle(self, settlement)
        if self.on_settled is not None:
            self.on_settled()
        return True

    def ack(self) -> bool:
        """Acknowledge the message, so that the broker deletes it."""
        return self.settle(Settlement.ACK)

    def requeue(self) -> bool:
        """Return the message to its queue, for this or another worker."""
        return self.settle(Settlement.REQUEUE)

    @property
    def side_queue(self) -> str:
        """The side queue in which, or for which, the message has just waited, or ""."""
        if self.held_for and self.held_for != self.queue:
            return self.held_for
        return self.fetched_from


@record
class Binding:
    """An exchange and routing key that a queue is bound to."""

    exchange: str
    exchange_type: str
    routing_key: str


@record
class QueueSpec:
    """A queue as this worker declares and consumes it.

    * ``arguments``: broker-specific declaration arguments (``x-...``).
    * ``weight``: the queue's share of the starts, relative to other queues.
    * ``dead_letter``: whether messages that cannot be run go to the dead-letter queue.
    * ``declare``: whether the worker may create the queue.
    * ``internal``: only greenworker uses the queue, and no delivery limit may drop its messages.
    * ``entity``: a Celery project's kombu Queue, which is then used for the declaration. Clients and Celery's workers
      declare the same queue, and RabbitMQ rejects a declaration that differs. The other fields describe only what
      greenworker needs to know; ``exchange`` is empty if messages sent to the queue's name reach it.
    * ``broker_dead_letters``: messages that cannot be run are rejected, and the broker applies what the project has
      configured: a RabbitMQ dead-letter exchange or an SQS redrive policy.
    """

    name: str
    type: str = "classic"  # "classic" | "quorum"
    durable: bool = True
    exchange: str = ""  # "" is the default exchange, which routes by queue name
    exchange_type: str = "direct"
    routing_key: str = ""  # "" means the queue name
    max_priority: int | None = None
    weight: int = 1
    arguments: Mapping[str, Any] = field(default_factory=dict)
    dead_letter: bool = True
    declare: bool = True
    entity: Any = None
    broker_dead_letters: bool = False
    internal: bool = False

    @property
    def has_single_consumer(self) -> bool:
        """Whether RabbitMQ delivers to only one of the queue's consumers at a time."""
        arguments = getattr(self.kombu_queue, "queue_arguments", None) or self.arguments
        return bool(arguments.get("x-single-active-consumer"))

    @property
    def kombu_queue(self) -> Any:
        """``entity``, or None if this spec was derived with ``replace`` and describes a different queue."""
        if self.entity is None or self.entity.name != self.name:
            return None
        return self.entity

    @property
    def auto_delete(self) -> bool:
        """Whether the broker deletes the queue and its messages when the last consumer is cancelled."""
        return self.kombu_queue is not None and bool(self.entity.auto_delete)

    @property
    def exclusive(self) -> bool:
        """Whether the queue belongs to a single connection and is deleted with it."""
        return self.kombu_queue is not None and bool(self.entity.exclusive)

    @property
    def temporary(self) -> bool:
        """Whether the broker deletes the queue once it is no longer in use."""
        return self.auto_delete or self.exclusive or "x-expires" in self.arguments

    @property
    def private(self) -> bool:
        """Whether only its consumer may declare the queue: it is exclusive, or a per-worker broadcast queue."""
        if self.exclusive:
            return True
        return self.auto_delete and self.exchange_type == "fanout"

    @property
    def consumer_arguments(self) -> dict[str, Any] | None:
        """The arguments for consuming the queue, such as ``x-priority``."""
        if self.kombu_queue is None:
            return None
        arguments: dict[str, Any] | None = self.entity.consumer_arguments
        return arguments

    @property
    def bindings(self) -> Sequence[Binding]:
        """All bindings of the queue, except the implicit one to the default exchange."""
        entity = self.kombu_queue
        if entity is None:
            if not self.exchange:
                return []
            key = self.routing_key or self.name
            return [Binding(self.exchange, self.exchange_type, key)]
        # Each binding has an exchange and a routing key. So does the entity, but its own apply only without bindings.
        bindings = entity.bindings or [entity]
        return [
            Binding(each.exchange.name, each.exchange.type, each.routing_key or "")
            for each in bindings
            if each.exchange is not None and each.exchange.name
        ]

    def auxiliary_queue(self, name: str) -> QueueSpec:
        """Return the spec of an internal queue for messages that greenworker moves out of this one.

        It has the same durability and uses the default exchange. It inherits no arguments, because those could drop or
        reroute messages.
        """
        return replace(
            self,
            name=name,
            exchange="",
            exchange_type="direct",
            routing_key="",
            arguments={},
            declare=True,
            entity=None,
            broker_dead_letters=False,
            internal=True,
        )

    @property
    def dead_letter_queue(self) -> str:
        """The name of the queue for messages that cannot be run."""
        return f"{self.name}.dead"
