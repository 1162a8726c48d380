"""A dead-letter queue in Redis. Browsing does not modify its lists, and each message is moved by one atomic script."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

from redis.exceptions import ResponseError

from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.dead_letters import DeadLetter
from greenworker.broker.publisher import Outgoing
from greenworker.broker.redis.connection import (
    CONNECTION_ERRORS,
    Command,
    RedisConnection,
    check_replies,
    describe_error,
    open_redis_connection,
)
from greenworker.broker.redis.keys import queue_key, queue_keys
from greenworker.broker.redis.message import pack, priority_of, unpack
from greenworker.broker.redis.scripts import MOVE
from greenworker.errors import BrokerError

CHUNK = 100  # messages per read


class RedisDeadQueue:
    """Implements broker/dead_letters.DeadQueue. A dead letter's handle is the key of its list and its raw text."""

    def __init__(self, urls: Sequence[str], name: str, connecting: ConnectionOptions, timeout: float) -> None:
        self._name = name
        self._timeout = timeout
        self._conn: RedisConnection = open_first(urls, connecting, math.inf, open_redis_connection)
        self._offset = 0  # messages of the current list that were read and are still in it

    def browse(self) -> Iterator[DeadLetter]:
        for key in queue_keys(self._name, self._conn.layout):
            [remaining] = self._ask(("LLEN", key))
            self._offset = 0
            while remaining > 0:
                # Index from the oldest end, because new messages are pushed onto the other one.
                [texts] = self._ask(("LRANGE", key, -self._offset - min(CHUNK, remaining), -self._offset - 1))
                if not texts:
                    break
                self._offset += len(texts)
                remaining -= len(texts)
                for text in reversed(texts):
                    yield DeadLetter(unpack(text, self._name).envelope, (key, text))

    def release(self) -> None:
        """Nothing to do: browsing removes no messages."""

    def reacquire(self, letters: Sequence[DeadLetter]) -> Sequence[DeadLetter]:
        return letters  # a message that is gone is detected when it is moved

    def move(self, letters: Sequence[DeadLetter], successors: Sequence[Outgoing]) -> int:
        calls: list[Command] = []
        for letter, successor in zip(letters, successors, strict=True):
            key, text = letter.handle
            envelope, queue = successor.envelope, successor.routing_key
            target = queue_key(queue, priority_of(envelope.properties), self._conn.layout)
            calls.append(MOVE([key, target], text, pack(envelope, "", queue)))
        return self._count_removed(self._ask(*calls))

    def drop(self, letters: Sequence[DeadLetter]) -> int:
        return self._count_removed(self._ask(*(("LREM", *_lrem_arguments(letter)) for letter in letters)))

    def close(self) -> None:
        self._conn.drop()

    def _count_removed(self, counts: Sequence[int]) -> int:
        """Adjust the read offset for the messages that were removed, and return their number."""
        self._offset -= sum(counts)
        return sum(counts)

    def _ask(self, *commands: Command) -> Sequence[Any]:
        try:
            return check_replies(self._conn.call(commands, self._timeout))
        except ResponseError as exc:
            raise BrokerError(f"dead letters of {self._name}: Redis refused a command: {describe_error(exc)}") from exc
        except CONNECTION_ERRORS as exc:
            raise BrokerError(f"dead letters of {self._name}: lost the connection to Redis: {exc}") from exc


def _lrem_arguments(letter: DeadLetter) -> tuple[str, int, bytes]:
    """Return the LREM arguments that remove one dead letter, searching from the oldest end."""
    key, text = letter.handle
    return key, -1, text
