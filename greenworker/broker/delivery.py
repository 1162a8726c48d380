"""A delivery: a message that a broker has given to this worker, to be settled exactly once, through its source.

The rule this file keeps: only the first settlement of a delivery counts. A second one does nothing and returns False,
so that a late outcome (of a task that outlived its limit) can never ack a message twice.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from greenworker.base.records import record
from greenworker.protocol.message import Envelope

__all__ = ["ACK", "Binding", "Channel", "Delivery", "Envelope", "QueueSpec", "ReadBefore", "Settlement", "Unread"]


class Settlement(enum.Enum):
    """What becomes of a delivery.

    DISCARD is only for queues of which the broker itself moves rejected messages elsewhere (QueueSpec.broker_buries):
    any other queue would lose the message.
    """

    ACK = "ack"
    REQUEUE = "requeue"
    DISCARD = "discard"
    REPLACED = "replaced"  # acked by the broker, in the same atomic step that published the message in its place


ACK = Settlement.ACK  # an enum's members are slow to reach in Python 3.11, and this one is reached for every task


class Channel(Protocol):
    """What a delivery came over and is settled over: a channel of RabbitMQ, or else the whole source."""

    @property
    def closed(self) -> bool:
        """Whether its connection is lost or given up. The broker delivers again what was not settled by then."""

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        """Queue the settlement for the loop to write, and wake the loop. Any greenlet or thread may call it; it does
        not block.
        """


class Unread(Protocol):
    """A message in the form in which it came, which is decoded when it is needed: until then it takes less memory."""

    @property
    def size(self) -> int:
        """How many bytes its body has; with some brokers a little more."""

    @property
    def raw(self) -> tuple[str | bytes, ...]:
        """The message as it came: the arguments for ``Source.decode``."""

    def read(self) -> Envelope:
        """Decode the message. Never raises: of a message that cannot be decoded, the envelope has the body alone."""


class ReadBefore:
    """An Unread whose envelope exists already, because it was needed to make the delivery.

    The first ``read`` returns that envelope and lets go of it; later calls decode the message again.
    """

    __slots__ = ("_envelope",)

    def __init__(self, envelope: Envelope) -> None:
        self._envelope: Envelope | None = envelope

    def read(self) -> Envelope:
        """See Unread."""
        envelope, self._envelope = self._envelope, None
        return envelope or self.read_anew()

    def read_anew(self) -> Envelope:
        """Decode the message again."""
        raise NotImplementedError


@dataclass(slots=True, eq=False)
class Delivery:
    """A message that was taken off a queue, and its settlement.

    ``tag`` identifies it to its ``channel`` only. After a reconnect that channel is closed: it drops the settlement,
    and the broker delivers the message again.
    """

    tag: int | str
    queue: str
    content: Envelope | Unread
    exchange: str
    routing_key: str
    redelivered: bool
    channel: Channel
    settled: Settlement | None = field(default=None)  # written by settle(); REPLACED by its channel

    @property
    def envelope(self) -> Envelope:
        """The message, decoded. It may be decoded again at each call: few callers need it twice, and the message takes
        half the memory if only its undecoded form is kept.
        """
        content = self.content
        return content if isinstance(content, Envelope) else content.read()

    @property
    def size(self) -> int:
        """How many bytes the message's body has; with some brokers a little more. Decodes nothing."""
        content = self.content
        return len(content.body) if isinstance(content, Envelope) else content.size

    def settle(self, settlement: Settlement) -> bool:
        """Settle once; returns False, and does nothing, if it was settled before."""
        if self.settled is not None:
            return False
        self.settled = settlement
        self.channel.settle(self, settlement)
        return True

    def ack(self) -> bool:
        """Have the broker delete the message, which is dealt with."""
        return self.settle(ACK)

    def requeue(self) -> bool:
        """Put the message back on its queue, for this or another worker."""
        return self.settle(Settlement.REQUEUE)

    @property
    def is_from_side_queue(self) -> bool:
        """Whether the message was fetched from another queue than ``queue`` (Source.fetch)."""
        return not self.exchange and self.routing_key != self.queue


@record
class Binding:
    """An exchange that a queue gets messages from, and by which key."""

    exchange: str
    exchange_type: str
    routing_key: str


@record
class QueueSpec:
    """A queue as this worker declares and consumes it.

    ``arguments``: the broker's own ones for the declaration (``x-...``). ``weight``: its share of the slots, relative
    to other queues. ``dead_letter``: whether messages that cannot be run go to its dead-letter queue. ``declare``:
    whether the worker may create it. ``own``: only greenworker uses it, and no message there may be dropped because it
    was delivered often.

    ``entity`` is the kombu Queue of a Celery project, which declares itself: clients and Celery's workers declare the
    same one, and RabbitMQ refuses whoever says something else. The other fields then describe it as far as greenworker
    has to know; ``exchange`` is empty if messages that are sent to the queue's name reach it.
    ``broker_buries``: messages that cannot be run are rejected, and the broker does with them what the project has set
    up there: a dead-letter exchange of RabbitMQ, a redrive policy of SQS.
    """

    name: str
    type: str = "classic"  # "classic" | "quorum"
    durable: bool = True
    exchange: str = ""  # "" is the default exchange: the routing key is the queue's name
    exchange_type: str = "direct"
    routing_key: str = ""  # "" stands for the queue's name
    max_priority: int | None = None
    weight: int = 1
    arguments: Mapping[str, Any] = field(default_factory=dict)
    dead_letter: bool = True
    declare: bool = True
    entity: Any = None
    broker_buries: bool = False
    own: bool = False

    @property
    def declared_as(self) -> Any:
        """``entity``; None if this is a description of another queue, made from that of ``entity`` by ``replace``."""
        return self.entity if self.entity is not None and self.entity.name == self.name else None

    @property
    def auto_delete(self) -> bool:
        """Whether the broker deletes the queue, with its messages, when its last consumer is cancelled."""
        return self.declared_as is not None and bool(self.entity.auto_delete)

    @property
    def exclusive(self) -> bool:
        """Whether the queue is for one connection alone, and is deleted with it."""
        return self.declared_as is not None and bool(self.entity.exclusive)

    @property
    def temporary(self) -> bool:
        """Whether the broker deletes the queue by itself once it is not used."""
        return self.auto_delete or self.exclusive or "x-expires" in self.arguments

    @property
    def private(self) -> bool:
        """Whether only its consumer may declare it: an exclusive queue, or a worker's own one for broadcasts."""
        return self.exclusive or (self.auto_delete and self.exchange_type == "fanout")

    @property
    def consumer_arguments(self) -> dict[str, Any] | None:
        """The arguments with which the queue is consumed, such as ``x-priority``."""
        return None if self.declared_as is None else self.entity.consumer_arguments

    @property
    def bindings(self) -> Sequence[Binding]:
        """All bindings of the queue, without the one of the default exchange."""
        entity = self.declared_as
        if entity is None:
            key = self.routing_key or self.name
            return [Binding(self.exchange, self.exchange_type, key)] if self.exchange else []
        # Each of them has an exchange and a routing key, as the entity itself has, which count only without bindings.
        return [
            Binding(each.exchange.name, each.exchange.type, each.routing_key or "")
            for each in entity.bindings or [entity]
            if each.exchange is not None and each.exchange.name
        ]

    def beside(self, name: str) -> QueueSpec:
        """A queue for messages of this one that greenworker puts aside: as durable, and on the default exchange.

        It has none of the special arguments, which might drop messages or move them elsewhere.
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
            broker_buries=False,
            own=True,
        )

    @property
    def dead_letter_queue(self) -> str:
        """The queue for messages that cannot be run."""
        return f"{self.name}.dead"
