"""Helpers for tests of the embedded broker: messages, a manually pumped consumer, and queries on its file."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from greenworker.broker.delivery import Delivery, Envelope, QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.broker.source import SourceOptions
from greenworker.broker.sqlite.publisher import SqlitePublisher
from greenworker.broker.sqlite.source import SqliteSource
from greenworker.green.native import NativeWaiter
from tests.support.polling import wait_until

QUEUE = QueueSpec("celery")


def envelope(body: str | bytes = "[]", headers: dict[str, Any] | None = None, **properties: Any) -> Envelope:
    """Return a message as a client would send it."""
    return Envelope(body, "application/json", "utf-8", headers or {"task": "t"}, {"delivery_mode": 2, **properties})


def outgoing(body: str | bytes = "[]", queue: QueueSpec = QUEUE, delay: float = 0.0, **properties: Any) -> Outgoing:
    """Return such a message, addressed to ``queue``."""
    return Outgoing(envelope(body, **properties), queue.name, queue=queue, delay=delay)


class Consumer:
    """A source that the test pumps, and its deliveries."""

    def __init__(
        self,
        path: Path,
        queues: Sequence[QueueSpec] = (QUEUE,),
        prefetch: int = 100,
        options: SourceOptions | None = None,
    ) -> None:
        self.got: list[Delivery] = []
        self.waiter = NativeWaiter()
        self.source = SqliteSource(path, self.got.append, self.waiter, options or SourceOptions())
        self.source.start(queues, prefetch)

    def bodies(self) -> list[str | bytes]:
        return [delivery.envelope.body for delivery in self.got]

    def pump_until(self, condition: Callable[[], bool], timeout: float = 30.0) -> None:
        """Pump until ``condition`` holds. Fail after ``timeout`` seconds."""
        wait_until(condition, timeout, state=lambda: f"{len(self.got)} delivered", step=lambda: self.source.pump(0.2))

    def take(self, count: int, timeout: float = 30.0) -> list[Delivery]:
        """Wait for the next ``count`` deliveries, and remove and return them."""
        self.pump_until(lambda: len(self.got) >= count, timeout)
        taken, self.got[:] = self.got[:count], self.got[count:]
        return taken

    def settle_down(self) -> None:
        """Pump until nothing more is delivered."""
        before = -1
        while before != len(self.got):
            before = len(self.got)
            self.source.pump(0.0)

    def close(self) -> None:
        self.source.close()


def publish(path: Path, *messages: Outgoing) -> None:
    """Publish through a temporary publisher."""
    publisher = SqlitePublisher(path)
    try:
        publisher.publish(messages)
    finally:
        publisher.close()


def count(path: Path, where: str = "1") -> int:
    """Count the messages in the file that match the SQL condition ``where``."""
    with sqlite3.connect(path) as db:
        found: int = db.execute(f"SELECT count(*) FROM messages WHERE {where}").fetchone()[0]
    db.close()
    return found
