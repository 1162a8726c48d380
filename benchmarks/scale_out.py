"""A fleet of up to four workers and a backlog of exports. Each worker runs two exports at once."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from celery import Celery

from benchmarks.filling import QUEUE
from benchmarks.session import Session
from benchmarks.stand import Stand
from benchmarks.trial import Figures, Trial
from tests.support.servers.redis_server import client

WORKERS = 4
EXPORT_SECONDS = 1.0
BACKLOG = 200
JOIN_AFTER = 20  # exports that the first worker has finished when the others start
BURST = 40
BURST_SECONDS = 2.0  # of each export in a burst
POLL_INTERVAL = 3.0  # seconds between the autoscaler's readings
PER_WORKER = 20  # the autoscaler's target for the queue's length
TIMEOUT = 300.0

SCALED = "s until an autoscaler has started four workers"
DRAINED = "s until that backlog is done"
JOINED = "s for a backlog on RabbitMQ that three workers join"
SHARED = "s for a burst on four idle workers"
MAIL = "s that a mail waits behind 40 exports"
UNITS = (SCALED, DRAINED, JOINED, SHARED, MAIL)


class Fleet:
    """The workers of one stand, and a client."""

    def __init__(self, stand: Stand, sender: Celery, running: ExitStack) -> None:
        self.workers: list[Session] = []
        self.tally = stand.tally
        self.broker = stand.broker
        self._stand = stand
        self._sender = sender
        self._running = running
        self._sent = 0

    def add_worker(self) -> None:
        worker = self._stand.worker("-n", f"node{len(self.workers)}@bench")
        self.workers.append(self._running.enter_context(worker))

    def start_idle(self, count: int) -> None:
        """Start workers, and wait until each has run a mail."""
        for _ in range(count):
            own_queue = f"node{len(self.workers)}"
            worker = self._stand.worker("-n", f"{own_queue}@bench", "-Q", f"{QUEUE},{own_queue}")
            self.workers.append(self._running.enter_context(worker))
            self.send_mail(own_queue)
        self.finish()

    def send_exports(self, count: int, seconds: float = EXPORT_SECONDS) -> None:
        for _ in range(count):
            self._sender.send_task("export", [seconds])
        self._sent += count

    def send_mail(self, queue: str = QUEUE) -> None:
        self._sender.send_task("mail", [time.monotonic()], queue=queue)
        self._sent += 1

    def wait(self, timeout: float) -> bool:
        """Wait for all tasks to end, and return whether they have."""
        return self.workers[0].wait(lambda: self.tally.ended >= self._sent, timeout)

    def finish(self) -> None:
        self.workers[0].expect("all tasks to end", lambda: self.tally.ended >= self._sent, TIMEOUT)


def all_rows(trial: Trial) -> Figures:
    return {**autoscaled(trial), JOINED: joined(trial), SHARED: burst(trial), MAIL: mail_behind_exports(trial)}


def autoscaled(trial: Trial) -> Figures:
    """Like KEDA, read the length of Redis' list. Add at most one worker at each reading, where a mail is sent too."""
    with _fleet(trial, "redis") as fleet:
        fleet.start_idle(1)
        redis = client(fleet.broker)
        began = time.monotonic()
        fleet.send_exports(BACKLOG)
        scaled_at = math.inf
        while not fleet.wait(POLL_INTERVAL):
            if time.monotonic() > began + TIMEOUT:
                raise RuntimeError(f"expected all tasks to end within {TIMEOUT:g} s, got {fleet.tally.ended}")
            length = redis.llen(QUEUE)
            if len(fleet.workers) < min(WORKERS, math.ceil(length / PER_WORKER)):
                fleet.add_worker()
            if len(fleet.workers) == WORKERS:
                scaled_at = min(scaled_at, time.monotonic())
            if fleet.tally.begun < BACKLOG:
                fleet.send_mail()
        ended_at = time.monotonic()
    return {SCALED: min(scaled_at, ended_at) - began, DRAINED: ended_at - began}


def joined(trial: Trial) -> float:
    with _fleet(trial, "rabbitmq") as fleet:
        fleet.start_idle(1)
        began = time.monotonic()
        for _ in range(BACKLOG // 10):
            fleet.send_mail()
            fleet.send_exports(10)
        fleet.workers[0].expect("the first exports to start", lambda: fleet.tally.begun > JOIN_AFTER, TIMEOUT)
        while len(fleet.workers) < WORKERS:
            fleet.add_worker()
        fleet.finish()
        return time.monotonic() - began


def burst(trial: Trial) -> float:
    with _fleet(trial, "redis") as fleet:
        fleet.start_idle(WORKERS)
        began = time.monotonic()
        fleet.send_exports(BURST, BURST_SECONDS)
        fleet.finish()
        return time.monotonic() - began


def mail_behind_exports(trial: Trial) -> float:
    with _fleet(trial, "redis") as fleet:
        fleet.start_idle(1)
        before = fleet.tally.noted_in_each
        fleet.send_exports(BURST)
        fleet.send_mail()
        fleet.workers[0].expect("the mail to start", lambda: fleet.tally.noted_in_each != before, TIMEOUT)
        return fleet.tally.noted_since(before)[0]


@contextmanager
def _fleet(trial: Trial, broker: str) -> Iterator[Fleet]:
    with trial.stand(broker) as stand, closing(Celery(broker=stand.broker)) as sender, ExitStack() as running:
        yield Fleet(stand, sender, running)
