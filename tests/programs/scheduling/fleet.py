"""A Celery project with slow exports and quick mails, for greenworker's workers and Celery's."""

import json
import os
import time
from pathlib import Path

from celery import Celery, signals

from tests.support.journal import note

app = Celery("fleet", broker=os.environ["BROKER"])
app.conf.update(json.loads(os.environ["SETTINGS"]))
NODE = os.environ["NODE"]
LOCK = Path(os.environ["LOCK"])


@signals.task_received.connect
def received(request, **kwargs):
    note(event="received", id=request.id, node=NODE)


@app.task(name="tests.export", bind=True, isolation="process")
def export(self, seconds=0.0):
    """It does not end while the lock file exists."""
    note(event="begin", id=self.request.id, node=NODE, redelivered=self.request.delivery_info.get("redelivered"))
    time.sleep(seconds)
    while LOCK.exists():
        time.sleep(0.05)
    note(event="end", id=self.request.id, node=NODE)


@app.task(name="tests.newsletter", bind=True, rate_limit="4/s")
def newsletter(self):
    note(event="begin", id=self.request.id, node=NODE)


@app.task(name="tests.text", bind=True, rate_limit="10/s")
def text(self):
    note(event="texted", id=self.request.id, node=NODE)


@app.task(name="tests.mail", bind=True)
def mail(self):
    note(event="mailed", id=self.request.id, node=NODE)
