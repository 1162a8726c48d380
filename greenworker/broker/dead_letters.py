"""Dead-lettering, and the interface for reading a dead-letter queue.

A message that cannot be run, or that a task has rejected, is moved to ``<queue>.dead`` along with the reason. The dead
letter is published and confirmed before the original is acked, so no message is lost. Messages are dropped only if the
operator has turned ``dead_letter`` off for the queue, and the reason is then logged.

A Celery project's queue may have a dead-letter exchange on the broker, where the project expects rejected messages.
Messages from such a queue are rejected and the broker moves them. The reason then appears only in the log.

Reading dead letters leaves them in their queue. A dead letter is removed only after its replacement has reached its
queue, so nothing is lost if the process is killed in between. On Redis and the embedded broker this is one atomic step.
On RabbitMQ it is two, and a kill between them leaves both the new message and the dead letter.
"""

from __future__ import annotations

import dataclasses
import logging
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from greenworker.base.clock import Clock
from greenworker.broker.delivery import Delivery, QueueSpec, Settlement
from greenworker.broker.publisher import Outgoing, Replacement
from greenworker.broker.replacer import Replacer
from greenworker.protocol.dead_letters import dead_letter, without_body
from greenworker.protocol.message import Envelope

logger = logging.getLogger(__name__)


class DeadLetterLedger(Protocol):
    """The part of the worker's ledger that tracks pending dead letters. Shutdown waits for all of them."""

    def begin_dead_letter(self, delivery: Delivery) -> None:
        """Record that a message is being moved to a dead-letter queue."""

    def end_dead_letter(self, delivery: Delivery) -> None:
        """Record that the message has been moved, or that the attempt was abandoned."""


class DeadLetters:
    """Builds dead letters, and dead-letters deliveries that never became requests.

    Safe to call from any greenlet or thread. Never blocks.
    """

    def __init__(
        self, replacer: Replacer, ledger: DeadLetterLedger, queues: Mapping[str, QueueSpec], clock: Clock, hostname: str
    ) -> None:
        self._replacer = replacer
        self._ledger = ledger
        self._queues = queues
        self._clock = clock
        self._hostname = hostname

    def dead_letter(self, delivery: Delivery, kind: str, reason: str) -> None:
        """Move ``delivery`` to its dead-letter queue. ``kind`` is one word: malformed, unknown or rejected."""
        if self.is_left_to_broker(delivery, kind, reason):
            delivery.settle(Settlement.DISCARD)
            return
        letter = self.make_dead_letter(delivery, kind, reason)
        if letter is None:
            delivery.ack()
        else:
            self._ledger.begin_dead_letter(delivery)
            # The fate does not matter. If the dead letter is dropped, the broker redelivers the message. If it is
            # unsendable, that is logged and the message stays unacked.
            self._replacer.put(Replacement(delivery, letter), lambda fate: self._ledger.end_dead_letter(delivery))

    def is_left_to_broker(self, delivery: Delivery, kind: str, reason: str) -> bool:
        """Return whether the broker dead-letters ``delivery`` itself when it is discarded. If so, log the reason."""
        queue = self._queues.get(delivery.queue)
        # Side queues, where messages wait for a limit, have no dead-letter exchange.
        if queue is None or not queue.broker_dead_letters or delivery.fetched_from:
            return False
        task_id = _safe_task_id(delivery.envelope)
        logger.error(
            "Rejecting message from queue %s (%s), for the broker to dead-letter as the project has configured: %s%s",
            queue.name,
            kind,
            reason,
            f" (task {task_id})" if task_id else "",
        )
        return True

    def make_dead_letter(self, delivery: Delivery, kind: str, reason: str, tries: int = 0) -> Outgoing | None:
        """Build the dead letter for ``delivery`` and log the reason. Return None if the queue's ``dead_letter`` is off.

        ``tries`` is the number of times the task was started.
        """
        queue = self._queues.get(delivery.queue) or QueueSpec(delivery.queue)
        if not queue.dead_letter:
            logger.error(
                "Dropping message from queue %s (%s) because [queue] dead_letter is off: %s", queue.name, kind, reason
            )
            return None
        task_id = _safe_task_id(delivery.envelope)
        hint = f" (greenworker dead show {task_id})" if task_id else ""
        logger.error(
            "Moving message from queue %s (%s) to %s: %s%s",
            queue.name,
            kind,
            queue.dead_letter_queue,
            reason,
            hint,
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
            letter,
            target.name,
            queue=target,
            fallback=lambda: Outgoing(without_body(letter), target.name, queue=target),
        )


def _safe_task_id(envelope: Envelope) -> str | None:
    """Return the task id, or None if it is missing or contains characters that are unsafe in a log or a shell."""
    task_id = envelope.headers.get("id")
    return task_id if isinstance(task_id, str) and re.fullmatch(r"[\w.:\-]{8,255}", task_id) else None


def dead_letter_spec(queue: QueueSpec) -> QueueSpec:
    """Return the spec of the dead-letter queue for ``queue``."""
    return dataclasses.replace(queue.auxiliary_queue(queue.dead_letter_queue), max_priority=None)


@dataclass(frozen=True, slots=True, eq=False)
class DeadLetter:
    """A message in a dead-letter queue. Its DeadQueue identifies it by ``handle``."""

    envelope: Envelope
    handle: Any


class DeadQueue(Protocol):
    """One dead-letter queue. Not thread-safe. Every method may raise BrokerError or StateFolderError."""

    def browse(self) -> Iterator[DeadLetter]:
        """Yield the dead letters currently in the queue without removing them. A missing queue counts as empty.

        The oldest come first, except in a quorum queue that has been read before.
        """

    def release(self) -> None:
        """Release the dead letters that were read. On RabbitMQ they are invisible to other clients until then.

        After this, they must be reacquired before they can be moved or dropped.
        """

    def reacquire(self, letters: Sequence[DeadLetter]) -> Sequence[DeadLetter]:
        """Return those of ``letters`` that are still in the queue, ready to be moved or dropped."""

    def move(self, letters: Sequence[DeadLetter], successors: Sequence[Outgoing]) -> int:
        """Publish a successor for each dead letter, and remove the dead letter once that is confirmed.

        Return how many were removed. The others had already been removed by another client.
        """

    def drop(self, letters: Sequence[DeadLetter]) -> int:
        """Delete dead letters, and return how many of them were still in the queue."""

    def close(self) -> None:
        """Close the connection. Dead letters that were only read stay in the queue."""
