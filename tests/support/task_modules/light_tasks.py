"""The App for load tests, which measure memory. Its tasks do almost nothing, and it imports only what they need.

Each task appends a line to the file TASK_JOURNAL in a single write, so the order of the lines is the order in time.
"""

from __future__ import annotations

import os
import threading
import time
from typing import Any

from greenworker import App

app = App("light")
journal = os.open(os.environ.get("TASK_JOURNAL", os.devnull), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
released = threading.Event()


def mark(*words: object) -> None:
    os.write(journal, (" ".join(map(str, words)) + "\n").encode())


@app.task(name="tests.mark", ignore_result=True)
def leave_mark(text: str) -> None:
    mark(text)


@app.task(name="tests.mark_limited", ignore_result=True, rate_limit="100/s")
def leave_mark_limited(text: str) -> None:
    mark(text)


@app.task(name="tests.mark_later", ignore_result=True)
def leave_mark_later(text: str) -> None:
    """Finish after the loop has gone back to waiting, so that only a wakeup makes it send the ack."""
    time.sleep(0.002)
    mark(text)


@app.task(name="tests.mark_id", ignore_result=True, bind=True)
def leave_id(self: Any) -> None:
    """Record the task id and the wall-clock time."""
    mark(self.request.id, time.time())


@app.task(name="tests.mark_latency", ignore_result=True)
def leave_latency(sent_at: float) -> None:
    """Record the seconds since ``sent_at`` on the monotonic clock, which all processes share."""
    mark(time.monotonic() - sent_at)


@app.task(name="tests.compute", ignore_result=True)
def compute(number: int, sent_at: float) -> None:
    """Record ``number``, the seconds since ``sent_at`` and the pid, then use the CPU for a millisecond."""
    mark(number, time.monotonic() - sent_at, os.getpid())
    until = time.thread_time() + 0.001
    while time.thread_time() < until:
        pass


@app.task(name="tests.sleep_until_released", ignore_result=True)
def sleep_until_released(number: int) -> None:
    """Sleep in a loop until released. Waiting on the event would not cost the same as a sleep."""
    mark("begin", number)
    while not released.is_set():
        time.sleep(3.0)  # waking every second, 10,000 of these would use a third of a core
    mark("end", number)


@app.task(name="tests.sleep_for_good", ignore_result=True)
def sleep_for_good() -> None:
    mark("asleep")
    time.sleep(3_600.0)


@app.task(name="tests.release", ignore_result=True)
def release() -> None:
    released.set()


@app.task(name="tests.fetch", ignore_result=True)
def fetch(seconds: float) -> None:
    """Imitate a typical task: a little work, a wait, and a little more work."""
    sum(range(2000))
    time.sleep(seconds)
    sum(range(2000))
