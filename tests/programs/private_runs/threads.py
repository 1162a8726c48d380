"""The ways of handing work to a thread. Each calls ``work`` once, with at most one argument."""

import _thread
import asyncio
import contextvars
import functools
import logging
import sys
import threading
from concurrent.futures import Future
from multiprocessing.pool import ThreadPool
from pathlib import Path

import anyio.to_thread
import joblib
from asgiref.sync import async_to_sync, sync_to_async
from project import app, executor, meet, wait_for

logger = logging.getLogger(__name__)
lock = threading.Lock()


def once(create):
    cached = functools.cache(create)

    def get():
        with lock:
            return cached()

    return get


@once
def pool():
    return ThreadPool(1)


@once
def background_loop():
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


async def in_executor(chosen, work):
    await asyncio.get_running_loop().run_in_executor(chosen, work)


def as_done_callback(work):
    future = Future()
    future.add_done_callback(work)
    background_loop().call_soon_threadsafe(future.set_result, None, context=contextvars.Context())


def in_native_pool(work):
    if "eventlet" in sys.argv:
        from eventlet import tpool

        tpool.execute(work)
    else:
        import gevent

        gevent.get_hub().threadpool.apply(work)


WAYS = {
    "Thread": lambda work: threading.Thread(target=work).start(),
    "Timer": lambda work: threading.Timer(0, work).start(),
    "start_new_thread": lambda work: _thread.start_new_thread(work, ()),
    "Executor.submit": lambda work: executor.submit(work),
    "Executor.map": lambda work: list(executor.map(work, [1])),
    "add_done_callback": as_done_callback,
    "run_in_executor": lambda work: asyncio.run(in_executor(None, work)),
    "run_in_executor, global": lambda work: asyncio.run(in_executor(executor, work)),
    "run_in_executor, async_to_sync": lambda work: async_to_sync(in_executor)(None, work),
    "run_coroutine_threadsafe": lambda work: asyncio.run_coroutine_threadsafe(
        in_executor(None, work), background_loop()
    ),
    "call_soon_threadsafe": lambda work: background_loop().call_soon_threadsafe(work),
    "to_thread": lambda work: asyncio.run(asyncio.to_thread(work)),
    "sync_to_async": lambda work: asyncio.run(sync_to_async(work)()),
    "sync_to_async, any thread": lambda work: asyncio.run(sync_to_async(work, thread_sensitive=False)()),
    "anyio": lambda work: asyncio.run(anyio.to_thread.run_sync(work)),
    "joblib": lambda work: joblib.Parallel(2, backend="threading")([joblib.delayed(work)()]),
    "ThreadPool.apply": lambda work: pool().apply(work),
    "ThreadPool.apply_async": lambda work: pool().apply_async(func=work),
    "ThreadPool, callback": lambda work: pool().apply_async(int, callback=work),
    "ThreadPool, error_callback": lambda work: pool().apply_async(len, error_callback=work),
    "ThreadPool.map": lambda work: pool().map(work, [1]),
    "ThreadPool.map_async": lambda work: pool().map_async(work, [1]),
    "ThreadPool.starmap": lambda work: pool().starmap(work, [()]),
    "ThreadPool.starmap_async": lambda work: pool().starmap_async(work, [()]),
    "ThreadPool.imap": lambda work: list(pool().imap(work, [1])),
    "ThreadPool.imap_unordered": lambda work: list(pool().imap_unordered(work, [1])),
    "native pool": in_native_pool,
}


class Lines(logging.Handler):
    def __init__(self):
        super().__init__()
        self.lines = []

    def emit(self, record):
        self.lines.append(record.getMessage())


@app.task(name="hands_over", bind=True)
def hands_over(self, name, batch):
    """Return the ways in which a thread has read another run's customer, or has missed this run's handler."""

    def work(way, _=None):
        logger.warning("%s of %s reads %s", way, name, self.customer)
        Path(f"{name}-{way}").touch()

    self.customer = name
    handler = Lines()
    logger.propagate = False
    logger.addHandler(handler)
    meet(name, batch, "set")
    for way, hand_over in WAYS.items():
        hand_over(functools.partial(work, way))
        wait_for(f"{name}-{way}")
    meet(name, batch, "worked")
    logger.removeHandler(handler)
    return [way for way in WAYS if f"{way} of {name} reads {name}" not in handler.lines]
