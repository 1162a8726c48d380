"""A Celery project whose tasks count on what Celery does around a run: threads, retries, outages and interruptions."""

import contextvars
import json
import math
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import celery
import gevent
from celery import signals
from celery.exceptions import Retry
from gevent.monkey import get_original
from kombu.exceptions import OperationalError

from greenworker.app.context import worker_context
from tests.support.journal import note

app = celery.Celery("runs", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
app.conf.update(json.loads(os.environ.get("SETTINGS", "{}")))
FOLDER = Path(os.environ["TASK_JOURNAL"]).parent
tenant = contextvars.ContextVar("tenant", default=None)
shared_threads = ThreadPoolExecutor(1)
blocking_sleep = get_original("time", "sleep")  # as a driver in C waits


def wait_for(name):
    while not (FOLDER / name).exists():
        time.sleep(0.02)


@app.task(name="runs.mark")
def mark(*args, event):
    note(event=event)
    return event


# --- threads


def look():
    context = worker_context()
    return {"tenant": tenant.get(), "run": context and context.id}


@app.task(name="runs.look_from_threads")
def look_from_threads(name):
    tenant.set(name)
    seen = [shared_threads.submit(look).result()]
    thread = threading.Thread(target=lambda: seen.append(look()))
    thread.start()
    thread.join()
    return seen


@app.task(name="runs.retry_in_threads", bind=True, max_retries=2)
def retry_in_threads(self):
    note(event="run")

    def call(_):
        raise self.retry(exc=ConnectionError(), countdown=0)

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(call, range(3)))


@app.task(name="runs.count_sessions")
def count_sessions():
    """Flask-SQLAlchemy has a Session for each application context, and each thread is to push its own."""
    import flask
    from flask_sqlalchemy import SQLAlchemy

    site = flask.Flask("site")
    site.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
    database = SQLAlchemy(site)
    together = threading.Barrier(3, timeout=20)

    def session(_):
        together.wait()
        if flask.has_app_context():
            return database.session()
        with site.app_context():
            return database.session()

    with site.app_context(), ThreadPoolExecutor(3) as threads:
        return len(set(threads.map(session, range(3))))


@app.task(name="runs.use_interpreters")
def use_interpreters():
    from concurrent.futures import InterpreterPoolExecutor

    with InterpreterPoolExecutor(1) as interpreters:
        return list(interpreters.map(math.factorial, [3, 4]))


# --- what follows a run


@app.task(name="runs.retry_and_block", bind=True)
def retry_and_block(self):
    with suppress(Retry):
        self.retry(countdown=0, queue="later")
    note(event="retried", pid=os.getpid())
    blocking_sleep(60)


@app.task(name="runs.crash_afterwards", acks_late=True)
def crash_afterwards():
    return "done"


@signals.task_postrun.connect
def crash(task, **kwargs):
    if task.name == "runs.crash_afterwards":
        os.kill(os.getpid(), signal.SIGKILL)


# --- outages


@app.task(name="runs.send_or_fall_back")
def send_or_fall_back(options):
    note(event="waiting")
    wait_for("broker is down")
    try:
        mark.apply_async(kwargs={"event": "sent"}, ignore_result=True, **options)
    except OperationalError:
        return "fell back"
    return "sent"


@app.task(name="runs.wait_in_redis")
def wait_in_redis(seconds):
    return app.backend.client.blpop("nothing", seconds) or "nothing came"


# --- interruptions


@app.task(name="runs.order")
def order(blocks=False):
    try:
        note(event="ordering")
        if blocks:
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            wait_for("driver returns")
            signal.pthread_sigmask(signal.SIG_SETMASK, ())
        wait_for("never")
    finally:
        note(event="cleaning up")
        time.sleep(2)
        note(event="cleaned up")


@app.task(name="runs.overrun", bind=True, time_limit=0.5)
def overrun(self, reaction):
    if self.request.retries:
        return "retried"
    if reaction == "block":
        blocking_sleep(2)
        note(event="finished")
        return "finished"
    try:
        time.sleep(20)
    except gevent.Timeout:
        time.sleep(0.5)
        if reaction == "retry":
            raise self.retry(countdown=0) from None
        if reaction == "raise":
            note(event="handled")
            raise
    return "fell back"


class Compensating(celery.Task):
    def on_failure(self, *args):
        time.sleep(1.5)
        note(event="compensated")


@app.task(name="runs.overrun_and_compensate", base=Compensating, time_limit=0.5)
def overrun_and_compensate():
    time.sleep(20)


@signals.task_unknown.connect
def note_unknown(**kwargs):
    note(event="unknown")
