"""A Celery project that is deployed several times. SETTINGS has what differs between its sites, as JSON."""

import json
import os
import time
from pathlib import Path

from celery import Celery

from tests.support.journal import note

app = Celery("config", broker=os.environ["BROKER"])
app.conf.update(json.loads(os.environ.get("SETTINGS", "{}")))


@app.task(name="sites.mark", bind=True)
def mark(self, label=""):
    note(id=self.request.id, event="ran", label=label, site=os.environ.get("SITE"))


@app.task(name="sites.long", bind=True, acks_late=True)
def long(self, blocks=False):
    """Run until the file ``enough`` exists. With ``blocks``, keep the event loop from running meanwhile."""
    note(id=self.request.id, event="begin")
    while not Path("enough").exists():
        if not blocks:
            time.sleep(0.05)
    note(id=self.request.id, event="end")
