"""Deletes what waits on RabbitMQ, in queues and in the delay queues, which all queues share."""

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

from greenworker.broker.amqp.browse import Block, Browser
from greenworker.broker.amqp.connection import Connection
from greenworker.broker.amqp.delays import ending_of, relay_of, relay_word
from greenworker.broker.amqp.kombu import open_amqp
from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.delivery import QueueSpec
from greenworker.errors import BrokerError

ACKED_AT_ONCE = 1_000
LANES = 16  # connections that are used at the same time
FEW = 20  # queues that are not worth another one

Answer = TypeVar("Answer")


class AmqpPurger:
    """Implements broker/purger.Purger."""

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions) -> None:
        # No heartbeat: nobody would send ours while a person thinks about the answer to a question.
        self._connection: Connection = open_first(
            urls, dataclasses.replace(connecting, heartbeat=0), math.inf, open_amqp
        ).connection
        self._browser = Browser(self._connection)

    def count(self, queues: Sequence[str]) -> list[int | None]:
        return self._for_each(queues, Browser.count)

    def purge(self, queues: Sequence[str]) -> list[int]:
        return self._for_each(queues, Browser.purge)

    def _for_each(self, queues: Sequence[str], ask: Callable[[Browser, str], Answer]) -> list[Answer]:
        """Ask about each queue. To purge one takes 10 ms, in which RabbitMQ waits for its disk, so many are purged side
        by side.
        """
        lanes = min(LANES, len(queues) // FEW)
        with _telling():
            if lanes < 2:
                return [ask(self._browser, queue) for queue in queues]
            with ThreadPoolExecutor(lanes) as pool:
                shares = pool.map(lambda lane: self._elsewhere(queues[lane::lanes], ask), range(lanes))
                answers = dict(chain.from_iterable(shares))
        return [answers[queue] for queue in queues]

    def _elsewhere(self, queues: Sequence[str], ask: Callable[[Browser, str], Answer]) -> list[tuple[str, Answer]]:
        """Over a connection of its own."""
        connection = self._connection.twin()
        try:
            browser = Browser(connection)
            return [(queue, ask(browser, queue)) for queue in queues]
        finally:
            connection.leave()

    def purge_delayed(self, queues: Sequence[QueueSpec]) -> Counter[str]:
        """Messages go from higher levels to lower ones, so these are read last. Those for other queues are put back,
        and may come as much later as this takes.
        """
        deleted: Counter[str] = Counter()
        # Celery's clients send to a queue's own routing key, unless its exchange is a direct one.
        names = {binding.routing_key: queue.name for queue in queues for binding in queue.bindings}
        names |= {ending: queue.name for queue in queues for ending in (queue.name, relay_word(queue.name))}
        with _telling():
            for level in range(MAX_LEVEL, -1, -1):
                if self._browser.count(level_name(level)):
                    deleted += self._purge_level(level_name(level), names)
                    self._browser.put_back()
            for queue in queues:  # what was due while the queue was missing
                deleted[queue.name] += self._browser.purge(relay_of(queue.name))
        return +deleted

    def _purge_level(self, level: str, names: Mapping[str, str]) -> Counter[str]:
        """``names`` of queues, by the routing key with which messages go there when they are due."""
        deleted: Counter[str] = Counter()
        block: Block | None = None
        tags: list[int] = []
        for found in self._browser.read(level):
            if block is not found.block or len(tags) == ACKED_AT_ONCE:
                if block is not None:
                    block.ack(tags)
                block, tags = found.block, []
            name = names.get(ending_of(found.routing_key))
            if name is not None:
                deleted[name] += 1
                tags.append(found.tag)
        if block is not None:
            block.ack(tags)
        return deleted

    def close(self) -> None:
        self._connection.leave()


@contextlib.contextmanager
def _telling() -> Iterator[None]:
    try:
        yield
    except (OSError, AMQPError) as exc:
        raise BrokerError(f"RabbitMQ did not delete all: {type(exc).__name__}: {exc}") from exc
