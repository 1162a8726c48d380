"""Values of the session, the switch for foreign keys, and a mysqlclient connection that several tasks use."""

import contextlib
import sys
import threading
import time
from types import SimpleNamespace

sys.path.append(sys.argv[1])
import django
import MySQLdb
from django.conf import settings

from greenworker.base.current import CURRENT
from greenworker.base.named_pool import AS_IN_CELERY
from greenworker.green.backends import get_backend
from greenworker.integrations.django.connections import share_connections
from greenworker.pool.slots import JobRun
from greenworker.settings.baseline import Baseline
from tests.programs.libraries.common import concurrently
from tests.support.patched import POOL

shared = MySQLdb.connect(unix_socket=sys.argv[2], user="root")
for statement in (
    *("DROP DATABASE IF EXISTS counters", "CREATE DATABASE counters", "USE counters"),
    "CREATE TABLE shop_counter AS SELECT 1 AS id, 0 AS n",
    "CREATE TABLE numbers (n int)",
):
    shared.cursor().execute(statement)

database = {"ENGINE": "django.db.backends.mysql", "NAME": "counters", "USER": "root", "HOST": sys.argv[2]}
settings.configure(DATABASES={"default": database})
django.setup()
from django.db import NotSupportedError, connection, models
from django_mysql.models.functions import LastInsertId


class Counter(models.Model):
    n = models.IntegerField()

    class Meta:
        app_label = "shop"


def next_number(_):
    Counter.objects.update(n=LastInsertId(models.F("n") + 1))
    time.sleep(0.001)
    number = LastInsertId.get()
    connection.close()
    return number


def commit_if_even(number):
    CURRENT.set(SimpleNamespace(run=JobRun(SimpleNamespace(frame_of=lambda run: None), None, None)))
    shared.cursor().execute("INSERT INTO numbers VALUES (%s)", (number,))
    time.sleep(0.001)
    (shared.rollback if number % 2 else shared.commit)()


share_connections(get_backend(POOL), 20)
assert sorted(concurrently(next_number, 200)) == list(range(1, 201))

concurrently(commit_if_even, 40)
cursor = shared.cursor()
cursor.execute("SELECT n FROM numbers ORDER BY n")
assert [number for (number,) in cursor] == list(range(0, 40, 2))


def checks_foreign_keys(number):
    with connection.constraint_checks_disabled() if number % 2 else contextlib.nullcontext():
        time.sleep(0.01)
        with connection.cursor() as own:
            own.execute("SHOW VARIABLES LIKE 'foreign%checks'")  # its full name would tie the task to the session
            (_, value) = own.fetchone()
    connection.close()
    assert value == ("OFF" if number % 2 else "ON")
    return value


share_connections(get_backend(POOL), 4, share="always")
assert concurrently(checks_foreign_keys, 40).count("ON") == 20


def reads_own_values(number):
    """Return whether the values are the caller's, or None if the query is refused."""
    try:
        rows = Note.objects.bulk_create(Note(text=str(number)) for _ in range(number + 1))
        first = Note.objects.filter(text=str(number)).earliest("pk").pk
        Note.objects.filter(text=str(number)).update(text="seen")
        time.sleep(0.01)
        with connection.cursor() as own:
            own.execute("SELECT LAST_INSERT_ID()" if number % 2 else "SELECT ROW_COUNT()")
            return own.fetchone()[0] == (first if number % 2 else len(rows))
    except NotSupportedError:
        return None
    finally:
        connection.close()


class Note(models.Model):
    text = models.CharField(max_length=10)

    class Meta:
        app_label = "shop"


shared.cursor().execute("CREATE TABLE shop_note (id int AUTO_INCREMENT PRIMARY KEY, text varchar(10))")
share_connections(get_backend(POOL), 4)
assert False not in concurrently(reads_own_values, 40)


def hold_connection(_):
    Counter.objects.count()
    holders.append(threading.get_ident())
    peaks.append(len(holders))
    time.sleep(1.5)
    holders.pop()
    connection.close()


# Without sharing, the pool grows until a quarter of the server's connections are left.
holders, peaks = [], []
shared.cursor().execute("SET GLOBAL max_connections = 60")
baseline = Baseline(concurrency=100, is_prefork_sized=False, pool=None, tasks_at_once=2, messages=8)
share_connections(get_backend(POOL), 20, share=False, slots=100, baseline=baseline)
concurrently(hold_connection, 100)
shared.cursor().execute("SET GLOBAL max_connections = DEFAULT")
assert 30 < max(peaks) <= 45, max(peaks)

AS_IN_CELERY.set()
order = []


def query_between_notes(number):
    order.append(number)
    shared.cursor().execute("SELECT SLEEP(0.01)")
    order.append(number)


concurrently(query_between_notes, 3)
assert order[::2] == order[1::2]
