"""Tasks for tests of chords, as a greenworker App and, if BROKER is set, as a Celery project."""

import os
import random
import time
from pathlib import Path

from tests.support.celery_compat.configurations import observe
from tests.support.journal import note

if "BROKER" in os.environ:
    from celery import Celery

    app = Celery("chords", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
    app.conf.update(task_acks_late=True, result_expires=int(os.environ.get("EXPIRES", "3600")))
else:
    from greenworker import App

    app = App("chords")


@app.task(name="echo")
def echo(value):
    return value


@app.task(name="body", bind=True)
def body(self, values):
    note(event="body", id=self.request.id, parent=self.request.parent_id)
    return values


@app.task(name="varies")
def varies(value, seconds=0.0):
    time.sleep(seconds)
    return [value, random.random()]


@app.task(name="fails")
def fails(*values):
    raise ValueError("wrong")


@app.task(name="unserializable")
def unserializable():
    return object()


@app.task(name="flaky", bind=True)
def flaky(self, value):
    if not self.request.retries:
        raise self.retry(countdown=0)
    return value


@app.task(name="held", bind=True)
def held(self, until="never"):
    """Wait until the file ``until`` exists."""
    note(event="held", id=self.request.id)
    while not Path(until).exists():
        time.sleep(0.01)


@app.task(name="errback")
def errback(request, exc, traceback, tag=None):
    note(event="errback", id=request.id, error=type(exc).__name__, tag=tag)


@app.task(name="slow_errback")
def slow_errback(request, exc, traceback, path):
    note(event="errback", id=request.id)
    deadline = time.monotonic() + 60
    while not os.path.exists(path) and time.monotonic() < deadline:  # noqa: PTH110
        time.sleep(0.01)


@app.task(name="where")
def where(value):
    return [value, os.getpid()]


@app.task(name="where_else")
def where_else(value):
    return [value, os.getpid()]


if "BROKER" in os.environ:
    observe(app)
