"""Reads dead-letter queues as a user would: with plain kombu, on any broker."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

import kombu

import greenworker.broker.sqlite  # noqa: F401 - registers the embedded broker's transport with kombu
from tests.support.polling import wait_until


@dataclass(frozen=True)
class RawDeadLetter:
    """A dead letter. Its body is left encoded, because it may be malformed."""

    body: bytes
    headers: dict[str, Any]
    content_type: str | None

    @property
    def payload(self) -> Any:
        return json.loads(self.body)


def dead_letters(url: str, queue: str = "celery") -> list[RawDeadLetter]:
    """Drain the dead-letter queue of ``queue`` and return its messages."""
    letters = []
    with kombu.Connection(url) as connection, connection.channel() as channel:
        try:
            while (message := channel.basic_get(f"{queue}.dead", no_ack=True)) is not None:
                body = message.body if isinstance(message.body, bytes) else message.body.encode()
                letters.append(RawDeadLetter(body, dict(message.headers), message.content_type))
        except connection.channel_errors:
            pass  # the queue is only created with the first dead letter
    return letters


def wait_dead_letters(url: str, count: int, queue: str = "celery", timeout: float = 15.0) -> list[RawDeadLetter]:
    """Return the next ``count`` dead letters of ``queue``. Fail if fewer or more arrive."""
    letters: list[RawDeadLetter] = []

    def complete() -> bool:
        letters.extend(dead_letters(url, queue))
        return len(letters) >= count

    wait_until(complete, timeout, f"{count} dead letters of {queue}")
    assert len(letters) == count, f"more than {count}: {[letter.headers for letter in letters]}"
    return letters
