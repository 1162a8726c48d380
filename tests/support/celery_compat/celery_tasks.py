"""The tasks of ``either_tasks`` and two remote-control commands, as an app for a real Celery worker.

URLs and extra settings (as JSON) come from the environment.
"""

import json
import os

from celery import Celery, current_task, exceptions, signals
from celery.worker.control import control_command, inspect_command

from tests.support.celery_compat import either_tasks

app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ.get("BACKEND"))
app.conf.update(
    broker_connection_retry_on_startup=True,
    worker_hijack_root_logger=False,
    task_send_sent_event=True,
    **either_tasks.celery_settings(),
)
app.conf.update(json.loads(os.environ.get("SETTINGS", "{}")))
either_tasks.define(app, "celery", exceptions)
either_tasks.listen(signals, lambda: current_task.request.id if current_task else None)


@inspect_command()
def loudness(state, **kwargs):
    return {"decibel": 3}


@control_command(args=[("n", int)])
def louder(state, n=1, **kwargs):
    return {"ok": f"{n} louder"}
