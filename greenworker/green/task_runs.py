"""What the patches of libraries need from the run of a green task."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from weakref import WeakSet

from greenworker.base.current import CurrentRun, current_run
from greenworker.base.named_pool import AS_IN_CELERY
from greenworker.base.stopwatch import TimedConnectionWait
from greenworker.green.garbage import after_settling
from greenworker.green.rollback import has_transaction

_pooled: WeakSet[object] = WeakSet()


def green_run() -> CurrentRun | None:
    """Return the run that the caller works for, unless it has ended: a thread may outlive the task that started it."""
    run = current_run()
    return run if hasattr(getattr(run, "handle", None), "at_job_end") else None


def run_of_slot() -> CurrentRun | None:
    """Like ``green_run``, but return None in the threads that a task has started."""
    run = green_run()
    return run if run is not None and run.frame() is None else None


def at_run_end(run: CurrentRun, callback: Callable[[], object]) -> None:
    """See ``GreenSlot.at_job_end``. Do nothing if the run has ended."""
    if (slot := getattr(run, "handle", None)) is not None:
        slot.at_job_end(callback)


def note_connection(connection: object) -> None:
    """Record that the current run has connected to a database server: see ``pool/keeping``."""
    run: Any = green_run()
    if run is None:
        return
    if run.connections is None:
        run.connections = WeakSet()
        at_run_end(run, partial(_close_dropped, run))
    run.connections.add(connection)


def note_pooled(run: Any, connection: object) -> None:
    """Record that a pool which looks for its own leaks has lent ``connection`` to the run.

    If the run has opened it, a transaction in it at the run's end may well be that of the next borrower.
    """
    if run.connections and any(each is connection for each in run.connections):
        _pooled.add(connection)


def _close_dropped(run: Any) -> None:
    """A failed task's variables are in a cycle with its exception. An idle worker would keep their locks for ever."""
    if any(has_transaction(run, each) or _has_unowned_transaction(each) for each in run.connections):
        after_settling.collect_soon()


def _has_unowned_transaction(connection: Any) -> bool:
    """Where tasks take no turns, no transaction has an owner. So ask the driver. Only PostgreSQL's can tell."""
    if not AS_IN_CELERY.is_set or connection in _pooled or getattr(connection, "closed", True):
        return False
    return bool(connection.info.transaction_status)


@contextmanager
def reported_wait() -> Iterator[None]:
    """Report that the current task waits for others during the block, so that no more of its name start."""
    run = current_run()  # a thread may have outlived the task that started it
    report = getattr(None if run is None or run.ended else run, "on_pool_wait", lambda change: None)
    report(1)
    try:
        with TimedConnectionWait():
            yield
    finally:
        report(-1)
