"""The ArdiQ app. Results are not kept, where ArdiQ would for five minutes."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable
from typing import Any

from ardiq import Ardiq

from benchmarks.work_async import BROKER, noop, sleep

app = Ardiq(redis_url=BROKER, concurrency=int(os.environ["BENCH_SLOTS"]), result_ttl_ms=0)
tasks = {function.__name__: app.task(name=function.__name__)(function) for function in (noop, sleep)}


def send(task: str, calls: Iterable[tuple[Any, ...]]) -> None:
    asyncio.run(app.enqueue_many(tasks[task].prepare(*arguments) for arguments in calls))
