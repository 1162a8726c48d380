"""PostgreSQL as the broker: what a task costs the worker and the server, and what a large table does to a claim."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial

import psycopg

from benchmarks.rates import PATIENCE, TASKS, Sample
from benchmarks.trial import Figures, Trial
from greenworker import App
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.postgresql.driver import PostgresDriver
from greenworker.broker.postgresql.session import PostgresSession

WORKER_CPU, SERVER_CPU, TOTAL_CPU = "µs in the worker", "µs in the server", "CPU µs a task"
P50, P99 = "ms (median)", "ms (p99)"
SHORT, BACKLOG, DELAYED, SNAPSHOT = (
    "ms, short queue",
    "ms, a million waiting",
    "ms, a million delayed",
    "ms, old snapshot",
)
STAMPS, STAMP_INTERVAL = 200, 0.02
CLAIMS, CLAIM_SIZE = 50, 100

# Messages of the usual size. $2 is when they are due, or NULL.
_FILL = """
    INSERT INTO greenworker.messages (queue, rank, ready_at, visible_at, is_text, head, body)
    SELECT 'celery', 0, 0, $2, true, repeat('h', 700)::bytea, repeat('b', 80)::bytea FROM generate_series(1, $1)"""


def empty_tasks(trial: Trial) -> Figures:
    """From the end of the first task of a backlog, until the end of the last or of our patience."""
    count, server = trial.contender.tasks, trial.brokers.postgres
    with trial.stand("postgresql") as stand:
        stand.send_with_client("noop", count=count)
        stand.settle()
        tally = stand.tally
        with stand.worker() as worker:
            worker.expect("a task to end", lambda: tally.ended > 0)
            before, server_before = Sample.take(worker, tally), server.cpu_seconds()
            worker.wait(lambda: tally.ended >= count, PATIENCE)
            after, server_after = Sample.take(worker, tally), server.cpu_seconds()
    tasks = after.tasks - before.tasks
    own, servers = 1e6 * (after.cpu_seconds - before.cpu_seconds) / tasks, 1e6 * (server_after - server_before) / tasks
    rate = tasks / (after.seconds - before.seconds)
    return {TASKS: rate, TOTAL_CPU: own + servers, WORKER_CPU: own, SERVER_CPU: servers}


def latency(trial: Trial) -> Figures:
    """From just before a task is sent to an idle worker, until it starts."""
    with trial.stand("postgresql") as stand, stand.worker() as worker:
        with App("bench", broker=stand.broker, results="none", set_as_current=False) as client:
            client.send_task("noop")
            worker.expect("a task to end", lambda: stand.tally.ended > 0)
            for _ in range(STAMPS):
                time.sleep(STAMP_INTERVAL)
                client.send_task("stamp", (time.monotonic(),))
        worker.expect("the tasks to end", lambda: stand.tally.ended > STAMPS)
        percentiles = statistics.quantiles(stand.tally.noted, n=100)
    return {P50: 1e3 * percentiles[49], P99: 1e3 * percentiles[98]}


def claims(trial: Trial) -> Figures:
    """The median time of a call that acks 100 messages and claims 100 more, by what else is in the table."""
    return {
        SHORT: _claim_time(trial),
        BACKLOG: _claim_time(trial, ready=1_000_000),
        DELAYED: _claim_time(trial, delayed=1_000_000),
        SNAPSHOT: _claim_time(trial, dead=100_000),
    }


def _claim_time(trial: Trial, *, ready: int = 0, delayed: int = 0, dead: int = 0) -> float:
    with (
        trial.brokers.empty("postgresql") as url,
        closing(PostgresDriver([url], ConnectionOptions()).database()) as database,
        closing(psycopg.connect(url)) as other,
    ):
        database.call(_FILL, delayed, time.time() + 3_600, timeout=300.0)
        database.call(_FILL, ready + dead + CLAIMS * CLAIM_SIZE, None, timeout=300.0)
        trial.brokers.settle("postgresql")
        if dead:
            other.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
            other.execute("SELECT 1")
        session = PostgresSession(database, 600.0, lambda queues: None, lambda: None)
        session.stop_listening()
        tags: list[str] = []

        def claim(count: int) -> None:
            claimed, _ = session.settle_and_claim({"ack": tags}, {"celery": count}, count)
            tags[:] = [each.tag for each in claimed]

        for _ in range(dead // 200):
            claim(200)
        return 1e3 * statistics.median(_seconds_of(partial(claim, CLAIM_SIZE)) for _ in range(CLAIMS))


def _seconds_of(function: Callable[[], None]) -> float:
    began = time.perf_counter()
    function()
    return time.perf_counter() - began
