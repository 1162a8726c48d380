"""A Celery project whose tasks print, block and wait to be revoked. Extra settings come from the environment."""

import contextlib
import json
import os
import sys
import time

from celery import Celery, signals
from celery.exceptions import SoftTimeLimitExceeded

from tests.support.journal import note

app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BROKER"])
app.conf.update(json.loads(os.environ.get("SETTINGS", "{}")))


@app.task(bind=True)
def waits(self, catches=True):
    try:
        note(id=self.request.id, event="start")
        time.sleep(600)
    except SoftTimeLimitExceeded:
        if not catches:
            raise
        return "cleaned up"


@signals.task_revoked.connect
def revoked(request, terminated, signum, **_):
    note(id=request.id, event="revoked", terminated=terminated, signum=signum)


@app.task(autoretry_for=(OSError,))
@contextlib.contextmanager(lambda: (yield))()
def computes(until):
    while not os.path.exists(until):
        pass


@app.task
def prints(text):
    print(text)
    print(f"{text} to stderr", file=sys.stderr)


@app.task(bind=True)
def held(self, until):
    note(id=self.request.id, event="start")
    while not os.path.exists(until):
        time.sleep(0.02)
    note(id=self.request.id, event="end")


class Client:
    """Like many clients, it is part of a reference cycle, and closes its connection only when it is collected."""

    open = 0

    def __init__(self):
        self.parts = [[self] for _ in range(100)]
        Client.open += 1

    def __del__(self):
        Client.open -= 1


@app.task
def leaves_clients_open():
    return max(Client() and Client.open for _ in range(300))
