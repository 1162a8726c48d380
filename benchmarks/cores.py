"""What several processes cost: their memory at the start and after a backlog, and the CPU time to start them."""

from __future__ import annotations

import time
from collections.abc import Sequence

import redis

from benchmarks.django_tasks import ROWS
from benchmarks.filling import open_feed
from benchmarks.memory import MEGABYTE
from benchmarks.session import Session, cpu_seconds
from benchmarks.trial import Figures, Trial

AT_START = "MB at the start"
AFTER_TASKS = "MB after 20,000 tasks"
START_CPU = "CPU seconds to start"
TASKS = 20_000
AFTER_LOAD = "MB after 2,000 tasks"
LOAD_TASKS = 2_000
TIMEOUT = 600.0
IDLE_INTERVAL = 1.0  # seconds
IDLE_CPU = 0.08  # seconds in that interval, below which the start is over


def eight_processes(trial: Trial, *, large: bool) -> Figures:
    """Run ORM updates in the Django project. With ``large``, it also imports apps/shop/bulk."""
    flags = ("--include", "benchmarks.apps.shop.bulk") if large else ()
    with trial.stand("redis", results=True) as stand, open_feed(stand.broker) as feed:
        stand.environ["BENCH_DATABASE_PORT"] = str(_create_table(trial))
        templates = [feed.template("update", (1 + number,)) for number in range(ROWS)]
        feed.send(templates[0].copies([TASKS]))
        with stand.worker(*flags) as worker:
            worker.expect("the first task to end", lambda: stand.tally.ended > 0)
            worker.expect("all processes to be idle", lambda: _is_idle(worker))
            start_cpu = cpu_seconds(worker.pids())
            at_start = worker.pss_bytes() / MEGABYTE
            feed.send([templates[number % ROWS].copies([number])[0] for number in range(TASKS)])
            worker.expect("the backlog to end", lambda: stand.tally.ended > TASKS, TIMEOUT)
            return {AT_START: at_start, AFTER_TASKS: worker.pss_bytes() / MEGABYTE, START_CPU: start_cpu}


def named_workers(trial: Trial, *, names: Sequence[str]) -> Figures:
    """Run a beat, and a worker for each name in apps/shop/workers.ini. Each gets an equal part of the ORM updates."""
    with (
        trial.stand("redis", results=True) as stand,
        open_feed(stand.broker) as feed,
        redis.Redis.from_url(stand.broker, socket_timeout=TIMEOUT) as queues,
    ):
        stand.environ["BENCH_DATABASE_PORT"] = str(_create_table(trial))
        templates = [feed.template("update", (1 + number,)) for number in range(ROWS)]
        messages = [templates[number % ROWS].copies([number])[0] for number in range(len(names) + LOAD_TASKS)]
        for name in names:
            queues.lpush(name, messages.pop())
        with stand.worker("--only", ",".join(names)) as worker:
            worker.expect("each worker's first task to end", lambda: stand.tally.ended == len(names), TIMEOUT)
            worker.expect("all processes to be idle", lambda: _is_idle(worker))
            start_cpu = cpu_seconds(worker.pids())
            at_start = worker.pss_bytes() / MEGABYTE
            for position, name in enumerate(names):
                queues.lpush(name, *messages[position :: len(names)])
            worker.expect("the backlog to end", lambda: stand.tally.ended >= len(names) + LOAD_TASKS, TIMEOUT)
            return {AT_START: at_start, AFTER_LOAD: worker.pss_bytes() / MEGABYTE, START_CPU: start_cpu}


def _create_table(trial: Trial) -> int:
    """Return the port of the database."""
    database = trial.brokers.postgres
    database.execute(
        "DROP TABLE IF EXISTS shop_webhook; SET ROLE shop;"
        "CREATE TABLE shop_webhook (id bigserial PRIMARY KEY, url varchar(200), status integer);"
        f"INSERT INTO shop_webhook (url) SELECT '' FROM generate_series(1, {ROWS}); ANALYZE shop_webhook"
    )
    return database.port


def _is_idle(worker: Session) -> bool:
    before = cpu_seconds(worker.pids())
    time.sleep(IDLE_INTERVAL)
    return cpu_seconds(worker.pids()) - before < IDLE_CPU
