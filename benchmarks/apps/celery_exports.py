"""A Celery project with default settings, slow exports that need a child process, and quick mails."""

from __future__ import annotations

from celery import Celery

from benchmarks.work import BROKER, sleep, stamp

app = Celery("exports", broker=BROKER)
app.task(name="export", isolation="process")(sleep)
app.task(name="mail", isolation="green")(stamp)
