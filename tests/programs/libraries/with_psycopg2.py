import io
import os
import random
import socket
import sys
import threading
from functools import partial

assert "psycopg2" not in sys.modules, "5 MB for an app that may not use it"
import greenlet
import psycopg2
from packaging.version import Version
from psycopg2 import errors, extras, sql

from tests.programs.libraries.common import concurrently, interrupt, raises, until
from tests.support.patched import POOL
from tests.support.servers.proxy import Proxy

URL = sys.argv[1]


def query(statement, connection=None):
    connection = connection or psycopg2.connect(URL)
    with connection, connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()[0] if cursor.description else None


def sleeping():
    return query("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'")


def row_lock():
    """The holder commits only when all others wait for it."""
    query("DROP TABLE IF EXISTS counter; CREATE TABLE counter AS SELECT 0 AS n")

    def add(_):
        with psycopg2.connect(URL) as connection, connection.cursor() as cursor:
            cursor.execute("UPDATE counter SET n = n + %s RETURNING n", (1,))
            if cursor.fetchone() == (1,):
                until(lambda: query("SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'") == 19)
        connection.close()

    concurrently(add, 20)
    assert query("SELECT n FROM counter") == 20


def shared_connection():
    connection = psycopg2.connect(URL)
    connection.autocommit = True

    def echo(number):
        with connection.cursor() as cursor:
            cursor.execute("SELECT %s, pg_sleep(0.001)", (number,))
            return cursor.fetchone()[0]

    assert concurrently(echo, 20) == list(range(20))


def copy_and_large_objects():
    cursor = psycopg2.connect(URL).cursor()
    cursor.execute("CREATE TEMPORARY TABLE numbers (n int)")
    text = "".join(f"{number}\n" for number in range(250))
    ours, theirs = socket.socketpair()
    threading.Timer(0.01, lambda: (theirs.sendall(text.encode()), theirs.close())).start()
    cursor.copy_from(ours.makefile(), "numbers")
    cursor.copy_to(as_text := io.StringIO(), table="numbers")
    cursor.copy_expert(sql.SQL("COPY {} TO STDOUT").format(sql.Identifier("numbers")), as_bytes := io.BytesIO())
    assert as_text.getvalue() == as_bytes.getvalue().decode() == text
    raises(TypeError, lambda: cursor.copy_from(object(), "numbers"))

    large = cursor.connection.lobject(mode="rwb")
    large.write(b"abc")
    large.seek(1)
    assert large.read() == b"bc"
    large.unlink()


def refused_copy():
    connection = psycopg2.connect(URL)
    connection.autocommit = True
    cursor = connection.cursor()
    cursor.execute("CREATE TEMPORARY TABLE numbers AS SELECT 1 AS n")
    for statement in "COPY numbers TO STDOUT", b"SELECT 1; copy numbers from stdin":
        raises(psycopg2.ProgrammingError, partial(cursor.execute, statement))
        for _ in range(2):
            cursor.execute("SELECT n FROM numbers")
            assert cursor.fetchall() == [(1,)]


def factories_and_errors():
    connection = psycopg2.connect(URL, connection_factory=extras.RealDictConnection)
    assert isinstance(connection, extras.RealDictConnection)
    cursor = connection.cursor()
    cursor.execute("CREATE TEMPORARY TABLE notes (n int, text text)")
    cursor.executemany("INSERT INTO notes VALUES (%s, '5%%')", ((number,) for number in range(3)))
    assert cursor.rowcount == 3
    extras.execute_values(cursor, "INSERT INTO notes VALUES %s", [(3, "%s"), (4, "%")])
    cursor.execute("SELECT text FROM notes WHERE text = %(text)s", {"text": "%s"})
    assert cursor.fetchall() == [{"text": "%s"}]
    with connection.cursor("named", cursor_factory=extras.NamedTupleCursor) as named:
        named.itersize = 2
        named.execute("SELECT n FROM notes")
        assert [row.n for row in named] == [0, 1, 2, 3, 4]
    assert raises(errors.DivisionByZero, lambda: cursor.execute("SELECT 1 / 0")).pgcode == "22012"


def without_threads():
    """Queries of one round trip are sent from the hub, and behave like any other."""
    connection = psycopg2.connect(URL)
    connection.autocommit = True
    cursor = connection.cursor()
    threads = connection.threads
    started, start = [], threads.start
    threads.start = lambda function: (started.append(function), start(function))[1]
    cursor.execute("CREATE TEMPORARY TABLE notes (n int); INSERT INTO notes SELECT generate_series(1, 50000)")
    assert cursor.rowcount == 50000
    cursor.execute("SELECT n FROM notes WHERE n > %s", (1,))
    assert len(cursor.fetchall()) == 49999
    assert raises(errors.DivisionByZero, lambda: cursor.execute("SELECT 1 / 0; SELECT 1")).cursor is cursor
    raises(psycopg2.ProgrammingError, lambda: cursor.execute(""))
    cursor.execute("DO $$ BEGIN RAISE NOTICE 'hello'; END $$; LISTEN news; NOTIFY news")
    assert ("hello" in connection.notices[0], len(connection.notifies), connection.async_) == (True, 1, 0)
    assert bool(started) == (POOL != "gevent")
    del threads.start

    def fail_in_block():
        with connection:
            cursor.execute("DELETE FROM notes WHERE n = 1")
            cursor.execute("DELETE FROM notes")
            cursor.execute("SELECT 1 / 0")

    raises(errors.DivisionByZero, fail_in_block)
    connection.autocommit = False
    cursor.execute("DELETE FROM notes")
    connection.rollback()
    cursor.execute("SELECT count(*) FROM notes")
    assert cursor.fetchone() == (50000,)
    raises(psycopg2.OperationalError, lambda: cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())"))
    assert connection.closed
    raises(psycopg2.InterfaceError, lambda: cursor.execute("SELECT 1"))


def slow_query_wakes_once():
    cursor, me, wakeups = psycopg2.connect(URL).cursor(), greenlet.getcurrent(), []
    cursor.execute("SELECT 1")
    greenlet.settrace(lambda event, pair: pair[1] is me and wakeups.append(event))
    cursor.execute("SELECT pg_sleep(1)")
    greenlet.settrace(None)
    assert 1 <= len(wakeups) <= 2, wakeups


def transactions_without_threads():
    connection = psycopg2.connect(URL)
    threads = connection.threads
    started, start = [], threads.start
    threads.start = lambda function: (started.append(function), start(function))[1]
    connection.rollback()
    assert not started
    for end in connection.commit, connection.rollback:
        connection.cursor().execute("SELECT 1")
        end()
    assert bool(started) == (POOL != "gevent")
    del threads.start


def transactions_as_in_the_plain_driver():
    """Random steps have the same results, errors and states as on a connection that is not cooperative."""

    def run(statement):
        return lambda connection, _: connection.cursor().execute(statement)

    def read(connection, _):
        cursor = connection.cursor()
        cursor.execute("SELECT count(*), current_setting('transaction_isolation') FROM once")
        return cursor.fetchone()

    def open_named(connection, named):
        cursor = connection.cursor(f"named{len(named)}")
        cursor.execute("SELECT 1")
        named.append(cursor)

    def lose(connection, _):
        query(f"SELECT pg_terminate_backend({connection.get_backend_pid()}, 30000)")

    commit, rollback = (lambda connection, _: connection.commit()), (lambda connection, _: connection.rollback())
    steps = [
        *[run("INSERT INTO once VALUES (1)"), read, commit, rollback] * 4,
        *map(run, ("DELETE FROM once", "SELECT 1 / 0", "nonsense", "COMMIT", "BEGIN", "NOTIFY news", "")),
        lambda connection, _: query("INSERT INTO once VALUES (2)", connection),
        lambda connection, _: setattr(connection, "autocommit", not connection.autocommit),
        lambda connection, _: setattr(connection, "isolation_level", None if connection.isolation_level else 3),
        lambda connection, _: connection.cursor().executemany("INSERT INTO once VALUES (%s)", [(None,)]),
        lambda connection, _: (connection.tpc_begin("two-phase"), read(connection, _)),
        lambda connection, _: connection.tpc_rollback(),
        lambda connection, _: connection.tpc_commit(),
        lambda _, named: [each.fetchone() for each in named[-1:]],
        open_named,
    ]

    # Older drivers read a commit's notifications only with the next query. We read them at once, as newer ones do.
    notifies_at_commit = Version(psycopg2.__version__.split()[0]) >= Version("2.9.10")

    def outcomes(connection, chosen):
        query("CREATE TEMPORARY TABLE once (n int UNIQUE DEFERRABLE INITIALLY DEFERRED); LISTEN news", connection)
        named = []
        for step in chosen:
            try:
                result = step(connection, named)
            except psycopg2.Error as exc:
                result = type(exc)
            status = None if connection.closed else connection.status  # that of a closed one has no effect
            states = status, connection.info.transaction_status, connection.closed
            yield result, states, notifies_at_commit and len(connection.notifies), len(connection.notices)
        connection.close()

    sequences = [random.Random(seed).choices(steps, k=40) for seed in range(30)]
    sequences += [[lose, read, rollback], [read, lose, commit, rollback], [read, lose, rollback, read]]
    for number, chosen in enumerate(sequences):
        plain = list(outcomes(psycopg2.extensions.connection(URL), chosen))
        ours = list(outcomes(psycopg2.connect(URL), chosen))
        for index, pair in enumerate(zip(plain, ours, strict=True)):
            assert pair[0] == pair[1], (number, index, pair)


def shared_with_native_threads():
    connection = psycopg2.connect(URL)
    connection.autocommit = True

    def echo(number):
        with connection.cursor() as cursor:
            cursor.execute("SELECT %s, pg_sleep(0.001)", (number,))
            return cursor.fetchone()[0]

    def echo_somewhere(number):
        if number % 2:
            return [echo(number) for _ in range(10)]
        call = connection.threads.start(lambda: [echo(number) for _ in range(10)])
        call.wait()
        return call.result()

    assert concurrently(echo_somewhere, 6) == [[number] * 10 for number in range(6)]


def connect_timeout():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        accepted = []
        threading.Thread(target=lambda: accepted.append(silent.accept())).start()
        port = silent.getsockname()[1]
        error = raises(psycopg2.OperationalError, lambda: psycopg2.connect(URL, port=port, connect_timeout=1))
        assert "timeout expired" in str(error)
        assert accepted, "the hub was blocked"


def time_limit_while_connecting():
    kept = []  # as the traceback keeps it

    class Kept(psycopg2.extensions.connection):
        def __init__(self, *args, **kwargs):
            kept.append(self)
            super().__init__(*args, **kwargs)

    slow_login = "-c post_auth_delay=1"
    interrupt(lambda: psycopg2.connect(URL, connection_factory=Kept, options=slow_login), when=lambda: kept)
    until(lambda: kept[0].closed == 1)


def time_limit():
    connection = psycopg2.connect(URL)
    for statement in (
        lambda: connection.cursor().execute("SELECT pg_sleep(600)"),
        lambda: [connection.cursor().execute(f"SELECT pg_sleep({seconds})") for seconds in (0, 600)],
        lambda: connection.cursor().copy_expert("COPY (SELECT pg_sleep(600)) TO STDOUT", io.StringIO()),
        lambda: (named := connection.cursor("named"), named.execute("SELECT pg_sleep(600)"), list(named)),
    ):
        interrupt(statement, when=sleeping)
        assert not sleeping()
        connection.rollback()
        assert query("SELECT 1", connection) == 1


def time_limit_with_a_silent_server():
    """The proxy runs in the hub, which the request to cancel must not block."""
    from greenworker.integrations.drivers import threads

    threads.CANCEL_TIMEOUT, before = 0.2, threads.CANCEL_TIMEOUT
    with Proxy(psycopg2.connect(URL).info.port) as proxy:
        connections = [psycopg2.connect(URL, port=proxy.port) for _ in range(2)]
        connections[0].autocommit = True
        proxy.freeze()
        for connection in connections:
            interrupt(partial(connection.cursor().execute, "SELECT 1"), when=lambda: True)
        until(lambda: all(connection.closed for connection in connections))
    threads.CANCEL_TIMEOUT = before


def forked_process():
    query("SELECT 1")  # leaves an idle thread, which the child does not have
    if (pid := os.fork()) == 0:
        os._exit(query("SELECT 7") + len(os.listdir("/proc/self/task")))
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 8


def psycogreen():
    __import__(f"psycogreen.{POOL}", fromlist=["patch_psycopg"]).patch_psycopg()
    row_lock()
    shared_connection()


for name in sys.argv[2:]:
    globals()[name]()
