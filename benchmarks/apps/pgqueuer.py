"""The PgQueuer app, on asyncpg and uvloop. Its tables are durable, as by default, and it logs each job."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable
from typing import Any

import asyncpg
import uvloop
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver
from pgqueuer.queries import Queries

from benchmarks import work_async
from benchmarks.work_async import BROKER


async def work() -> None:
    queuer = PgQueuer(AsyncpgDriver(await asyncpg.connect(BROKER)))

    @queuer.entrypoint("noop")
    async def noop(job: Any) -> None:
        await work_async.noop()

    await queuer.run(batch_size=200, max_concurrent_tasks=int(os.environ["BENCH_SLOTS"]))


def send(task: str, calls: Iterable[tuple[Any, ...]]) -> None:
    asyncio.run(_send(task, len(list(calls))))


async def _send(task: str, count: int) -> None:
    queries = Queries(AsyncpgDriver(await asyncpg.connect(BROKER)))
    await queries.install()
    await queries.enqueue([task] * count, [None] * count, [0] * count)


if __name__ == "__main__":
    uvloop.run(work())
