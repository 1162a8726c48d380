"""A Celery project with an async engine, and another whose pool is of the class POOL. The worker sees CORES cores."""

import asyncio
import os
import time
from pathlib import Path

from celery import Celery
from sqlalchemy import create_engine, pool, text
from sqlalchemy.ext.asyncio import create_async_engine

os.sched_getaffinity = lambda pid: set(range(int(os.environ["CORES"])))

app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
engine = create_engine(os.environ["DATABASE"], poolclass=getattr(pool, os.environ["POOL"]))
async_engine = create_async_engine(engine.url.set(drivername="postgresql+asyncpg"), poolclass=pool.NullPool)


def query(seconds):
    with engine.connect() as connection:
        connection.execute(text("SELECT pg_sleep(:seconds)"), {"seconds": 0 if Path("hurry").exists() else seconds})
    return os.getpid()


app.task(name="tests.query")(query)
app.task(name="tests.green_query")(query)
app.task(name="tests.rare_query", time_limit=3)(query)


@app.task(name="tests.nested_query")
def nested_query():
    with engine.connect():
        return query(0)


async def query_async(seconds):
    async with async_engine.connect() as connection:
        await connection.execute(text("SELECT pg_sleep(:seconds)"), {"seconds": seconds})
    return os.getpid()


@app.task(name="tests.async_query")
def async_query(seconds):
    return asyncio.run(query_async(seconds))


@app.task(name="tests.keep_state")
def keep_state():
    """Rely on getting the same connection again, as a Session does after a commit."""
    with engine.begin() as connection:
        connection.execute(text("SET application_name = 'kept'"))
    while not Path("go on").exists():
        time.sleep(0.05)
    with engine.connect() as connection:
        return connection.scalar(text("SHOW application_name"))
