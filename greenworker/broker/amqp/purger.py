"""Purges RabbitMQ queues, including their messages in the delay queues that all queues share."""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from typing import TypeVar

from amqp.exceptions import AMQPError
from kombu.transport.native_delayed_delivery import MAX_LEVEL, level_name

from greenworker.broker.amqp.browse import Browser, MessageBlock
from greenworker.broker.amqp.connection import AmqpConnection
from greenworker.broker.amqp.delays import relay_of, relay_suffix, routing_suffix
from greenworker.broker.amqp.kombu import open_amqp
from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.delivery import QueueSpec
from greenworker.errors import BrokerError

ACK_BATCH = 1_000
MAX_CONNECTIONS = 16  # used in parallel
MIN_QUEUES_PER_CONNECTION = 20  # fewer are not worth another connection

T = TypeVar("T")


class AmqpPurger:
    """Implements broker/purger.Purger."""

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions) -> None:
        # No heartbeats: we would not send any while waiting for the user to answer a prompt.
        self._connection: AmqpConnection = open_first(
            urls, dataclasses.replace(connecting, heartbeat=0), math.inf, open_amqp
        ).connection
        self._browser = Browser(self._connection)

    def count(self, queues: Sequence[str]) -> list[int | None]:
        return self._for_each(queues, Browser.count)

    def purge(self, queues: Sequence[str]) -> list[int]:
        return self._for_each(queues, Browser.purge)

    def _for_each(self, queues: Sequence[str], operation: Callable[[Browser, str], T]) -> list[T]:
        """Apply ``operation`` to each queue and return the results.

        Purging a queue takes 10 ms, which RabbitMQ spends waiting for its disk, so many queues are handled in parallel.
        """
        connections = min(MAX_CONNECTIONS, len(queues) // MIN_QUEUES_PER_CONNECTION)
        with _translate_errors():
            if connections < 2:
                return [operation(self._browser, queue) for queue in queues]
            with ThreadPoolExecutor(connections) as pool:
                shares = pool.map(
                    lambda index: self._on_new_connection(queues[index::connections], operation), range(connections)
                )
                results = dict(chain.from_iterable(shares))
        return [results[queue] for queue in queues]

    def _on_new_connection(self, queues: Sequence[str], operation: Callable[[Browser, str], T]) -> list[tuple[str, T]]:
        """Apply ``operation`` to each queue on a new connection."""
        connection = self._connection.clone()
        try:
            browser = Browser(connection)
            return [(queue, operation(browser, queue)) for queue in queues]
        finally:
            connection.close_nowait()

    def purge_delayed(self, queues: Sequence[QueueSpec]) -> Counter[str]:
        """Scan the levels from highest to lowest, the direction in which messages move.

        Messages for other queues are requeued, and may be late by as long as the scan takes.
        """
        deleted: Counter[str] = Counter()
        # Celery's clients use the queue's own routing key, unless its exchange is direct.
        names = {binding.routing_key: queue.name for queue in queues for binding in queue.bindings}
        names |= {suffix: queue.name for queue in queues for suffix in (queue.name, relay_suffix(queue.name))}
        with _translate_errors():
            for level in range(MAX_LEVEL, -1, -1):
                if self._browser.count(level_name(level)):
                    deleted += self._purge_level(level_name(level), names)
                    self._browser.release()
            for queue in queues:  # messages that became due while the queue was missing
                deleted[queue.name] += self._browser.purge(relay_of(queue.name))
        return +deleted

    def _purge_level(self, level: str, names: Mapping[str, str]) -> Counter[str]:
        """``names`` maps the routing key of a due message to the name of its queue."""
        deleted: Counter[str] = Counter()
        block: MessageBlock | None = None
        tags: list[int] = []
        for message in self._browser.read(level):
            if block is not message.block or len(tags) == ACK_BATCH:
                if block is not None:
                    block.ack(tags)
                block, tags = message.block, []
            name = names.get(routing_suffix(message.routing_key))
            if name is not None:
                deleted[name] += 1
                tags.append(message.tag)
        if block is not None:
            block.ack(tags)
        return deleted

    def close(self) -> None:
        self._connection.close_nowait()


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except (OSError, AMQPError) as exc:
        raise BrokerError(f"RabbitMQ did not finish the purge: {type(exc).__name__}: {exc}") from exc
