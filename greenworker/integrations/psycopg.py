"""Makes psycopg 3 wait in the hub, and keeps tasks that use one connection out of each other's transactions."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary

from greenworker.base.current import current_run
from greenworker.errors import StopTask
from greenworker.green.rollback import has_transaction, roll_back_on_stop
from greenworker.green.task_runs import note_connection, run_of_slot
from greenworker.green.waits import Waits
from greenworker.integrations.drivers.libpq import prepare_cancel
from greenworker.integrations.drivers.transactions import TransactionOwner, is_open

# psycopg wakes every 0.1 s to notice signals, which the hub does anyway. Beside a busy loop, most of a slow query's
# time would then count as waiting for the loop. This only notices that another task has closed the connection.
WAKE_INTERVAL = 5.0  # seconds
CANCEL_TIMEOUT, CANCEL_INTERVAL = 2.0, 0.005  # seconds
ACTIVE = 1  # libpq's status during a query
COPY_OUT = 3  # libpq's status of a result during COPY TO
PARTIAL_RESULTS = (9, 12)  # likewise, for a stream's row or chunk of rows
DISCARDED_ROWS = 5_000  # of a COPY, or results of a pipeline, between two waits
PIPELINE_ON = 1  # libpq's status of a pipeline in which no statement has failed
FAILING_QUERY = b"SELECT 'the task has been stopped'::int"
CANCEL_REPEAT = 0.05  # seconds; the server ignores a cancel request that arrives between two statements of a pipeline


class PsycopgLock:
    """Wraps the lock that psycopg 3 holds for each operation on a connection."""

    def __init__(self, lock: Any, pgconn: Any, owner: TransactionOwner) -> None:
        self._lock = lock
        self._pgconn = pgconn
        self._owner = owner
        # Those of ``stream`` and ``notifies``, with their runs. They hold the lock between their items.
        self.generators: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()

    def __enter__(self) -> None:
        self._owner.enter()
        if self._lock.locked() and run_of_slot() is not None:
            self.close_abandoned()
            self._owner.enter()  # closing may have ended the turn
        self._lock.acquire()

    def close_abandoned(self, stopped: object = None) -> None:
        """Close the generators that their runs will never resume. A traceback may keep them alive."""
        for generator, run in list(self.generators.items()):
            is_abandoned = run is stopped or run.ended or isinstance(run.interrupted, StopTask)
            if is_abandoned and generator.gi_suspended:
                generator.close()

    def __exit__(self, *exc_info: object) -> None:
        self._lock.release()
        self._owner.leave(is_open(self._pgconn.transaction_status))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._lock, name)


def _noting_generator(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def start(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        generator = original(self, *args, **kwargs)
        lock = getattr(self.connection, "lock", None)
        run = run_of_slot()
        if run is not None and isinstance(lock, PsycopgLock) and inspect.isgenerator(generator):
            lock.generators[generator] = run
        return generator

    return start


def _cancelling_on_stop(original: Callable[..., Any]) -> Callable[..., Any]:
    """The end of a ``pipeline`` block waits for its queries, even in a task that has been stopped."""

    @wraps(original)
    @contextmanager
    def pipeline(self: Any, /, *args: Any, **kwargs: Any) -> Iterator[Any]:
        with original(self, *args, **kwargs) as entered:
            try:
                yield entered
            except StopTask:
                with suppress(self.Error):  # the server is gone, and the task must stop anyway
                    _request_cancel(self)
                raise

    return pipeline


def _cancelling_first(original: Callable[[Any], None]) -> Callable[[Any], None]:
    """After a soft limit in a query, psycopg refuses even a rollback. That would break a connection of all tasks."""

    @wraps(original)
    def rollback(self: Any) -> None:
        pgconn = self.pgconn
        if pgconn.transaction_status == ACTIVE and isinstance(getattr(self, "lock", None), PsycopgLock):
            with self.lock:  # the query may be another task's, and still be awaited
                if pgconn.transaction_status == ACTIVE and not getattr(pgconn, "pipeline_status", 0):
                    cancel_query(self)
        original(self)

    return rollback


def _request_cancel(connection: Any) -> None:
    if hasattr(connection, "cancel_safe"):  # since 3.2
        connection.cancel_safe(timeout=CANCEL_TIMEOUT)
    else:
        connection.cancel()


def cancel_query(connection: Any) -> None:
    """Stop an interrupted query, and read its reply. If that fails, the connection's next use raises an error."""
    if getattr(connection.pgconn, "pipeline_status", 0):
        _cancel_pipeline(connection)
        return
    _request_cancel(connection)
    deadline, pgconn = time.monotonic() + CANCEL_TIMEOUT, connection.pgconn
    while pgconn.transaction_status == ACTIVE and time.monotonic() < deadline:
        time.sleep(CANCEL_INTERVAL)
        pgconn.consume_input()
        result = None if pgconn.is_busy() else pgconn.get_result()
        if result is not None and result.status in PARTIAL_RESULTS:  # psycopg discards the rest, of any length
            return
        if result is not None and result.status == COPY_OUT:
            _discard_copied_rows(pgconn)


def _cancel_pipeline(connection: Any) -> None:
    """Stop the statements of a pipeline, such as those of ``executemany``, and discard their results."""
    pgconn = connection.pgconn
    pipeline = getattr(connection, "_pipeline", None)
    for name in "command_queue", "result_queue":  # or psycopg would go on sending, and expect the discarded results
        getattr(pipeline, name, []).clear()
    pgconn.send_query_params(FAILING_QUERY, None)  # in autocommit mode, the sync would commit the rows so far
    pgconn.pipeline_sync()
    cancel_at = time.monotonic()
    deadline = cancel_at + CANCEL_TIMEOUT
    while pgconn.transaction_status == ACTIVE and time.monotonic() < deadline:
        if pgconn.pipeline_status == PIPELINE_ON and time.monotonic() >= cancel_at:
            _request_cancel(connection)
            cancel_at = time.monotonic() + CANCEL_REPEAT
        time.sleep(CANCEL_INTERVAL)
        pgconn.consume_input()
        for _ in range(DISCARDED_ROWS):
            if pgconn.transaction_status != ACTIVE or pgconn.is_busy():
                break
            pgconn.get_result()


def _discard_copied_rows(pgconn: Any) -> None:
    """psycopg does this at the end of a ``copy`` block, but the task may have been stopped before the block began."""
    for _ in range(DISCARDED_ROWS):
        size, _ = pgconn.get_copy_data(1)  # without waiting
        if size <= 0:
            return


def _cancelling_in_thread(original: Callable[[Any], None], threads: Any, pq: Any) -> Callable[[Any], None]:
    """Wrap ``cancel``, which blocks without a timeout. Before libpq 17, ``cancel_safe`` falls back to it."""

    @wraps(original)
    def cancel(self: Any) -> None:
        pgconn, send = self.pgconn, None
        if pgconn.transaction_status != ACTIVE or not threads.can_wait():
            original(self)
            return
        if pq.__impl__ != "python":  # that one releases the GIL by itself
            send = prepare_cancel(inspect.getfile(pq.PGconn), pgconn.pgconn_ptr)
        request = threads.start(send or pgconn.get_cancel().cancel)
        if not request.wait(CANCEL_TIMEOUT):
            raise self.OperationalError(f"the server has not answered a cancel request within {CANCEL_TIMEOUT:g} s")
        request.result()

    return cancel


def _roll_back(connection: Any) -> None:
    if connection.closed:
        return
    run = run_of_slot()
    connection.lock.close_abandoned(stopped=run)
    if not has_transaction(run, connection):
        return
    if connection.pgconn.transaction_status == ACTIVE:
        cancel_query(connection)
    with suppress(connection.ProgrammingError):  # a ``transaction`` block is around the task, and is about to do it
        connection.rollback()


def _wait_in_hub(waiting: Any, threads: Any) -> None:
    """Replace the waits in C. psycopg avoids them by itself only under gevent, and only since 3.1.14."""
    if waiting.wait is getattr(waiting, "wait_c", None):
        threads.block_as_in_celery()
        waiting.wait = _either_wait(waiting.wait_c, waiting.wait_select, threads)
        if hasattr(waiting, "wait_connect_c"):
            waiting.wait_connect = _either_wait(waiting.wait_connect_c, waiting.wait_connect_gen, threads)


def _either_wait(blocking: Callable[..., Any], green: Callable[..., Any], threads: Any) -> Callable[..., Any]:
    """Even where tasks must block, the worker's own connections to a PostgreSQL broker must not."""

    def wait(*args: Any, **kwargs: Any) -> Any:
        if threads.is_enabled or current_run() is None:
            return green(*args, **kwargs)
        return blocking(*args, **kwargs)

    return wait


def _with_one_watcher(original: Callable[..., Any], threads: Any) -> Callable[..., Any]:
    """Let queries wait without gevent's emulation of ``poll``, which also makes an event and a Timeout each time."""
    waits = Waits(threads.backend)

    @wraps(original)
    def wait(gen: Generator[int, int, Any], fileno: int, *args: Any, **kwargs: Any) -> Any:
        is_plain = kwargs.get("interval") == WAKE_INTERVAL and kwargs.get("timeout") is None
        if not (is_plain and threads.can_wait()):
            return original(gen, fileno, *args, **kwargs)
        try:
            awaited = next(gen)
            while True:
                ready = waits.for_events(fileno, WAKE_INTERVAL, awaited)
                awaited = gen.send(ready or awaited)  # trying does no harm
        except StopIteration as end:
            return end.value

    return wait


def _while_open(gen: Generator[int, int, Any], connection: Any) -> Generator[int, int, Any]:
    """Pass on the waits of ``gen``, but do not resume it after another thread has closed the connection.

    psycopg's generators in C keep a pointer to libpq's connection, so they would use freed memory.
    """
    try:
        awaited = next(gen)
        while True:
            ready = yield awaited
            if connection.pgconn.pgconn_ptr is None:
                raise connection.OperationalError("another task or thread has closed the connection during this query")
            awaited = gen.send(ready)
    except StopIteration as end:
        return end.value


def _waking_rarely(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def wait(self: Any, gen: Any, *args: Any, **kwargs: Any) -> Any:
        gen = _while_open(gen, self)
        if args or kwargs:  # ``notifies`` has a timeout
            return original(self, gen, *args, **kwargs)
        try:
            return original(self, gen, WAKE_INTERVAL)
        except StopTask:  # a pool is about to drop the connection, and the query would go on with its locks
            with suppress(self.Error):  # the server is gone, and the task must stop anyway
                cancel_query(self)
            raise

    return wait


def install(threads: Any) -> None:
    """Give each of psycopg 3's synchronous connections an owner."""
    import psycopg

    _wait_in_hub(psycopg.waiting, threads)
    if threads.backend.name == "gevent":
        psycopg.waiting.wait = _with_one_watcher(psycopg.waiting.wait, threads)
    connection_class: Any = psycopg.Connection
    original = connection_class.__init__

    @wraps(original)
    def initialize(self: Any, /, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        note_connection(self)
        if hasattr(self, "lock"):  # it is not documented
            owner = TransactionOwner(threads.can_wait, psycopg.OperationalError)
            self.lock = PsycopgLock(self.lock, self.pgconn, owner)
            roll_back_on_stop(self, owner, _roll_back)

    connection_class.__init__ = initialize
    connection_class.cancel = _cancelling_in_thread(connection_class.cancel, threads, psycopg.pq)
    connection_class.rollback = _cancelling_first(connection_class.rollback)
    connection_class.notifies = _noting_generator(connection_class.notifies)
    cursor_class: Any = psycopg.Cursor
    cursor_class.stream = _noting_generator(cursor_class.stream)
    if hasattr(connection_class, "pipeline"):  # since 3.1
        connection_class.pipeline = _cancelling_on_stop(connection_class.pipeline)
    if hasattr(connection_class, "wait"):  # it is not documented
        connection_class.wait = _waking_rarely(connection_class.wait)
