"""Tasks that do what their arguments say, and note each run. Their order comes from the tests' INI files."""

import os
import signal
import time
from pathlib import Path

from greenworker import App
from greenworker.errors import Reject
from tests.support.journal import VARIABLE, note

NAMES = ("plain", "child", "guarded", "mixed", "paused")


def flag(journal, name):
    """Return the file with which a test steers a task."""
    return journal.with_name(f"flag-{name}")


def step(self, customer, number, does="", *, failures=0, countdown=0.0, seconds=0.0):
    """Fail ``failures`` times with a retry, and while the flag ``down-CUSTOMER`` exists. Then do what ``does`` says."""
    journal = Path(os.environ[VARIABLE])
    note(customer=customer, number=number, event="begin", pid=os.getpid())
    try:
        time.sleep(seconds)
        if self.request.retries < failures or flag(journal, f"down-{customer}").exists():
            raise self.retry(exc=ConnectionRefusedError(), countdown=countdown, max_retries=1000)
        if does:
            misbehave(self, does, flag(journal, self.request.id))
    except BaseException:
        note(customer=customer, number=number, event="error")
        raise
    note(customer=customer, number=number, event="done")


def misbehave(task, does, seen):
    if does == "fail":
        raise ValueError(does)
    if does == "reject":
        raise Reject(does, requeue=False)
    if does == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    if seen.exists():
        return
    seen.touch()
    if does == "requeue":
        raise Reject(does, requeue=True)
    if does == "fail once":
        raise ValueError(does)
    if does == "retry itself":
        task.retry(countdown=0.3, throw=False)
    while does == "hang":
        task.checkpoint(0)
        time.sleep(0.02)


def relay(self, task, customer, count):
    for number in range(count):
        self.app.send_task(f"tests.{task}", (customer, number))


def make_app(**options):
    app = App("ordered", set_as_current=False, **options)
    for name in NAMES:
        app.task(name=f"tests.{name}", bind=True, isolation="process" if name == "child" else "green")(step)
    app.task(name="tests.free", bind=True, isolation="green")(step)
    app.task(name="tests.relay", bind=True, isolation="process")(relay)
    return app


app = make_app()
