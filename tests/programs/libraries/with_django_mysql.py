"""django-mysql's counter, MySQL's switch for foreign keys, and a mysqlclient connection that several tasks use."""

import contextlib
import sys
import time
from types import SimpleNamespace

sys.path.append(sys.argv[1])
import django
import MySQLdb
from django.conf import settings

from greenworker.base.current import CURRENT
from greenworker.green.backends import get_backend
from greenworker.integrations.django.connections import share_connections
from greenworker.pool.slots import JobRun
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
from django.db import connection, models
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
