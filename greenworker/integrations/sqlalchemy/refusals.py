"""Shares the last connections of a database server between a worker's green tasks and its children.

Each of those processes has its own pools, so together they keep more connections than prefork would. Rules:

* A child closes its idle connections once the task name that last used them has connected from a green thread. When
  the server is short of connections, all processes close their idle ones.
* But a child keeps them while their run lasts. After a commit, the task counts on getting its session back, with its
  advisory locks and its search path.
* A refused task waits while another task of the worker works with a connection, and for a few seconds beyond that.
  After those, other clients have filled the server or all holders are waiting too, and it fails as in prefork.
  Children do not wait for each other beyond those seconds, since prefork's do not either.
* A process that has no connection comes first, or another's backlog would keep them all.
"""

from __future__ import annotations

import asyncio
import logging
import math
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, NamedTuple
from weakref import ReferenceType, WeakKeyDictionary, ref

from greenworker.base.clock import Timer
from greenworker.base.current import CurrentRun, current_run
from greenworker.base.observations import report_swallowed
from greenworker.base.shared_times import SharedTimes
from greenworker.green.task_runs import reported_wait
from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks
from greenworker.integrations.django.database_pool import RETRY_DELAY, WAIT_TIMEOUT, warn_from_thread
from greenworker.integrations.drivers.full_server import is_server_full

logger = logging.getLogger(__name__)

# All in seconds
CHECK_INTERVAL = 0.5
RELEASE_TIMEOUT = 5.0  # for other processes to close their idle connections. Another worker needs about two
GIVE_WAY_DELAY = 2 * RETRY_DELAY
WARNING_INTERVAL = 600.0

# The events whose last times the processes share, for each server
SHORTAGE = "shortage"
USED_GREEN = "used by a green task"
USED_IN_CHILD = "used in a child"
STARVED = "starved"  # a process without any connection is waiting
REFUSAL = "refusal"
FIRST_REFUSAL = "first refusal"  # of a series

type Waiting = Callable[[], AbstractContextManager[object]]


class PoolUse(NamedTuple):
    """The last checkout from a pool."""

    server: str
    used_at: float  # monotonic
    task: str
    child_run: ReferenceType[CurrentRun] | None

    @property
    def is_still_needed(self) -> bool:
        run = None if self.child_run is None else self.child_run()
        return run is not None and not run.ended


class RefusalGuard:
    """One process's part. It does nothing until ``start``. Threads change its collections by single operations."""

    _times: SharedTimes
    _get_timer: Callable[[], Timer]

    def __init__(self) -> None:
        self._is_started = False
        self._is_child = False
        self._is_checking = False
        self._checked_at = 0.0  # monotonic, like the next
        self._warned_at = -math.inf
        self._pools: WeakKeyDictionary[Any, PoolUse] = WeakKeyDictionary()
        self._connections: WeakKeyDictionary[Any, tuple[str, CurrentRun]] = WeakKeyDictionary()
        self._refused: list[CurrentRun | None] = []

    def start(self, times: SharedTimes, get_timer: Callable[[], Timer]) -> None:
        self._times = times
        self._get_timer = get_timer
        self._is_started = True

    def start_in_child(self, times: SharedTimes, timer: Timer, waiting: Waiting) -> None:
        """Also patch SQLAlchemy, because a child has none of the worker's patches."""

        def connect(original: Method, engine: Any, /, *args: Any, **kwargs: Any) -> Any:
            return self.connect(engine, partial(original, engine, *args, **kwargs), waiting)

        self._is_child = True
        self.start(times, lambda: timer)
        install_hooks("sqlalchemy.engine", MethodHook("Engine", "raw_connection", connect))

    def note_shortage(self, engine: Any) -> None:
        """Have all processes close their idle connections to the engine's server."""
        self._times.mark(SHORTAGE, _server_of(engine))

    def connect(self, engine: Any, connect: Callable[[], Any], waiting: Waiting) -> Any:
        """Return what ``connect`` returns. Each wait happens within ``waiting()``."""
        is_async = getattr(engine.dialect, "is_async", False)
        would_block_loop = not is_async and asyncio._get_running_loop() is not None
        if not self._is_started or engine.name == "sqlite" or would_block_loop:
            return connect()
        server = _server_of(engine)
        run = current_run()
        last_use = self._pools.get(engine.pool)
        may_close_idle = last_use is not None and not last_use.is_still_needed
        if is_async:  # its pool is not noted, because only its own loop could close the connections
            waiting = reported_wait  # the task's other coroutines go on, and so do its time limits
        else:
            self._note_use(engine.pool, server, run)
        if not self._is_checking:
            self._is_checking = True
            self._checked_at = time.monotonic()
            self._get_timer().call_later(CHECK_INTERVAL, self._check)
        if self._times.since(STARVED, server) < GIVE_WAY_DELAY and (server, run) not in self._holders():
            with waiting():
                if may_close_idle:
                    close_idle(engine.pool, idle_connections(engine.pool))
                _sleep(GIVE_WAY_DELAY)
        try:
            connection = connect()
        except Exception as exc:
            if not self._should_retry(server, exc):
                raise
            self._warn(engine)
            if is_async:  # ``growth`` does not limit these, so the task's concurrency has to fall, as after a failure
                report_swallowed(is_retry=False)
            with waiting():
                connection = self._retry(server, run, connect)
        self._mark_in_use(server)
        if run is not None:
            self._connections[connection] = server, run
        return connection

    def _note_use(self, pool: Any, server: str, run: CurrentRun | None) -> None:
        task = "" if run is None else run.subject.task.name
        child_run = None
        if not self._is_child:
            self._times.mark(USED_GREEN, f"{server} {task}")
        elif run is not None:
            child_run = ref(run)
        self._pools[pool] = PoolUse(server, time.monotonic(), task, child_run)

    def _mark_in_use(self, server: str) -> None:
        self._times.mark(USED_IN_CHILD if self._is_child else USED_GREEN, server)

    def _retry(self, server: str, run: CurrentRun | None, connect: Callable[[], Any]) -> Any:
        deadline = time.monotonic() + WAIT_TIMEOUT
        self._refused.append(run)
        try:
            while True:
                if server not in self._servers_in_use():
                    self._times.mark(STARVED, server)
                _sleep(RETRY_DELAY)
                try:
                    return connect()
                except Exception as exc:
                    if time.monotonic() >= deadline or not self._should_retry(server, exc):
                        raise
        finally:
            self._refused.remove(run)

    def _should_retry(self, server: str, error: Exception) -> bool:
        """Record a refusal, if ``error`` is one, and return whether a connection may become free."""
        if not is_server_full(error):
            return False
        times = self._times
        # Only the first refusal of a series begins the wait, or each task of a backlog would wait in turn.
        has_paused = times.since(REFUSAL, server) > RELEASE_TIMEOUT
        was_served_since = times.since(USED_GREEN, server) < times.since(FIRST_REFUSAL, server)
        if has_paused or was_served_since:
            times.mark(FIRST_REFUSAL, server)
        times.mark(REFUSAL, server)
        times.mark(SHORTAGE, server)
        hopeful_events = [FIRST_REFUSAL, USED_GREEN]
        if not self._is_child:
            hopeful_events.append(USED_IN_CHILD)
        return any(times.since(event, server) < RELEASE_TIMEOUT for event in hopeful_events)

    def _warn(self, engine: Any) -> None:
        if time.monotonic() >= self._warned_at + WARNING_INTERVAL:
            self._warned_at = time.monotonic()
            warn_from_thread(
                "Database %r has refused a connection, so tasks wait for a free one, and SQLAlchemy's idle ones are "
                "closed. If this recurs, raise the connection limit of the server or the role",
                engine.url.database,
            )

    def _holders(self) -> list[tuple[str, CurrentRun]]:
        return [holder for connection, holder in _items(self._connections) if connection.is_valid]

    def _servers_in_use(self) -> set[str]:
        """Return the servers to which a task has a connection, without waiting for another itself."""
        servers = set()
        for server, run in self._holders():
            is_waiting = run in self._refused or getattr(run, "pool_waits", 0) > 0
            if not (is_waiting or run.ended):
                servers.add(server)
        return servers

    def _check(self) -> None:
        self._get_timer().call_later(CHECK_INTERVAL, self._check)
        now = time.monotonic()
        elapsed = now - self._checked_at
        self._checked_at = now
        for server in self._servers_in_use():
            self._mark_in_use(server)
        for pool, use in _items(self._pools):
            if use.is_still_needed:
                continue
            since_green_use = self._times.since(USED_GREEN, f"{use.server} {use.task}")
            has_gone_green = self._is_child and since_green_use < now - use.used_at
            if has_gone_green or self._times.since(SHORTAGE, use.server) <= elapsed:
                close_idle(pool, idle_connections(pool))


def _sleep(seconds: float) -> None:
    """An async engine calls us in a greenlet of SQLAlchemy's, from which a coroutine can be awaited."""
    if asyncio._get_running_loop() is None:
        time.sleep(seconds)
    else:
        sys.modules["sqlalchemy.util"].await_only(asyncio.sleep(seconds))


def _server_of(engine: Any) -> str:
    """Include the role, which may have a limit of its own."""
    url = engine.url
    return f"{url.username}@{url.host}:{url.port}"


def _items(mapping: WeakKeyDictionary[Any, Any]) -> list[tuple[Any, Any]]:
    """Iterating would fail if another thread added a key."""
    keys = [reference() for reference in mapping.keyrefs()]
    return [(key, mapping[key]) for key in keys if key is not None]


def idle_connections(pool: Any) -> int:
    """Return how many idle connections a QueuePool has, or 0 for another kind of pool."""
    return int(pool.checkedin()) if hasattr(pool, "checkedin") else 0


def close_idle(pool: Any, count: int) -> None:
    """Close up to ``count`` idle connections of a QueuePool."""
    from sqlalchemy.util.queue import Empty

    # No public method shrinks a pool: dispose() miscounts the connections in use, and invalidated ones reopen.
    try:
        with suppress(Empty):  # another thread has taken the rest
            for _ in range(count):
                entry = pool._pool.get(block=False)
                pool._dec_overflow()
                entry.close()
    except Exception as exc:  # the project's listeners may raise anything
        logger.warning("Cannot close the idle connections of a SQLAlchemy engine. Lower its pool_size: %r", exc)


refusal_guard = RefusalGuard()  # the patches are the process's, so there is one
