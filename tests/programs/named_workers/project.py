"""A Celery project that notes its imports, its signals and its tasks' runs."""

import os
import sys
import time
from pathlib import Path

from celery import Celery, signals
from celery.exceptions import SoftTimeLimitExceeded

VERSION = "old"


def note(event):
    with open("events", "a") as file:
        file.write(f"{os.getpid()} {event}\n")


def wait_for(condition):
    deadline = time.monotonic() + 50
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.02)


def hold_fork():
    """Keep a worker in its first moments, when the supervisor already has its id. It is the second of two forks."""
    forks.append(os.getpid())
    if len(forks) == 2:
        note("fork")
        wait_for(Path("release").exists)


note("import")
forks = []
if "HOLD_FORKS" in os.environ:
    os.register_at_fork(after_in_child=hold_fork)
app = Celery("proj", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
if "BEAT" in os.environ:
    app.conf.beat_schedule = {"tick": {"task": "proj.tick", "schedule": 0.5}}


@signals.celeryd_init.connect
def on_init(sender, **_):
    note(f"init:{sender.partition('@')[0]}")
    if sender.startswith("broken"):
        wait_for(lambda: "ready:default" in Path("events").read_text())
        time.sleep(0.5)  # that worker then says so
        sys.exit(70)


@signals.worker_ready.connect
def on_ready(sender, **_):
    note(f"ready:{sender.hostname.partition('@')[0]}")


@signals.beat_init.connect
def on_beat(**_):
    note("beat")


@app.task(bind=True)
def describe(self):
    node = self.request.hostname.partition("@")[0]
    return {
        "node": node,
        "pid": os.getpid(),
        "nice": os.nice(0),
        "version": VERSION,
        "patched": "gevent" in sys.modules,
    }


@app.task
def tick(label=""):
    note(f"tick{label}")


@app.task
def sleep(seconds):
    try:
        time.sleep(seconds)
    except SoftTimeLimitExceeded:
        return "limited"
    return "slept"


@app.task
def post(number, awaited=None):
    note(f"begin:{number}")
    wait_for(lambda: not awaited or Path(awaited).exists())
    note(f"end:{number}")
