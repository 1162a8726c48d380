"""A Celery project whose tasks connect to PostgreSQL with the driver alone. The worker sees eight cores."""

import os
import threading
from contextlib import closing

import psycopg
import psycopg2
import psycopg2.pool
import psycopg_pool
import sqlalchemy
from celery import Celery

os.sched_getaffinity = lambda pid: set(range(8))

DATABASE = os.environ["DATABASE"]
SLEEP = "SELECT pg_sleep(0.3)"
app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
local = threading.local()
pools = []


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


@app.task(name="tests.borrow")
def borrow():
    if not pools:
        pools.append(psycopg_pool.ConnectionPool(DATABASE, min_size=1, max_size=10, open=True))
    with pools[0].connection() as connection:
        connection.execute(SLEEP)
    return os.getpid()


# Its connections last only for a moment, so that examined runs call the listener too.
engine = sqlalchemy.create_engine("postgresql+psycopg://" + DATABASE.partition("://")[2], pool_recycle=0.01)


@sqlalchemy.event.listens_for(engine, "connect")
def set_timeout(connection, record):
    with connection.cursor() as cursor:
        cursor.execute("SET statement_timeout = 30000")
    connection.commit()


@app.task(name="tests.borrow_with_listener")
def borrow_with_listener():
    with engine.connect() as connection:
        connection.exec_driver_sql(SLEEP)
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
