"""Receivers for the project ``with_flask`` that use its session, and so need the context that it pushes at import."""

import os
import time

from celery import shared_task, signals
from sqlalchemy import text
from store import db

from tests.support.journal import note


@signals.task_prerun.connect
def before(task_id, **kwargs):
    db.session.remove()
    note(event="before", id=task_id)


@signals.task_postrun.connect
def after(task_id, **kwargs):
    db.session.remove()
    note(event="after", id=task_id)


def late(task_id, **kwargs):
    db.session.remove()
    note(event="late", id=task_id)


@signals.worker_ready.connect
def connect_late(**kwargs):
    signals.task_postrun.connect(late)


@shared_task
def wait():
    db.session.execute(text("SELECT pg_sleep(0.05)"))
    time.sleep(0.05)
    return os.getpid()
