"""How long a task waits until it starts, and what a worker does that has nothing to do."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import cache
from statistics import quantiles

from benchmarks.brokers import Brokers
from benchmarks.contenders import Contender, find
from benchmarks.filling import open_feed
from benchmarks.rates import TASKS, empty_tasks
from benchmarks.session import cpu_seconds
from benchmarks.trial import Figures, Trial

STAMPS = 300
STAMP_INTERVAL = 0.01
FEED_INTERVAL = 0.005
FEED_SECONDS = 3.0
SETTLE_SECONDS = 3.0  # after the start, until a worker is as idle as it gets
IDLE_SECONDS = 20.0
# All publishes that RabbitMQ has seen, since its start.
RECEIVED = (
    "lists:sum([maps:get(messages_received_total, C, 0) || C <- maps:values(rabbit_global_counters:overview())])."
)

P50, P99 = "p50 ms", "p99 ms"
SECONDS, CPU_SECONDS = "seconds", "CPU seconds"
IDLE_CPU, MESSAGES = "CPU % of a core", "messages in 10 s"


def start(trial: Trial, *, broker: str = "rabbitmq") -> Figures:
    """Seconds from the command to the end of a task that was waiting, and the CPU time that they took."""
    with trial.stand(broker) as stand:
        stand.send("noop", count=1)
        with stand.worker() as worker:
            worker.expect("the task to end", lambda: stand.tally.ended == 1)
            return {SECONDS: time.monotonic() - worker.started_at, CPU_SECONDS: cpu_seconds(worker.pids())}


def latency(trial: Trial, *, broker: str = "rabbitmq") -> Figures:
    """Milliseconds from the call that sends a task to its start, on a worker that does nothing else."""
    with trial.stand(broker) as stand:
        stand.send("noop", count=1)
        with stand.worker() as worker:
            worker.expect("the worker to be ready", lambda: stand.tally.ended == 1)
            stand.send_with_client("stamp", STAMP_INTERVAL, count=STAMPS)
            worker.expect("all to start", lambda: stand.tally.ended == 1 + STAMPS)
    return percentiles(stand.tally.noted)


@cache
def _half_rate(contender: Contender, brokers: Brokers) -> float:
    return empty_tasks(Trial(contender, brokers))[TASKS] / 2


def latency_at_half_load(trial: Trial, *, of: str = "") -> Figures:
    """The same while tasks come in steadily, half as many as the worker can do, or the contender ``of``.

    Their messages are not durable: RabbitMQ can hardly take so many durable ones while it delivers, and they would wait
    there, not in the worker.
    """
    rate = _half_rate(find(of) if of else trial.contender, trial.brokers)
    with trial.stand("rabbitmq") as stand, open_feed(stand.broker) as feed:
        template = feed.template("stamp", [_stamp(0.0).decode()], durable=False)
        stand.send("noop", count=1)
        with stand.worker() as worker:
            worker.expect("the worker to be ready", lambda: stand.tally.ended == 1)
            sent, began = 0, time.monotonic()
            while (now := time.monotonic()) < began + FEED_SECONDS:
                due = int((now - began) * rate)
                feed.send([copy.replace(_stamp(0.0), _stamp(now)) for copy in template.copies(range(sent, due))])
                sent = due
                time.sleep(FEED_INTERVAL)
            worker.expect("all to start", lambda: stand.tally.ended == 1 + sent)
    return {**percentiles(stand.tally.noted), TASKS: sent / FEED_SECONDS}


def idle(trial: Trial) -> Figures:
    """CPU time of a worker without tasks, and what it sends to RabbitMQ."""
    rabbitmq = trial.brokers.rabbitmq
    with trial.stand("rabbitmq") as stand:
        stand.send("noop", count=1)
        with stand.worker() as worker:
            worker.expect("the worker to be ready", lambda: stand.tally.ended == 1)
            time.sleep(SETTLE_SECONDS)
            pids = worker.pids()
            began, cpu, received = time.monotonic(), cpu_seconds(pids), int(rabbitmq.evaluate(RECEIVED))
            time.sleep(IDLE_SECONDS)
            cpu, seconds = cpu_seconds(pids) - cpu, time.monotonic() - began
            messages = int(rabbitmq.evaluate(RECEIVED)) - received
    return {IDLE_CPU: cpu / seconds * 100, MESSAGES: messages / seconds * 10}


def _stamp(moment: float) -> bytes:
    """A time as an argument that may be written into a finished message, for all are of one length."""
    return f"{moment:.10e}".encode()


def percentiles(seconds: Sequence[float]) -> Figures:
    """The median and the 99th percentile, in milliseconds."""
    cuts = quantiles(seconds, n=100)
    return {P50: cuts[49] * 1_000, P99: cuts[98] * 1_000}
