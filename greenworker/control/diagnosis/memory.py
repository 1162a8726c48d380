"""Finds memory that keeps growing, and the task whose runs best explain it."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from greenworker.base.units import MIB, MINUTE
from greenworker.control.diagnosis.model import MAX_NAMES, WARNING, Deployment, Finding, span
from greenworker.control.diagnosis.vitals import Leak

MIN_PERIOD = 5 * MINUTE
PARTS = 5  # the samples are split into this many parts; the lowest memory use must rise from each part to the next
MIN_GROWTH_BYTES = 50 * MIB
MIN_GROWTH = 1.2  # times
FEW_TASKS = 10
# A task is also named if its runs explain the growth at least this well, relative to the likeliest task. Tasks that
# always run in the same proportion explain it equally well, and cannot be told apart.
CLOSE_FIT = 0.98


class MemorySample(NamedTuple):
    """A process's memory at the monotonic ``time``, the tasks that it holds, and the runs so far by name."""

    time: float
    size: int
    held: int
    runs: Mapping[str, int]


def find_leak(samples: Sequence[MemorySample]) -> Leak | None:
    """Describe the growth over all ``samples``, unless it is small, levels off, or comes from holding more tasks."""
    if len(samples) < 2 * PARTS:
        return None
    first, last = samples[0], samples[-1]
    if last.time - first.time < MIN_PERIOD or not _keeps_growing(samples):
        return None
    tasks = _likeliest_tasks(samples)
    return Leak(last.size, last.size - first.size, last.time - first.time, tasks) if tasks else None


def _keeps_growing(samples: Sequence[MemorySample]) -> bool:
    """Compare the lowest memory use (the *floor*) in successive parts of the samples, so that peaks do not count."""
    count = len(samples)
    parts = [samples[count * part // PARTS : count * (part + 1) // PARTS] for part in range(PARTS)]
    floors = [min(each.size for each in part) for part in parts]
    held = [max(each.held for each in part) for part in parts]
    growth = floors[-1] - floors[0]
    is_notable = growth >= MIN_GROWTH_BYTES and floors[-1] >= MIN_GROWTH * floors[0]
    is_steady = all(later - earlier >= growth / (2 * PARTS) for earlier, later in pairwise(floors))
    held_at_first = max(held[:2])
    holds_more_tasks = held[-1] > MIN_GROWTH * held_at_first + FEW_TASKS  # They would explain the growth.
    return is_notable and is_steady and not holds_more_tasks


def _likeliest_tasks(samples: Sequence[MemorySample]) -> list[str]:
    """Return the names whose runs in each interval are most nearly proportional to the growth in that interval."""
    steps = [later.size - earlier.size for earlier, later in pairwise(samples)]
    fits = {}
    for name in samples[-1].runs:
        runs = [later.runs.get(name, 0) - earlier.runs.get(name, 0) for earlier, later in pairwise(samples)]
        intervals_with_runs = sum(count > 0 for count in runs)
        if intervals_with_runs >= PARTS:  # With fewer, one long task may simply need the memory.
            # This is the cosine similarity of the two series, times a factor that is the same for all names.
            fits[name] = sum(step * each for step, each in zip(steps, runs, strict=True)) / math.hypot(*runs)
    best = sorted((name for name in fits if fits[name] > 0), key=lambda name: -fits[name])
    return [name for name in best[:MAX_NAMES] if fits[name] >= CLOSE_FIT * fits[best[0]]]


def check_memory(found: Deployment) -> Iterator[Finding]:
    """Report the leaks that the nodes have found in their own samples."""
    for name, node in found.vitals.items():
        if leak := node.leaks.get("worker"):
            yield _describe(leak, name, "set [worker] processes and max_memory")
        if leak := node.leaks.get("children"):
            yield _describe(leak, f"a child of {name}", "set [worker] max_memory_per_child")


def _describe(leak: Leak, process: str, stopgap: str) -> Finding:
    text = (
        f"The memory of {process} keeps growing: by {leak.growth / MIB:,.0f} MiB in {span(leak.seconds)}, to "
        f"{leak.bytes / MIB:,.0f} MiB. The likeliest task is {' or '.join(leak.tasks)}"
    )
    fix = f"look for what it keeps between runs; until then, {stopgap}"
    return Finding(WARNING, "memory", text, fix, "memory", process)
