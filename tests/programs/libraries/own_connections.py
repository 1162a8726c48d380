"""A Celery project whose tasks connect to PostgreSQL with the driver alone. The worker sees eight cores."""

import os
import threading
from contextlib import closing

import psycopg
import psycopg2
import psycopg2.pool
from celery import Celery

os.sched_getaffinity = lambda pid: set(range(8))

DATABASE = os.environ["DATABASE"]
SLEEP = "SELECT pg_sleep(0.3)"
app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
local = threading.local()


@app.task(name="tests.keep")
def keep():
    if not hasattr(local, "connection"):
        local.connection = psycopg2.connect(DATABASE)
    with local.connection, local.connection.cursor() as cursor:
        cursor.execute(SLEEP)
    return os.getpid()


@app.task(name="tests.connect")
def connect():
    with closing(psycopg.connect(DATABASE)) as connection:
        connection.execute(SLEEP)
    return os.getpid()


failing_pool = psycopg2.pool.ThreadedConnectionPool(0, 2, DATABASE)


@app.task(name="tests.borrow_or_fail")
def borrow_or_fail():
    connection = failing_pool.getconn()
    try:
        connection.cursor().execute(SLEEP)
    finally:
        failing_pool.putconn(connection)
    return os.getpid()
