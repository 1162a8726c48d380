"""A Celery project that notes its imports and signals. Each test adds a module ``extra``, which may have a ``use``."""

import asyncio
import fcntl
import os
import random
import socket
import time
from pathlib import Path

from celery import Celery, signals


def note(event):
    with open("events", "a") as file:
        file.write(f"{os.getpid()} {event}\n")


note("import")
app = Celery("proj", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
app.conf.worker_direct = True
random.seed(1)
OIDS = app.oid, app.thread_oid
socket.getaddrinfo("localhost", 80)
asyncio.run(asyncio.to_thread(time.sleep, 0.001))

import extra

STARTING = "celeryd_init", "worker_init", "worker_process_init", "worker_ready"
for name in (*STARTING, "worker_shutting_down", "worker_shutdown"):
    getattr(signals, name).connect(lambda signal, **_: note(signal.name), weak=False)


@app.task
def describe():
    socket.getaddrinfo("localhost", 80)
    asyncio.run(asyncio.to_thread(time.sleep, 0.001))
    return {"pid": os.getpid(), "random": random.random(), "oid": app.oid, "thread_oid": app.thread_oid}


@app.task
def use():
    return extra.use()


@app.task
def hold():
    with open("lock", "w") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        note("hold")
        while not Path("release").exists():
            time.sleep(0.02)
    return os.getpid()


@app.task
def is_held():
    with open("lock", "w") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False
