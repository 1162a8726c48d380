"""A project whose tasks mostly wait and sometimes compute: how much the heavy ones delay the light ones."""

from __future__ import annotations

import time
from contextlib import closing

from celery import Celery

from benchmarks.filling import QUEUE
from benchmarks.memory import MEGABYTE
from benchmarks.session import Session
from benchmarks.tally import Tally
from benchmarks.trial import Figures, Trial
from benchmarks.waiting import P50, P99, percentiles
from tests.support.servers.redis_server import client as redis_client

RATE = 200  # light tasks a second
HEAVY_EVERY = 100  # light tasks
LIGHT_SECONDS, HEAVY_SECONDS = 0.1, 0.2
# In light tasks. During the warm-up, children start and connect.
WARMUP, STEADY, BACKLOG = 300, 1_200, 2_000
HELD = "held"  # the key that keeps the backlog until it is due

DELAY_P50, DELAY_P99 = "delay, p50 ms", "delay, p99 ms"
DRAIN, PSS = "seconds to drain", "MB (PSS)"


def light_and_heavy(trial: Trial) -> Figures:
    """Measure the delay of light tasks at a steady rate, then the time and the memory that a backlog takes.

    The delay is the time from the call to the end of the task, less the time that it is meant to wait.
    """
    with (
        trial.stand("redis", results=True) as stand,
        closing(Celery(broker=stand.broker)) as client,
        redis_client(stand.broker) as broker,
    ):
        tally = stand.tally
        # Not copies of one message: they would share a delivery tag, by which Celery counts its prefetch on Redis.
        backlog = sum(_send(client, number) for number in range(BACKLOG))
        broker.rename(QUEUE, HELD)
        _send(client, 0)
        with stand.worker() as worker:
            worker.expect("the worker to be ready", lambda: tally.ended == 1)
            _run_steadily(client, worker, tally, WARMUP)
            warm = tally.noted_in_each
            _run_steadily(client, worker, tally, STEADY)
            delays = percentiles(tally.noted_since(warm))

            ended, began = tally.ended, time.monotonic()
            broker.rename(HELD, QUEUE)
            worker.expect("half of the backlog to end", lambda: tally.ended >= ended + backlog // 2)
            halfway = worker.pss_bytes()
            worker.expect("the backlog to end", lambda: tally.ended >= ended + backlog)
            seconds = time.monotonic() - began
            megabytes = max(halfway, worker.pss_bytes()) / MEGABYTE
    return {DELAY_P50: delays[P50], DELAY_P99: delays[P99], DRAIN: seconds, PSS: megabytes}


def _run_steadily(client: Celery, worker: Session, tally: Tally, count: int) -> None:
    """Send ``count`` light tasks at RATE, with their heavy ones, and wait until all have ended."""
    expected, began = tally.ended, time.monotonic()
    for number in range(count):
        time.sleep(max(0.0, began + number / RATE - time.monotonic()))
        expected += _send(client, number)
    worker.expect("all tasks to end", lambda: tally.ended >= expected)


def _send(client: Celery, number: int) -> int:
    """Send a light task, and a heavy one if it is due. Return how many were sent."""
    client.send_task("light", (LIGHT_SECONDS, time.monotonic()))
    if number % HEAVY_EVERY != HEAVY_EVERY // 2:
        return 1
    client.send_task("heavy", (HEAVY_SECONDS,))
    return 2
