"""What the worker asks a server about itself: whether a pooler is in front of it, and how many connections are free.

Rule: the pool's limit is raised only if the server reports that a quarter of its connections stay free. If that is not
known, as behind a pooler or with a database other than PostgreSQL and MySQL, the limit stays.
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

from greenworker.green.cpu_wait import SATURATED, busy_time
from greenworker.integrations.django.database_limits import idle_in_own_pool
from greenworker.integrations.django.database_pool import DatabasePool

logger = logging.getLogger(__name__)

# The limit rises by only this many connections at a time, because other workers may see the same free ones.
STEP = 4
GROWTH_INTERVAL = 0.05  # seconds between queries to the server while the limit rises
CHECK_INTERVAL = 1.0  # seconds between those queries otherwise
KEEP_RAISED_FOR = 10.0  # seconds after the tasks have stopped needing the higher limit
CONNECT_TIMEOUT = 5  # seconds

# The server's, the role's and the database's limits, and the connections that count towards each. -1 means no limit.
# A row of pg_stat_activity without a ``datid`` is a background process of the server, which takes no connection.
# PostgreSQL has ``reserved_connections`` from version 16 on.
LIMITS = """
    (
        SELECT current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
                - coalesce(current_setting('reserved_connections', true)::int, 0),
            (SELECT count(*) FROM pg_stat_activity WHERE datid IS NOT NULL)
        UNION ALL SELECT rolconnlimit, (SELECT count(*) FROM pg_stat_activity WHERE usename = session_user)
            FROM pg_roles WHERE rolname = session_user
        UNION ALL SELECT datconnlimit, (SELECT count(*) FROM pg_stat_activity WHERE datname = current_database())
            FROM pg_database WHERE datname = current_database()
    ) AS limits (allowed, used) WHERE allowed >= 0
"""
# We use at most three quarters of each limit. The first query returns that number, and the second what is left of it.
USABLE_CONNECTIONS = f"SELECT min(allowed * 3 / 4) FROM {LIMITS}"
SPARE_CONNECTIONS = f"SELECT min(allowed * 3 / 4 - used) FROM {LIMITS}"
LOCK_WAITS = "SELECT count(*) FROM pg_stat_activity WHERE usename = session_user AND wait_event_type = 'Lock'"
# MySQL and MariaDB have a limit for the server, and one for the account, where 0 means none.
MYSQL_SERVER_USE = "SHOW GLOBAL STATUS LIKE 'Threads_connected'"
MYSQL_ACCOUNT_USE = "SELECT count(*) FROM information_schema.processlist WHERE user = substring_index(user(), '@', 1)"


def is_behind_pooler(connection: Any) -> bool:
    """Return whether a new connection of the driver leads to a pooler.

    A server announces its process id when a client connects. A pooler makes that id up, so it differs from the one that
    a query returns. The query blocks until the pooler has a server connection for this client.
    """
    try:
        process_id = _value_of(connection, "SELECT pg_backend_pid()")
    except (connection.ProgrammingError, connection.NotSupportedError):
        # This is another kind of database, which only speaks PostgreSQL's protocol.
        connection.rollback()
        return False
    connection.commit()  # If AUTOCOMMIT is off, the query has begun a transaction.
    return bool(process_id != connection.info.backend_pid)


def usable_connections(connection: Any) -> int | None:
    """Return three quarters of what the server allows, if it tells. Call with a new connection of the driver."""
    try:
        usable: int | None = _value_of(connection, USABLE_CONNECTIONS)
    except connection.DatabaseError as exc:  # The server is not really PostgreSQL, or it hides its catalog.
        logger.debug("Cannot ask the database for its limit of connections: %r", exc)
        usable = None
    connection.rollback()  # If AUTOCOMMIT is off, the query has begun a transaction.
    return usable


def spare_connections(connection: Any) -> int:
    """Return how many more connections would still leave a quarter of the server's free. This may be negative."""
    return int(_value_of(connection, SPARE_CONNECTIONS))


def spare_mysql_connections(connection: Any) -> int:
    """Like ``spare_connections``, for MySQL and MariaDB."""
    server_limit = int(_value_of(connection, "SELECT @@max_connections"))
    spare = server_limit * 3 // 4 - int(_value_of(connection, MYSQL_SERVER_USE))
    account_limit = int(_value_of(connection, "SELECT @@max_user_connections"))
    if account_limit > 0:
        spare = min(spare, account_limit * 3 // 4 - int(_value_of(connection, MYSQL_ACCOUNT_USE)))
    return spare


def has_lock_waits(connection: Any) -> bool:
    """Return whether a session of the same role waits for a lock."""
    return bool(_value_of(connection, LOCK_WAITS))


def _value_of(connection: Any, query: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(query)
        return cursor.fetchone()[-1]  # SHOW puts the variable's name before its value.


def holders_crowding_pool(pool: DatabasePool) -> list[Any]:
    """Return the connections that keep their sessions until their tasks end, if they take at least half the pool."""
    kept = [connection for connection in pool.server_by_holder() if connection.keeps_session_because]
    if len(kept) < pool.limit / 2:  # So few do not hold the other tasks up.
        return []
    return kept


def _sleep_and_measure_loop(seconds: float) -> float:
    """Sleep, and return the share of that time in which other green threads have kept this native thread busy."""
    began = time.monotonic()
    busy_before = busy_time()
    time.sleep(seconds)
    return (busy_time() - busy_before) / (time.monotonic() - began)


class Headroom(ABC):
    """Raises the limit of a pool up to ``ceiling``, while tasks fill the pool and the server has free connections.

    ``pool`` is a DatabasePool for Django, or an EngineLimit for SQLAlchemy.
    """

    def __init__(self, pool: Any, ceiling: int) -> None:
        self._pool = pool
        self._ceiling = ceiling
        self._is_watching = False
        self._next_query_at = 0.0  # the monotonic time at which the server is next asked
        self._has_room = False  # The server's last answer allowed more connections than we took.
        self._has_warned = False

    @abstractmethod
    def _is_needed(self, loop_share: float) -> bool:
        """Return whether a raised limit helps the tasks. ``loop_share`` is how busy the event loop is, from 0 to 1."""

    @abstractmethod
    def _ask(self) -> list[tuple[int, int]]:
        """Return the pool's open and allowed connections on each server, or nothing if it is too early to ask."""

    def watch(self) -> None:
        """Keep adjusting the limit, until the tasks no longer need that."""
        if self._is_watching:
            return
        self._is_watching = True
        thread = threading.Thread(target=self._watch, name="database headroom", daemon=True)
        # Without an empty context, the thread would count as one of the calling task's.
        contextvars.Context().run(thread.start)

    def _is_nearly_full(self) -> bool:
        return bool(self._pool.free_permits() < STEP)

    def _watch(self) -> None:
        """Adjust the limit while a raised one is needed, and take it back after KEEP_RAISED_FOR without that need."""
        deadline = time.monotonic() + KEEP_RAISED_FOR
        try:
            while time.monotonic() < deadline:
                loop_share = _sleep_and_measure_loop(GROWTH_INTERVAL)
                if self._is_needed(loop_share):
                    deadline = time.monotonic() + KEEP_RAISED_FOR
                    self._adjust()
        finally:
            self._pool.raise_limit(0)  # The usual limit applies again.
            self._is_watching = False

    def _adjust(self) -> None:
        """Raise the limit by a step if that is needed, or lower it if others have taken the server's connections."""
        pool = self._pool
        wants_more = self._is_nearly_full() and pool.limit < self._ceiling
        may_need_lowering = bool(pool.raised_limit)
        if not wants_more and not may_need_lowering:
            return
        # While the server's last answer has left room to grow, we ask again at once instead of after CHECK_INTERVAL.
        is_growing = wants_more and self._has_room
        if not is_growing and time.monotonic() < self._next_query_at:
            return
        answers = self._ask()
        if not answers:
            return
        # One limit covers all servers, so the lowest numbers count.
        allowed = self._ceiling
        wanted = self._ceiling
        for open_on_server, allowed_on_server in answers:
            # The step counts from the open sessions, so the limit rises again only once tasks use the last step.
            wanted_on_server = max(pool.limit, open_on_server + STEP)
            allowed = min(allowed, allowed_on_server)
            wanted = min(wanted, wanted_on_server)
        self._has_room = allowed > wanted
        self._next_query_at = time.monotonic() + CHECK_INTERVAL
        pool.raise_limit(min(allowed, wanted))


class DjangoHeadroom(Headroom):
    """Raises the limit of the pool for Django's connections."""

    _pool: DatabasePool

    def watch_if_nearly_full(self) -> None:
        """Start watching if a task has just got one of the last permits. Any thread may call this."""
        if not self._is_watching and self._ceiling > self._pool.limit and self._is_nearly_full():
            self.watch()

    def _is_needed(self, loop_share: float) -> bool:
        if holders_crowding_pool(self._pool):  # Each of these tasks needs a session of its own.
            return True
        # The tasks only borrow sessions. On a saturated event loop they wait for the CPU, so more would not help.
        is_half_full = self._pool.acquired_permits() >= self._pool.limit / 2
        return is_half_full and loop_share < SATURATED

    def _ask(self) -> list[tuple[int, int]]:
        """Return our open and allowed sessions on each server that a higher limit would affect."""
        pool = self._pool
        connection_by_server = {}  # Any one connection will do: its settings say how to reach the server.
        for connection, server in pool.server_by_holder().items():
            # A small database has a lower limit of its own, and must not keep the pool's limit down.
            if not pool.is_capped_by_server(pool.database(connection.alias)):
                connection_by_server[server] = connection
        # ``is_pooler`` gets an entry when a PostgreSQL server answers its first query.
        has_any_answered = any(server in pool.sessions.is_pooler for server in connection_by_server)
        has_mysql = any(connection.vendor == "mysql" for connection in connection_by_server.values())
        # A raised limit is always checked, as it may have to fall.
        if not (has_any_answered or has_mysql or pool.raised_limit):
            return []  # The first sessions are still being opened, or we cannot ask this kind of database.
        answers = []
        for server, connection in connection_by_server.items():
            opened = pool.open_sessions(server)
            answers.append((opened, self._allowed_sessions(server, connection, opened)))
        return answers

    def _allowed_sessions(self, server: Hashable, connection: Any, opened: int) -> int:
        """Return how many sessions this process may have on ``server``, where it has ``opened``, or 0 if unknown."""
        is_mysql = connection.vendor == "mysql"
        count_spare = spare_mysql_connections if is_mysql else spare_connections
        may_be_pooler = not is_mysql and self._pool.sessions.is_pooler.get(server, True)
        if may_be_pooler:  # The server's numbers say nothing about the limits of a pooler.
            return 0
        try:
            # This needs a separate session. A task's may be in a transaction, where even a query changes things.
            with closing(connection.open_unshared(connect_timeout=CONNECT_TIMEOUT)) as separate:
                # The server counts an own pool's idle sessions as used. Our tasks can have them, but they are not in
                # ``opened``.
                already_ours = opened + idle_in_own_pool(connection)
                spare_beyond_free_quarter = count_spare(separate)
                return already_ours + spare_beyond_free_quarter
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
