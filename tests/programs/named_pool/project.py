"""A Celery project that counts on what its pool leaves alone."""

import contextvars
import decimal
import fcntl
import multiprocessing
import os
import sqlite3
import ssl
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from traceback import extract_stack

import certifi
import greenlet
import httpx
import httpx2
import psycopg
import psycopg2
from celery import Celery
from sqlalchemy import create_engine, event, text
from sqlalchemy.orm import scoped_session, sessionmaker

app = Celery("project", broker=os.environ["BROKER"], backend=os.environ["BROKER"])
DATABASE = os.environ["DATABASE"]
SQLALCHEMY_URL = DATABASE.replace("postgresql:", "postgresql+psycopg2:")
early_connection = psycopg2.connect(DATABASE)
large_engine = create_engine(SQLALCHEMY_URL, pool_size=200, max_overflow=8)
small_engine = create_engine(SQLALCHEMY_URL, pool_size=4, max_overflow=0)
default_engine = create_engine(SQLALCHEMY_URL)
lending_engine = create_engine(SQLALCHEMY_URL)
returned, borrowed, opener_has_ended = threading.Event(), threading.Event(), threading.Event()
collections = []
clients = {"httpx": httpx.Client(timeout=60), "httpx2": httpx2.Client(timeout=60)}
scoped = scoped_session(sessionmaker(default_engine))
local = threading.local()
tenant = contextvars.ContextVar("tenant", default="nobody")
decimal.getcontext().rounding = decimal.ROUND_DOWN


def switches_in(call):
    """Return whether another thread has run during ``call``."""
    ticks = []
    done = threading.Event()

    def tick():
        while not done.wait(0.001):
            ticks.append(None)

    threading.Thread(target=tick).start()
    before = len(ticks)
    call()
    during = len(ticks) - before
    done.set()
    return during > 0


def query(connection):
    with closing(connection):
        return switches_in(lambda: connection.cursor().execute("SELECT pg_sleep(0.1)"))


def wait_for_sqlite():
    def begin():
        with suppress(sqlite3.OperationalError):
            second.execute("BEGIN IMMEDIATE")

    with closing(sqlite3.connect("notes.db")) as first, closing(sqlite3.connect("notes.db", timeout=0.1)) as second:
        first.execute("BEGIN IMMEDIATE")
        return switches_in(begin)


def wait_for_file_lock():
    command = ["flock", "lock", "sh", "-c", "echo; sleep 0.5"]
    with Path("lock").open("w") as file, subprocess.Popen(command, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        return switches_in(lambda: fcntl.flock(file, fcntl.LOCK_EX))


def wait_for_pipe():
    reader, writer = multiprocessing.Pipe(duplex=False)
    with subprocess.Popen(["sh", "-c", r"sleep 0.5; printf '\0\0\0\1x'"], stdout=writer.fileno()):
        return switches_in(reader.recv_bytes)


@app.task
def switches():
    return {
        "psycopg2": query(psycopg2.connect(DATABASE)),
        "psycopg2 from import": switches_in(lambda: early_connection.cursor().execute("SELECT pg_sleep(0.1)")),
        "psycopg": query(psycopg.connect(DATABASE)),
        "sqlite3": wait_for_sqlite(),
        "os.system": switches_in(lambda: os.system("sleep 0.1")),
        "flock": wait_for_file_lock(),
        "pipe": wait_for_pipe(),
        "certificates": switches_in(lambda: ssl.create_default_context(cafile=certifi.where())),
    }


@app.task(bind=True)
def surroundings(self):
    def set_attribute():
        app.send_task("project.set_attribute").get(timeout=30, disable_sync_subtasks=False)

    tenant.set("ours")
    with ThreadPoolExecutor() as threads:
        in_thread = threads.submit(tenant.get).result()
    store.value = "ours"
    set_attribute()
    return {"variable": in_thread, "attribute": store.value, "start": multiprocessing.get_start_method()}


@app.task
def rounded():
    return str(decimal.Decimal("1.239").quantize(decimal.Decimal("0.01")))


@app.task(name="project.set_attribute")
def store():
    store.value = "theirs"


@app.task
def add_one():
    with default_engine.begin() as connection:
        number = connection.scalar(text("SELECT number FROM counter"))
        connection.execute(text("UPDATE counter SET number = :number"), {"number": number + 1})


@app.task
def add_one_in_two_transactions(waits):
    if waits:
        with large_engine.connect():
            time.sleep(0.5)
        return
    with large_engine.begin() as connection:
        number = connection.scalar(text("SELECT number FROM counter"))
    with large_engine.begin() as connection:
        connection.execute(text("UPDATE counter SET number = :number"), {"number": number + 1})


@app.task
def leave_locked(way):
    """Lock the row, and end without a commit. The next task cannot wait for a cleanup, because its query blocks."""
    statement = "SET lock_timeout = 3000; UPDATE counter SET number = 1"
    if way == "session":
        scoped.execute(text(statement))
        return
    connection = psycopg2.connect(DATABASE)
    connection.cursor().execute(statement)
    if way == "thread-local":
        local.connection = connection
    elif way == "failure":
        raise LookupError


@app.task
def open_for_others():
    """Open a pooled connection, and end while ``borrow`` has a transaction in it."""
    from greenworker.green.garbage import after_settling

    after_settling.collect_soon = lambda: collections.append("after a task")
    lending_engine.connect().close()
    returned.set()
    assert borrowed.wait(60)


@app.task
def borrow():
    """Return the garbage collections that the end of ``open_for_others`` has asked for."""
    assert returned.wait(60)
    with lending_engine.begin() as connection:
        connection.execute(text("SELECT 1"))
        borrowed.set()
        assert opener_has_ended.wait(60)
    return collections


@app.task
def end_borrowing():
    opener_has_ended.set()


@app.task
def switch_often():
    """Make a query, and return whether the switches are traced."""
    for _ in range(10_000):
        time.sleep(0)
    with lending_engine.connect() as connection:  # an engine's first connection would make queries of its own
        connection.execute(text("SELECT pg_sleep(0.01)"))
    return greenlet.gettrace() is not None


@app.task
def wrappers():
    """Return the worker's own files that a statement passes through."""
    files = set()

    def note(*args):
        files.update(Path(each.filename).name for each in extract_stack() if "/integrations/" in each.filename)

    engine = create_engine(SQLALCHEMY_URL)
    with sessionmaker(engine)() as session:
        connection = session.connection()
        event.listen(connection, "before_cursor_execute", note)
        session.execute(text("SELECT 1"))
        driver = type(connection.connection.dbapi_connection).__module__
    engine.dispose()
    return {"files": sorted(files), "driver": driver}


@app.task
def call(library, url):
    Path(f"calling-{call.request.id}").touch()
    return clients[library].get(url).status_code


@app.task
def upload():
    """Hold a connection during a slow call, and then need a second one."""
    with large_engine.connect():
        time.sleep(2)
        with large_engine.connect() as nested:
            return nested.scalar(text("SELECT 1"))


@app.task
def hold(name, nests):
    """Return how many connections the engine's tasks have on the server."""
    engine = globals()[name]
    with engine.connect() as connection:
        time.sleep(0.2)
        if nests:
            with engine.connect() as nested:
                return count_connections(nested)
        return count_connections(connection)


def count_connections(connection):
    total = connection.scalar(text("SELECT count(*) FROM pg_stat_activity WHERE usename = session_user"))
    return total - 1  # early_connection
