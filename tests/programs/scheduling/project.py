"""A Celery project with a pool of four connections."""

import json
import os
import time
from pathlib import Path

import sqlalchemy
from celery import Celery, signals

from tests.support.journal import note

app = Celery("project", broker=os.environ["BROKER"])
app.conf.update(json.loads(os.environ["SETTINGS"]))
engine = sqlalchemy.create_engine(
    "sqlite://",
    poolclass=sqlalchemy.QueuePool,
    pool_size=4,
    max_overflow=0,
    pool_timeout=1,
    connect_args={"check_same_thread": False},
)


@signals.task_received.connect
def received(request, **kwargs):
    note(event="received", id=request.id, node=os.environ["NODE"])


def query(self, seconds=0.0):
    """The file ``lock`` stalls it."""
    note(event="begin", node=os.environ["NODE"], redelivered=self.request.delivery_info.get("redelivered"))
    with engine.connect():
        time.sleep(seconds)
        while Path("lock").exists():
            time.sleep(0.05)
    note(event="end")


app.task(name="tests.query", bind=True)(query)
app.task(name="tests.query_in_child", bind=True, isolation="process")(query)
app.task(name="tests.limited_query", bind=True, rate_limit="10/s")(query)


def wait_for_file(self, name):
    note(event="begin", node=os.environ["NODE"], redelivered=self.request.delivery_info.get("redelivered"))
    while not Path(name).exists():
        time.sleep(0.05)


app.task(name="tests.wait_for_file", bind=True)(wait_for_file)
app.task(name="tests.wait_in_child", bind=True, isolation="process")(wait_for_file)


@app.task(name="tests.light")
def light():
    note(event="end")


def ask():
    light.delay().get(timeout=25, disable_sync_subtasks=False)
    note(event="answered")


@app.task(name="tests.ask_elsewhere")
def ask_elsewhere():
    """The pool lets only ten of its subtasks finish in a second."""
    app.send_task("tests.query", [0.4], queue="urgent").get(timeout=25, disable_sync_subtasks=False)
    note(event="answered")


app.task(name="tests.ask")(ask)
app.task(name="tests.ask_in_child", isolation="process")(ask)
