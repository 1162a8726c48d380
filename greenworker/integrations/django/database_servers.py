"""What the worker asks PostgreSQL about itself: whether a pooler is in front of it, and how many connections are free.

Rule: the pool's limit is raised only on the server's word that a quarter of its connections stay free. If that is not
known, as behind a pooler or with another database, the limit stays.
"""

from __future__ import annotations

import contextvars
import logging
import threading
import time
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

# How many more connections leave a quarter free: of the server's, the role's and the database's. -1 means no limit.
SPARE_CONNECTIONS = """
    SELECT min(allowed * 3 / 4 - used) FROM (
        SELECT current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int,
            (SELECT count(*) FROM pg_stat_activity WHERE datid IS NOT NULL)
        UNION ALL SELECT rolconnlimit, (SELECT count(*) FROM pg_stat_activity WHERE usename = session_user)
            FROM pg_roles WHERE rolname = session_user
        UNION ALL SELECT datconnlimit, (SELECT count(*) FROM pg_stat_activity WHERE datname = current_database())
            FROM pg_database WHERE datname = current_database()
    ) AS limits (allowed, used) WHERE allowed >= 0
"""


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


class Headroom:
    """Raises the limit of ``pool`` up to ``ceiling`` while tasks fill it.

    If they only borrow connections and the event loop is saturated, they wait for the loop, and more would not help.
    """

    def __init__(self, pool: DatabasePool, ceiling: int) -> None:
        self._pool = pool
        self._ceiling = ceiling
        self._is_watching = False
        self._ask_at = 0.0  # monotonic
        self._has_room = False  # the last answer allowed more than was taken
        self._has_warned = False

    def on_borrowed(self) -> None:
        """Note that a task has got a permit. Any thread may call this."""
        if self._is_watching or self._ceiling <= self._pool.limit or not self._is_nearly_full():
            return
        self._is_watching = True
        thread = threading.Thread(target=self._watch, name="database headroom", daemon=True)
        contextvars.Context().run(thread.start)  # or it would count as a thread of the calling task

    def _is_nearly_full(self) -> bool:
        return self._pool.free_permits() < STEP

    def _watch(self) -> None:
        deadline = time.monotonic() + KEEP_RAISED
        try:
            while time.monotonic() < deadline:
                loop_share = _sleep_and_measure_loop(GROWTH_INTERVAL)
                is_in_use = 2 * self._pool.acquired_permits() >= self._pool.limit
                if kept_connections(self._pool) or (is_in_use and loop_share < SATURATED):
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
        servers = {server: holder for holder, server in pool.holders().items()}
        is_known = any(server in pool.is_pooler for server in servers)
        if not (servers and (is_known or pool.raised_limit)):
            return  # the first connections are still being opened, or this is not PostgreSQL
        allowed = wanted = self._ceiling
        for server, connection in servers.items():
            opened = pool.open_sessions(server)
            allowed = min(allowed, self._allowed(server, connection, opened))
            wanted = min(wanted, max(pool.limit, opened + STEP))
        self._has_room = allowed > wanted
        self._ask_at = time.monotonic() + CHECK_INTERVAL
        pool.raise_limit(min(allowed, wanted))

    def _allowed(self, server: Hashable, connection: Any, opened: int) -> int:
        """Return how many sessions this process may have on ``server``, where it has ``opened``, or 0 if unknown."""
        if self._pool.is_pooler.get(server, True):
            return 0
        try:
            # On a connection of its own: a task's may be in a transaction, where even a query changes things.
            with closing(connection.open_unshared(connect_timeout=CONNECT_TIMEOUT)) as own:
                return opened + idle_in_own_pool(connection) + int(_value_of(own, SPARE_CONNECTIONS))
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
