"""Puts many tasks on a queue, as Celery's own client would.

That one sends some 2,000 a second, so only the first message is its own work: the others are copies of its bytes with
ids of their own, a hundred times as fast.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Protocol

import redis
from amqp.method_framing import frame_writer
from celery import Celery

from greenworker import App

QUEUE = "celery"
BATCH = 1_000
TIMEOUT = 120.0


def fill(url: str, task: str, arguments: Sequence[Any], count: int) -> None:
    """Put ``count`` calls of ``task`` on the queue at ``url``; returns when the broker has them all."""
    if url.startswith("sqlite"):  # the embedded broker, which greenworker alone knows
        with App("client", broker=url, results="none") as own:
            own.bulk((task, arguments) for _ in range(count))
        return
    with open_feed(url) as feed:
        template = feed.template(task, arguments)
        for start in range(0, count, BATCH):
            feed.send(template.copies(range(start, min(start + BATCH, count))))
            feed.confirm()  # each batch, so that one who ends the benchmark does not wait for all of them


@dataclass(frozen=True, slots=True)
class Template:
    """A message of Celery's client, as the broker takes it, with the task's id in it."""

    message: bytes
    task_id: str

    def copies(self, numbers: Iterable[int]) -> list[bytes]:
        """One copy for each number, which becomes part of its id."""
        old, rest = self.task_id.encode(), self.task_id[8:]
        return [self.message.replace(old, f"{number:08x}{rest}".encode()) for number in numbers]


class Feed(Protocol):
    """A connection to Celery's queue."""

    def template(self, task: str, arguments: Sequence[Any], *, durable: bool = True) -> Template:
        """The message that Celery's client sends for a call of ``task``. On Redis, nobody may consume yet.

        RabbitMQ takes those that are not ``durable`` twice as fast.
        """

    def send(self, messages: list[bytes]) -> None: ...

    def confirm(self) -> None:
        """Wait until the broker has taken all that was sent."""

    def empty(self) -> None:
        """Drop what is on the queue."""


@contextmanager
def open_feed(url: str) -> Iterator[Feed]:
    """A feed for RabbitMQ or Redis."""
    with closing(Celery(broker=url)) as app:
        if url.startswith("redis"):
            with redis.Redis.from_url(url, socket_timeout=TIMEOUT) as client:
                yield RedisFeed(app, client)
        else:
            # py-amqp gives up a broker that stops reading for a second, as a flooded one does.
            patience = {socket.TCP_USER_TIMEOUT: int(TIMEOUT * 1_000)}
            app.conf.broker_transport_options = {"socket_settings": patience}
            with app.connection_for_write() as connection, app.amqp.Producer(connection) as producer:
                try:
                    yield RabbitMQFeed(app, producer)
                except BaseException:
                    # It may have ended amid a frame, and the broker never answers what is said after half of one.
                    producer.channel.connection.collect()
                    raise


class RedisFeed:
    """Messages are what Celery's client puts on the list."""

    def __init__(self, app: Celery, client: redis.Redis) -> None:
        self._app = app
        self._client = client

    def template(self, task: str, arguments: Sequence[Any], *, durable: bool = True) -> Template:
        sent = self._app.send_task(task, arguments)
        message = self._client.lpop(QUEUE)
        # Each copy needs its own delivery tag: kombu counts prefetched messages by their tags, and would take them all.
        tag = json.loads(message)["properties"]["delivery_tag"]
        return Template(message.replace(tag.encode(), sent.id.encode()), sent.id)

    def send(self, messages: list[bytes]) -> None:
        self._client.lpush(QUEUE, *messages)

    def confirm(self) -> None:
        """Each ``send`` was answered."""

    def empty(self) -> None:
        self._client.delete(QUEUE)


class RabbitMQFeed:
    """Messages are the frames that Celery's client writes, and go out on its connection."""

    def __init__(self, app: Celery, producer: Any) -> None:
        self._app = app
        self._producer = producer
        self._connection = producer.channel.connection
        self.confirm()  # makes the queue

    def template(self, task: str, arguments: Sequence[Any], *, durable: bool = True) -> Template:
        mode = "persistent" if durable else "transient"
        frames: list[bytes] = []
        recorder = SimpleNamespace(write=lambda frame: frames.append(bytes(frame)))
        own = self._connection.frame_writer
        self._connection.frame_writer = frame_writer(self._connection, recorder)
        try:
            sent = self._app.send_task(task, arguments, producer=self._producer, declare=[], delivery_mode=mode)
        finally:
            self._connection.frame_writer = own
        return Template(b"".join(frames), sent.id)

    def send(self, messages: list[bytes]) -> None:
        self._connection.transport.write(b"".join(messages))

    def confirm(self) -> None:
        """The channel's messages come before the answer. Declares the queue as Celery does."""
        self._producer.channel.queue_declare(QUEUE, durable=True, auto_delete=False)

    def empty(self) -> None:
        self._producer.channel.queue_purge(QUEUE)
