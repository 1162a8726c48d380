"""The arq app. Results are not kept, where arq would for an hour."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable
from typing import Any

from arq import create_pool
from arq.connections import RedisSettings

from benchmarks import work_async, work_streams
from benchmarks.work_async import BROKER

REDIS = RedisSettings.from_dsn(BROKER)


async def noop(context: dict[str, Any]) -> None:
    await work_async.noop()


async def sleep(context: dict[str, Any], seconds: float) -> None:
    await work_async.sleep(seconds)


async def stamp(context: dict[str, Any], sent_at: float) -> None:
    await work_async.stamp(sent_at)


async def stream_async(context: dict[str, Any], url: str) -> None:
    await work_streams.stream_async(url)


class WorkerSettings:
    functions = (noop, sleep, stamp, stream_async)
    redis_settings = REDIS
    max_jobs = int(os.environ["BENCH_SLOTS"])
    keep_result = 0


def send(task: str, calls: Iterable[tuple[Any, ...]]) -> None:
    asyncio.run(_send(task, calls))


async def _send(task: str, calls: Iterable[tuple[Any, ...]]) -> None:
    pool = await create_pool(REDIS)
    for arguments in calls:
        await pool.enqueue_job(task, *arguments)
    await pool.aclose()
