"""What a task costs Redis, by the number of idle workers. Redis counts, so the machine's speed hardly matters."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

from benchmarks.filling import open_feed
from benchmarks.trial import Figures, Trial
from greenworker.broker.redis.keys import SESSIONS
from tests.support.servers.redis_server import client

TASKS, TASK_INTERVAL = 150, 0.1
SETTLE_SECONDS = 15.0  # after the last start, until the workers are as idle as they get
IDLE = "idle: commands/s a node"


def per_task(nodes: int) -> str:
    return f"commands a task at {nodes} nodes"


def commands(trial: Trial, *, sizes: Sequence[int]) -> Figures:
    """Count all commands, also those in scripts and those of idle workers, while ten tasks arrive each second."""
    figures: Figures = {}
    with trial.stand("redis", slots=100) as stand, open_feed(stand.broker) as feed, ExitStack() as running:
        redis, template, workers = client(stand.broker), feed.template("noop", []), 0
        for size in sizes:
            while workers < size:
                workers += 1
                worker = running.enter_context(stand.worker("-n", f"node{workers}@bench"))
                worker.expect("the worker to wait for tasks", lambda: _waiting(redis) >= workers)  # noqa: B023
            time.sleep(SETTLE_SECONDS)
            ended, before = stand.tally.ended, _count(redis)
            for number in range(ended, ended + TASKS):
                feed.send(template.copies([number]))
                time.sleep(TASK_INTERVAL)
            worker.expect("all tasks to end", lambda: stand.tally.ended == ended + TASKS)  # noqa: B023
            figures[per_task(size)] = (_count(redis) - before) / TASKS
        before = _count(redis)
        time.sleep(SETTLE_SECONDS)
        figures[IDLE] = (_count(redis) - before) / SETTLE_SECONDS / workers
    return figures


def _waiting(redis: Any) -> int:
    """Return the number of workers that consume: greenworker's have a session, and Celery's block in BRPOP."""
    return int(redis.zcard(SESSIONS) + redis.info("clients")["blocked_clients"])


def _count(redis: Any) -> int:
    return int(redis.info("stats")["total_commands_processed"])
