import sys
import threading
from unittest import mock

import greenlet
import psycopg

from tests.programs.libraries.common import concurrently, interrupt, raises, until

URL = sys.argv[1]


def connect():
    return psycopg.connect(URL, autocommit=True)


def slow_query_wakes_once():
    connection, me, wakeups = connect(), greenlet.getcurrent(), []
    greenlet.settrace(lambda event, pair: pair[1] is me and wakeups.append(event))
    connection.execute("SELECT pg_sleep(1)")
    greenlet.settrace(None)
    assert 1 <= len(wakeups) <= 2, wakeups


def large_values_both_ways():
    def echo(number):
        text = str(number) * 8_000_000
        return connect().execute("SELECT %s::text", [text]).fetchone() == (text,)

    assert concurrently(echo, 2) == [True, True]


def copy_and_pipeline():
    connection = connect()
    cursor = connection.execute("CREATE TEMPORARY TABLE numbers (n int)")
    cursor.executemany("INSERT INTO numbers VALUES (%s)", [(number,) for number in range(500)])
    with cursor.copy("COPY numbers FROM STDIN") as copy:
        copy.write("1\n" * 100_000)
    assert cursor.execute("SELECT count(*) FROM numbers").fetchone() == (100_500,)


def notifies_keeps_its_timeout():
    if not psycopg.__version__.startswith("3.1."):
        connection = connect()
        with mock.patch("greenworker.integrations.psycopg.WAKE_INTERVAL", 3600):  # waiting for that would hang
            assert list(connection.notifies(timeout=0.05)) == []


def closed_by_another_thread():
    connection, watcher = connect(), connect()
    sleeping = f"SELECT wait_event FROM pg_stat_activity WHERE pid = {connection.info.backend_pid}"

    def close():
        until(lambda: watcher.execute(sleeping).fetchone() == ("PgSleep",))
        connection.close()

    backend = connection.info.backend_pid
    threading.Thread(target=close).start()
    raises(psycopg.OperationalError, lambda: connection.execute("SELECT pg_sleep(600)"))
    watcher.execute("SELECT pg_terminate_backend(%s)", [backend])


def time_limit_cancels_the_query():
    connection, watcher = connect(), connect()
    state = f"SELECT wait_event = 'PgSleep' FROM pg_stat_activity WHERE pid = {connection.info.backend_pid}"
    interrupt(lambda: connection.execute("SELECT pg_sleep(600)"), when=lambda: watcher.execute(state).fetchone()[0])
    until(lambda: not watcher.execute(state).fetchone()[0])


slow_query_wakes_once()
large_values_both_ways()
copy_and_pipeline()
notifies_keeps_its_timeout()
if not psycopg.__version__.startswith("3.1."):
    time_limit_cancels_the_query()
closed_by_another_thread()
