"""What ordered keys, weighted rates and the cancelling of a job cost, at a usual size and at ten times that."""

from __future__ import annotations

import time

from benchmarks.session import cpu_seconds
from benchmarks.trial import Figures, Trial
from greenworker import App

SLOTS = 100
TIMEOUT = 600.0

RATE, CPU = "tasks a second", "CPU µs a task"
DELAY, CPU_FOR_PART = "seconds until the next job ends", "CPU µs a cancelled part"


def backlog(trial: Trial, broker: str, task: str, customers: int, each: int) -> Figures:
    """Work off empty tasks, of which ``customers`` have ``each``."""
    count = customers * each
    with trial.stand(broker, slots=SLOTS) as stand:
        stand.send_with_client(task, customers, each, count=1)
        stand.settle()
        with stand.worker() as worker:
            worker.expect("the first task to end", lambda: stand.tally.ended > 0)
            began = time.monotonic()
            cpu_before = cpu_seconds(worker.pids())
            left = count - stand.tally.ended
            worker.expect("all tasks to end", lambda: stand.tally.ended >= count, TIMEOUT)
            seconds = time.monotonic() - began
            return {RATE: left / seconds, CPU: 1e6 * (cpu_seconds(worker.pids()) - cpu_before) / left}


def cancelling(trial: Trial, broker: str, parts: int) -> Figures:
    """Cancel a job whose parts wait for a provider's quotas, with a job of one part behind it."""
    with trial.stand(broker, slots=SLOTS, results=True) as stand:
        stand.send_with_client("job", "large", parts, count=1)
        stand.send_with_client("job", "small", 1, count=1)
        client = App("client", broker=stand.broker, results=stand.environ["BENCH_RESULTS"])
        with client, stand.worker() as worker:
            worker.expect("the backlog to be parked", lambda: stand.tally.ended > 80, TIMEOUT)
            began = time.monotonic()
            cpu_before = cpu_seconds(worker.pids())
            client.AsyncResult("large").revoke(terminate=True)
            worker.expect("the small job to end", lambda: bool(stand.tally.noted), TIMEOUT)
            seconds = time.monotonic() - began
            return {DELAY: seconds, CPU_FOR_PART: 1e6 * (cpu_seconds(worker.pids()) - cpu_before) / parts}
