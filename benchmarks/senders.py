"""What sending to Redis costs a client, by the CPU time of its whole process. Nobody runs the tasks."""

from __future__ import annotations

import resource

from benchmarks.stand import Stand
from benchmarks.trial import Figures, Trial

CALLS = 10_000
CALLS_IN_BULK = 200_000
CALL_CPU = "CPU µs a call"
FIRST_CPU = "CPU seconds to start and send one"


def calls(trial: Trial, *, count: int = CALLS) -> Figures:
    """Measure a program that sends one task, and by how much one that sends many takes longer."""
    with trial.stand("redis") as stand:
        first = _cpu_seconds(stand, 1)
        many = _cpu_seconds(stand, 1 + count)
    return {CALL_CPU: 1e6 * (many - first) / count, FIRST_CPU: first}


def _cpu_seconds(stand: Stand, count: int) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    stand.send_with_client("noop", count=count)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (after.ru_utime - before.ru_utime) + (after.ru_stime - before.ru_stime)
