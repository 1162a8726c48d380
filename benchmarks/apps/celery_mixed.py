"""A Celery project with default settings, a task that waits and a task that computes."""

from __future__ import annotations

import time

from celery import Celery

from benchmarks.work import BROKER, RESULTS, compute, stamp, tally

app = Celery("mixed", broker=BROKER, backend=RESULTS)
app.task(name="heavy")(compute)


@app.task(name="light")  # type: ignore[untyped-decorator]
def light(seconds: float, sent_at: float) -> None:
    """Wait, and note how much later than ``seconds`` after the call that was over."""
    time.sleep(seconds)
    stamp(sent_at + seconds)


@app.task(name="numbered")  # type: ignore[untyped-decorator]
def numbered(number: int, seconds: float, cpu_seconds: float) -> None:
    """Note when it has started, and its place in the queue."""
    tally.note(time.monotonic())
    tally.note(number)
    until = time.thread_time() + cpu_seconds
    while time.thread_time() < until:
        pass
    time.sleep(seconds)
    tally.end()
