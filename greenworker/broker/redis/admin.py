"""Administration on Redis: purging queues, and browsing and requeuing parked messages and dead letters."""

from __future__ import annotations

import hashlib
import math
import re
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.dead_letters import DeadLetter
from greenworker.broker.delivery import Envelope, QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.broker.purger import Matches
from greenworker.broker.redis.connection import Command, RedisConnection, open_redis_connection
from greenworker.broker.redis.keys import PARKED, SESSIONS, queue_key, queue_keys
from greenworker.broker.redis.message import pack, priority_of, unpack
from greenworker.broker.redis.scripts import CLEAR, COUNT_LIVE, DELETE, MOVE, PROMOTE, RETURN
from greenworker.errors import BrokerError

CHUNK = 100  # dead letters or parked messages per call
PURGE_CHUNK = 500  # messages per call when a list is searched
MAX_READ_BYTES = 16 * 1024 * 1024  # of parked messages in one listing, including those of other queues
SCAN_COUNT = 100  # parked messages per ZSCAN; small, because each match is transferred in full
_GLOB = re.compile(r"([*?\[\]\\^])")


class RedisPurger:
    """Implements broker/purger.Purger. Redis does not distinguish a missing queue from an empty one.

    The parked messages of all queues are in one set, which is scanned for those of the purged queue.
    """

    republishes = False

    def __init__(
        self, urls: Sequence[str], connecting: ConnectionOptions, timeout: float, deadline: float = math.inf
    ) -> None:
        """``deadline`` is for connecting."""
        self._timeout = timeout
        self._conn: RedisConnection = open_first(urls, connecting, deadline, open_redis_connection)

    def count(self, queues: Sequence[str]) -> list[int | None]:
        size = len(self._conn.layout.steps)
        lengths = self._call([("LLEN", key) for queue in queues for key in queue_keys(queue, self._conn.layout)])
        return [sum(lengths[at : at + size]) for at in range(0, len(lengths), size)]

    def purge(self, queues: Sequence[str]) -> list[int]:
        return [int(count) for count in self._call([CLEAR(queue_keys(queue, self._conn.layout)) for queue in queues])]

    def purge_matching(self, queue: str, matches: Matches) -> int:
        """Start at the newest end. Senders then only make us see a message again, and consumers shift no index."""
        total = 0
        for key in queue_keys(queue, self._conn.layout):
            start, [length] = 0, self._call([("LLEN", key)])
            for _ in range(0, 2 * length, PURGE_CHUNK):  # even if senders are faster than this loop
                end = start + PURGE_CHUNK - 1
                [texts] = self._call([("LRANGE", key, start, end)])
                if not texts:
                    break
                found = [hashlib.sha1(text).hexdigest() for text in texts if matches(unpack(text, queue).envelope)]
                deleted = self._call([DELETE([key], start, end, *found)])[0] if found else 0
                start, total = start + len(texts) - deleted, total + deleted
        return total

    def move(self, side: str, origin: QueueSpec) -> Iterator[int]:
        layout, suffix = self._conn.layout, side.removeprefix(origin.name)
        for keys in zip(queue_keys(side, layout), queue_keys(origin.name, layout), strict=True):
            while moved := self._call([RETURN(keys, PURGE_CHUNK, suffix)], f"queue {side}")[0]:
                yield moved

    def purge_delayed(self, queues: Sequence[QueueSpec], matches: Matches | None = None) -> Counter[str]:
        return +Counter({queue.name: self._purge_parked(queue.name, matches) for queue in queues})

    def count_delayed(self) -> int:
        return int(self._call([("ZCARD", PARKED)], f"key {PARKED}")[0])

    def read_parked(self, queues: Sequence[str]) -> Iterator[tuple[str, Envelope]]:
        """See Driver.read_parked."""
        layout = self._conn.layout
        queue_of = {f"{layout.prefix}{key}".encode(): queue for queue in queues for key in queue_keys(queue, layout)}
        start = size = 0
        while size < MAX_READ_BYTES:
            [members] = self._call([("ZRANGE", PARKED, start, start + CHUNK - 1)], f"key {PARKED}")
            if not members:
                return
            start, size = start + CHUNK, size + sum(map(len, members))
            for key, _, text in (member.partition(b"\0") for member in members):
                if key in queue_of:
                    yield queue_of[key], unpack(text, queue_of[key]).envelope

    def unpark(self) -> int:
        """Move all parked messages to their queues, each atomically, and return their number."""
        if live := self._count_workers():
            raise BrokerError(
                f"expected no greenworker worker on this broker, found {live}, which would park the tasks again. Stop "
                "them first. One that was killed counts until its [broker] lease_timeout has passed"
            )
        return self.unpark_while_alone(math.inf)

    def unpark_while_alone(self, deadline: float) -> int:
        """Like ``unpark``, but stop quietly if a worker runs or starts. Raise BrokerError at the monotonic deadline."""
        total = 0
        while not self._count_workers():
            [(moved, problem)] = self._call([PROMOTE([PARKED], CHUNK, 0, "+inf")], f"moved only {total} task(s)")
            total += int(moved)
            if problem and not moved:
                raise BrokerError(f"moved only {total} task(s): {problem.decode()}. Delete that key and try again")
            if not moved:
                break
            if time.monotonic() > deadline:
                raise BrokerError(f"there was time to move only {total} task(s)")
        return total

    def _count_workers(self) -> int:
        return int(self._call([COUNT_LIVE([SESSIONS])], f"key {SESSIONS}")[0])

    def close(self) -> None:
        self._conn.drop()

    def _purge_parked(self, queue: str, matches: Matches | None) -> int:
        layout = self._conn.layout
        prefixes = tuple(f"{layout.prefix}{key}\0".encode() for key in queue_keys(queue, layout))
        pattern = _GLOB.sub(r"\\\1", f"{layout.prefix}{queue}") + "*"  # also matches queues with longer names
        deleted, cursor = 0, b"0"
        while True:
            [(cursor, found)] = self._call([("ZSCAN", PARKED, cursor, "MATCH", pattern, "COUNT", SCAN_COUNT)])
            ours = [message for message in found[::2] if message.startswith(prefixes)]
            if matches is not None:
                ours = [each for each in ours if matches(unpack(each.partition(b"\0")[2], queue).envelope)]
            if ours:
                deleted += sum(self._call([("ZREM", PARKED, *ours)]))
            if cursor == b"0":
                return deleted

    def _call(self, commands: Sequence[Command], context: str = "purge incomplete") -> Sequence[Any]:
        return self._conn.call_checked(commands, self._timeout, context)


class RedisDeadQueue:
    """Implements broker/dead_letters.DeadQueue. A dead letter's handle is the key of its list and its raw text.

    Browsing does not modify the lists, and each message is moved by one atomic script.
    """

    def __init__(self, urls: Sequence[str], name: str, connecting: ConnectionOptions, timeout: float) -> None:
        self._name = name
        self._error_prefix = f"dead letters of {name}"
        self._timeout = timeout
        self._conn: RedisConnection = open_first(urls, connecting, math.inf, open_redis_connection)
        self._offset = 0  # messages of the current list that were read and are still in it

    def browse(self) -> Iterator[DeadLetter]:
        for key in queue_keys(self._name, self._conn.layout):
            [remaining] = self._call([("LLEN", key)])
            self._offset = 0
            while remaining > 0:
                # Index from the oldest end, because new messages are pushed onto the other one.
                [texts] = self._call([("LRANGE", key, -self._offset - min(CHUNK, remaining), -self._offset - 1)])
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
        return self._count_removed(self._call(calls))

    def drop(self, letters: Sequence[DeadLetter]) -> int:
        handles = [letter.handle for letter in letters]
        return self._count_removed(self._call([("LREM", key, -1, text) for key, text in handles]))  # -1: oldest first

    def close(self) -> None:
        self._conn.drop()

    def _count_removed(self, counts: Sequence[int]) -> int:
        """Adjust the read offset for the messages that were removed, and return their number."""
        self._offset -= sum(counts)
        return sum(counts)

    def _call(self, commands: Sequence[Command]) -> Sequence[Any]:
        return self._conn.call_checked(commands, self._timeout, self._error_prefix)
