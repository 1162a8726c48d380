"""A Celery project that was written for prefork, and sets no isolation."""

import asyncio
import logging
import multiprocessing
import os
import pty
import signal
import socket
import subprocess
import sys
import threading
import time
import types
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import billiard
from celery import Celery, signals

from tests.support.journal import note

app = Celery("billing", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
client = types.SimpleNamespace(key=None)
local = threading.local()
rates = {}
fees = []
executor = ThreadPoolExecutor(2)
locks = types.SimpleNamespace(plain=threading.Lock(), reentrant=threading.RLock())


def task(function):
    return app.task(name=f"tests.{function.__name__}")(function)


@signals.worker_process_init.connect
def set_up(**kwargs):
    global model, port, device
    model = b"x" * int(os.environ.get("MODEL_MIB", "0")) * 2**20
    local.pid = os.getpid()
    if "CLIENT" in os.environ:
        local.connection = socket.socket()
    if "GPU" in os.environ:
        device = os.open(os.environ["GPU"], os.O_CREAT)
    if "METRICS" in os.environ:
        port = socket.create_server(("127.0.0.1", 0))
    note(event="process_init", pid=os.getpid(), index=billiard.current_process().index)


@task
def notify(customer):
    time.sleep(0.1)
    return local.pid


def bill_as(customer):
    client.key = f"key {customer}"
    time.sleep(0.1)
    return client.key


@task
def bill(customer):
    return bill_as(customer)


@task
def bill_in_executor(customer):
    return executor.submit(bill_as, customer).result()


@task
def bill_in_asyncio(customer):
    return asyncio.run(asyncio.to_thread(bill_as, customer))


@task
def bill_in_thread(customer):
    thread = threading.Thread(target=bill_as, args=[customer])
    thread.start()
    thread.join()


@task
def wait_under_lock(customer):
    with locks.plain:
        time.sleep(0.1)


@task
def wait_under_rlock(customer):
    with locks.reentrant:
        time.sleep(0.1)


@task
def report(customer):
    end = time.thread_time() + 0.02
    while time.thread_time() < end:
        pass
    return os.getpid()


@app.task(name="tests.sync", bind=True, autoretry_for=(LookupError,), default_retry_delay=0, time_limit=30)
def sync(self, customer):
    time.sleep(0.1)
    if customer % 5 == 0 and not self.request.retries:
        raise LookupError(customer)
    return os.getpid()


@task
def refresh_rates():
    rates.update(euro=2)


@task
def convert(customer):
    time.sleep(0.05)
    return rates.get("euro"), os.getpid()


@task
def charge(customer):
    if not fees:
        time.sleep(0.1)
        fees.append(5)
    time.sleep(0.1)
    return sum(fees)


@task
def use_client(customer):
    time.sleep(0.05)
    return getattr(local, "connection", None) and "connected"


@task
def use_trio(customer):
    import trio

    trio.run(trio.sleep, 0.1)
    return "slept"


@task
def import_trio(customer):
    import trio  # as httpx does during its first call

    time.sleep(0.05)
    return trio.__name__


@app.task(name="tests.export", bind=True)
def export(self, gate, mib=0):
    data = b"x" * mib * 2**20
    note(event="start", id=self.request.id, pid=os.getpid())
    while not Path(gate).exists():
        time.sleep(0.05)
    return len(data)


@task
def send_later(customer):
    threading.Timer(2, note, kwargs={"event": "sent", "pid": os.getpid()}).start()
    time.sleep(0.1)


@task
def always_warns(customer):
    time.sleep(0.05)
    try:
        raise NotImplementedError
    except NotImplementedError:
        logging.getLogger(__name__).warning("This source has no endpoints")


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
def alarm(customer):
    signal.alarm(60)
    time.sleep(0.05)
    signal.alarm(0)


# Code without a file counts as a library's.
set_timer = eval("lambda seconds: signal.setitimer(signal.ITIMER_REAL, seconds)")


@task
def alarm_in_library(customer):
    set_timer(60)
    time.sleep(0.05)
    set_timer(0)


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


@task
def rare_pool(customer):
    if customer < 0:
        multiprocessing.Pool(1).terminate()
    time.sleep(0.05)
