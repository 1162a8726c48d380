"""CPU time for a task in two workers that run at the same time on one processor, each with servers of its own.

Two runs in a row often differ by a quarter, because the machine's speed changes. In a pair, that hits both alike.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from statistics import median

from rich.console import Console

from benchmarks import django_tasks, streams
from benchmarks.brokers import Brokers
from benchmarks.cells import (
    CHILDREN_4,
    DJANGO,
    OURS,
    PREFORK,
    PREFORK_4,
    PROJECT,
    SAME_SLOTS,
    STREAMING,
    STREAMING_GEVENT,
    STREAMING_THREADS,
    WITHOUT_FLAGS,
)
from benchmarks.contenders import find
from benchmarks.processors import on_at_most
from benchmarks.rates import run_together
from benchmarks.servers import slow_server
from benchmarks.stand import Stand
from benchmarks.trial import Trial

SAME = "same"  # for --against: the same code twice, which shows the error of the method
RELEASE_2, RELEASE_6, RELEASE_7 = "f77a41fdce", "be3a995bd0", "4f91fae482"


@dataclass(frozen=True, slots=True)
class Pair:
    """``ours`` and ``other`` are contenders. Each gets a backlog of ``count`` calls of ``task``.

    Without a count, the task reads an endless stream, and the CPU time is that of a chunk.
    """

    title: str
    ours: str
    other: str
    task: str
    count: int = 0
    broker: str = "redis"
    has_database: bool = True


PAIRS = {
    "empty-redis": Pair(
        "An empty green task of a Celery project on Redis, against 0.6.0",
        PROJECT,
        f"{PROJECT}@{RELEASE_6}",
        "noop",
        80_000,
        has_database=False,
    ),
    "empty-rabbitmq": Pair(
        "The same on RabbitMQ", PROJECT, f"{PROJECT}@{RELEASE_6}", "noop", 80_000, "rabbitmq", has_database=False
    ),
    "empty-app": Pair(
        "An empty task of the own App on RabbitMQ, against 0.2.0",
        OURS,
        f"{OURS}@{RELEASE_2}",
        "noop",
        100_000,
        "rabbitmq",
        has_database=False,
    ),
    "child-noop": Pair(
        "An empty task in 4 child processes, against prefork",
        CHILDREN_4,
        PREFORK_4,
        "noop",
        20_000,
        "rabbitmq",
        has_database=False,
    ),
    "django-webhook": Pair("A green Django webhook, against 0.7.0", DJANGO, f"{DJANGO}@{RELEASE_7}", "deliver", 4_000),
    "django-receiver": Pair(
        "The same with a `connection_created` receiver and `-c 32`, against prefork",
        SAME_SLOTS,
        PREFORK(32),
        "deliver_with_receiver",
        3_000,
    ),
    "transactions": Pair(
        "20 short SQLAlchemy transactions on psycopg2 with `--thread-safe -c 2`, against prefork",
        "greenworker (SQLAlchemy, 2)",
        "celery (SQLAlchemy, 2)",
        "transactions",
        1_500,
    ),
    "default-webhook": Pair("A Django webhook without any flags, against prefork", *WITHOUT_FLAGS, "deliver", 150),
    # With 50 slots these tasks end in waves, which a pair would cut through. The cell workflows-50 measures that.
    "workflows-4": Pair(
        "A workflow of 100 SQLAlchemy queries in threads with `-P gevent -c 4`, against Celery",
        "greenworker (workflows, 4)",
        "celery (workflows, 4)",
        "workflow",
        150,
    ),
    "streams-requests": Pair(
        "A chunk with requests, against Celery's gevent pool", STREAMING, STREAMING_GEVENT, "stream_requests"
    ),
    "streams-run": Pair(
        "The same with `asyncio.run` and httpx, against its threads", STREAMING, STREAMING_THREADS, "stream_asyncio_run"
    ),
    "streams-async": Pair("The same with `async def` and httpx, against arq", STREAMING, "arq", "stream_async"),
    "streams-uvloop": Pair("The same against Taskiq on uvloop", STREAMING, "taskiq", "stream_async"),
}


def compare(name: str, against: str | None, rounds: int, servers: Sequence[Brokers], console: Console) -> None:
    """Print the CPU times of each round, and the median of their ratios. ``against`` is a commit or SAME."""
    pair = PAIRS[name]
    other = pair.other
    if against:
        other = pair.ours if against == SAME else f"{pair.ours}@{against}"
    console.out(f"{name}: {pair.ours} against {other}", highlight=False)
    ratios = []
    unit = "task" if pair.count else "chunk"
    for number in range(rounds):
        if number % 2:  # so that neither always starts first
            theirs, ours = _measure(pair, (other, pair.ours), servers)
        else:
            ours, theirs = _measure(pair, (pair.ours, other), servers)
        ratios.append(ours / theirs)
        console.out(f"  {ours:,.1f} µs against {theirs:,.1f} µs a {unit}: {ours / theirs:.3f}", highlight=False)
    console.out(f"  median {median(ratios):.3f} [{min(ratios):.3f}, {max(ratios):.3f}]", highlight=False)


def _measure(pair: Pair, contenders: Sequence[str], servers: Sequence[Brokers]) -> list[float]:
    if not pair.count:
        trials = [Trial(find(who), brokers) for who, brokers in zip(contenders, servers, strict=True)]
        return [figures[streams.CHUNK_CPU] for figures in streams.read_together(trials, pair.task)]
    with ExitStack() as stack:
        stands = [stack.enter_context(_filled(pair, *each)) for each in zip(contenders, servers, strict=True)]
        return run_together(stands, pair.count)


@contextmanager
def _filled(pair: Pair, who: str, brokers: Brokers) -> Iterator[Stand]:
    with Trial(find(who), brokers).stand(pair.broker, results=pair.has_database) as stand, slow_server() as url:
        stand.processors = on_at_most(1)
        if pair.has_database:
            django_tasks.create_webhooks(brokers.postgres, url)
            stand.environ["BENCH_DATABASE_PORT"] = str(brokers.postgres.port)
            django_tasks.send_copies(stand, pair.task, pair.count)
        else:
            stand.send(pair.task, count=pair.count)
        yield stand
