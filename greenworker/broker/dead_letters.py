"""Moves messages that cannot be run, or that a task has rejected, to the queue ``<queue>.dead``, with the reason; and
has the interface for reading that queue.

The dead letter is published and confirmed before the original is acked, so that no message is lost. Only if the
operator has switched off ``dead_letter`` for a queue, its messages are dropped; then the log has the reason.

For a queue of a Celery project, the broker may have a dead-letter exchange, from which the project expects what was
rejected. Messages of such a queue are rejected, and the broker moves them; the log alone has the reason.

The letters are read without emptying their queue. One is only taken out when the message sent in its place is on its
queue, so that nothing is lost if the process is killed in between. On Redis and in the embedded broker both are one
step. On RabbitMQ they are two: after a kill between them there is the message, and still the letter, too.
"""

from __future__ import annotations

import dataclasses
import functools
import logging
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from greenworker.base.clock import Clock
from greenworker.broker.delivery import Delivery, QueueSpec, Settlement
from greenworker.broker.publisher import Outgoing, Replacement
from greenworker.broker.replacer import Fate, Replacer
from greenworker.protocol.dead_letters import dead_letter, without_body
from greenworker.protocol.message import Envelope

logger = logging.getLogger(__name__)


class Burials(Protocol):
    """The part of the worker's ledger that is needed here. A shutdown waits until all burials have ended."""

    def bury(self, delivery: Delivery) -> None:
        """Note that a message is on its way to a dead-letter queue."""

    def end_burial(self, delivery: Delivery) -> None:
        """Note that the message has arrived there, or that nothing more can be done for it."""


class DeadLetters:
    """Makes dead letters, and buries deliveries that never became requests. Any greenlet or thread may call it; it does
    not block.
    """

    def __init__(
        self, replacer: Replacer, ledger: Burials, queues: Mapping[str, QueueSpec], clock: Clock, hostname: str
    ) -> None:
        self._replacer = replacer
        self._ledger = ledger
        self._queues = queues
        self._clock = clock
        self._hostname = hostname

    def bury(self, delivery: Delivery, kind: str, reason: str) -> None:
        """Move ``delivery`` to its dead-letter queue. ``kind`` is one word (malformed, unknown, rejected)."""
        if self.is_for_broker(delivery, kind, reason):
            delivery.settle(Settlement.DISCARD)
            return
        letter = self.letter(delivery, kind, reason)
        if letter is None:
            delivery.ack()
        else:
            self._ledger.bury(delivery)
            self._replacer.put(Replacement(delivery, letter), functools.partial(self._buried, delivery))

    def is_for_broker(self, delivery: Delivery, kind: str, reason: str) -> bool:
        """Whether the broker itself moves ``delivery``, if it is settled with DISCARD. Then the reason is logged."""
        queue = self._queues.get(delivery.queue)
        # A side queue, where messages wait for a limit, has no dead-letter exchange.
        if queue is None or not queue.broker_buries or delivery.is_from_side_queue:
            return False
        logger.error(
            "Message of queue %s (%s) is rejected, for the broker to move it as the project has set up there: %s%s",
            *(queue.name, kind, reason, _task_of(delivery.envelope)),
        )
        return True

    def letter(self, delivery: Delivery, kind: str, reason: str, tries: int = 0) -> Outgoing | None:
        """Make the dead letter for ``delivery``, and log the reason.

        ``tries``: how often its task was started. Returns None if the queue's ``dead_letter`` is off.
        """
        queue = self._queues.get(delivery.queue) or QueueSpec(delivery.queue)
        if not queue.dead_letter:
            logger.error(
                "Message of queue %s (%s) is dropped, since [queue] dead_letter is off: %s", queue.name, kind, reason
            )
            return None
        logger.error(
            "Message of queue %s (%s) goes to %s: %s%s",
            *(queue.name, kind, queue.dead_letter_queue, reason, _show_command(delivery.envelope)),
        )
        letter = dead_letter(
            delivery.envelope,
            queue=queue.name,
            reason=reason,
            kind=kind,
            at=self._clock.utcnow(),
            hostname=self._hostname,
            tries=tries,
        )
        target = dead_letter_spec(queue)
        return Outgoing(
            letter, target.name, queue=target, instead=lambda: Outgoing(without_body(letter), target.name, queue=target)
        )

    def _buried(self, delivery: Delivery, fate: Fate) -> None:
        """End the burial, whatever its ``fate``. If the letter was dropped, the broker delivers the message again; if
        it cannot be sent, that was logged, and the message stays unacked.
        """
        self._ledger.end_burial(delivery)


def _show_command(envelope: Envelope) -> str:
    """The command that shows the letter; empty if the task's id is missing or cannot be copied into a shell."""
    task_id = _plain_id(envelope)
    return f" (greenworker dead show {task_id})" if task_id else ""


def _task_of(envelope: Envelope) -> str:
    task_id = _plain_id(envelope)
    return f" (task {task_id})" if task_id else ""


def _plain_id(envelope: Envelope) -> str | None:
    """The task's id; None if it is missing or has characters that do not belong into a log or a shell."""
    task_id = envelope.headers.get("id")
    return task_id if isinstance(task_id, str) and re.fullmatch(r"[\w.:\-]{8,255}", task_id) else None


def dead_letter_spec(queue: QueueSpec) -> QueueSpec:
    """The dead-letter queue of ``queue``."""
    return dataclasses.replace(queue.beside(queue.dead_letter_queue), max_priority=None)


@dataclass(frozen=True, slots=True, eq=False)
class Letter:
    """A message in a dead-letter queue. By ``handle`` its DeadQueue finds it again."""

    envelope: Envelope
    handle: Any


class DeadQueue(Protocol):
    """One dead-letter queue. Used by one caller; everything raises BrokerError or StateFolderError."""

    def letters(self) -> Iterator[Letter]:
        """The letters that are in the queue now, which stay there; none if there is no such queue.

        The oldest come first, except in a quorum queue that was read before.
        """

    def put_back(self) -> None:
        """Let others have the letters that were read: on RabbitMQ nobody else sees them until then.

        After this, they can only be moved or dropped if they are found again.
        """

    def find_again(self, letters: Sequence[Letter]) -> Sequence[Letter]:
        """Those of ``letters`` that are still in the queue, to be moved or dropped."""

    def move(self, letters: Sequence[Letter], successors: Sequence[Outgoing]) -> int:
        """Publish a message for each letter, and take the letter out once that is confirmed.

        Returns how many letters were taken out; somebody else had taken out the others before.
        """

    def drop(self, letters: Sequence[Letter]) -> int:
        """Delete letters; returns how many of them were still there."""

    def close(self) -> None:
        """Close the connection. Letters that were only read stay in the queue."""
