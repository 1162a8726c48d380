"""The short version that CI runs: greenworker beside the least that a kombu user can write, which runs no tasks at all.

What is compared is CPU time: whatever else the machine does takes tasks a second from one contender or the other, but
hardly changes what a task costs. Three tries, of which the best counts, for caches are shared all the same.
"""

from __future__ import annotations

from rich.console import Console

from benchmarks import rates
from benchmarks.brokers import Brokers
from benchmarks.cells import OURS
from benchmarks.contenders import CONTENDERS
from benchmarks.rates import CPU
from benchmarks.trial import Trial

OTHER = "bare kombu consumer"
LEAST = 1.3  # times the CPU time of greenworker's tasks; seven tenths of what a quiet machine shows
TRIES = 3
TASKS = 12_000


def check(brokers: Brokers, console: Console) -> bool:
    """Whether greenworker is as fast as it has to be."""
    for number in range(1, TRIES + 1):
        ours, other = (rates.empty_tasks(Trial(CONTENDERS[name], brokers), count=TASKS)[CPU] for name in (OURS, OTHER))
        found = f"try {number}: a task takes {ours:.0f} µs of CPU time, a message of a {OTHER} {other:.0f}"
        console.print(f"{found}: {other / ours:.2f} times as much, at least {LEAST} are expected", highlight=False)
        if other / ours >= LEAST:
            return True
    console.print("greenworker has become slower. Find out where with: scripts/bench amqp-noop --against bare,floor")
    return False
