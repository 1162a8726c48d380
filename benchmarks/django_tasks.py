"""A backlog of the Django project in apps/shop, with a private PostgreSQL and a slow web server."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

from celery import Celery, chain, chord

from benchmarks.memory import MEGABYTE
from benchmarks.mixed import PSS
from benchmarks.rates import Sample
from benchmarks.servers import slow_server
from benchmarks.trial import Figures, Trial

ROWS = 1_000
MEASURED_SHARE = 0.97  # of the backlog; Celery's gevent pool leaves its last few messages for a long time
TIMEOUT = 120.0


def single(client: Celery, task: str, pk: int) -> int:
    """Send one call of ``task``. Like the next two, return the number of tasks that will run."""
    client.send_task(task, (pk,))
    return 1


def chain_of_three(client: Celery, task: str, pk: int) -> int:
    chain(client.signature(task, (pk,)), client.signature(task), client.signature(task)).delay()
    return 3


def chord_of_fifty(client: Celery, task: str, pk: int) -> int:
    chord([client.signature(task, (pk,)) for _ in range(50)], client.signature(task, (pk,), immutable=True)).delay()
    return 51


Send = Callable[[Celery, str, int], int]


def backlog(trial: Trial, *, task: str, share: float = 1.0, send: Send = single) -> Figures:
    """Drain a backlog of ``task``. ``share`` scales the contender's number of tasks, for slow ones."""
    count, database = int(trial.contender.tasks * share), trial.brokers.postgres
    with (
        trial.stand("redis", results=True) as stand,
        closing(
            Celery(broker=stand.broker, backend=None if send is single else stand.environ["BENCH_RESULTS"])
        ) as client,
        slow_server() as url,
    ):
        database.execute(
            "DROP TABLE IF EXISTS shop_webhook; SET ROLE shop;"
            "CREATE TABLE shop_webhook (id bigserial PRIMARY KEY, url varchar(200), status integer);"
            f"INSERT INTO shop_webhook (url) SELECT '{url}' FROM generate_series(1, {ROWS}); ANALYZE shop_webhook"
        )
        if send is not single:
            client.backend.result_consumer.consume_from = lambda task_id: None  # nothing here waits for a result
        sent = 0
        while sent < count:
            sent += send(client, task, 1 + sent % ROWS)
        stand.environ["BENCH_DATABASE_PORT"] = str(database.port)
        tally = stand.tally
        with stand.worker() as worker:
            worker.expect("a task to end", lambda: tally.ended > 0)
            before = Sample.take(worker, tally)
            worker.expect("the backlog to end", lambda: tally.ended >= count * MEASURED_SHARE, TIMEOUT)
            return {**before.until(Sample.take(worker, tally)), PSS: worker.pss_bytes() / MEGABYTE}
