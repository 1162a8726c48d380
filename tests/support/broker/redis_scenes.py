"""Helpers for Redis tests: a manually pumped consumer, a publisher, and inspection of the keys."""

from __future__ import annotations

import contextlib
import itertools
import json
from collections.abc import Iterator, Sequence
from typing import Any

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import Envelope, QueueSpec
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.broker.redis.keys import PARKED, UNACKED, UNACKED_INDEX, queue_keys
from greenworker.broker.redis.message import unpack
from greenworker.broker.redis.publisher import RedisPublisher
from tests.support.broker.amqp_scenes import envelope
from tests.support.broker.sources import QUEUE, PumpedSource
from tests.support.servers.redis_server import client


class Consumer(PumpedSource):
    """A RedisSource that the test pumps."""

    def die(self) -> None:
        """Simulate a killed process: close the connections without any cleanup."""
        self.source._connection.close()
        self.source.closed = True


@contextlib.contextmanager
def consuming(url: str, *arguments: Any, **options: Any) -> Iterator[Consumer]:
    """Yield a Consumer, and close it on exit."""
    consumer = Consumer(url, *arguments, **options)
    try:
        yield consumer
    finally:
        consumer.close()


def open_publisher(*urls: str, timeout: float = 10.0, connections: int = 4, **connecting: Any) -> RedisPublisher:
    """Return a publisher for the given Redis URLs."""
    return RedisPublisher(urls, ConnectionOptions(**connecting), PublisherOptions(timeout, connections))


def outgoing(number: int, queue: QueueSpec = QUEUE, delay: float = 0.0, **properties: Any) -> Outgoing:
    """Return a numbered message for ``queue``."""
    return Outgoing(
        envelope(number, **properties),
        queue.routing_key or queue.name,
        exchange=queue.exchange,
        queue=queue,
        delay=delay,
    )


def publish(url: str, numbers: Sequence[int], queue: QueueSpec = QUEUE, **properties: Any) -> None:
    """Publish numbered messages through a temporary publisher."""
    publisher = open_publisher(url)
    try:
        publisher.publish([outgoing(number, queue, **properties) for number in numbers])
    finally:
        publisher.close()


class Keys:
    """Inspects a database with a plain redis-py client."""

    def __init__(self, url: str) -> None:
        self.redis = client(url)

    def waiting(self, queue: str = "q") -> int:
        """Return the number of ready messages."""
        return sum(self.redis.llen(key) for key in queue_keys(queue))

    @property
    def unacked(self) -> int:
        """The number of unacked messages. Atomically checks that the index has the same number."""
        messages, indexed = self.redis.pipeline().hlen(UNACKED).zcard(UNACKED_INDEX).execute()
        assert messages == indexed
        return int(messages)

    def messages(self, queue: str = "q") -> list[Envelope]:
        """Return an atomic snapshot of the ready and the unacked messages."""
        with self.redis.pipeline() as pipeline:
            for key in queue_keys(queue):
                pipeline.lrange(key, 0, -1)
            *lists, entries = pipeline.hvals(UNACKED).execute()
        taken = [json.dumps(json.loads(entry)[0]).encode() for entry in entries]
        return [unpack(raw, queue).envelope for raw in itertools.chain(*lists, taken)]

    @property
    def parked(self) -> int:
        """The number of delayed messages."""
        return int(self.redis.zcard(PARKED))

    def left(self) -> set[str]:
        """Return the names of all keys except the markers of published batches and what was learned, which expire."""
        names = {key.decode() for key in self.redis.keys("*")}
        return {name for name in names if not name.startswith(("greenworker:published:", "greenworker:learned:"))}
