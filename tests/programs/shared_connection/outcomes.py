"""Tasks that end in every possible way while they use PostgreSQL."""

import gc
import importlib
import os
import sys
import time
import weakref
from functools import cache
from pathlib import Path

import celery.exceptions
import psycopg
import sqlalchemy
from sqlalchemy import orm

import greenworker.errors

DATABASE = os.environ["DATABASE"]
IS_CELERY = os.environ["KIND"] == "celery"
app = celery.Celery() if IS_CELERY else greenworker.App("own")
errors = celery.exceptions if IS_CELERY else greenworker.errors
engine = sqlalchemy.create_engine(DATABASE, pool_size=20)
local_objects = weakref.WeakSet()
SLOW_ROWS = "SELECT repeat('x', 20000), pg_sleep(0.2) FROM generate_series(1, 3000)"


@app.task(name="tests.leave_open", bind=True)
def leave_open(self, driver, outcome):
    if driver == "session":
        connection = orm.Session(engine)
        connection.execute(sqlalchemy.text("SELECT 1"))
    else:
        connection = importlib.import_module(driver).connect(DATABASE)
        connection.cursor().execute("SELECT 1")
    local_objects.add(connection)
    Path(self.request.id).touch()
    if outcome == "exit":
        sys.exit(1)
    if outcome == "retry" and not self.request.retries:
        raise self.retry(countdown=0)
    if outcome == "failure":
        raise ValueError(outcome)
    if outcome == "reject":
        raise errors.Reject(outcome, requeue=False)
    if outcome == "ignore":
        raise errors.Ignore
    if outcome in ("soft limit", "caught soft limit", "hard limit", "terminate"):
        try:
            time.sleep(600)
        except errors.SoftTimeLimitExceeded:
            if outcome == "soft limit":
                raise


@app.task(name="tests.survivors")
def survivors():
    gc.collect()
    requests = [each for each in gc.get_objects() if type(each).__name__ in ("Request", "CeleryRequest")]
    return len(local_objects), sum("leave_open" in each.name for each in requests)


@cache
def shared():
    return psycopg.connect(DATABASE)


def in_stream(cursor):
    list(cursor.stream(SLOW_ROWS))


def in_fast_stream(cursor):
    for _ in cursor.stream("SELECT generate_series(1, 1000000000)"):
        pass


def between_rows(cursor):
    rows = cursor.stream(SLOW_ROWS)
    next(rows)
    time.sleep(600)


def in_notifies(cursor):
    list(cursor.connection.notifies())


def between_notifies(cursor):
    cursor.execute("ROLLBACK; LISTEN news; NOTIFY news")
    news = cursor.connection.notifies()
    next(news)
    time.sleep(600)


def before_copy_out(cursor):
    with cursor.copy("COPY (SELECT pg_sleep(600)) TO STDOUT") as copy:
        list(copy)


def in_copy_out(cursor):
    with cursor.copy(f"COPY ({SLOW_ROWS}) TO STDOUT") as copy:
        list(copy)


def in_fast_copy_out(cursor):
    with cursor.copy("COPY (SELECT generate_series(1, 1000000000)) TO STDOUT") as copy:
        for _ in copy:
            pass


def between_copied_rows(cursor):
    with cursor.copy(f"COPY ({SLOW_ROWS}) TO STDOUT") as copy:
        copy.read()
        time.sleep(600)


def in_copy_in(cursor):
    with cursor.copy("COPY notes FROM STDIN WHERE pg_sleep(600) IS NOT NULL") as copy:
        while True:
            copy.write("1\n" * 50_000)


def between_written_rows(cursor):
    with cursor.copy("COPY notes FROM STDIN") as copy:
        copy.write_row([1])
        time.sleep(600)


def in_executemany(cursor):
    cursor.executemany("SELECT pg_sleep(%s)", [[600], [600]])


def in_large_executemany(cursor):
    cursor.executemany("SELECT pg_sleep(%s)", [[0.01]] * 2_000)


def in_endless_executemany(cursor):
    cursor.executemany("INSERT INTO notes VALUES (%s)", ([number] for number in range(10**9)))


def in_autocommitted_executemany(cursor):
    cursor.connection.rollback()
    cursor.connection.autocommit = True
    in_endless_executemany(cursor)


def in_pipeline(cursor):
    with cursor.connection.pipeline():
        cursor.execute("SELECT pg_sleep(600)").fetchall()


def beside_pipeline(cursor):
    with cursor.connection.pipeline():
        cursor.execute("SELECT pg_sleep(600)")
        time.sleep(600)


def in_server_cursor(cursor):
    with cursor.connection.cursor("rows") as rows:
        list(rows.execute(SLOW_ROWS))


def streaming_in_block(cursor):
    with cursor.connection.transaction():
        between_rows(cursor)


@app.task(name="tests.operate")
def operate(operation):
    globals()[operation](shared().execute("INSERT INTO notes VALUES (1)"))


@app.task(name="tests.count")
def count():
    (rows,) = shared().execute("SELECT count(*) FROM notes").fetchone()
    shared().commit()
    return rows
