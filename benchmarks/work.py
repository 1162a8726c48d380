"""The work that every contender's tasks do, in plain functions that its app registers, and where its brokers are.

``noop`` is empty, ``sleep`` waits as a task on a slow service does, ``compute`` keeps a processor busy, ``stamp`` tells
how long its message was under way.
"""

from __future__ import annotations

import os
import time

from benchmarks.tally import Tally

BROKER = os.environ["BENCH_BROKER"]  # its URL; each run has an empty one
MANY_CONNECTIONS = "?max_connections=10000"  # to add to a Redis URL: redis-py's pools give 100, and fail those beyond
RESULTS = os.environ.get("BENCH_RESULTS")  # the URL of the results store, where results are measured
tally = Tally.from_environment()


def noop() -> None:
    tally.end()


def sleep(seconds: float) -> None:
    tally.begin()
    time.sleep(seconds)
    tally.end()


def compute(seconds: float) -> None:
    """By the processor's own time: what another process takes meanwhile does not count as work."""
    until = time.thread_time() + seconds
    while time.thread_time() < until:
        pass
    tally.end()


def typical() -> None:
    """Compute for 3 ms in all, between five waits."""
    for _ in range(5):
        until = time.thread_time() + 0.0006
        while time.thread_time() < until:
            pass
        time.sleep(0.002)
    tally.end()


def stamp(sent_at: float | str) -> None:
    """``sent_at`` is of the monotonic clock, which all processes of a machine share."""
    tally.note(time.monotonic() - float(sent_at))
    tally.end()
