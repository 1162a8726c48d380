"""Reads dead-letter queues on RabbitMQ, where reading a message means having it delivered (browse.py).

Dead letters are invisible to other clients while they are being read. So they are released as early as possible, and
reacquired when they are to be moved. Quorum queues count each delivery, which is harmless because dead-letter queues
are declared without a delivery limit (dead_letter_spec).
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from amqp.exceptions import AMQPError

from greenworker.broker.amqp.browse import Browser, MessageBlock
from greenworker.broker.amqp.connection import AmqpConnection
from greenworker.broker.amqp.kombu import open_amqp
from greenworker.broker.amqp.publisher import AmqpPublisher
from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.dead_letters import DeadLetter
from greenworker.broker.delivery import Envelope
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.errors import BrokerError, PublishError
from greenworker.protocol.message import BROKER_HEADERS


class AmqpDeadQueue:
    """The DeadQueue (broker/dead_letters.py) for RabbitMQ. A dead letter's handle is a BrowsedMessage."""

    def __init__(
        self, urls: Sequence[str], name: str, connecting: ConnectionOptions, options: PublisherOptions
    ) -> None:
        self._name = name
        self._publisher = AmqpPublisher(urls, connecting, options)
        # No heartbeats: we would not send any while waiting for the user to answer a prompt.
        self._connection: AmqpConnection = open_first(
            urls, dataclasses.replace(connecting, heartbeat=0), math.inf, open_amqp
        ).connection
        self._connection.reply_timeout = options.timeout
        self._browser = Browser(self._connection)

    def browse(self) -> Iterator[DeadLetter]:
        with self._translate_errors():
            for found in self._browser.read(self._name):
                yield DeadLetter(found.content.read(), found)

    def release(self) -> None:
        with self._translate_errors():
            self._browser.release()

    def reacquire(self, letters: Sequence[DeadLetter]) -> Sequence[DeadLetter]:
        wanted = Counter(_identity(letter.envelope) for letter in letters)
        found = []
        for letter in self.browse() if letters else ():
            identity = _identity(letter.envelope)
            if wanted[identity]:
                wanted[identity] -= 1
                found.append(letter)
                if len(found) == len(letters):
                    break
        return found

    def move(self, letters: Sequence[DeadLetter], successors: Sequence[Outgoing]) -> int:
        try:
            self._publisher.publish(successors)
        except PublishError as exc:  # dead letters whose successors were confirmed must still be removed
            missing = successors if exc.unpublished is None else exc.unpublished
            pairs = zip(letters, successors, strict=True)
            self.drop([letter for letter, successor in pairs if successor not in missing])
            raise
        return self.drop(letters)

    def drop(self, letters: Sequence[DeadLetter]) -> int:
        tags: defaultdict[MessageBlock, list[int]] = defaultdict(list)
        for letter in letters:
            tags[letter.handle.block].append(letter.handle.tag)
        with self._translate_errors():
            for block, block_tags in tags.items():
                block.ack(sorted(block_tags))
        return len(letters)

    def close(self) -> None:
        self._publisher.close()
        with contextlib.suppress(OSError, AMQPError, BrokerError):  # a lost connection needs no closing
            self._browser.release()
            self._connection.close()

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, AMQPError) as exc:
            raise BrokerError(f"dead letters of {self._name}: {type(exc).__name__}: {exc}") from exc


def _identity(envelope: Envelope) -> tuple[str | bytes, str]:
    """Return a key that stays the same across redeliveries, although RabbitMQ sorts the headers and adds some."""
    headers = {name: value for name, value in envelope.headers.items() if name not in BROKER_HEADERS}
    return envelope.body, json.dumps(headers, sort_keys=True, default=repr)
