"""A Celery project that depends on how its worker starts and stops."""

import json
import os
import sys
import threading
import time
from pathlib import Path

import celery
from celery import signals

from tests.support.journal import note

app = celery.Celery("lifecycle", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
app.conf.update(json.loads(os.environ.get("SETTINGS", "{}")))
FOLDER = Path(os.environ["TASK_JOURNAL"]).parent
SLOW = json.loads(os.environ.get("SLOW", "{}"))  # the seconds that a signal's receiver takes


def receive(signal, **kwargs):
    time.sleep(SLOW.get(signal.name, 0))
    note(signal=signal.name)


for name in ("celeryd_init", "worker_init", "celeryd_after_setup", "worker_ready", "beat_init", *SLOW):
    getattr(signals, name).connect(receive)

if "celery" in sys.argv[0]:
    note(event="registered")

    @app.task(name="pools.only_in_a_worker")
    def only_in_a_worker():
        return "ran"


@app.task(name="pools.upload_later")
def upload_later(seconds):
    threading.Thread(target=lambda: (time.sleep(seconds), note(event="uploaded")), name="upload", daemon=False).start()
    return "started"


@app.task(name="pools.deliver", **json.loads(os.environ.get("OPTIONS", "{}")))
def deliver():
    note(event="delivering")
    while not (FOLDER / "exported").exists():
        time.sleep(0.02)
    return "delivered"
