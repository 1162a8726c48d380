"""A backlog of the project in apps/office, whose tasks fail or slow down when too many run at once."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from contextlib import closing, nullcontext
from statistics import median

from celery import Celery

from benchmarks.servers import distant, slow_server
from benchmarks.trial import Figures, Trial

TIME_LIMIT = 15.0  # a slower contender is judged by the tasks that have ended by then
SUCCEEDED, FAILED, RUN_TIME = "successful tasks/s", "% failed", "ms a run (median)"
TABLES = """
DROP TABLE IF EXISTS office_product, office_invoice;
SET ROLE shop;
CREATE TABLE office_product (id bigserial PRIMARY KEY, stock integer);
CREATE TABLE office_invoice (id bigserial PRIMARY KEY, number integer UNIQUE);
INSERT INTO office_product (stock) VALUES (1000), (1000)
"""


def backlog(trial: Trial, *, task: str, count: int, capacity: float = math.inf, delay: float = 0.0) -> Figures:
    """Drain ``count`` calls of ``task``, from the start of the first, so that a worker's time to adapt counts.

    ``capacity`` is how many calls the web server takes at once, and ``delay`` the round trip to the database.
    """
    database = trial.brokers.postgres
    database.execute(TABLES)
    with (
        trial.stand("redis", results=True) as stand,
        closing(Celery(broker=stand.broker)) as client,
        slow_server(capacity) as url,
        distant(database.port, delay) if delay else nullcontext(database.port) as port,
    ):
        for number in range(count):
            client.send_task(task, (number,))
        stand.environ.update(BENCH_DATABASE_PORT=str(port), BENCH_SERVER=url)
        tally = stand.tally
        with stand.worker() as worker:
            worker.expect("a task to begin", lambda: tally.begun > 0)
            began = time.monotonic()
            worker.wait(lambda: tally.ended >= count, TIME_LIMIT)
            seconds = time.monotonic() - began
            worker.expect("a task to succeed", lambda: any(run > 0 for run in tally.noted), 0)
            return summarize(tally.noted, seconds)


def summarize(runs: Sequence[float], seconds: float) -> Figures:
    """Return the figures of the ``runs`` that ended in ``seconds``. Each is its run time, negated if it failed."""
    successes = [run for run in runs if run > 0]
    return {
        SUCCEEDED: len(successes) / seconds,
        FAILED: 100 * (len(runs) - len(successes)) / len(runs),
        RUN_TIME: 1_000 * median(successes),
    }
