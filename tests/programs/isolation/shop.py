"""Tasks for tests of child processes, as a greenworker App and, if BROKER is set, as a Celery project."""

import collections
import ctypes
import json
import logging
import os
import queue
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

from tests.support.journal import note

if "BROKER" in os.environ:
    from celery import Celery, Task, signals
    from celery.exceptions import SoftTimeLimitExceeded

    app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
    app.conf.update(json.loads(os.environ.get("SETTINGS", "{}")))
else:
    from greenworker import App, Task, signals
    from greenworker.errors import SoftTimeLimitExceeded

    app = App("shop")

MADE_AT_IMPORT = queue.Queue()
kept = []
arguments = [[]]  # nothing else refers to the first


@signals.worker_process_init.connect
def process_init(**kwargs):
    if Path("no-children").exists():
        os._exit(3)
    note(event="process_init", pid=os.getpid())


@signals.worker_process_shutdown.connect
def process_shutdown(pid, **kwargs):
    note(event="process_shutdown", pid=pid)


class Hooked(Task):
    def on_failure(self, exc, task_id, args, kwargs, einfo):
        note(event="on_failure", id=task_id, error=type(exc).__name__, pid=os.getpid())


class OrderError(Exception):
    """Pickle cannot rebuild this one."""

    def __init__(self, order, *, reason):
        super().__init__(f"order {order}: {reason}")
        self.lock = threading.Lock()


def task(function=None, **options):
    if function is None:
        return lambda function: task(function, **options)
    return app.task(name=f"tests.{function.__name__}", bind=True, **options)(function)


def begin(self, **more):
    note(event="begin", id=self.request.id, pid=os.getpid(), **more)


def burn(seconds):
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass


def wait_for_file(path):
    while not Path(path).exists():
        time.sleep(0.01)


@task
def where(self):
    return os.getpid()


@task(isolation="green")
def pinned_green(self):
    return os.getpid()


@task(isolation="process")
def pinned_process(self, gate=None):
    begin(self)
    if gate:
        wait_for_file(gate)
    return os.getpid()


@task
def compute(self, seconds):
    burn(seconds)
    return os.getpid()


@task
def block_in_c(self, seconds):
    ctypes.CDLL(None).usleep(int(seconds * 1e6))
    return os.getpid()


@task
def references(self, argument):
    """Return the numbers of references to the arguments of this process's earlier runs."""
    counts = [sys.getrefcount(each) for each in arguments]
    arguments.append(argument)
    return counts


@task
def hold(self, gate):
    begin(self)
    wait_for_file(gate)
    return os.getpid()


@task(base=Hooked)
def stuck_in_c(self):
    sleeper = subprocess.Popen(["sleep", "600"])
    begin(self, sleeper=sleeper.pid)
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    ctypes.PyDLL(None).sleep(600)


@task
def clean_up(self):
    try:
        begin(self)
        time.sleep(600)
    except SoftTimeLimitExceeded:
        return "caught"
    finally:
        note(event="finally", id=self.request.id)


def segfault(self):
    begin(self)
    ctypes.string_at(0)


app.task(name="tests.crash", bind=True, acks_late=False)(segfault)
rejects = {"reject_on_worker_lost": True} if "BROKER" in os.environ else {}
app.task(name="tests.crash_late", bind=True, acks_late=True, **rejects)(segfault)


@task(base=Hooked)
def fail(self):
    raise OrderError(7, reason="out of stock")


@task
def retry_once(self):
    if not self.request.retries:
        raise self.retry(exc=OrderError(7, reason="later"), countdown=0)
    return self.request.retries


@task
def tally(self):
    counts = collections.defaultdict(lambda: 0)
    counts["a"] += 1
    return counts


@task
def unserializable(self):
    return threading.Lock()


@task
def call_another(self):
    self.update_state(state="PROGRESS", meta={"done": 1})
    logging.getLogger("shop").warning("calling")
    return where.delay().id


@task
async def coroutine(self):
    import asyncio

    await asyncio.sleep(0.01)
    return os.getpid()


@task
def use_queue(self):
    threading.Timer(0.01, MADE_AT_IMPORT.put, ["passed"]).start()
    return MADE_AT_IMPORT.get(timeout=10)


@task
def grow(self, megabytes):
    kept.append(b"x" * (megabytes * 2**20))
    return os.getpid()


@task
def fork_and_talk(self):
    """Do what Airflow's task supervisor does."""
    ours, theirs = socket.socketpair()
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            ours.close()
            theirs.sendall(b"ready")
            theirs.sendall(theirs.recv(10).upper())
            code = 0
        finally:
            os._exit(code)
    theirs.close()
    with ours:
        ours.recv(10)
        time.sleep(0.05)  # so that the other process has to wait
        ours.sendall(b"hello")
        return [ours.recv(10).decode(), os.waitpid(pid, 0)[1]]


@task(isolation="green")
def fork_and_talk_green(self):
    return fork_and_talk.run()
