"""The Celery app."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from celery import Celery

from benchmarks.work import BROKER, RESULTS, noop, sleep, stamp, tally

app = Celery("bench", broker=BROKER, backend=RESULTS)
app.conf.task_ignore_result = not RESULTS
if RESULTS:
    # Else each task's greenlet connects to Redis anew, or fails beyond the 100 connections of redis-py's pools.
    app.conf.result_backend_thread_safe = True
    app.conf.redis_max_connections = 10_000
for function in (noop, sleep, stamp):
    app.task(name=function.__name__)(function)


@app.task(name="sends")  # type: ignore[untyped-decorator]
def sends() -> None:
    """Send a task to a queue that nobody reads."""
    app.tasks["noop"].apply_async(queue="unread")
    tally.end()


def send(task: str, calls: Iterable[tuple[Any, ...]]) -> None:
    for arguments in calls:
        app.send_task(task, arguments)
