"""A Celery project that keeps loops, clients and sessions for the life of its process."""

import asyncio
import gc
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context

import asyncpg
import httpx
from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

app = Celery("project", broker=os.environ["BROKER"], backend=os.environ["BROKER"])
DATABASE = os.environ["DATABASE"]
QUERY = text("SELECT CAST(:number AS int) FROM pg_sleep(0.01)")
SMALL_POOL = {"pool_size": 2, "max_overflow": 1, "pool_timeout": 20}
gc.disable()  # or a lucky collection could release a connection


def url(driver):
    return DATABASE.replace("postgresql", f"postgresql+{driver}", 1)


loop = asyncio.new_event_loop()
runner = asyncio.Runner()
connections = {}
client = httpx.AsyncClient(timeout=60, trust_env=False)
engine = create_engine(url("psycopg"), **SMALL_POOL)
nested_engine = create_engine(url("psycopg"), **SMALL_POOL)
opposite_engines = [create_engine(url("psycopg"), **SMALL_POOL) for _ in range(2)]
async_engines = {
    "asyncpg": create_async_engine(url("asyncpg")),
    "psycopg": create_async_engine(url("psycopg")),
    "unpooled": create_async_engine(url("asyncpg"), poolclass=NullPool),
    "small_psycopg": create_async_engine(url("psycopg"), **SMALL_POOL),
    "small": create_async_engine(url("asyncpg"), **SMALL_POOL),
}
scoped = {
    "local": scoped_session(sessionmaker(engine)),
    "ident": scoped_session(sessionmaker(engine), threading.get_ident),  # its sessions never become garbage
}
local = threading.local()
contexts = []
runs = ContextVar("runs")
runs.set(0)


def default_loop():
    try:
        return asyncio.get_event_loop()
    except RuntimeError:  # from Python 3.14 on
        asyncio.set_event_loop(asyncio.new_event_loop())
        return asyncio.get_event_loop()


async def fetch(key, statement):
    if key not in connections:
        connections[key] = await asyncpg.connect(DATABASE)
    return await connections[key].fetchval(statement)


@app.task(name="global_loop")
def global_loop(number):
    assert not loop.is_running()
    loop.run_until_complete(fetch("loop", f"SET shop.number = {number}"))
    time.sleep(0.001)
    return int(loop.run_until_complete(fetch("loop", "SHOW shop.number")))


@app.task(name="global_runner")
def global_runner(number):
    return runner.run(fetch("runner", f"SELECT {number} FROM pg_sleep(0.01)"))


@app.task(name="global_client", bind=True)
def global_client(self, number):
    async def get():
        for _ in range(2):
            response = await client.get(f"{os.environ['SITE']}/{self.request.args[0]}")
        return int(response.text)

    return default_loop().run_until_complete(asyncio.gather(get(), get()))[1]


@app.task(name="disposed_engine")
def disposed_engine(number, kind):
    async def query():
        try:
            async with async_engines[kind].connect() as connection:
                return await connection.scalar(QUERY, {"number": number})
        finally:
            await async_engines[kind].dispose()

    return asyncio.run(query())


@app.task(name="unremoved_session")
def unremoved_session(number, scope):
    return scoped[scope].scalar(QUERY, {"number": number})


@app.task(name="local_session")
def local_session(number):
    if not hasattr(local, "session"):
        local.session = Session(engine)
    return local.session.scalar(QUERY, {"number": number})


@app.task(name="local_session_and_kept_context")
def local_session_and_kept_context(number):
    contexts.append(copy_context())  # as asyncio does for each connection of a global client
    return local_session(number)


@app.task(name="nested_sessions")
def nested_sessions(number, depth):
    with Session(nested_engine) as session:
        number = session.scalar(QUERY, {"number": number})
        return number if depth == 1 else nested_sessions(number, depth - 1)


@app.task(name="nested_async")
def nested_async(number):
    async def query():
        async with async_engines["small"].connect() as outer:
            await outer.scalar(QUERY, {"number": number})
            async with async_engines["small"].connect() as inner:
                return await inner.scalar(QUERY, {"number": number})

    return default_loop().run_until_complete(query())


@app.task(name="full_async_pool")
def full_async_pool(number, depth):
    async def query(depth):
        async with async_engines["small_psycopg"].connect() as connection:
            found = await connection.scalar(QUERY, {"number": number})
            return found if depth == 1 else await query(depth - 1)

    return asyncio.run(query(depth))


@app.task(name="opposite_orders")
def opposite_orders(number):
    with opposite_engines[number % 2].connect() as first:
        first.execute(text("SELECT pg_sleep(0.1)"))
        with opposite_engines[1 - number % 2].connect() as second:
            return second.scalar(QUERY, {"number": number})


@app.task(name="querying_threads")
def querying_threads(number):
    with Session(nested_engine) as session, ThreadPoolExecutor(4) as threads:
        session.execute(text("SELECT pg_sleep(0.1)"))
        return max(threads.map(nested_sessions.run, [number] * 4, [1] * 4))


async def wait_for_nothing():
    await asyncio.sleep(600)


@app.task(name="hangs")
def hangs(kind):
    run = asyncio.run if kind == "run" else default_loop().run_until_complete
    try:
        run(wait_for_nothing())
    except SoftTimeLimitExceeded:
        return "interrupted"


@app.task(name="count_runs")
def count_runs():
    runs.set(runs.get() + 1)
    local.runs = getattr(local, "runs", 0) + 1
    return [runs.get(), local.runs]
