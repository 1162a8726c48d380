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


note("import")
app = Celery("proj", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
if "BEAT" in os.environ:
    app.conf.beat_schedule = {"tick": {"task": "proj.tick", "schedule": 0.5}}


@signals.celeryd_init.connect
def on_init(sender, **_):
    note(f"init:{sender.partition('@')[0]}")
    if sender.startswith("broken"):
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
def tick():
    note("tick")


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
    deadline = time.monotonic() + 50
    while awaited and not Path(awaited).exists() and time.monotonic() < deadline:
        time.sleep(0.02)
    note(f"end:{number}")
