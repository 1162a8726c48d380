"""More tasks for ``shop.py``, which block for long enough to be moved. Most of them use gevent or eventlet."""

import importlib
import os
import queue
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from shop import burn, task

green = importlib.import_module("eventlet" if "eventlet" in sys.modules else "gevent")
Pool = getattr(green, "GreenPool", None) or importlib.import_module("gevent.pool").Pool


def block():
    burn(0.15)
    return os.getpid()


@task
def sets_timeout(self):
    with green.Timeout(30):
        return block()


@task
def names_gevent(self):
    import gevent

    with gevent.Timeout(30):
        return os.getpid()


@task
def maps(self):
    list(Pool(2).imap(abs, [1, 2]))
    return block()


@task
def spawns(self):
    green.spawn(abs, 1)
    return block()


@task
def may_spawn(self, does):
    if does:
        green.spawn(abs, 1)
    return block()


@task(isolation="process")
def spawns_in_process(self):
    green.spawn(abs, 1)
    return os.getpid()


@task
def times_out(self):
    with green.Timeout(0.01, TimeoutError()):
        time.sleep(1)


@task
def uses_standard_library(self):
    with ThreadPoolExecutor(1) as threads:
        threads.submit(time.sleep, 0.001).result(30)
    for kind in queue.Queue, queue.SimpleQueue:
        with suppress(queue.Empty):
            kind().get(timeout=0.001)
    threading.Event().wait(0.001)
    lock = threading.Lock()
    with lock:
        lock.acquire(timeout=0.001)
    ours, theirs = socket.socketpair()
    with ours, theirs, suppress(TimeoutError):
        ours.settimeout(0.001)
        ours.recv(1)
    self.app.send_task("tests.where").get(timeout=30, disable_sync_subtasks=False)
    return block()
