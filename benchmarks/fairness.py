"""Customers take turns with ``fair``: what a small one waits, and what that costs."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from benchmarks.memory import MEGABYTE
from benchmarks.session import Session
from benchmarks.stand import Stand
from benchmarks.trial import Figures, Trial
from greenworker import App
from greenworker.broker.limits.store import all_side_queues

SLOTS = 50
SECONDS = 0.2  # of each task
BACKLOG, HUGE_BACKLOG = 20_000, 200_000
SMALL_TASKS = 10
LONE_BACKLOG = 5_000
TIMEOUT = 300.0

SORTED, LATE = "messages sorted a second", "longest wait of a small customer, s"
LONE = "of the rate without fair"
QUEUES = "side queues"
GROWTH = "MB more after 200,000 than after 20,000"


def behind_backlog(trial: Trial, broker: str, customers: int) -> Figures:
    """Measure how fast the backlog of large customers is sorted, and how long a small one waits after that."""
    with _stand(trial, broker) as (stand, client):
        client.bulk(("serve", (f"large{number * customers // BACKLOG}", SECONDS)) for number in range(BACKLOG))
        stand.settle()
        with _worker(stand) as worker:
            sorting = _wait_of_small(stand, client, worker)
            late = max(_wait_of_small(stand, client, worker) for _ in range(SMALL_TASKS))
    return {SORTED: BACKLOG / sorting, LATE: late}


def lone_customer(trial: Trial, broker: str) -> Figures:
    """Compare the rate of one customer's tasks with and without the setting, from the first start to the last end."""
    seconds = {}
    for is_fair in (True, False):
        with _stand(trial, broker) as (stand, _):
            stand.send("serve", "large", SECONDS, count=LONE_BACKLOG)
            stand.settle()
            with _worker(stand, is_fair=is_fair) as worker:
                began = time.monotonic()
                worker.expect("all tasks to end", lambda: stand.tally.ended >= LONE_BACKLOG, TIMEOUT)
                seconds[is_fair] = time.monotonic() - began
    return {LONE: seconds[False] / seconds[True]}


def many_customers(trial: Trial, broker: str) -> Figures:
    """Count the side queues that 10,000 customers with two tasks each make."""
    with _stand(trial, broker) as (stand, client):
        client.bulk(("serve", (f"small{number // 2}", SECONDS / 4)) for number in range(BACKLOG))
        with _worker(stand) as worker:
            worker.expect("all tasks to end", lambda: stand.tally.ended >= BACKLOG, TIMEOUT)
            return {QUEUES: len(all_side_queues(client.limits))}


def huge_backlog(trial: Trial, broker: str) -> Figures:
    """Measure how the worker's memory grows with the parked tasks."""
    sizes = []
    with _stand(trial, broker) as (stand, client):
        client.send_task("serve", ("large", SECONDS))
        with _worker(stand) as worker:
            for count in (BACKLOG, HUGE_BACKLOG - BACKLOG):
                client.bulk(("serve", ("large", SECONDS)) for _ in range(count))
                _wait_of_small(stand, client, worker)
                sizes.append(worker.rss_bytes())
    return {GROWTH: (sizes[1] - sizes[0]) / MEGABYTE}


@contextmanager
def _stand(trial: Trial, broker: str) -> Iterator[tuple[Stand, App]]:
    """RabbitMQ needs Redis as the limit store."""
    with trial.stand(broker, slots=SLOTS, results=broker == "rabbitmq") as stand:
        results = stand.environ.get("BENCH_RESULTS", "none")
        with App("client", broker=stand.broker, results=results) as client:
            yield stand, client


@contextmanager
def _worker(stand: Stand, *, is_fair: bool = True) -> Iterator[Session]:
    """Yield a worker that has started its first task."""
    ini = stand.folder / "fair.ini"
    key = "per argument customer" if is_fair else "no"
    ini.write_text(f"[broker]\nurl = {stand.broker}\n[limit serve]\nfair = {key}\n")
    with stand.worker("-C", str(ini)) as worker:
        worker.expect("the first task to start", lambda: stand.tally.begun > 0)
        yield worker


def _wait_of_small(stand: Stand, client: App, worker: Session) -> float:
    """Send a small customer's task, and return the seconds until it starts."""
    before = stand.tally.noted_in_each
    client.send_task("serve", ("small", SECONDS, time.monotonic()))
    worker.expect("the small customer's task to start", lambda: stand.tally.noted_in_each != before, TIMEOUT)
    return stand.tally.noted_since(before)[0]
