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
        Path(f"queried-{number}").touch()
        while not Path(until).exists():
            time.sleep(0.1)
