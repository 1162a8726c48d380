"""Nested connections exceed a pool's limit only as far, and for as long, as they have to."""

import sqlite3
import threading
import time

import sqlalchemy

from tests.programs.libraries.common import raises, until
from tests.programs.prefork_habits.common import run_tasks

opened = set()
refusals = []
server_limit = 4


def connect():
    if len(opened) >= server_limit:
        refusals.append(len(opened))
        raise sqlite3.OperationalError("too many clients")
    connection = sqlite3.connect(":memory:")
    opened.add(connection)
    return connection


def new_pool(timeout):
    pool = sqlalchemy.QueuePool(connect, pool_size=2, max_overflow=0, timeout=timeout)
    sqlalchemy.event.listen(pool, "close", lambda connection, entry: opened.remove(connection))
    return pool


def nests(wait=lambda: time.sleep(0.001)):
    outer = pool.connect()
    wait()
    inner = pool.connect()
    time.sleep(0.001)
    inner.close()
    outer.close()


pool = new_pool(20)
run_tasks(*[nests] * 20)
assert not refusals
assert len(opened) == 2
is_held = threading.Event()


def holds_until_refusal():
    connection = pool.connect()
    is_held.set()
    until(lambda: refusals)
    connection.close()


server_limit = 2
run_tasks(holds_until_refusal, lambda: nests(lambda: is_held.wait(20)))

server_limit = 100
pool = new_pool(0.01)
raises(sqlalchemy.exc.TimeoutError, lambda: run_tasks(lambda: [pool.connect() for _ in range(3)]))
