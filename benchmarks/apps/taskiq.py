"""The Taskiq app, its prefetch raised from 10 to what its slots can use."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from taskiq import AsyncBroker
from taskiq_aio_pika import AioPikaBroker
from taskiq_redis import ListQueueBroker

from benchmarks.work_async import BROKER, noop, sleep, stamp
from benchmarks.work_streams import stream_async

broker: AsyncBroker = (
    AioPikaBroker(BROKER, qos=int(os.environ["BENCH_SLOTS"])) if BROKER.startswith("amqp") else ListQueueBroker(BROKER)
)
FUNCTIONS = (noop, sleep, stamp, stream_async)
tasks = {function.__name__: broker.task(task_name=function.__name__)(function) for function in FUNCTIONS}


def send(task: str, calls: Iterable[tuple[Any, ...]]) -> None:
    asyncio.run(_send(task, calls))


async def _send(task: str, calls: Iterable[tuple[Any, ...]]) -> None:
    await broker.startup()
    for batch in batched(calls, 500):  # sent together, for RabbitMQ confirms each only when it is on disk
        await asyncio.gather(*(tasks[task].kiq(*arguments) for arguments in batch))
    await broker.shutdown()


def batched(calls: Iterable[tuple[Any, ...]], size: int) -> Iterator[list[tuple[Any, ...]]]:
    rest = iter(calls)
    while batch := list(islice(rest, size)):
        yield batch
