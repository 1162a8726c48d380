"""A backlog of the Django project in apps/shop, with a private PostgreSQL and a slow web server."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing

from celery import Celery, chain, chord

from benchmarks.environments import OWN
from benchmarks.filling import open_feed
from benchmarks.memory import MEGABYTE
from benchmarks.mixed import PSS
from benchmarks.rates import Sample
from benchmarks.servers import private_authority, slow_server
from benchmarks.stand import Stand
from benchmarks.trial import Figures, Trial
from tests.support.servers.postgres import Postgres

ROWS = 1_000
SMALL_BACKLOG = 100
MEASURED_SHARE = 0.97  # of the backlog; Celery's gevent pool leaves its last few messages for a long time
TIMEOUT = 120.0


def chain_of_three(client: Celery, task: str, pk: int) -> int:
    """Like the next, return the number of tasks that will run."""
    chain(client.signature(task, (pk,)), client.signature(task), client.signature(task)).delay()
    return 3


def chord_of_fifty(client: Celery, task: str, pk: int) -> int:
    chord([client.signature(task, (pk,)) for _ in range(50)], client.signature(task, (pk,), immutable=True)).delay()
    return 51


Send = Callable[[Celery, str, int], int]


def backlog(
    trial: Trial, *, task: str, counts: tuple[int, int], send: Send | None = None, tls: bool = False
) -> Figures:
    """Drain a backlog of ``task``. ``counts`` are its sizes for greenworker and Celery: five to ten seconds of work.

    Webhooks are timed from the start of the first. By its end, a pool may have done most of the work of many others.
    """
    count, database = counts[0 if trial.contender.environment.startswith(OWN) else 1], trial.brokers.postgres
    with trial.stand("redis", results=True) as stand:
        stand.environ["BENCH_DATABASE_PORT"] = str(database.port)
        context = None
        if tls:
            context, bundle = private_authority(stand.folder)
            stand.environ.update(SSL_CERT_FILE=str(bundle), REQUESTS_CA_BUNDLE=str(bundle))
            # A machine's own configuration may prefer P-384, whose handshakes take five times as long as the default's.
            stand.environ.setdefault("OPENSSL_CONF", os.devnull)
        send_copies(stand, task, count) if send is None else _send_workflows(stand, task, count, send)
        with slow_server(tls=context) as url:
            create_webhooks(database, url)
            tally = stand.tally
            with stand.worker() as worker:
                worker.expect("a task to run", lambda: tally.begun + tally.ended > 0)
                before = Sample.take(worker, tally)
                worker.expect("the backlog to end", lambda: tally.ended >= count * MEASURED_SHARE, TIMEOUT)
                return {**before.until(Sample.take(worker, tally)), PSS: worker.pss_bytes() / MEGABYTE}


def create_webhooks(database: Postgres, url: str) -> None:
    """Recreate the project's table, with ROWS webhooks to ``url``."""
    database.execute(
        "DROP TABLE IF EXISTS shop_webhook; SET ROLE shop;"
        "CREATE TABLE shop_webhook (id bigserial PRIMARY KEY, url varchar(200), status integer);"
        f"INSERT INTO shop_webhook (url) SELECT '{url}' FROM generate_series(1, {ROWS}); ANALYZE shop_webhook"
    )


def with_kept_connections(trial: Trial, *, task: str, baseline: str, counts: tuple[int, int]) -> Figures:
    """Drain a backlog of a task that runs raw SQL, or of ``baseline``, which does the same with only the ORM.

    ``counts`` are its sizes for workers that share their connections in that task, and for those that do not.
    """
    contender = trial.contender
    count = counts[0 if contender.is_baseline or "always" in contender.command else 1]
    return backlog(trial, task=baseline if contender.is_baseline else task, counts=(count, count))


def small_worker(trial: Trial) -> Figures:
    """The memory of all processes of a worker that has run a few short tasks."""
    return {PSS: backlog(trial, task="update", counts=(SMALL_BACKLOG, SMALL_BACKLOG))[PSS]}


def send_copies(stand: Stand, task: str, count: int) -> None:
    with open_feed(stand.broker) as feed:
        templates = [feed.template(task, (1 + number,)) for number in range(min(count, ROWS))]
        feed.send([templates[number % ROWS].copies([number])[0] for number in range(count)])


def _send_workflows(stand: Stand, task: str, count: int, send: Send) -> None:
    with closing(Celery(broker=stand.broker, backend=stand.environ["BENCH_RESULTS"])) as client:
        client.backend.result_consumer.consume_from = lambda task_id: None  # nothing here waits for a result
        sent = 0
        while sent < count:
            sent += send(client, task, 1 + sent % ROWS)
