"""A Celery project that was written for prefork, and sets no isolation."""

import os
import socket
import threading
import time
import types
from pathlib import Path

import billiard
from celery import Celery, signals

from tests.support.journal import note

app = Celery("billing", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
client = types.SimpleNamespace(key=None)
local = threading.local()
rates = {}
fees = []
WORKER = os.getpid()
locks = types.SimpleNamespace(plain=threading.Lock(), reentrant=threading.RLock())


def task(function):
    return app.task(name=f"tests.{function.__name__}")(function)


@signals.worker_process_init.connect
def set_up(**kwargs):
    global model, port
    model = b"x" * int(os.environ.get("MODEL_MIB", "0")) * 2**20
    local.pid = os.getpid()
    if "CLIENT" in os.environ:
        local.connection = socket.socket()
    if "METRICS" in os.environ:
        port = socket.create_server(("127.0.0.1", 0))
    note(event="process_init", pid=os.getpid(), index=billiard.current_process().index)


@task
def notify(customer):
    time.sleep(0.1)  # a later version changes this line
    return local.pid


@task
def bill(customer):
    client.key = f"key {customer}"
    time.sleep(0.1)
    return client.key


@task
def wait_under_lock(customer):
    with locks.plain:
        time.sleep(0.1)


@task
def wait_under_rlock(customer):
    with locks.reentrant:
        time.sleep(0.1)


@task
def ping(customer):
    return os.getpid()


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
    return rates.get("euro"), os.getpid()


def fetch_fees():
    time.sleep(float(os.environ.get("FETCH_SECONDS", "0.3")))
    return [5]


@task
def charge(customer):
    if not fees:
        fees.extend(fetch_fees())
    time.sleep(0.1)
    return sum(fees)


@task
def refund(customer):
    return charge.run(customer)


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


@task
def need_main_thread(customer):
    time.sleep(0.05)
    if os.getpid() == WORKER:
        raise ValueError("signal only works in main thread")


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
def has_examined():
    import gc

    return any(type(each).__name__ == "Examiner" for each in gc.get_objects())


@task
def add_one(number):
    return number + 1


@task
def wait_for_subtask(number):
    return add_one.delay(number).get(timeout=60, disable_sync_subtasks=False)


@task
def poll_subtask(number):
    result = add_one.delay(number)
    while not result.ready():
        time.sleep(0.05)
    return result.result
