"""A Celery project with late acks for the tests of failovers. SETTINGS in the environment has its settings as JSON."""

import json
import os
import time

from celery import Celery, chord
from gevent.monkey import get_original
from redis import CredentialProvider

from tests.support.journal import note

app = Celery("shop")
app.conf.update(task_acks_late=True, **json.loads(os.environ["SETTINGS"]))


class Tokens(CredentialProvider):
    def get_credentials(self):
        return "shop", "token"


@app.task(name="tests.work")
def work(seconds):
    note(event="begin", pid=os.getpid())
    time.sleep(seconds)
    note(event="end", pid=os.getpid())
    return seconds


@app.task(name="tests.blocks")
def blocks(seconds):
    get_original("time", "sleep")(seconds)
    return work.run(0)


@app.task(name="tests.retries", bind=True)
def retries(self):
    if not self.request.retries:
        raise self.retry(countdown=0.1)
    return work.run(0)


@app.task(name="tests.total")
def total(numbers):
    return sum(numbers)


@app.task(name="tests.gathers")
def gathers():
    """Send a chord and wait for it, which uses the rest of the result backend: counters, reads and pub/sub."""
    return chord([total.s([1]), total.s([2])])(total.s()).get(timeout=60, disable_sync_subtasks=False)
