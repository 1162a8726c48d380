"""A Celery project with one engine, whose pool is of the class POOL. The worker sees CORES cores."""

import os
from pathlib import Path

from celery import Celery
from sqlalchemy import create_engine, pool, text

os.sched_getaffinity = lambda pid: set(range(int(os.environ["CORES"])))

app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
engine = create_engine(os.environ["DATABASE"], poolclass=getattr(pool, os.environ["POOL"]))


def query(seconds):
    with engine.connect() as connection:
        connection.execute(text("SELECT pg_sleep(:seconds)"), {"seconds": 0 if Path("hurry").exists() else seconds})
    return os.getpid()


app.task(name="tests.query")(query)
app.task(name="tests.rare_query", time_limit=3)(query)


@app.task(name="tests.nested_query")
def nested_query():
    with engine.connect():
        return query(0)
