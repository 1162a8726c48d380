"""This process's memory use, and how much more its cgroup, its ulimits and the machine allow."""

from __future__ import annotations

import os
import resource
from pathlib import Path

from greenworker.base.cgroups import memory_limits

_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def resident_bytes() -> int:
    """Return the resident set size of this process in bytes."""
    return _pages()[1] * _PAGE_BYTES


def available_bytes() -> int:
    """Return how many more bytes this process can allocate (at least 0), ignoring other processes."""
    total, resident, data = (_pages()[column] * _PAGE_BYTES for column in (0, 1, 5))
    left = [os.sysconf("SC_PHYS_PAGES") * _PAGE_BYTES - resident]
    left += [limit - resident for limit in memory_limits()]
    for kind, used in ((resource.RLIMIT_AS, total), (resource.RLIMIT_DATA, data)):
        limit, _ = resource.getrlimit(kind)
        if limit != resource.RLIM_INFINITY:
            left.append(limit - used)
    return max(0, min(left))


def _pages() -> list[int]:
    """Return the page counts total, resident, shared, text, lib and data: see proc(5)."""
    return [*map(int, Path("/proc/self/statm").read_text().split())]
