"""Lets any number of tasks share Celery's connection and producer pools, which were sized for one task per process.

``app.control`` takes a connection, and then a producer with a second one. Ten tasks would each hold one of kombu's ten
connections and wait for another. Without a limit, a thousand tasks would open two thousand. Hence two rules:

* ``broker_pool_limit`` limits the threads (green or not) that hold something from the pools. A holder never waits.
* If no holder has finished for STALL_TIMEOUT, the limit rises by one: they may be waiting for those who wait for them.
"""

from __future__ import annotations

import functools
import math
import threading
import time
from collections import Counter, deque
from typing import Any

from kombu import pools
from kombu.connection import ConnectionPool
from kombu.exceptions import LimitExceeded

from greenworker.green.task_runs import reported_wait

STALL_TIMEOUT = 2.0  # seconds; ``inspect`` holds its connection for one


class PoolHolders:
    """The threads that use one broker's pools. The others are admitted in the order of their arrival."""

    def __init__(self, limit: int) -> None:
        self._lock = threading.Lock()  # guards all fields
        self._limit = limit
        self._held: Counter[int] = Counter()  # connections and producers, by thread id
        self._waiting: deque[tuple[int, threading.Event]] = deque()
        self._admitted_at = time.monotonic()

    def enter(self, thread: int, timeout: float | None) -> None:
        """Count one more resource for ``thread``, after waiting for its turn. Raise LimitExceeded on a timeout."""
        admitted = threading.Event()
        with self._lock:
            if thread in self._held:
                self._held[thread] += 1
                return
            self._waiting.append((thread, admitted))
            self._admit()
        try:
            if not admitted.is_set():
                with reported_wait():
                    self._wait(admitted, math.inf if timeout is None else time.monotonic() + timeout)
        except BaseException:  # includes the task's time limit
            with self._lock:
                if admitted.is_set():
                    del self._held[thread]
                else:
                    self._waiting.remove((thread, admitted))
                self._admit()
            raise

    def leave(self, thread: int) -> None:
        """Count one resource less for ``thread``."""
        with self._lock:
            self._held[thread] -= 1
            if not self._held[thread]:
                del self._held[thread]
                self._admit()

    def _wait(self, admitted: threading.Event, deadline: float) -> None:
        while not admitted.wait(min(STALL_TIMEOUT, max(0.0, deadline - time.monotonic()))):
            if time.monotonic() >= deadline:
                raise LimitExceeded(self._limit)
            with self._lock:
                if time.monotonic() - self._admitted_at >= STALL_TIMEOUT:
                    self._limit += 1
                    self._admit()

    def _admit(self) -> None:
        while self._waiting and len(self._held) < self._limit:
            thread, admitted = self._waiting.popleft()
            self._held[thread] += 1
            self._admitted_at = time.monotonic()
            admitted.set()


@functools.cache  # once for each process
def share_broker_pools() -> None:
    """Patch kombu's classes rather than the app's pools, which Celery creates lazily and replaces after a fork."""
    _patch(ConnectionPool)
    _patch(pools.ProducerPool)


def _holders_of(pool: Any) -> PoolHolders | None:
    """Return a pool's holders, or None if it is unlimited or the project has made it for its own purposes."""
    connections = getattr(pool, "connections", pool)
    if not pool.limit or connections not in list(pools.connections.values()):
        return None
    holders: PoolHolders = vars(connections).setdefault("greenworker_holders", PoolHolders(pool.limit))
    return holders


def _patch(pool_class: Any) -> None:
    original_acquire = pool_class.acquire
    original_release = pool_class.release

    def take(pool: Any) -> Any:
        try:
            return original_acquire(pool, block=False)
        except LimitExceeded:
            pass  # make another, which joins the pool when it is released
        resource = pool.prepare(pool.new())
        resource.release = functools.partial(pool.release, resource)
        return resource

    @functools.wraps(original_acquire)
    def acquire(pool: Any, block: bool = False, timeout: float | None = None) -> Any:
        holders = _holders_of(pool)
        if holders is None:
            return original_acquire(pool, block, timeout)
        thread = threading.get_ident()
        holders.enter(thread, timeout)  # even without ``block``: under prefork, no other task exhausts the pool
        try:
            resource = take(pool)
        except BaseException:
            holders.leave(thread)
            raise
        resource.greenworker_leave = functools.partial(holders.leave, thread)
        return resource

    @functools.wraps(original_release)
    def release(pool: Any, resource: Any) -> None:
        leave = vars(resource).pop("greenworker_leave", None)
        try:
            original_release(pool, resource)
        finally:
            if leave is not None:
                leave()

    pool_class.acquire = acquire
    pool_class.release = release
