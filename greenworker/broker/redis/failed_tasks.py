"""Keeps failed tasks in Redis, in the collection ``failed`` (see expiring.py). A member's note is the task's queue."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.dead_letters import DeadLetter
from greenworker.broker.delivery import Envelope
from greenworker.broker.failed_tasks import MAX_BYTES, MAX_TASKS, StoredFailure
from greenworker.broker.publisher import Outgoing
from greenworker.broker.redis.admin import CHUNK, RedisDeadQueue
from greenworker.broker.redis.connection_pool import RedisConnectionPool
from greenworker.broker.redis.expiring import ADD, FORGET, cost_of, keys_of, read_budget
from greenworker.broker.redis.keys import queue_key
from greenworker.broker.redis.message import pack, priority_of
from greenworker.broker.redis.scripts import Script
from greenworker.errors import BrokerError, RefusedError

NAME = "failed tasks"
KEYS = INDEX, _, _ = keys_of("failed")

# ARGV: a member, and optionally a message for the list KEYS[4]. Returns whether the task was still there.
_TAKE = Script(
    FORGET
    + """
if KEYS[4] then redis.call('LLEN', KEYS[4]) end  -- fails, before anything is deleted, if it is not a list
local found = forget(ARGV[1])
if found == 1 and KEYS[4] then redis.call('LPUSH', KEYS[4], ARGV[2]) end
return found
"""
)


class RedisFailedStore:
    """Implements broker/failed_tasks.FailedStore for a failover list of Redis URLs."""

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, timeout: float) -> None:
        self._urls = urls
        self._connecting = connecting
        self._timeout = timeout
        self._pool = RedisConnectionPool(urls, connecting, 1, name=NAME, unavailable=BrokerError, refused=RefusedError)

    def add(self, queue: str, failures: Sequence[StoredFailure]) -> None:
        budget = read_budget(self._pool, MAX_BYTES, self._timeout)
        fitting = [
            each for each in failures if cost_of(each.value) <= budget // 2
        ]  # one task must not displace all others
        fields: list[Any] = [
            (f"{cost_of(each.value)} {each.id} {queue}", each.milliseconds, each.value) for each in fitting
        ]
        self._pool.execute(ADD(KEYS, MAX_TASKS, budget, *(field for each in fields for field in each)), self._timeout)
        if len(fitting) < len(failures):
            raise RefusedError(f"a task is larger than half of the {budget:,} bytes that failed tasks may use in Redis")

    def open(self, queues: Sequence[str]) -> Iterator[RedisFailedQueue]:
        yield RedisFailedQueue(self._urls, queues, self._connecting, self._timeout)

    def close(self) -> None:
        self._pool.close()
        self._pool.reopen()


class RedisFailedQueue(RedisDeadQueue):
    """The failed tasks of some queues. A task's handle is its member."""

    def __init__(
        self, urls: Sequence[str], queues: Sequence[str], connecting: ConnectionOptions, timeout: float
    ) -> None:
        super().__init__(urls, NAME, connecting, timeout)
        self._queues = {queue.encode() for queue in queues}
        self._error_prefix = NAME

    def browse(self) -> Iterator[DeadLetter]:
        [everything] = self._call([("ZRANGE", INDEX, 0, -1)])
        members = [member for member in everything if member.split(b" ", 2)[-1] in self._queues]
        for start in range(0, len(members), CHUNK):
            chunk = members[start : start + CHUNK]
            values = self._call([("GET", f"{INDEX}:{member.split()[1].decode()}") for member in chunk])
            for member, value in zip(chunk, values, strict=True):
                if value is not None:  # otherwise it has expired
                    yield DeadLetter(Envelope(value, None, None, {}, {}), member)

    def move(self, letters: Sequence[DeadLetter], successors: Sequence[Outgoing]) -> int:
        calls = []
        for letter, successor in zip(letters, successors, strict=True):
            envelope, queue = successor.envelope, successor.routing_key
            target = queue_key(queue, priority_of(envelope.properties), self._conn.layout)
            calls.append(_TAKE([*KEYS, target], letter.handle, pack(envelope, "", queue)))
        return sum(self._call(calls))

    def drop(self, letters: Sequence[DeadLetter]) -> int:
        return sum(self._call([_TAKE(KEYS, letter.handle) for letter in letters]))
