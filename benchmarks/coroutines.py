"""What an ``async def`` task costs, beside a plain one and in the newest queues for asyncio."""

from __future__ import annotations

from benchmarks.rates import CPU, Sample, worked_off
from benchmarks.trial import Figures, Trial
from greenworker.base.units import MIB

AT_ONCE = 5_000
SLEEPERS = 4 * AT_ONCE
ENOUGH = SLEEPERS - 100  # on a busy machine, ArdiQ drops a few, and takes them again after a minute
SLEEP_SECONDS = 1.0

EMPTY_CPU, SLEEPER_CPU = "CPU µs, empty", "CPU µs, sleeping"
AT_FIRST_TASK, PEAK = "MiB at the first task", "peak MiB"
UNITS = (EMPTY_CPU, SLEEPER_CPU, PEAK, AT_FIRST_TASK)


def costs(trial: Trial, *, broker: str) -> Figures:
    """Return the CPU time of an empty task, and the figures of tasks that sleep for a second, 5,000 at once."""
    with trial.stand(broker) as stand:
        empty = worked_off(stand, "noop", count=trial.contender.tasks)
    return {EMPTY_CPU: empty[CPU], **_sleepers(trial, broker)}


def _sleepers(trial: Trial, broker: str) -> Figures:
    """The worker starts on a backlog, so its memory at the first task includes the messages that it has taken."""
    with trial.stand(broker, slots=AT_ONCE) as stand:
        stand.send("sleep", SLEEP_SECONDS, count=SLEEPERS)
        stand.settle()
        tally = stand.tally
        with stand.worker() as worker:
            worker.expect("a task to begin", lambda: tally.begun > 0)
            at_first_task = worker.rss_bytes()
            before = Sample.take(worker, tally)
            worker.expect("the tasks to end", lambda: tally.ended >= ENOUGH)
            cpu = before.until(Sample.take(worker, tally))[CPU]
            return {SLEEPER_CPU: cpu, PEAK: worker.peak_bytes() / MIB, AT_FIRST_TASK: at_first_task / MIB}
