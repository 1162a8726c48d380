"""A Celery project with default settings, whose task delivers a webhook."""

from celery import Celery

from benchmarks.work import BROKER
from benchmarks.work_fan_out import deliver

app = Celery("fan-out", broker=BROKER)
app.task(name="deliver")(deliver)
