"""A backlog of the tasks in apps/errands, which too much concurrency makes lose work or memory."""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

from celery import Celery

from benchmarks.overload import SUCCEEDED
from benchmarks.servers import HOST
from benchmarks.services import Service
from benchmarks.trial import Figures, Trial

LOST = "tasks that did not do their job"
ENDED = "tasks ended"
PEAK = "MB at the peak"
BUDGET_MB = 700
SAMPLE_INTERVAL = 0.5  # seconds; measuring memory takes CPU time from the worker


def backlog(
    trial: Trial,
    *,
    service: Service,
    count: int,
    tasks: Sequence[str] = ("notify0",),
    hosts: tuple[int, int] = (1, 0),
    workers: int = 1,
    time_limit: float = 15.0,
) -> Figures:
    """Work on ``count`` tasks for up to ``time_limit`` from the start of the first. ``hosts`` are those up and down."""
    with trial.stand("redis", results=True) as stand, ExitStack() as stack:
        with closing(Celery(broker=stand.broker)) as client:
            for number in range(count):
                client.send_task(tasks[number % len(tasks)])
        stand.environ["BENCH_SERVER"] = " ".join(_start_hosts(stack, service, *hosts))
        stand.environ["BENCH_DATABASE_PORT"] = ""  # these tasks use none
        if stand.contender.environment == "greenworker":  # an older commit has no such setting
            stand.environ["GREENWORKER_WORKER_MEMORY_BUDGET"] = f"{BUDGET_MB}MB"
        sessions = [
            stack.enter_context(stand.worker("-I", "benchmarks.apps.errands", "-n", f"worker{number}@%h"))
            for number in range(workers)
        ]
        tally = stand.tally
        sessions[0].expect("a task to begin", lambda: tally.begun > 0)
        began = time.monotonic()
        peak = 0
        while tally.ended < count and time.monotonic() < began + time_limit:
            with suppress(OSError, IndexError):  # a task's subprocess has just exited
                peak = max(peak, sum(each.pss_bytes() for each in sessions))
            sessions[0].wait(lambda: tally.ended >= count, SAMPLE_INTERVAL)
        seconds = time.monotonic() - began
        runs = tally.noted
        lost = sum(run < 0 for run in runs)
        return {SUCCEEDED: (len(runs) - lost) / seconds, LOST: lost, ENDED: len(runs), PEAK: peak / 1e6}


def _start_hosts(stack: ExitStack, service: Service, up: int, down: int) -> list[str]:
    hosts = [stack.enter_context(replace(service).running()) for _ in range(up)]
    for number in range(down):
        closed = stack.enter_context(socket.socket())
        closed.bind((HOST, 0))  # without listening, so that it refuses connections
        hosts.insert(number * up // down, f"{HOST}:{closed.getsockname()[1]}")
    return hosts
