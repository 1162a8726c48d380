"""Keeps the database sessions that no task is using, for the next task that needs one.

Rule: behind a pooler such as PgBouncer, an open session may keep other clients from the server, and nothing tells us.
So sessions are short-lived there, and none stays idle while one of our own waits for the server.
"""

from __future__ import annotations

import logging
import math
import time
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Any

from greenworker.green.base import Backend

logger = logging.getLogger(__name__)

MAX_AGE = 600.0  # seconds after which a session is replaced, so that it follows a changed DNS name
POOLER_MAX_AGE = 2.0  # the same behind a pooler, whose other clients may have to wait that long for a busy worker
POOLER_QUEUED_AFTER = 0.1  # seconds without an answer after which a new session is taken to be in the pooler's queue
POLLIN = 1  # This is select.POLLIN, which eventlet removes from that module.


@dataclass(eq=False, slots=True)
class Session:
    """An open connection of the database driver."""

    driver_connection: Any
    alias: str
    address: dict[str, Any]  # the host, database, user and so on, which a project may change at run time
    isolation_level: object  # Django's PostgreSQL backend only learns this when it opens a session.
    opened_at: float = field(default_factory=time.monotonic)
    idle_since: float = 0.0
    set_up_for_token: object = None  # the token of the PooledConnection that had it last, or None if it is new
    tasks_with_raw_sql: int = 0  # CELERY_DB_REUSE_MAX limits this number.
    execute_wrappers: tuple[Any, ...] = ()  # those that the receivers of connection_created have installed

    def close(self) -> None:
        try:
            self.driver_connection.close()
        except Exception as exc:  # Some drivers raise if the connection was already lost.
            logger.debug("Cannot close a database connection: %r", exc)


class IdleSessions:
    """The idle sessions of each server. It shares the pool's ``lock``, so the pool can count idle and lent together."""

    def __init__(self, backend: Backend, lock: AbstractContextManager[object]) -> None:
        self._lock = lock
        # A monkey-patched ``poll`` could switch to another green thread.
        self._make_poll = backend.original("select", "poll")
        # The key of all four tables is the server.
        self.is_pooler: dict[Hashable, bool] = {}  # The first session on a PostgreSQL server writes its entry.
        self._idle: dict[Hashable, deque[Session]] = defaultdict(deque)  # The longest idle session comes first.
        self._first_query_starts: dict[Hashable, list[float]] = defaultdict(list)  # one time for each new session
        self._last_closed_at: dict[Hashable, float] = {}
        self._inherited: list[object] = []  # keeps the parent's sessions from being finalized after a fork

    def count(self, server: Hashable) -> int:
        """Return the number of idle sessions on a server. Call with the lock."""
        return len(self._idle[server])

    def is_empty(self) -> bool:
        """Return whether no server has an idle session. Call with the lock."""
        return not any(self._idle.values())

    def take(self, server: Hashable, alias: str) -> Session | None:
        """Remove and return an idle session of ``alias``. The caller must have a permit.

        It is the most recently used one, so that the sessions which are not needed stay idle, and expire.
        """
        with self._lock:
            idle = self._idle[server]
            if idle and idle[-1].alias == alias:  # This is the usual case, which needs no search.
                return idle.pop()
            for session in reversed(idle):
                if session.alias == alias:
                    idle.remove(session)
                    return session
            return None

    def take_longest_idle(self, server: Hashable) -> Session | None:
        """Remove and return a session of any alias, for the caller to close. Call with the lock."""
        idle = self._idle[server]
        return idle.popleft() if idle else None

    def take_expired(self, idle_timeout_of: Callable[[Hashable], float]) -> list[Session]:
        """Remove and return the sessions that have been idle too long, for the caller to close. Call with the lock."""
        now = time.monotonic()
        expired = []
        for server, idle in self._idle.items():
            while idle:
                longest_idle = idle[0]
                if now - longest_idle.idle_since < idle_timeout_of(server):
                    break
                expired.append(idle.popleft())
        return expired

    def put(self, server: Hashable, session: Session, max_idle_sessions: int) -> None:
        """Keep a session for the next task. Close it if it is too old, or a new one needs its place at the pooler."""
        now = time.monotonic()
        session.idle_since = now
        with self._lock:
            idle = self._idle[server]
            max_age = POOLER_MAX_AGE if self.is_pooler.get(server) else MAX_AGE
            is_too_old = now - session.opened_at >= max_age
            if is_too_old or self.is_waiting_at_pooler(server, now):
                to_close = session
            else:
                idle.append(session)
                if len(idle) <= max_idle_sessions:
                    return
                to_close = idle.popleft()
        to_close.close()  # Closing may block, so it happens outside the lock.
        self.note_closed(server)

    @contextmanager
    def timing_first_query(self, server: Hashable) -> Iterator[None]:
        """Enclose a new session's first query, which a full pooler holds back until another session is closed."""
        start_times = self._first_query_starts[server]
        started_at = time.monotonic()
        start_times.append(started_at)
        try:
            yield
        finally:
            start_times.remove(started_at)

    def is_waiting_at_pooler(self, server: Hashable, now: float) -> bool:
        """Return whether one of our new sessions seems to be in the queue of a full pooler."""
        if not self.is_pooler.get(server):
            return False
        earliest_start = min(self._first_query_starts[server], default=now)
        return now - earliest_start >= POOLER_QUEUED_AFTER

    def note_closed(self, server: Hashable) -> None:
        """Record the time, because a task that the server refuses just after this may succeed if it tries again."""
        self._last_closed_at[server] = time.monotonic()

    def last_closed_at(self, server: Hashable) -> float:
        """Return the monotonic time at which we last closed a session on a server, or minus infinity."""
        return self._last_closed_at.get(server, -math.inf)

    def has_input(self, descriptor: int) -> bool:
        """Return at once whether a socket is readable. For an idle session, that means the server has closed it."""
        poll = self._make_poll()
        poll.register(descriptor, POLLIN)
        return bool(poll.poll(0))

    def forget_parent(self) -> None:
        """Start empty after a fork. The old sessions stay referenced, or their finalizers would close the parent's."""
        self._inherited.append(self._idle)
        self._idle = defaultdict(deque)
        self._first_query_starts = defaultdict(list)
