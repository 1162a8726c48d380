"""Finds memory that keeps growing, and the task whose runs best explain it."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from greenworker.base.units import MIB, MINUTE
from greenworker.diagnosis.model import MAX_NAMES, WARNING, Deployment, Finding, span

MIN_PERIOD = 5 * MINUTE
PARTS = 5  # of a period; the lowest use must rise from each to the next
MIN_GROWTH_BYTES, MIN_GROWTH = 50 * MIB, 1.2
CLOSE_FIT = 0.98  # of the best; tasks that run in a fixed proportion cannot be told apart


class MemorySample(NamedTuple):
    """A process's memory at the monotonic ``time``, the tasks that it holds, and the runs so far by name."""

    time: float
    size: int
    held: int
    runs: Mapping[str, int]


def find_leak(samples: Sequence[MemorySample]) -> dict[str, Any] | None:
    """Describe the growth over all ``samples``, unless it is small, levels off, or comes from holding more tasks."""
    count = len(samples)
    if count < 2 * PARTS or samples[-1].time - samples[0].time < MIN_PERIOD:
        return None
    parts = [samples[count * part // PARTS : count * (part + 1) // PARTS] for part in range(PARTS)]
    floors = [min(each.size for each in part) for part in parts]
    growth, held = floors[-1] - floors[0], [max(each.held for each in part) for part in parts]
    if (
        growth < MIN_GROWTH_BYTES
        or floors[-1] < MIN_GROWTH * floors[0]
        or any(later - earlier < growth / (2 * PARTS) for earlier, later in pairwise(floors))
        or held[-1] > MIN_GROWTH * max(held[:2]) + 10
    ):
        return None
    steps = [later.size - earlier.size for earlier, later in pairwise(samples)]
    fits = {}
    for name in samples[-1].runs:
        runs = [later.runs.get(name, 0) - earlier.runs.get(name, 0) for earlier, later in pairwise(samples)]
        if sum(map(bool, runs)) >= PARTS:  # otherwise one long task may simply need the memory
            fits[name] = sum(step * each for step, each in zip(steps, runs, strict=True)) / math.hypot(*runs)
    best = sorted(fits, key=fits.__getitem__, reverse=True)[:MAX_NAMES]
    if not best or fits[best[0]] <= 0:
        return None
    return {
        "bytes": samples[-1].size,
        "growth": samples[-1].size - samples[0].size,
        "seconds": samples[-1].time - samples[0].time,
        "tasks": [name for name in best if fits[name] >= CLOSE_FIT * fits[best[0]]],
    }


def check_memory(found: Deployment) -> Iterator[Finding]:
    """Report the leaks that the nodes have found in their own samples."""
    for name, node in found.vitals.items():
        for where, leak in node["leaks"].items():
            process, fix = {
                "worker": (name, "set [worker] processes and max_memory"),
                "children": (f"a child of {name}", "set [worker] max_memory_per_child"),
            }[where]
            text = (
                f"The memory of {process} keeps growing: by {leak['growth'] / MIB:,.0f} MiB in {span(leak['seconds'])}"
                f", to {leak['bytes'] / MIB:,.0f} MiB. The likeliest task is {' or '.join(leak['tasks'])}"
            )
            yield Finding(
                WARNING, "memory", text, f"look for what it keeps between runs; until then, {fix}", "memory", process
            )
