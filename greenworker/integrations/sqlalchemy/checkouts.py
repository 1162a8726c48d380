"""Tracks who holds SQLAlchemy's connections, so that tasks do not exhaust a pool that was sized for one of them.

Rules:

* A thread that holds connections never waits behind those that hold fewer, or they could all wait for each other.
  While the pool is exhausted, second connections come from one spare pool, third ones from another, and so on.
* Tasks can also wait for each other through two engines, or through their threads. So a task that holds any connection
  does not queue for a pool that has a waiting task among its holders, but uses one more spare pool.
* If the project has named its pool, the spares serve only while all holders wait, which in Celery ends in timeouts.
* A finished task holds none. Its scoped sessions are removed, and the garbage collector finds any others: only it can
  tell whether a session is still in use elsewhere.
"""

from __future__ import annotations

import _thread
import asyncio
import logging
import sys
from collections.abc import Callable, Iterator
from functools import wraps
from typing import Any, ClassVar, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from greenworker.base.current import CurrentRun
from greenworker.base.named_pool import NAMED_POOL
from greenworker.green.garbage import after_settling, after_slot_exit
from greenworker.green.shared import discard_thread_locals
from greenworker.green.task_runs import at_run_end, green_run, note_pooled
from greenworker.integrations.pools import with_reported_wait
from greenworker.integrations.sqlalchemy.async_pools import skip_first_connect_lock, unbind_queue
from greenworker.integrations.sqlalchemy.sessions import SessionUsers, track_users
from greenworker.integrations.sqlalchemy.turns import take_turns_with_sessions

logger = logging.getLogger(__name__)

IS_LENT = "greenworker_is_lent"  # a key in the ``record_info`` of a spare connection
THREAD_SCOPES = ("get_ident", "getcurrent", "current_thread")  # the names of scope functions


class Holder(NamedTuple):
    """Who took a connection."""

    run: CurrentRun | None
    thread: int  # the id of a thread or an asyncio task
    pool: int  # the id of the pool that was asked

    @classmethod
    def current(cls, pool: object) -> Holder:
        in_coroutine = asyncio._get_running_loop() is not None
        return cls(green_run(), id(asyncio.current_task()) if in_coroutine else _thread.get_ident(), id(pool))


class SparePool:
    """A copy of an exhausted pool. Like any overflow, a connection is closed after use, unless a task waits for it."""

    def __init__(self, pool: Any, connect: Callable[[Any], Any]) -> None:
        from sqlalchemy import event

        self._pool = pool.recreate()
        self._connect = connect
        self._users = 0  # those that hold a connection, or have asked for one
        unbind_queue(self._pool)
        skip_first_connect_lock(self._pool)
        event.listen(self._pool, "checkin", self._on_checkin)

    def connect(self) -> Any:
        self._users += 1
        try:
            connection = self._connect(self._pool)
        except BaseException:
            self._users -= 1
            raise
        connection.record_info[IS_LENT] = True
        return connection

    def _on_checkin(self, connection: Any, entry: Any) -> None:
        if entry.record_info.pop(IS_LENT, False):  # a failed attempt to connect is checked in too
            self._users -= 1
        is_awaited = self._users >= self._pool.checkedout() + self._pool.checkedin()
        if not is_awaited:
            entry.close()


class Checkouts:
    """The connections that green tasks have taken from all pools."""

    _held: ClassVar[dict[CurrentRun, WeakKeyDictionary[Any, Holder]]] = {}
    scoped_sessions: ClassVar[WeakSet[Any]] = WeakSet()  # those with a session for each thread

    def __init__(self, connect: Callable[[Any], Any], is_exhausted: Callable[[Any], bool]) -> None:
        self._take = connect
        self._connect = with_reported_wait(connect, is_exhausted)
        self._is_exhausted = is_exhausted

    def connect(self, pool: Any) -> Any:
        """Take a connection from ``pool``, or from one of its spares."""
        unbind_queue(pool)
        holder = Holder.current(pool)
        run = holder.run
        if run is None:
            return self._connect(pool)
        if run not in self._held:
            self._held[run] = WeakKeyDictionary()
            at_run_end(run, lambda: self._on_run_end(run))
        held = self._held[run]
        if self._is_exhausted(pool):
            connection = self._connect_exhausted(pool, run, holder)
        else:
            connection = self._take(pool)
        held[connection] = holder
        driver_connection = getattr(connection, "dbapi_connection", None)
        if driver_connection is None:
            driver_connection = connection.connection  # its name before SQLAlchemy 1.4.24
        note_pooled(run, driver_connection)
        return connection

    def _connect_exhausted(self, pool: Any, run: CurrentRun, holder: Holder) -> Any:
        depth = sum(each.is_valid and who == holder for each, who in list(self._held[run].items()))
        if self._may_deadlock(pool, run, depth):
            return self._connect_spare(pool, depth)
        return self._connect(pool)

    def _may_deadlock(self, pool: Any, run: CurrentRun, depth: int) -> bool:
        if NAMED_POOL.is_set and self.is_in_use(pool):  # The size was chosen for all tasks, and one can still finish.
            return False
        if depth:
            return bool(depth < pool.checkedout())
        return self.holds_connection(run) and any(map(_is_waiting, self._other_holders(pool)))

    def _connect_spare(self, pool: Any, depth: int) -> Any:
        from sqlalchemy import exc

        spares = vars(pool).setdefault("greenworker_spares", {})
        if depth not in spares:
            spares[depth] = SparePool(pool, self._connect)
        try:
            return spares[depth].connect()
        except exc.TimeoutError:
            raise
        except Exception as error:  # the pool may have been sized for all that the server allows
            if getattr(green_run(), "interrupted", None) is error:  # a soft time limit
                raise
            logger.info("Cannot open an extra connection for a nested session, so it waits for the pool: %s", error)
        return self._connect(pool)

    @classmethod
    def is_in_use(cls, pool: object) -> bool:
        """Return whether another running task holds one of the pool's connections, and waits for no pool itself."""
        return not all(map(_is_waiting, cls._other_holders(pool)))

    @classmethod
    def _other_holders(cls, pool: object) -> Iterator[CurrentRun]:
        current = green_run()
        for run, held in list(cls._held.items()):
            is_other = run is not current and not run.ended
            if is_other and any(each.is_valid and who.pool == id(pool) for each, who in list(held.items())):
                yield run

    @classmethod
    def holds_connection(cls, run: CurrentRun) -> bool:
        return run in cls._held and any(each.is_valid for each in list(cls._held[run]))

    @classmethod
    def remove_scoped_sessions(cls) -> None:
        """Roll back and close the calling thread's."""
        for each in list(cls.scoped_sessions):
            each.remove()

    def _on_run_end(self, run: CurrentRun) -> None:
        if self.holds_connection(run):
            discard_thread_locals()  # or idle slots could hold all of the pool's connections
            after_slot_exit.collect_soon()
            after_settling.collect_soon()
        del self._held[run]


def _is_waiting(run: CurrentRun) -> bool:
    return bool(getattr(run, "pool_waits", 0))


def track_scoped_sessions(threads: Any) -> None:
    """Have each new ``scoped_session`` register itself, and each Session its users."""
    track_users(sys.modules["sqlalchemy.orm"].Session)
    SessionUsers.can_wait = threads.can_wait
    take_turns_with_sessions(sys.modules["sqlalchemy.orm"])
    scoped_session: Any = sys.modules["sqlalchemy.orm"].scoped_session
    original = scoped_session.__init__

    @wraps(original)
    def initialize(self: Any, session_factory: Any, scopefunc: Any = None) -> None:
        original(self, session_factory, scopefunc)
        if scopefunc is None or getattr(scopefunc, "__name__", "") in THREAD_SCOPES:
            Checkouts.scoped_sessions.add(self)

    scoped_session.__init__ = initialize
