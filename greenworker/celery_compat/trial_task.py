"""Sends the test task of ``service install`` through a project's own Celery client. See cli/installer/trial."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from celery import signals
from kombu.entity import Queue

from greenworker.app.workflow import ACCUMULATE


def send(celery: Any, task_id: str, queue: str) -> None:
    """Send the task with the project's transport options, serializer and signals, which may raise anything."""
    celery.conf.task_send_sent_event = False  # or monitors would show a task that waits for ever
    celery.send_task(
        ACCUMULATE,
        task_id=task_id,
        ignore_result=True,
        priority=celery.conf.task_default_priority,  # on Redis, it chooses the list
        # For a mere name, Celery would create an exchange too, or refuse the queue.
        queue=Queue(queue),  # type: ignore[no-untyped-call]
        exchange="",  # with the next two, this leaves nothing for the project's routes to choose
        exchange_type="direct",
        routing_key=queue,
    )


def forget(celery: Any, task_id: str) -> None:
    """Delete the state that a common kind of receiver stores for each task that is sent."""
    if signals.before_task_publish.receivers or signals.after_task_publish.receivers:
        with suppress(NotImplementedError):  # this backend stores nothing
            celery.backend.forget(task_id)
