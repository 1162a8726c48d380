"""The PgQueuer app, on asyncpg. Its tables are durable, as by default, and it logs each job."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Any

import asyncpg
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver
from pgqueuer.queries import Queries

from benchmarks import work_async
from benchmarks.work_async import BROKER


@asynccontextmanager
async def create() -> AsyncIterator[PgQueuer]:
    queuer = PgQueuer(AsyncpgDriver(await asyncpg.connect(BROKER)))

    @queuer.entrypoint("noop")
    async def noop(job: Any) -> None:
        await work_async.noop()

    yield queuer


def send(task: str, calls: Iterable[tuple[Any, ...]]) -> None:
    asyncio.run(_send(task, len(list(calls))))


async def _send(task: str, count: int) -> None:
    queries = Queries(AsyncpgDriver(await asyncpg.connect(BROKER)))
    await queries.install()
    await queries.enqueue([task] * count, [None] * count, [0] * count)
