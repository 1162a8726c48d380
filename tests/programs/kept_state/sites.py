"""A Celery project that is deployed several times. SETTINGS has what differs between its sites, as JSON."""

import json
import os
import time
from pathlib import Path

from celery import Celery, signals
from kombu import Exchange, Queue

from tests.support.journal import note

app = Celery("config", broker=os.environ["BROKER"])
app.conf.update(json.loads(os.environ.get("SETTINGS", "{}")))
if os.environ.get("HAS_QUORUM_QUEUE"):
    exchange = Exchange("sites", type="topic")
    app.conf.task_queues = [
        Queue("safe", exchange, routing_key="sites.safe.key", queue_arguments={"x-queue-type": "quorum"}),
        Queue("plain", exchange, routing_key="sites.plain.key"),
    ]
    app.conf.task_default_queue = "safe"


@signals.worker_ready.connect
def send_at_start(**kwargs):
    for queue in os.environ.get("SEND_AT_START", "").split():
        mark.apply_async([f"at start to {queue}"], queue=queue, countdown=1)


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


@app.task(name="sites.long_early", bind=True)
def long_early(self):
    """Like ``long``, with an early ack."""
    note(id=self.request.id, event="begin")
    while not Path("enough").exists():
        time.sleep(0.05)
