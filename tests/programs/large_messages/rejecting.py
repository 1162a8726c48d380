"""A Celery project that prints what it learns of the messages that cannot run."""

import celery
from celery import signals

app = celery.Celery("project")


@signals.task_unknown.connect
def on_unknown(message, **_):
    print(f"unknown {message.payload[0]} {message.headers['compression']}")


@signals.task_rejected.connect
def on_rejected(message, **_):
    print(f"rejected {message.headers['compression']}")
