"""A Celery project that was written for prefork, and sets no isolation."""

import os
import pty
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import billiard
from celery import Celery, signals

from tests.support.journal import note

app = Celery("billing", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
local = threading.local()


def task(function):
    return app.task(name=f"tests.{function.__name__}")(function)


@signals.worker_process_init.connect
def set_up(**kwargs):
    global model, port
    model = b"x" * int(os.environ.get("MODEL_MIB", "0")) * 2**20
    local.pid = os.getpid()
    if "METRICS" in os.environ:
        port = socket.create_server(("127.0.0.1", 0))
    note(event="process_init", pid=os.getpid(), index=billiard.current_process().index)


@task
def notify(customer):
    time.sleep(0.1)
    return local.pid


@task
def report(customer):
    end = time.thread_time() + 0.02
    while time.thread_time() < end:
        pass
    return os.getpid()


@app.task(name="tests.export", bind=True)
def export(self, gate, mib=0):
    data = b"x" * mib * 2**20
    note(event="start", id=self.request.id, pid=os.getpid())
    while not Path(gate).exists():
        time.sleep(0.05)
    return len(data)


@task
def fork(customer):
    os.waitpid(os.fork() or os._exit(0), 0)
    time.sleep(0.05)
    return os.getpid()


@task
def open_terminal(customer):
    for descriptor in pty.openpty():
        os.close(descriptor)
    time.sleep(0.05)
    return os.getpid()


@task
def run_programs(customer):
    subprocess.run(["true"], check=True, preexec_fn=os.getpid)  # which makes it fork
    os.system("true")
    return os.getpid()


@task
def hidden_pool(customer):
    with vars(sys.modules["multiprocessing"])["Pool"](1) as pool:
        pool.map(abs, [1])
    return os.getpid()
