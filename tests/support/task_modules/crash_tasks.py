"""Tasks for tests of process crashes, as a greenworker App and, if BROKER is set, as a Celery project."""

import os
import signal
import time
from pathlib import Path

from tests.support.journal import note

if Path("no-more-workers").exists():
    raise SystemExit(1)

if "BROKER" in os.environ:
    from celery import Celery, signals

    app = Celery("crashes", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
else:
    from greenworker import App, signals

    app = App("crashes")


@signals.worker_shutdown.connect
def exit_slowly(**_):
    """Leave time for the threads of abandoned tasks, as a project does that flushes its metrics."""
    if Path("exit-slowly").exists():
        time.sleep(2.5)


def hang_after_success(**_):
    note(event="success", id="")
    time.sleep(60)


if Path("hang-after-success").exists():
    signals.task_success.connect(hang_after_success)


def wait(self, seconds):
    note(event="begin", id=self.request.id, pid=os.getpid())
    time.sleep(seconds)


app.task(name="tests.early", bind=True, acks_late=False)(wait)
app.task(name="tests.tracked", bind=True, acks_late=False, track_started=True)(wait)
app.task(name="tests.late", bind=True, acks_late=True)(wait)


@app.task(name="tests.wait_for_file", bind=True, acks_late=False)
def wait_for_file(self, path):
    note(event="begin", id=self.request.id)
    while not Path(path).exists():
        time.sleep(0.01)


@app.task(name="tests.ship")
def ship(paid):
    note(event="ship", id="")


@app.task(name="tests.crash", bind=True, acks_late=False)
def crash(self):
    note(event="begin", id=self.request.id)
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="tests.errback")
def errback(request, exc, traceback):
    note(event="errback", id=request.id, error=type(exc).__name__)


@app.task(name="tests.crashing_errback")
def crashing_errback(request, exc, traceback):
    os.kill(os.getpid(), signal.SIGKILL)
