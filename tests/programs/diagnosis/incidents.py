"""A Celery project in which incidents can be staged. The rules count seconds instead of minutes."""

import os
import time
from pathlib import Path

from celery import Celery

from greenworker.control import vitals
from greenworker.control.diagnosis import backlogs, memory, schedule, stuck
from greenworker.worker.beat import report

vitals.INTERVAL = 0.1
stuck.STUCK_AFTER = stuck.MIN_WAIT = backlogs.MIN_PERIOD = memory.MIN_PERIOD = report.GRACE = schedule.GRACE = 1.0
backlogs.LONG_DRAIN = 10.0
driver_for = vitals.driver_for
vitals.driver_for = lambda settings: Path("counted").touch() or driver_for(settings)

app = Celery("shop", broker=os.environ["BROKER"])
app.conf.beat_schedule = {"often": {"task": "shop.tick", "schedule": 1.0}}
kept = []


@app.task(name="shop.tick")
def tick():
    pass


def wait(gate):
    while not os.path.exists(gate):
        time.sleep(0.2)


@app.task(name="shop.green")
def green(gate):
    wait(gate)


@app.task(name="shop.child")
def child(gate):
    wait(gate)


@app.task(name="shop.slow")
def slow():
    time.sleep(0.3)


@app.task(name="shop.leak")
def leak():
    kept.append(b"x" * 10_000_000)
