"""A Celery project whose one task works for a customer."""

from __future__ import annotations

import time

from celery import Celery

from benchmarks.work import RESULTS, sleep, tally

app = Celery("customers", backend=RESULTS)
app.conf.task_ignore_result = True


@app.task(name="serve")  # type: ignore[untyped-decorator]
def serve(customer: str, seconds: float, sent_at: float | None = None) -> None:
    """Wait, and with ``sent_at`` note how long after the call the task has started."""
    if sent_at is not None:
        tally.note(time.monotonic() - sent_at)
    sleep(seconds)
