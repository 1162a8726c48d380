"""A Celery project whose tasks all use one connection, which OPEN_AT says when to open."""

import importlib
import os
import time

from celery import Celery
from celery.signals import worker_process_init

app = Celery(broker=os.environ["BROKER"], backend=os.environ["BROKER"])
driver = importlib.import_module(os.environ["DRIVER"])
shared = {}


def connect(**kwargs):
    shared["connection"] = driver.connect(os.environ["DATABASE"])


if os.environ["OPEN_AT"] == "import":
    connect()
else:
    worker_process_init.connect(connect)


def work(inside, outside=0, commits=True):
    """Wait outside a transaction, and then inside one. Return the process id."""
    time.sleep(outside)
    shared["connection"].cursor().execute("INSERT INTO notes VALUES (1)")
    time.sleep(inside)
    if commits:
        shared["connection"].commit()
    return os.getpid()


app.task(name="work")(work)


@app.task(name="other")
def other(*args):
    return work(*args)
