"""Tasks that arrive over time, with lulls and bursts, and how long they wait to start."""

from __future__ import annotations

import random
import time
from contextlib import ExitStack, closing
from dataclasses import replace

from celery import Celery

from benchmarks.services import SPENT, Service
from benchmarks.trial import Figures, Trial

MEDIAN = "median wait in s"
P95 = "wait in s, 95th percentile"
UNSTARTED = "not started"
ACCOUNTS = 20
GRACE = 15.0  # seconds after the last task was sent

Arrivals = list[tuple[float, str]]  # the second and the account of each task


def steady(rate: float, until: float) -> Arrivals:
    dice = random.Random(1)
    arrivals = []
    at = 0.0
    while (at := at + dice.expovariate(rate)) < until:
        arrivals.append((at, f"account{dice.randrange(ACCOUNTS)}"))
    return arrivals


def burst(count: int, at: float, account: str = "account0") -> Arrivals:
    return [(at, account)] * count


def traffic(trial: Trial, *, service: Service, arrivals: Arrivals, counted_from: float) -> Figures:
    """Measure the waits of the tasks that are sent from second ``counted_from`` on."""
    with trial.stand("redis", results=True) as stand, ExitStack() as stack:
        stand.environ["BENCH_SERVER"] = stack.enter_context(replace(service).running())
        stand.environ["BENCH_DATABASE_PORT"] = ""  # these tasks use none
        client = stack.enter_context(closing(Celery(broker=stand.broker)))
        session = stack.enter_context(stand.worker("-I", "benchmarks.apps.errands"))
        client.send_task("call", ("account0", None))
        session.expect("a task to begin", lambda: stand.tally.begun > 0)
        sent = _send(client, arrivals, counted_from)
        session.wait(lambda: sum(stand.tally.noted_in_each) >= 2 * len(sent), GRACE)
        noted = stand.tally.noted
        waited = dict(zip(noted[::2], noted[1::2], strict=True))
        waits = sorted(waited.get(at, time.monotonic() - at) for at in sent)
        return {MEDIAN: waits[len(waits) // 2], P95: waits[int(0.95 * len(waits))], UNSTARTED: len(sent) - len(waited)}


def _send(client: Celery, arrivals: Arrivals, counted_from: float) -> list[float]:
    """Send each task at its time, and return when those that count were sent."""
    began = time.monotonic()
    sent = []
    for at, account in sorted(arrivals):
        time.sleep(max(0.0, began + at - time.monotonic()))
        sent_at = None
        if at >= counted_from and account != SPENT:
            sent_at = time.monotonic()
            sent.append(sent_at)
        client.send_task("call", (account, sent_at))
    return sent
