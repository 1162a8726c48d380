"""A Celery project with the signals, limits, logs and habits whose effect depends on the pool."""

import json
import logging
import os
import signal
import sys
import threading
import time
from pathlib import Path

import celery
from celery import signals
from celery.exceptions import Retry, SoftTimeLimitExceeded
from celery.utils.log import get_task_logger

from tests.support.journal import note

app = celery.Celery("pools", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
app.conf.update(json.loads(os.environ.get("SETTINGS", "{}")))
startup = logging.getLogger("startup")
startup.addHandler(logging.StreamHandler())
if "worker" in sys.argv:
    startup.warning("said: through a handler of its own")
FOLDER = Path(os.environ["TASK_JOURNAL"]).parent
SIGNALS = (
    *("celeryd_init", "worker_init", "celeryd_after_setup", "worker_ready", "worker_shutting_down", "worker_shutdown"),
    *("worker_before_create_process", "worker_process_init", "worker_process_shutdown"),
    *("eventlet_pool_started", "eventlet_pool_preshutdown", "eventlet_pool_postshutdown"),
)
resources = {}


def note_signal(signal, **kwargs):
    note(signal=signal.name)


for name in SIGNALS:
    getattr(signals, name).connect(note_signal)


@signals.worker_init.connect
def open_engine(**kwargs):
    resources["engine"] = "open"


@signals.worker_process_init.connect
def drop_engine(**kwargs):
    resources["engine"] = "dropped"


def wait_for(name):
    while not (FOLDER / name).exists():
        time.sleep(0.02)


@app.task(name="pools.engine")
def engine():
    return resources["engine"]


@app.task(name="pools.where")
def where():
    for library in ("gevent", "eventlet"):
        if f"{os.sep}{library}{os.sep}" in getattr(getattr(time.sleep, "__code__", None), "co_filename", ""):
            return library
    return "native"


@app.task(name="pools.sleep")
def sleep(seconds):
    time.sleep(seconds)
    return "slept"


@app.task(name="pools.soft", soft_time_limit=0.3)
def soft():
    return sleep(1.5)


@app.task(name="pools.hard", time_limit=0.3)
def hard():
    return sleep(3)


@app.task(name="pools.login")
def login():
    logging.getLogger("httpx").info("GET https://example.org/?key=SECRET")
    logging.getLogger("shop").warning("said: a warning", extra={"card": "SECRET"})
    get_task_logger("shop.tasks").warning("said: the task's warning")
    print("said: printed")
    return "SECRET"


@app.task(name="pools.upload", soft_time_limit=0.3)
def upload():
    """Leave the work to a thread, which outlasts the task."""
    threading.Thread(target=lambda: (wait_for("uploaded"), note(event="uploaded")), daemon=True).start()
    try:
        return sleep(1.5)
    except SoftTimeLimitExceeded:
        return "gave up"


@app.task(name="pools.retry_and_die", bind=True)
def retry_and_die(self, throw):
    if self.request.retries:
        note(event="retried", throw=throw)
        return
    try:
        self.retry(countdown=1, throw=throw)
    except Retry:
        pass
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="pools.retry_and_go_on", bind=True)
def retry_and_go_on(self):
    if not self.request.retries:
        self.retry(countdown=0, throw=False)
        wait_for("retried")
    (FOLDER / "retried").touch()
    note(event="went on", retries=self.request.retries)


@app.task(name="pools.export", acks_late=True)
def export():
    note(event="exporting")
    wait_for("exported")
    return "exported"


@app.task(name="pools.persist")
def persist(ignores_sigterm=False):
    if ignores_sigterm:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    note(event="persisting")
    try:
        wait_for("exported")
    except Exception:
        return "caught"


@signals.task_revoked.connect
def note_revoked(signum, **kwargs):
    note(event="revoked", signum=signum)


@app.task(name="pools.query")
def query(seconds):
    """Wait as a driver in C does, without yielding."""
    from gevent.monkey import get_original

    get_original("time", "sleep")(seconds)
    return "answered"
