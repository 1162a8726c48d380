"""Finds memory that keeps growing, and the task whose runs best explain it."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from greenworker.base.units import MIB, MINUTE
from greenworker.diagnosis.model import MAX_NAMES, WARNING, Deployment, Finding, span
from greenworker.diagnosis.vitals import Leak

MIN_PERIOD = 5 * MINUTE
PARTS = 5  # of a period; the lowest use must rise from each to the next
MIN_GROWTH_BYTES = 50 * MIB
MIN_GROWTH = 1.2
CLOSE_FIT = 0.98  # of the best; tasks that run in a fixed proportion cannot be told apart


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
    count = len(samples)
    parts = [samples[count * part // PARTS : count * (part + 1) // PARTS] for part in range(PARTS)]
    floors = [min(each.size for each in part) for part in parts]
    held = [max(each.held for each in part) for part in parts]
    growth = floors[-1] - floors[0]
    is_notable = growth >= MIN_GROWTH_BYTES and floors[-1] >= MIN_GROWTH * floors[0]
    is_steady = all(later - earlier >= growth / (2 * PARTS) for earlier, later in pairwise(floors))
    holds_more_tasks = held[-1] > MIN_GROWTH * max(held[:2]) + 10
    return is_notable and is_steady and not holds_more_tasks


def _likeliest_tasks(samples: Sequence[MemorySample]) -> list[str]:
    """Return the names whose runs in each interval are most nearly proportional to the growth in that interval."""
    steps = [later.size - earlier.size for earlier, later in pairwise(samples)]
    fits = {}
    for name in samples[-1].runs:
        runs = [later.runs.get(name, 0) - earlier.runs.get(name, 0) for earlier, later in pairwise(samples)]
        if sum(map(bool, runs)) >= PARTS:  # otherwise one long task may simply need the memory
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
