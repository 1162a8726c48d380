"""A project that opens two Sessions or two Connections of SQLAlchemy for each process."""

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import celery.signals
import sqlalchemy
from sqlalchemy import orm

app = celery.Celery()
engine = sqlalchemy.create_engine(os.environ["DATABASE"])
OPENERS = {
    "session": lambda: orm.Session(engine),
    "connection": engine.connect,
    "autocommit": engine.execution_options(isolation_level="AUTOCOMMIT").connect,
}
shared = []
one_thread = ThreadPoolExecutor(1)


@celery.signals.worker_process_init.connect
def connect(**kwargs):
    shared[:] = [OPENERS[os.environ["SHARED"]]() for _ in range(2)]


if os.environ.get("AT_IMPORT"):
    connect()


@celery.signals.task_postrun.connect
def clean_up(**kwargs):
    for method in os.environ.get("POSTRUN", "").split():
        getattr(shared[0], method)()
    if os.environ.get("DISPOSE"):
        engine.dispose()


def insert(number, index=0):
    shared[index].execute(sqlalchemy.text(f"INSERT INTO notes SELECT {number} FROM pg_sleep(0.05)"))


def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.01)


def store(number):
    insert(number)
    shared[0].commit()


async def store_in_coroutine(number):
    insert(number)
    await asyncio.sleep(0.01)
    shared[0].commit()


app.task(name="tests.write_async")(store_in_coroutine)


@app.task(name="tests.write", bind=True)
def write(self, number, way="commit"):
    if way == "block":
        with shared[0].begin():
            insert(number)
    elif way == "asyncio":
        asyncio.run(store_in_coroutine(number))
    elif way == "to_thread":
        asyncio.run(asyncio.to_thread(store, number))
    elif way == "one thread":
        one_thread.submit(insert, number).result()
        one_thread.submit(shared[0].commit).result()
    elif way == "thread":
        with ThreadPoolExecutor(1) as executor:
            executor.submit(store, number).result()
    elif way == "retry" and not self.request.retries:
        insert(-number)
        shared[0].rollback()
        raise self.retry(countdown=0)
    else:
        store(number)


@app.task(name="tests.cross")
def cross(index, catches=False):
    insert(index, index)
    Path(f"inserted-{index}").touch()
    wait_for(f"inserted-{1 - index}")
    try:
        insert(index, 1 - index)
        shared[1 - index].commit()
    except Exception:
        if not catches:
            raise
        shared[1 - index].rollback()
    shared[index].commit()


@app.task(name="tests.import_in_thread")
def import_in_thread():
    def work():
        insert(-1)
        Path("importing").touch()
        wait_for("go")
        store(-2)

    future = one_thread.submit(work)
    future.add_done_callback(lambda _: Path("thread-ended").touch())
    future.result()


@app.task(name="tests.slow_query")
def slow_query():
    try:
        shared[0].execute(sqlalchemy.text("SELECT pg_sleep(600)"))
    finally:
        shared[0].rollback()


@app.task(name="tests.long_import")
def long_import(commits=True):
    insert(1)
    Path("importing").touch()
    wait_for("go")
    if commits:
        shared[0].commit()


@app.task(name="tests.unrelated")
def unrelated():
    return "done"


@app.task(name="tests.start_afresh")
def start_afresh():
    Path("go").touch()
    shared[0].rollback()
    store(2)


@app.task(name="tests.count_connections")
def count_connections():
    query = "SELECT count(*), pg_sleep(0.05) FROM pg_stat_activity WHERE usename = current_user"
    with engine.connect() as connection:
        return connection.scalar(sqlalchemy.text(query))
