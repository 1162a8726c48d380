"""Lets SQLAlchemy's engines open many PostgreSQL connections only while the server has room.

Rules:

* An engine serves as many tasks at once as prefork would run, or NAMED_POOL_BASELINE in a pool of threads that the
  project has named. More need the server's word (``database_servers``).
* Tasks' first, second and further connections, of any engines, have separate limits. So a task waits only for those
  that hold more than it does, and they cannot all wait for each other.
* Idle connections beyond Celery's are closed when another engine lacks room. Other workers cannot say that they do,
  so they are also closed when the raised limit ends. Below a free quarter, all idle ones are (``refusals``).
* No wait here fails. The holders may be waiting for a waiter's lock, so a stall lets one more pass.
* In the threads pool, tasks are native threads. ``growth.lock`` guards the permits, and nothing waits while holding it.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from functools import partial
from typing import Any
from weakref import WeakSet

from greenworker.base.current import CurrentRun, current_run
from greenworker.base.named_pool import AS_IN_CELERY
from greenworker.green.base import Backend
from greenworker.green.task_runs import at_run_end, green_run, reported_wait
from greenworker.integrations.django.database_limits import OVERFLOW_DIVISOR
from greenworker.integrations.django.database_pool import (
    STALL_TIMEOUT,
    WAIT_TIMEOUT,
    time_limits_paused,
    warn_from_thread,
)
from greenworker.integrations.django.database_servers import (
    STEP,
    Headroom,
    has_lock_waits,
    is_behind_pooler,
    spare_connections,
)
from greenworker.integrations.sqlalchemy.refusals import close_idle, idle_connections, refusal_guard
from greenworker.settings.baseline import Baseline

logger = logging.getLogger(__name__)

DEFAULT_SIZE, DEFAULT_OVERFLOW = 5, 10  # of a QueuePool
NESTED_TIMEOUT = 60.0  # seconds of a stall in which the holders may be waiting for a lock that the server does not see
NAMED_POOL_BASELINE = 20  # like Django's pool. With all of a large -c, first connections would fill the server
DRIVERS = ("psycopg", "psycopg2")
RELEASE = "greenworker_release"  # a key in the ``record_info`` of a connection


class EngineLimit(Headroom):
    """Permits for one engine's connections, for the tasks that hold equally many already."""

    def __init__(self, engine: Any, baseline: int, ceiling: int, *, is_nested: bool) -> None:
        super().__init__(self, ceiling)
        self.raised_limit = 0
        self.is_lifted = False  # the server's room cannot be known, so only the pool's size counts
        self.connected: set[threading.Event] = set()  # the permits that have got their connection
        self._engine = engine
        self._baseline = baseline
        self._is_nested = is_nested
        self._granted: set[threading.Event] = set()
        self._waiters: deque[threading.Event] = deque()
        self._granted_at = 0.0  # monotonic
        self._last_releaser = 0  # the id of the run that has last returned a permit
        self._has_lock_waits = False  # on the server, while tasks wait here that hold a connection and perhaps the lock

    @property
    def limit(self) -> int:
        return max(self._baseline, self.raised_limit)

    def free_permits(self) -> int:
        return self.limit - len(self.connected)  # more would not help those that wait for the pool itself

    def raise_limit(self, limit: int) -> None:
        with growth.lock:
            self.raised_limit = limit
            self._grant()

    def request(self, permit: threading.Event, run: CurrentRun) -> None:
        """Set ``permit`` now, or once it is its turn."""
        with growth.lock:
            # With a blocking driver, no other task runs between two transactions in Celery. So a run gets back the
            # permit that it has just returned, although a waiter has got that too. This exceeds the limit by one.
            if AS_IN_CELERY.is_set and id(run) == self._last_releaser:
                self._last_releaser = 0
                self._waiters.appendleft(permit)
                self._grant_next()
            else:
                self._waiters.append(permit)
                self._grant()

    def wait(self, permit: threading.Event) -> None:
        self.watch()
        while not permit.wait(STALL_TIMEOUT):
            with growth.lock:
                if self._waiters and time.monotonic() - self._granted_at >= self._stall_timeout():
                    self._grant_next()
            if self.raised_limit and not (self._has_warned or self._has_room):
                self._has_warned = True
                warn_from_thread(
                    "Tasks wait for SQLAlchemy's connections to database %r, because more than %d would not leave a "
                    "quarter of the server's free. Its pg_stat_activity shows who has the others. Raise its "
                    "max_connections, or lower the concurrency",
                    self._engine.url.database,
                    self.limit,
                )

    def _stall_timeout(self) -> float:
        """Return the seconds without a grant after which one more waiter passes."""
        has_overflow = len(self._granted) < self.limit + max(1, self.limit // OVERFLOW_DIVISOR)
        if has_overflow or self._has_lock_waits:
            return STALL_TIMEOUT
        return NESTED_TIMEOUT if self._is_nested else WAIT_TIMEOUT

    def release(self, permit: threading.Event) -> None:
        """Call with ``growth.lock``."""
        self._last_releaser = id(current_run())
        if not permit.is_set():
            self._waiters.remove(permit)
            permit.set()  # for a thread that has outlived its task
        self._granted.discard(permit)
        self.connected.discard(permit)
        self._grant()

    def _grant(self) -> None:
        while self._waiters and (self.is_lifted or len(self._granted) < self.limit):
            self._grant_next()

    def _grant_next(self) -> None:
        permit = self._waiters.popleft()
        self._granted.add(permit)
        self._granted_at = time.monotonic()
        permit.set()

    def _watch(self) -> None:
        super()._watch()
        self._close_idle()

    def _close_idle(self) -> None:
        """Close the idle connections that prefork's processes would not have, and give up their permits."""
        pool = self._engine.pool
        limits = list(self._engine.dialect.greenworker_limits.values())
        surplus = idle_connections(pool) - self._baseline * len(limits)
        if surplus <= 0 or any(each.is_lifted for each in limits):
            return
        for each in limits:
            each.raised_limit = min(each.raised_limit, len(each.connected) + self._baseline)
        close_idle(pool, surplus)

    def _competes_with(self, other: EngineLimit) -> bool:
        ours = self._engine.url
        theirs = other._engine.url
        return self._engine.pool is not other._engine.pool and (ours.host, ours.port) == (theirs.host, theirs.port)

    def _is_needed(self, loop_share: float) -> bool:
        return not self.is_lifted and 2 * len(self._granted) >= self.limit

    def _ask(self) -> list[tuple[int, int]]:
        spare = self._spare_connections()
        if spare < 0:
            refusal_guard.note_shortage(self._engine)
        if not self._is_nested:
            spare -= growth.nested_waiters  # or first connections would take all the room, only to wait for second ones
        if spare < STEP and self._waiters:
            with growth.lock:
                competitors = list(filter(self._competes_with, growth.limits))
            for other in competitors:
                other._close_idle()  # the next answer counts that room
        opened = len(self.connected) + idle_connections(self._engine.pool)
        # The engine's other limits count on the same idle and free connections.
        others = [each for each in list(self._engine.dialect.greenworker_limits.values()) if each is not self]
        promised = sum(max(0, each.free_permits()) for each in others)
        return [(opened, max(self._baseline, opened + spare - promised))]

    def _spare_connections(self) -> int:
        own_pool = self._engine.pool.recreate()
        try:
            with closing(own_pool.connect()) as own, closing(own.cursor()) as cursor:
                self.is_lifted = is_behind_pooler(cursor.connection)
                if self.is_lifted:
                    return 0
                self._has_lock_waits = self._is_nested and bool(self._waiters) and has_lock_waits(cursor.connection)
                return spare_connections(cursor.connection)
        except self._engine.dialect.dbapi.OperationalError as exc:
            logger.debug("The database is full or down, so the engine's limit falls: %s", exc)
            return -STEP
        except Exception as exc:  # the project's creator and listeners may raise anything
            self.is_lifted = True
            logger.warning(
                "Cannot ask database %r for its free connections. Keep pool_size and max_overflow of SQLAlchemy's "
                "engines below its limit: %r",
                self._engine.url.database,
                exc,
            )
            return 0
        finally:
            own_pool.dispose()


class EngineGrowth:
    """The permits that the tasks in this process hold, for all engines. It limits nothing until ``start``."""

    def __init__(self) -> None:
        self.nested_waiters = 0  # those that wait for a permit, and hold a connection
        self.limits: WeakSet[EngineLimit] = WeakSet()
        self.lock: AbstractContextManager[object] = nullcontext()
        self._baseline = 0
        self._ceiling = 0
        self._is_green = True
        self._replaces_prefork = False
        self._held: dict[CurrentRun, dict[threading.Event, EngineLimit]] = {}

    def start(self, baseline: Baseline, ceiling: int, backend: Backend) -> None:
        """``ceiling`` is the number of slots."""
        from sqlalchemy import event, pool

        self.lock = backend.original("_thread", "RLock")()  # reentrant, since the garbage collector returns connections
        self._is_green = backend.green
        self._replaces_prefork = baseline.is_prefork
        self._baseline = baseline.tasks_at_once
        if not baseline.is_prefork:
            self._baseline = min(baseline.tasks_at_once, NAMED_POOL_BASELINE)
        self._ceiling = ceiling
        for pool_class in pool.QueuePool, pool.NullPool:
            event.listen(pool_class, "checkin", _on_checkin)
            event.listen(pool_class, "detach", _on_checkin)

    def widen_default(self, pool: Any) -> None:
        """Let a pool of SQLAlchemy's default size serve as many tasks as prefork would, with one in each child."""
        if not self._replaces_prefork:
            return
        if getattr(pool, "_max_overflow", None) == DEFAULT_OVERFLOW and pool.size() == DEFAULT_SIZE:
            pool._max_overflow = max(DEFAULT_OVERFLOW, self._baseline - DEFAULT_SIZE)

    def _applies_to(self, engine: Any) -> bool:
        if self._ceiling <= self._baseline or engine.driver not in DRIVERS or asyncio._get_running_loop() is not None:
            return False
        if isinstance(engine.pool, sys.modules["sqlalchemy.pool"].NullPool):
            return True
        overflow = getattr(engine.pool, "_max_overflow", None)  # only a QueuePool has it
        return overflow is not None and (overflow < 0 or engine.pool.size() + overflow > self._baseline)

    def connect(self, engine: Any, connect: Callable[[], Any]) -> Any:
        """Wait for a permit if the engine needs one, and return what ``connect`` returns."""
        run = green_run() if self._is_green else current_run()
        if run is None or run.ended:
            return connect()
        if not self._applies_to(engine):
            return refusal_guard.connect(engine, connect, partial(self._waiting, run, 0))
        permit = threading.Event()
        with self.lock:
            held = self._permits_of(run)
            depth = len(held)
            limit = self._limit_of(engine, depth)
            held[permit] = limit
        try:
            limit.request(permit, run)
            if not permit.is_set():
                with self._waiting(run, depth):
                    limit.wait(permit)
            connection = refusal_guard.connect(engine, connect, partial(self._waiting, run, depth))
        except BaseException:
            _release(held, permit)
            raise
        with self.lock:
            if permit in held:  # a thread may outlive its task
                limit.connected.add(permit)
        connection.record_info[RELEASE] = partial(_release, held, permit)
        return connection

    def _permits_of(self, run: CurrentRun) -> dict[threading.Event, EngineLimit]:
        if run not in self._held:
            self._held[run] = {}
            on_end = partial(self._on_run_end, run)
            if self._is_green:
                at_run_end(run, on_end)
            else:
                run.subject.finalizers += (on_end,)
        return self._held[run]

    def _limit_of(self, engine: Any, depth: int) -> EngineLimit:
        """Return the limit for the tasks that hold ``depth`` connections already. The engine's copies share it."""
        limits: dict[int, EngineLimit] = vars(engine.dialect).setdefault("greenworker_limits", {})
        if depth not in limits:
            limits[depth] = EngineLimit(engine, self._baseline, self._ceiling, is_nested=depth > 0)
            self.limits.add(limits[depth])
        return limits[depth]

    @contextmanager
    def _waiting(self, run: CurrentRun, depth: int) -> Iterator[None]:
        with self.lock:
            self.nested_waiters += depth > 0
        try:
            with reported_wait(), time_limits_paused(run):
                yield
        finally:
            with self.lock:
                self.nested_waiters -= depth > 0

    def _on_run_end(self, run: CurrentRun) -> None:
        held = self._held.pop(run)
        for permit in list(held):
            _release(held, permit)


def _release(held: dict[threading.Event, EngineLimit], permit: threading.Event) -> None:
    with growth.lock:
        limit = held.pop(permit, None)
        if limit is not None:
            limit.release(permit)


def _on_checkin(connection: Any, entry: Any) -> None:
    release = entry.record_info.pop(RELEASE, None)
    if release is not None:
        release()


growth = EngineGrowth()  # the patches are the process's, so there is one
