"""A Celery project with three engines, whose pools are far larger than the server allows, and a default one."""

import os
import time
from contextlib import ExitStack
from pathlib import Path

from celery import Celery
from sqlalchemy import create_engine, text

app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
engines = [create_engine(os.environ["DATABASE"], pool_size=50, max_overflow=50, pool_timeout=0.1) for _ in range(3)]
engines.append(create_engine(os.environ["DATABASE"]))


@app.task(name="tests.hold")
def hold(*numbers):
    with ExitStack() as stack:
        for number in numbers:
            stack.enter_context(engines[number].connect()).execute(text("SELECT pg_sleep(1.5)"))


@app.task(name="tests.nest_under_lock")
def nest_under_lock():
    with engines[0].begin() as outer:
        outer.execute(text("SELECT pg_advisory_xact_lock(1)"))
        with engines[0].connect() as inner:
            inner.execute(text("SELECT pg_sleep(0.02)"))


@app.task(name="tests.query_and_wait")
def query_and_wait(number, engine=0, until="go"):
    with engines[engine].connect() as connection:
        with connection.begin():
            connection.execute(text("SELECT 1"))
        wait_for_file(number, until)


def wait_for_file(number, name):
    Path(f"queried-{number}").touch()
    while not Path(name).exists():
        time.sleep(0.1)


@app.task(name="tests.nest_and_wait")
def nest_and_wait(number):
    """Ask for a second connection once the first ones have taken the server's room."""
    with engines[0].connect():
        Path(f"outer-{number}").touch()
        while len(list(Path().glob("outer-*"))) < 26:
            time.sleep(0.1)
        query_and_wait(number)


@app.task(name="tests.lock_in_nested_connection")
def lock_in_nested_connection(number):
    with engines[0].connect():
        wait_for_file(number, "nest")
        with engines[0].begin() as inner:
            inner.execute(text("SELECT pg_advisory_xact_lock(1)"))


@app.task(name="tests.lock_then_nest")
def lock_then_nest():
    with engines[0].begin() as outer:
        outer.execute(text("SELECT pg_advisory_xact_lock(1)"))
        wait_for_file("lock", "go")
        engines[0].connect().close()
