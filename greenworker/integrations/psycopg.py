"""Makes psycopg 3 wait in the hub, and keeps tasks that use one connection out of each other's transactions."""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import wraps
from typing import Any

from greenworker.base.stopwatch import Stopwatch, current_stopwatch
from greenworker.green.task_runs import note_connection
from greenworker.integrations.drivers.transactions import TransactionOwner, is_open


class PsycopgLock:
    """Wraps the lock that psycopg 3 holds for each operation on a connection."""

    def __init__(self, lock: Any, pgconn: Any, owner: TransactionOwner) -> None:
        self._lock = lock
        self._pgconn = pgconn
        self._owner = owner

    def __enter__(self) -> None:
        self._owner.enter()
        self._lock.acquire()

    def __exit__(self, *exc_info: object) -> None:
        self._lock.release()
        self._owner.leave(is_open(self._pgconn.transaction_status))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._lock, name)


def _wait_in_hub(waiting: Any) -> None:
    """Replace the waits in C. psycopg avoids them by itself only under gevent, and only since 3.1.14."""
    if waiting.wait is getattr(waiting, "wait_c", None):
        waiting.wait = waiting.wait_select
        if hasattr(waiting, "wait_connect_c"):
            waiting.wait_connect = waiting.wait_connect_gen


def _without_idle_wakeups(steps: Generator[Any, Any, Any], stopwatch: Stopwatch) -> Generator[Any, Any, Any]:
    """Run the steps of an operation, and take back the waits for the event loop that have not delayed it.

    psycopg wakes every 0.1 s during a query, so a busy loop would get most of a slow query's time. The reply may have
    come during such a wait. Only the next idle wake-up shows that it had not.
    """
    idle_wait = 0.0
    try:
        awaited = next(steps)
        while True:
            before = stopwatch.loop
            ready = yield awaited
            if ready:
                idle_wait = 0.0
            else:
                waited = max(0.0, stopwatch.loop - before)
                stopwatch.loop = max(0.0, stopwatch.loop - idle_wait)  # the run's other threads take back too
                idle_wait = waited
            awaited = steps.send(ready)
    except StopIteration as end:
        return end.value


def _timed(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def wait(self: Any, gen: Any, *args: Any, **kwargs: Any) -> Any:
        stopwatch = current_stopwatch()
        if stopwatch is not None:
            gen = _without_idle_wakeups(gen, stopwatch)
        return original(self, gen, *args, **kwargs)

    return wait


def install(threads: Any) -> None:
    """Give each of psycopg 3's synchronous connections an owner."""
    import psycopg

    _wait_in_hub(psycopg.waiting)
    connection_class: Any = psycopg.Connection
    original = connection_class.__init__

    @wraps(original)
    def initialize(self: Any, /, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        note_connection(self)
        if hasattr(self, "lock"):  # it is not documented
            owner = TransactionOwner(threads.can_wait, psycopg.OperationalError)
            self.lock = PsycopgLock(self.lock, self.pgconn, owner)

    connection_class.__init__ = initialize
    if hasattr(connection_class, "wait"):  # it is not documented
        connection_class.wait = _timed(connection_class.wait)
