"""Scenarios in which green threads share two permits for connections to the databases of ``with_django``.

Run as a program, it plays every scenario and prints a JSON object with the traceback of each, or null if it passed.
"""

from __future__ import annotations

import json
import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from greenworker.green.patching import patch

patch(sys.argv[1])
from greenworker.integrations.registry import registry

registry.adapt_libraries(sys.argv[1])
sys.path.insert(0, str(Path(__file__).with_name("with_django")))

from concurrent.futures import ThreadPoolExecutor

import django
import pytest

django.setup()

from django.db import OperationalError, connection, connections, transaction
from django.db.backends.postgresql.base import DatabaseWrapper
from django.db.backends.signals import connection_created
from django.db.models.expressions import RawSQL
from shop.models import Order

from greenworker.base.current import CURRENT
from greenworker.green.backends import get_backend
from greenworker.integrations.django import database_pool
from greenworker.integrations.django.connections import share_connections
from greenworker.integrations.django.release import close_django_connections
from greenworker.integrations.django.touches import MIN_STREAK, session_touchers
from greenworker.pool.base import RunState
from greenworker.pool.slots import JobRun
from tests.support.polling import wait_until

PERMITS = 2
TIMEOUT = 20.0  # seconds to wait for anything that must happen
REFUSED = 0.3  # seconds to wait for a permit that must not be granted
HAS_OWN_POOL = bool(connection.settings_dict["OPTIONS"].get("pool"))
database_pool.CHECK_INTERVAL = 0.05
get_backend(sys.argv[1]).install_context_inheritance()


def share(timeout: float, mode: bool | str = True) -> None:
    share_connections(get_backend(sys.argv[1]), PERMITS, timeout=timeout, share=mode)


class Thread(threading.Thread):
    """A thread that keeps its exception. Like the threads that tasks start, it does not close its connections."""

    def __init__(self, body: Callable[[], object]) -> None:
        super().__init__(daemon=True)
        self._body = body
        self.error: Exception | None = None
        self.start()

    def run(self) -> None:
        try:
            self._body()
        except Exception as exc:
            self.error = exc

    def finish(self) -> None:
        """Join the thread, and re-raise its exception."""
        self.join(TIMEOUT)
        assert not self.is_alive()
        if self.error is not None:
            raise self.error


@contextmanager
def others(body: Callable[[Callable[[], None]], object]) -> Iterator[None]:
    """Hold all permits with green threads that are paused in ``body``, at the point where it calls its argument.

    They resume when the block exits, and must succeed.
    """
    go_on = threading.Event()
    arrived = threading.Barrier(PERMITS + 1)

    def pause() -> None:
        arrived.wait(TIMEOUT)
        assert go_on.wait(TIMEOUT)

    threads = [Thread(lambda: body(pause)) for _ in range(PERMITS)]
    arrived.wait(TIMEOUT)
    try:
        yield
    finally:
        go_on.set()
        for thread in threads:
            thread.finish()


def is_refused() -> bool:
    """Return whether another green thread fails to get a connection."""
    try:
        Thread(Order.objects.count).finish()
    except OperationalError as exc:
        assert "expected a database connection" in str(exc)
        return True
    return False


def between_queries(pause: Callable[[], None]) -> None:
    order = Order.objects.create(number=1)
    pause()
    assert Order.objects.get(pk=order.pk).number == 1


def after_a_transaction(pause: Callable[[], None]) -> None:
    with transaction.atomic(), transaction.atomic():
        order = Order.objects.create(number=2)
    pause()
    assert Order.objects.get(pk=order.pk).number == 2


def in_a_commit_hook(pause: Callable[[], None]) -> None:
    with transaction.atomic():
        Order.objects.create(number=2)
        transaction.on_commit(pause)


def in_a_transaction(pause: Callable[[], None]) -> None:
    with transaction.atomic():
        order = Order.objects.create(number=3)
        pause()
        assert Order.objects.get(pk=order.pk).number == 3


def in_a_transaction_by_hand(pause: Callable[[], None]) -> None:
    transaction.set_autocommit(False)
    order = Order.objects.create(number=4)
    pause()
    assert Order.objects.get(pk=order.pk).number == 4
    transaction.rollback()
    transaction.set_autocommit(True)


def with_a_setting(pause: Callable[[], None]) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SET statement_timeout = 12345")
    Order.objects.count()
    pause()
    with connection.cursor() as cursor:
        cursor.execute("SHOW statement_timeout")
        assert cursor.fetchone() == ("12345ms",)


def with_an_iterator(pause: Callable[[], None]) -> None:
    own = Order.objects.bulk_create(Order(number=number) for number in range(5))  # other threads' ids may lie between
    orders = Order.objects.filter(pk__in=[each.pk for each in own]).order_by("-pk").iterator(chunk_size=1)
    assert next(orders).number == 4
    pause()
    assert next(orders).number == 3


def idle_connections_are_returned() -> None:
    share(TIMEOUT)
    for body in (between_queries, after_a_transaction, in_a_commit_hook):
        with others(body):
            assert not is_refused(), body


def connections_in_use_are_kept() -> None:
    share(REFUSED)
    for body in (in_a_transaction, in_a_transaction_by_hand, with_a_setting, with_an_iterator):
        with others(body):
            assert is_refused(), body
            Order.objects.using("archive").count()  # the thread that called share_connections needs no permit
            close_django_connections()


def two_databases_crosswise() -> None:
    """Each green thread needs both databases at once, and half of them open the two in the opposite order."""

    def body(first: str, second: str) -> None:
        with transaction.atomic(using=first):
            Order.objects.using(first).create()
            time.sleep(0.01)
            with transaction.atomic(using=second):
                Order.objects.using(second).create()

    share(TIMEOUT)
    pairs = [("default", "archive"), ("archive", "default")] * 5
    for thread in [Thread(lambda pair=pair: body(*pair)) for pair in pairs]:  # type: ignore[misc]
        thread.finish()


def green_threads_that_end_without_closing() -> None:
    """Threads that a task starts do this. Their transactions and settings are no longer needed."""

    def body() -> None:
        transaction.atomic().__enter__()
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")

    share(TIMEOUT)
    for thread in [Thread(body) for _ in range(3 * PERMITS)]:
        thread.finish()


def an_error_within_a_query() -> None:
    """The state that Django keeps after an exception must not hold on to the permit."""

    def body(pause: Callable[[], None]) -> None:
        order = Order.objects.create()
        try:
            with transaction.atomic():
                Order.objects.create(pk=order.pk)
        except django.db.IntegrityError:
            pause()

    share(TIMEOUT)
    with others(body):
        assert not is_refused()


def as_task(body: Callable[[], Any]) -> Any:
    """Run ``body`` in another thread, release its connections as the worker does, and return its value."""
    values = []

    def task() -> None:
        try:
            values.append(body())
        finally:
            close_django_connections()

    Thread(task).finish()
    return values[0]


def evaluate(sql: str) -> Any:
    """Return the value of an SQL expression, through the ORM."""
    return Order.objects.annotate(value=RawSQL(sql, ())).values_list("value", flat=True).first()


def run_sql(sql: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql)


@contextmanager
def receiver(function: Callable[[], object]) -> Iterator[None]:
    def receive(**kwargs: Any) -> None:
        function()

    connection_created.connect(receive, sender=DatabaseWrapper)
    try:
        yield
    finally:
        connection_created.disconnect(receive, sender=DatabaseWrapper)


def sessions_stay_open() -> None:
    pids = set()

    def body() -> None:
        for _ in range(3):
            pids.add(evaluate("pg_backend_pid()"))
        with transaction.atomic():
            pids.add(evaluate("pg_backend_pid()"))

    share(TIMEOUT)
    for thread in [Thread(body) for _ in range(10 * PERMITS)]:
        thread.finish()
    assert len(pids) <= PERMITS


def no_task_sees_the_session_state_of_another() -> None:
    state = """concat_ws(' ', current_setting('search_path'), current_setting('TimeZone'), to_regclass('scratch'),
        (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'))"""
    changes = (
        lambda: run_sql("SET search_path = public, other; SET TIME ZONE 'Asia/Tokyo'"),
        lambda: run_sql("CREATE TEMPORARY TABLE scratch ()"),
        lambda: evaluate("pg_try_advisory_lock(1)"),
        lambda: (Order.objects.count(), connection.connection.cursor().execute("SET search_path = public")),
    )
    share(TIMEOUT)
    clean = as_task(lambda: evaluate(state))
    for change in changes:
        assert as_task(lambda change=change: (change(), evaluate(state)))[1] != clean
        wait_until(lambda: as_task(lambda: evaluate(state)) == clean)  # a closed session takes a moment to unlock


def a_touched_session_is_closed_and_not_reset() -> None:
    """After DISCARD ALL, a setting that was once made is empty instead of NULL."""

    def set_tenant(execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any) -> Any:
        context["cursor"].cursor.execute("SET app.tenant = 'a'")
        return execute(sql, params, many, context)

    def with_a_wrapper() -> None:
        assert not connection.execute_wrappers
        with connection.execute_wrapper(set_tenant):
            Order.objects.count()

    def with_a_temporary_connection() -> None:
        Order.objects.count()
        with connection.temporary_connection() as cursor:
            cursor.execute("SET app.tenant = 'a'")

    changes = (
        with_a_wrapper,
        with_a_temporary_connection,
        lambda: run_sql("SET app.tenant = 'a'"),
        lambda: evaluate("Set_Config('app.tenant', 'a', false)"),
    )
    tenant = "current_setting('app.tenant', true)"
    share(TIMEOUT)
    for change in changes:
        assert as_task(lambda change=change: (change(), as_task(lambda: evaluate(tenant)), evaluate(tenant)))[1:] == (
            None,
            "a",
        )
        assert [as_task(lambda: evaluate(tenant)) for _ in range(2 * PERMITS)] == [None] * 2 * PERMITS


class TenantBackend(DatabaseWrapper):
    """Sets up each session through the driver's object, where Django does not see it."""

    local = threading.local()

    def get_new_connection(self, conn_params: Any) -> Any:
        new = super().get_new_connection(conn_params)
        new.cursor().execute(f"SET app.tenant = '{self.local.tenant}'")
        new.commit()
        return new


def a_backend_that_gets_the_drivers_connection_shares_nothing() -> None:
    def as_tenant(name: str) -> Any:
        TenantBackend.local.tenant = name
        return evaluate("current_setting('app.tenant')")

    share(TIMEOUT)
    with mock.patch.object(django.db.backends.postgresql.base, "DatabaseWrapper", TenantBackend):
        assert [as_task(lambda name=name: as_tenant(name)) for name in "abab"] == [*"abab"]


def what_touches_every_session_is_named() -> None:
    def set_timeout() -> None:
        run_sql("SET statement_timeout = 60000")

    share(TIMEOUT)
    with receiver(set_timeout):
        for _ in range(MIN_STREAK):
            assert session_touchers() == {}
            as_task(Order.objects.count)
    line = f"{__file__}:{run_sql.__code__.co_firstlineno + 1}"
    assert session_touchers() == {"default": f"SQL while connecting, from __main__.run_sql ({line})"}
    as_task(Order.objects.count)
    assert session_touchers() == {}
    with others(with_a_setting):
        assert session_touchers()["default"].startswith("raw SQL in __main__.with_a_setting")


def after_raw_sql(pause: Callable[[], None]) -> None:
    run_sql("SELECT 1")
    with transaction.atomic(), connection.execute_wrapper(lambda execute, *args: execute(*args)):
        run_sql("SELECT set_config('app.tenant', 'a', true)")
    pause()
    run_sql("SELECT 1")


def after_a_raw_begin(pause: Callable[[], None]) -> None:
    run_sql("BEGIN")
    order = Order.objects.create()
    pause()
    run_sql("COMMIT")
    assert Order.objects.filter(pk=order.pk).exists()


def with_an_advisory_lock(pause: Callable[[], None]) -> None:
    run_sql("SELECT pg_advisory_lock_shared(2)")
    pause()
    assert evaluate("pg_advisory_unlock_shared(2)")


def with_a_lock_from_callproc(pause: Callable[[], None]) -> None:
    with connection.cursor() as cursor:
        cursor.callproc("pg_advisory_lock_shared", [2])
    pause()
    assert evaluate("pg_advisory_unlock_shared(2)")


def with_the_drivers_connection(pause: Callable[[], None]) -> None:
    Order.objects.count()
    own = connection.connection
    Order.objects.count()
    pause()
    assert connection.connection is own


def always_shares_after_raw_sql() -> None:
    share(REFUSED, "always")
    with others(after_raw_sql):
        assert not is_refused()
    kept = in_a_transaction, after_a_raw_begin, with_an_iterator, with_an_advisory_lock, with_the_drivers_connection
    for body in (*kept, with_a_lock_from_callproc):
        with others(body):
            assert is_refused(), body


def always_sets_up_each_session_once() -> None:
    """An execute wrapper that the receiver installs still sees the queries of all tasks, once."""
    sessions, queries = [], []

    def count_query(execute: Callable[..., Any], *args: Any) -> Any:
        queries.append(args[0])
        return execute(*args)

    def set_up() -> None:
        run_sql("SET statement_timeout = 54321")
        sessions.append(connection.connection)
        connection.execute_wrappers.append(count_query)

    def body() -> list[str]:
        return [evaluate("current_setting('statement_timeout')") for _ in range(2)]

    share(TIMEOUT, "always")
    with receiver(set_up):
        assert [as_task(body) for _ in range(5)] == [["54321ms"] * 2] * 5
    assert len(sessions) == 1
    assert len(queries) == 10


@contextmanager
def before_ensure_connection(function: Callable[[Any], object]) -> Iterator[None]:
    """Patch Django as django-dbconn-retry does."""
    original = DatabaseWrapper.ensure_connection

    def ensure_connection(self: Any) -> None:
        function(self)
        original(self)

    with mock.patch.object(DatabaseWrapper, "ensure_connection", ensure_connection):
        yield


def forget_closed_connection(wrapper: Any) -> None:
    if wrapper.connection is not None and wrapper.connection.closed:
        wrapper.connection = None


def an_ensure_connection_that_reads_the_status_keeps_no_connection() -> None:
    share(REFUSED)
    with before_ensure_connection(forget_closed_connection):
        for body in (between_queries, after_a_transaction):
            with others(body):
                assert not is_refused(), body
        with others(with_the_drivers_connection):
            assert is_refused()


def an_ensure_connection_that_runs_sql_touches_the_session() -> None:
    def set_tenant(wrapper: Any) -> None:
        if wrapper.in_atomic_block:
            wrapper.connection.cursor().execute("SET app.tenant = 'a'")

    def body() -> Any:
        with transaction.atomic():
            return evaluate("current_setting('app.tenant', true)")

    share(TIMEOUT)
    with before_ensure_connection(set_tenant):
        assert as_task(body) == "a"
    assert as_task(body) is None


def a_connection_that_the_task_drops_frees_its_permit() -> None:
    def drop(pause: Callable[[], None]) -> None:
        run_sql("SELECT 1")
        connection.connection = None
        connection.close()
        pause()

    for mode in True, False:
        share(REFUSED, mode)
        with others(drop):
            assert not is_refused(), mode


def a_connection_that_the_task_sets_aside_stays_its_own() -> None:
    def body() -> None:
        run_sql("SET app.tenant = 'a'")
        own, connection.connection = connection.connection, None
        assert evaluate("current_setting('app.tenant', true)") is None
        connection.connection = own
        assert [evaluate("current_setting('app.tenant')") for _ in range(2)] == ["a", "a"]
        connection.close()
        assert own.closed

    share(TIMEOUT)
    as_task(body)


def the_drivers_connection_outlasts_a_look_at_the_version() -> None:
    share(TIMEOUT)
    assert as_task(lambda: (Order.objects.count(), connection.pg_version, connection.connection))[-1] is not None


def without_sharing_only_the_limit_remains() -> None:
    def body() -> None:
        with connection.cursor() as cursor:
            assert "execute" not in vars(cursor)
        assert vars(connections["default"])["connection"] is cursor.connection

    share(REFUSED, False)
    with before_ensure_connection(forget_closed_connection):
        as_task(body)
        with others(between_queries):
            assert is_refused()
    share(TIMEOUT, False)
    for thread in [Thread(body) for _ in range(3 * PERMITS)]:  # they do not close their connections
        thread.finish()


def idle_sessions_are_counted_per_server() -> None:
    settings = {**connection.settings_dict, "OPTIONS": {"application_name": "aliases"}}
    aliases = {f"alias{number}": settings for number in range(120)}
    share(TIMEOUT)
    with mock.patch.dict(connections.settings, aliases):
        as_task(lambda: [Order.objects.using(alias).count() for alias in aliases])
    wait_until(lambda: evaluate("SELECT count(*) FROM pg_stat_activity WHERE application_name = 'aliases'") <= PERMITS)


def a_session_is_not_reused_after_the_settings_have_changed() -> None:
    share(TIMEOUT)
    assert as_task(lambda: evaluate("current_setting('application_name')")) != "other"
    with mock.patch.dict(connection.settings_dict, OPTIONS={"application_name": "other"}):
        assert as_task(lambda: evaluate("current_setting('application_name')")) == "other"


def a_refusal_is_an_error_if_no_connection_is_ours() -> None:
    share(TIMEOUT)
    with (
        mock.patch.dict(connection.settings_dict, USER="refused"),
        pytest.raises(OperationalError, match="too many connections"),
    ):
        as_task(Order.objects.count)


@contextmanager
def running_task() -> Iterator[None]:
    """Make the threads that start within the block belong to one task."""
    run = JobRun(SimpleNamespace(frame_of=lambda run: None), None, None)
    token = CURRENT.set(SimpleNamespace(run=run))
    try:
        yield
    finally:
        CURRENT.reset(token)
        run.state = RunState.ENDED


@mock.patch.multiple(database_pool, RESERVE=3, THREAD_TIMEOUT=REFUSED)
def the_connections_of_threads_have_a_ceiling() -> None:
    def nested(depth: int) -> None:
        run_sql("SELECT 1")
        if depth > 1:
            as_task(lambda: nested(depth - 1))

    share(TIMEOUT)
    with running_task():
        as_task(lambda: nested(1 + PERMITS + 3))
        with pytest.raises(OperationalError, match="other threads of its task hold 6"):
            as_task(lambda: nested(1 + PERMITS + 3 + 1))


def threads_that_outlive_their_tasks_count_as_one() -> None:
    """A thread pool in a module keeps its threads, and those keep their connections."""
    share(5 * REFUSED)
    with ExitStack() as stack:
        for _ in range(PERMITS):
            with running_task():
                stack.enter_context(ThreadPoolExecutor(1)).submit(run_sql, "SELECT 1").result()
        assert not is_refused()


def a_cursor_does_not_outlive_its_task() -> None:
    share(TIMEOUT)
    cursor = as_task(lambda: connection.cursor())  # noqa: PLW0108 - the other thread's connection
    with pytest.raises(django.db.Error, match="closed"):
        cursor.execute("SELECT 1")


def receivers_set_up_each_task_that_gets_a_session() -> None:
    local = threading.local()

    def as_tenant(name: str) -> Any:
        local.tenant = name
        return evaluate("coalesce(current_setting('app.tenant', true), '')")

    share(TIMEOUT)
    with receiver(lambda: local.tenant and run_sql(f"SET app.tenant = '{local.tenant}'")):
        assert [as_task(lambda name=name: as_tenant(name)) for name in ("a", "b", "", "a")] == ["a", "b", "", "a"]
    with receiver(lambda: run_sql("CREATE TEMPORARY TABLE once ()")):
        assert [as_task(lambda: evaluate("to_regclass('once')::text")) for _ in range(3)] == ["once"] * 3


def sessions_that_the_server_has_ended_are_replaced() -> None:
    share(TIMEOUT)
    pid = as_task(lambda: evaluate("pg_backend_pid()"))
    run_sql(f"SELECT pg_terminate_backend({pid}, 10000)")
    assert as_task(lambda: evaluate("pg_backend_pid()")) != pid


def a_health_check_between_queries_keeps_no_connection() -> None:
    def check(pause: Callable[[], None]) -> None:
        Order.objects.count()
        assert connection.is_usable()
        pause()

    share(REFUSED)
    with others(check):
        assert not is_refused()


@mock.patch.object(database_pool, "MAX_IDLE", 0.0)
def idle_sessions_are_closed() -> None:
    share(TIMEOUT)
    pid = as_task(lambda: evaluate("pg_backend_pid()"))
    wait_until(lambda: not evaluate(f"SELECT count(*) FROM pg_stat_activity WHERE pid = {pid}"))


def a_forked_process_opens_its_own_session() -> None:
    def body() -> None:
        pid = evaluate("pg_backend_pid()")
        if not (child := os.fork()):
            os._exit(evaluate("pg_backend_pid()") == pid)
        assert os.waitpid(child, 0)[1] == 0
        assert evaluate("pg_backend_pid()") == pid

    share(TIMEOUT)
    as_task(body)


def older_tasks_finish_first() -> None:
    """In FIFO order, every task would make its first query before any made its last."""
    steps = []

    def body() -> None:
        for step in range(3):
            Order.objects.count()
            steps.append(step)

    share(TIMEOUT)
    for thread in [Thread(body) for _ in range(20 * PERMITS)]:
        thread.finish()
    assert 2 in steps[: 10 * PERMITS]


class DatabaseHandler(logging.Handler):
    """Writes a row for each record, with the ORM and with raw SQL, and collects the messages."""

    def __init__(self) -> None:
        super().__init__()
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        with transaction.atomic():
            Order.objects.create(number=7)
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")
        self.messages.append(record.getMessage())


def a_logging_handler_that_writes_to_the_database(mode: bool = True) -> None:
    """Tasks in transactions wait for the handler's lock, whose owner queues for a permit behind more such tasks."""
    handler, tasks = DatabaseHandler(), 6 * PERMITS

    def logs_in_a_transaction(pause: Callable[[], None] = lambda: None) -> None:
        with transaction.atomic():
            Order.objects.count()
            pause()
            logging.warning("in a transaction")

    def logs_first() -> None:
        logging.warning("first")
        logging.warning("again")
        logs_in_a_transaction()

    share(TIMEOUT, mode)
    with mock.patch.object(logging.root, "handlers", [handler]):
        with others(logs_in_a_transaction):
            threads = [Thread(body) for body in (logs_in_a_transaction, logs_first) for _ in range(tasks)]
        for thread in threads:
            thread.finish()
    assert handler.messages.count("in a transaction") == PERMITS + 2 * tasks


def a_logging_handler_that_writes_to_the_database_without_sharing() -> None:
    a_logging_handler_that_writes_to_the_database(False)


@mock.patch.object(database_pool, "STALL_TIMEOUT", REFUSED / 3)
def the_overflow_is_bounded() -> None:
    """Tasks in transactions wait for threads that they started, which also need connections."""

    def nested(depth: int) -> None:
        with transaction.atomic():
            Order.objects.count()
            if depth > 1:
                Thread(lambda: nested(depth - 1)).finish()

    share(5 * REFUSED)
    with mock.patch.object(logging.root, "handlers", [handler := DatabaseHandler()]):
        Thread(lambda: nested(PERMITS + 1)).finish()
        wait_until(lambda: any("None of the 2 database connections was released" in each for each in handler.messages))
    with pytest.raises(OperationalError, match="expected a database connection"):
        Thread(lambda: nested(PERMITS + 2)).finish()


SCENES = [
    idle_connections_are_returned,
    sessions_stay_open,
    no_task_sees_the_session_state_of_another,
    a_touched_session_is_closed_and_not_reset,
    what_touches_every_session_is_named,
    a_cursor_does_not_outlive_its_task,
    older_tasks_finish_first,
    connections_in_use_are_kept,
    two_databases_crosswise,
    an_error_within_a_query,
    green_threads_that_end_without_closing,
    always_shares_after_raw_sql,
    a_health_check_between_queries_keeps_no_connection,
    an_ensure_connection_that_reads_the_status_keeps_no_connection,
    an_ensure_connection_that_runs_sql_touches_the_session,
    the_drivers_connection_outlasts_a_look_at_the_version,
    without_sharing_only_the_limit_remains,
]
if not HAS_OWN_POOL:
    SCENES += [
        receivers_set_up_each_task_that_gets_a_session,
        always_sets_up_each_session_once,
        sessions_that_the_server_has_ended_are_replaced,
        idle_sessions_are_closed,
        a_forked_process_opens_its_own_session,
        a_logging_handler_that_writes_to_the_database,
        a_logging_handler_that_writes_to_the_database_without_sharing,
        a_connection_that_the_task_drops_frees_its_permit,
        a_connection_that_the_task_sets_aside_stays_its_own,
        the_overflow_is_bounded,
        a_backend_that_gets_the_drivers_connection_shares_nothing,
        idle_sessions_are_counted_per_server,
        a_session_is_not_reused_after_the_settings_have_changed,
        a_refusal_is_an_error_if_no_connection_is_ours,
        the_connections_of_threads_have_a_ceiling,
        threads_that_outlive_their_tasks_count_as_one,
    ]


def play(scene: Callable[[], None]) -> str | None:
    try:
        scene()
    except Exception:
        return traceback.format_exc()
    return None


if __name__ == "__main__":
    Order.objects.create()  # for ``evaluate``
    if HAS_OWN_POOL:
        connection.close()
    print(json.dumps({scene.__name__: play(scene) for scene in SCENES}))
