"""What the worker asks PostgreSQL about itself: whether a pooler is in front of it, and how many connections are free.

Rule: the pool's limit is raised only on the server's word that a quarter of its connections stay free. If that is not
known, as behind a pooler or with another database, the limit stays.
"""

from __future__ import annotations

import contextvars
import logging
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Hashable
from contextlib import closing
from typing import Any

from greenworker.green.block_timer import SATURATED, busy_time
from greenworker.integrations.django.database_limits import idle_in_own_pool
from greenworker.integrations.django.database_pool import DatabasePool

logger = logging.getLogger("greenworker.middleware.database_servers")  # the released name

STEP = 4  # connections to take per answer; several workers may be told of the same free ones
GROWTH_INTERVAL = 0.05  # seconds between questions while the limit rises
CHECK_INTERVAL = 1.0  # seconds between questions otherwise
KEEP_RAISED = 10.0  # seconds after the tasks have stopped needing the higher limit
CONNECT_TIMEOUT = 5  # seconds

# The server's, the role's and the database's limits, and the connections that count towards each. -1 means no limit.
LIMITS = """
    (
        SELECT current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int,
            (SELECT count(*) FROM pg_stat_activity WHERE datid IS NOT NULL)
        UNION ALL SELECT rolconnlimit, (SELECT count(*) FROM pg_stat_activity WHERE usename = session_user)
            FROM pg_roles WHERE rolname = session_user
        UNION ALL SELECT datconnlimit, (SELECT count(*) FROM pg_stat_activity WHERE datname = current_database())
            FROM pg_database WHERE datname = current_database()
    ) AS limits (allowed, used) WHERE allowed >= 0
"""
# How many connections leave a quarter free: in all, and besides those that are open
USABLE_CONNECTIONS = f"SELECT min(allowed * 3 / 4) FROM {LIMITS}"
SPARE_CONNECTIONS = f"SELECT min(allowed * 3 / 4 - used) FROM {LIMITS}"
LOCK_WAITS = "SELECT count(*) FROM pg_stat_activity WHERE usename = session_user AND wait_event_type = 'Lock'"


def is_behind_pooler(connection: Any) -> bool:
    """Return whether a new connection of the driver leads to a pooler, which makes up the process id that it announces.

    A pooler answers only when it has a server connection for this client.
    """
    try:
        process_id = _value_of(connection, "SELECT pg_backend_pid()")
    except (connection.ProgrammingError, connection.NotSupportedError):  # it only speaks PostgreSQL's protocol
        connection.rollback()
        return False
    connection.commit()  # in case AUTOCOMMIT is off
    return bool(process_id != connection.info.backend_pid)


def usable_connections(connection: Any) -> int | None:
    """Return three quarters of what the server allows, if it tells. Call with a new connection of the driver."""
    try:
        usable: int | None = _value_of(connection, USABLE_CONNECTIONS)
    except connection.DatabaseError as exc:  # it only speaks PostgreSQL's protocol, or hides its catalog
        logger.debug("Cannot ask the database for its limit of connections: %r", exc)
        usable = None
    connection.rollback()  # in case AUTOCOMMIT is off
    return usable


def spare_connections(connection: Any) -> int:
    return int(_value_of(connection, SPARE_CONNECTIONS))


def has_lock_waits(connection: Any) -> bool:
    """Return whether a session of the same role waits for a lock."""
    return bool(_value_of(connection, LOCK_WAITS))


def _value_of(connection: Any, query: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(query)
        return cursor.fetchone()[0]


def kept_connections(pool: DatabasePool) -> list[Any]:
    """Return the Django connections that stay with their tasks, if they take at least half of the pool."""
    kept = [holder for holder in pool.holders() if holder.kept_by]
    return kept if 2 * len(kept) >= pool.limit else []


def _sleep_and_measure_loop(seconds: float) -> float:
    """Sleep, and return the share of that time in which other green threads have kept this native thread busy."""
    began = time.monotonic()
    busy_before = busy_time()
    time.sleep(seconds)
    return (busy_time() - busy_before) / (time.monotonic() - began)


class Headroom(ABC):
    """Raises the limit of ``pool`` up to ``ceiling`` while tasks fill it. That is a DatabasePool or an EngineLimit."""

    def __init__(self, pool: Any, ceiling: int) -> None:
        self._pool = pool
        self._ceiling = ceiling
        self._is_watching = False
        self._ask_at = 0.0  # monotonic
        self._has_room = False  # the last answer allowed more than was taken
        self._has_warned = False

    @abstractmethod
    def _is_needed(self, loop_share: float) -> bool:
        """Return whether the tasks have use for a raised limit."""

    @abstractmethod
    def _ask(self) -> list[tuple[int, int]]:
        """Return the pool's open and allowed connections on each server, or nothing if it is too early to ask."""

    def watch(self) -> None:
        """Keep adjusting the limit, until the tasks no longer need that."""
        if self._is_watching:
            return
        self._is_watching = True
        thread = threading.Thread(target=self._watch, name="database headroom", daemon=True)
        contextvars.Context().run(thread.start)  # or it would count as a thread of the calling task

    def _is_nearly_full(self) -> bool:
        return bool(self._pool.free_permits() < STEP)

    def _watch(self) -> None:
        deadline = time.monotonic() + KEEP_RAISED
        try:
            while time.monotonic() < deadline:
                loop_share = _sleep_and_measure_loop(GROWTH_INTERVAL)
                if self._is_needed(loop_share):
                    deadline = time.monotonic() + KEEP_RAISED
                    self._adjust()
        finally:
            self._pool.raise_limit(0)
            self._is_watching = False

    def _adjust(self) -> None:
        """Raise the limit by a step if that is needed, or lower it if others have taken the server's connections."""
        pool = self._pool
        wants_more = self._is_nearly_full() and pool.limit < self._ceiling
        if not (wants_more or pool.raised_limit):
            return
        if time.monotonic() < self._ask_at and not (wants_more and self._has_room):
            return
        answers = self._ask()
        if not answers:
            return
        allowed = wanted = self._ceiling
        for opened, allowed_there in answers:
            allowed = min(allowed, allowed_there)
            wanted = min(wanted, max(pool.limit, opened + STEP))
        self._has_room = allowed > wanted
        self._ask_at = time.monotonic() + CHECK_INTERVAL
        pool.raise_limit(min(allowed, wanted))


class DjangoHeadroom(Headroom):
    """If tasks only borrow connections and the event loop is saturated, they wait for the loop: more would not help."""

    _pool: DatabasePool

    def on_borrowed(self) -> None:
        """Note that a task has got a permit. Any thread may call this."""
        if not self._is_watching and self._ceiling > self._pool.limit and self._is_nearly_full():
            self.watch()

    def _is_needed(self, loop_share: float) -> bool:
        is_in_use = 2 * self._pool.acquired_permits() >= self._pool.limit
        return bool(kept_connections(self._pool)) or (is_in_use and loop_share < SATURATED)

    def _ask(self) -> list[tuple[int, int]]:
        pool = self._pool
        servers = {
            server: holder
            for holder, server in pool.holders().items()
            if not pool.is_outgrown(pool.database(holder.alias))
        }
        if not (pool.raised_limit or any(server in pool.is_pooler for server in servers)):
            return []  # the first connections are still being opened, or this is not PostgreSQL
        answers = []
        for server, connection in servers.items():
            opened = pool.open_sessions(server)
            answers.append((opened, self._allowed(server, connection, opened)))
        return answers

    def _allowed(self, server: Hashable, connection: Any, opened: int) -> int:
        """Return how many sessions this process may have on ``server``, where it has ``opened``, or 0 if unknown."""
        if self._pool.is_pooler.get(server, True):
            return 0
        try:
            # On a connection of its own: a task's may be in a transaction, where even a query changes things.
            with closing(connection.open_unshared(connect_timeout=CONNECT_TIMEOUT)) as own:
                return opened + idle_in_own_pool(connection) + spare_connections(own)
        except Exception as exc:  # a third-party backend may raise anything
            if not self._has_warned:
                self._has_warned = True
                logger.warning(
                    "Cannot ask database %r for its free connections, so fewer tasks than -c may use it at once. "
                    "Set [worker] database_connections to choose the number: %s",
                    connection.alias,
                    exc,
                )
            return 0
