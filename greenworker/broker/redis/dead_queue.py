"""A dead-letter queue on Redis. Reading leaves its lists as they are; moving a letter is one script."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

from redis.exceptions import ResponseError

from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.dead_letters import Letter
from greenworker.broker.publisher import Outgoing
from greenworker.broker.redis.connection import LINK_ERRORS, Command, Link, checked, meaning_of, open_link
from greenworker.broker.redis.keys import queue_key, queue_keys
from greenworker.broker.redis.message import pack, priority_of, unpack
from greenworker.broker.redis.scripts import MOVE
from greenworker.errors import BrokerError

CHUNK = 100  # letters read at once


class RedisDeadQueue:
    """Implements broker/dead_letters.DeadQueue. The handle of a letter is the key of its list and its text in it."""

    def __init__(self, urls: Sequence[str], name: str, connecting: ConnectionOptions, timeout: float) -> None:
        self._name = name
        self._timeout = timeout
        self._link: Link = open_first(urls, connecting, math.inf, open_link)
        self._read = 0  # of the list that is being read: letters that were read and are still in it

    def letters(self) -> Iterator[Letter]:
        for key in queue_keys(self._name, self._link.layout):
            [left] = self._ask(("LLEN", key))
            self._read = 0
            while left > 0:
                # Counted from the end that has the oldest letters: new ones are added at the other end.
                [texts] = self._ask(("LRANGE", key, -self._read - min(CHUNK, left), -self._read - 1))
                if not texts:
                    break
                self._read += len(texts)
                left -= len(texts)
                for text in reversed(texts):
                    yield Letter(unpack(text, self._name).envelope, (key, text))

    def put_back(self) -> None:
        """Nothing to do: reading takes no letter away."""

    def find_again(self, letters: Sequence[Letter]) -> Sequence[Letter]:
        return letters  # whoever is gone is noticed when it is moved

    def move(self, letters: Sequence[Letter], successors: Sequence[Outgoing]) -> int:
        calls: list[Command] = []
        for letter, successor in zip(letters, successors, strict=True):
            key, text = letter.handle
            envelope, queue = successor.envelope, successor.routing_key
            target = queue_key(queue, priority_of(envelope.properties), self._link.layout)
            calls.append(MOVE([key, target], text, pack(envelope, "", queue)))
        return self._taken(self._ask(*calls))

    def drop(self, letters: Sequence[Letter]) -> int:
        return self._taken(self._ask(*(("LREM", *_place(letter)) for letter in letters)))

    def close(self) -> None:
        self._link.drop()

    def _taken(self, counts: Sequence[int]) -> int:
        """Note how many letters have left the list that is being read; returns their number."""
        self._read -= sum(counts)
        return sum(counts)

    def _ask(self, *commands: Command) -> Sequence[Any]:
        try:
            return checked(self._link.call(commands, self._timeout))
        except ResponseError as exc:
            raise BrokerError(f"dead letters of {self._name}: Redis refuses: {meaning_of(exc)}") from exc
        except LINK_ERRORS as exc:
            raise BrokerError(f"dead letters of {self._name}: the connection to Redis broke: {exc}") from exc


def _place(letter: Letter) -> tuple[str, int, bytes]:
    """Arguments for LREM: remove one letter, searching from the end that has the oldest."""
    key, text = letter.handle
    return key, -1, text
