"""The Repid app, on uvloop. It speaks AMQP 1.0, which needs RabbitMQ 4, and declares no queue."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable
from itertools import batched
from typing import Any

import uvloop
from repid import AmqpServer, Repid, Router

from benchmarks.work_async import BROKER, noop, sleep

QUEUE = "default"

router = Router()
for function in (noop, sleep):
    router.actor(function, channel=QUEUE)
app = Repid()
app.servers.register_server("default", AmqpServer(BROKER), is_default=True)
app.include_router(router)


async def work() -> None:
    async with app.servers.default.connection():
        await app.run_worker(tasks_limit=int(os.environ["BENCH_SLOTS"]))


def send(task: str, calls: Iterable[tuple[Any, ...]]) -> None:
    import kombu  # not at the top, where it would count as the worker's memory

    default_host = BROKER.rpartition("/")[0]  # Repid ignores the URL's virtual host
    with kombu.Connection(default_host) as connection:
        queue = kombu.Queue(QUEUE, channel=connection)
        queue.delete()
        queue.queue_declare()
    uvloop.run(_send(task, calls))


async def _send(task: str, calls: Iterable[tuple[Any, ...]]) -> None:
    async with app.servers.default.connection():
        for batch in batched(calls, 100):
            await asyncio.gather(*(_send_one(task, arguments) for arguments in batch))


async def _send_one(task: str, arguments: tuple[Any, ...]) -> None:
    payload = dict(zip(["seconds"], arguments, strict=False))
    await app.send_message_json(channel=QUEUE, payload=payload, headers={"topic": task})


if __name__ == "__main__":
    uvloop.run(work())
