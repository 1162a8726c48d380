"""Ordinary tasks that are correct in Celery, and go wrong if the worker changes where or how many of them run."""

import ctypes
import os
import subprocess
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import redis
from celery import Celery

app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BROKER"])
store = redis.Redis.from_url(os.environ["BROKER"])
mailer = SimpleNamespace(sender="shop")
counter = SimpleNamespace(lock=threading.Lock(), last=0)
WAIT = 0.02  # seconds


@app.task
def invoice(customer):
    path = Path(f"invoice-{os.getpid()}.txt")
    subprocess.run(["sh", "-c", f"echo {customer} > {path}; sleep {WAIT}"], check=True)
    return int(path.read_text())


@app.task
def mail(number):
    if number % 40 == 39:
        mailer.sender = "partner"
    time.sleep(WAIT)
    sender = mailer.sender
    if number % 40 == 39:
        mailer.sender = "shop"
    return sender


@app.task
def convert(number):
    time.sleep(WAIT)
    if number == 80:
        ctypes.string_at(0)
    return number


@app.task
def import_feed(feed):
    """Celery's recipe for running a task only once at a time. Two neighbors in the queue never have the same feed."""
    if not store.set(f"lock-{feed}", "held", nx=True, ex=60):
        return "skipped"
    try:
        time.sleep(WAIT)
    finally:
        store.delete(f"lock-{feed}")
    return "imported"


@app.task
def call_service(number):
    """The service is quick at first. Then it refuses any call beyond one for each core."""
    calls = store.incr("calls")
    try:
        time.sleep(WAIT)
        return "refused" if number >= 60 and calls > os.cpu_count() else "accepted"
    finally:
        store.decr("calls")


@app.task
def next_number():
    with counter.lock:
        number = counter.last + 1
        time.sleep(WAIT / 10)
        counter.last = number
    return number


@app.task
def where():
    return os.getpid()
