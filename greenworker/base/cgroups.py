"""Memory and CPU limits from Linux cgroups, as set by containers and systemd units."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

GROUPS, ROOT = Path("/proc/self/cgroup"), Path("/sys/fs/cgroup")


def memory_limits(groups: Path = GROUPS, root: Path = ROOT) -> Iterator[int]:
    """Yield the memory limits, in bytes, of this process's cgroup and its ancestors."""
    for directory in _directories("memory", groups, root):
        for name in ("memory.max", "memory.limit_in_bytes"):
            limit = _read(directory / name)
            if limit.isdigit():  # otherwise "max", or the file is missing
                yield int(limit)


def cpu_count(groups: Path = GROUPS, root: Path = ROOT) -> int:
    """Return the number of CPUs this process can use, rounded up."""
    shares = [float(len(os.sched_getaffinity(0)))]
    for directory in _directories("cpu", groups, root):
        quota, period = (*_read(directory / "cpu.max").split(), "", "")[:2]
        if not quota:
            quota, period = _read(directory / "cpu.cfs_quota_us"), _read(directory / "cpu.cfs_period_us")
        if quota.isdigit() and period.isdigit():  # otherwise "max" or -1
            shares.append(int(quota) / int(period))
    return max(1, math.ceil(min(shares)))


def _directories(controller: str, groups: Path, root: Path) -> Iterator[Path]:
    """Yield the directories of this process's cgroup and its ancestors, for cgroups v1 and v2.

    Inside a container the cgroup path may be the host's. The container's own limit is then found at the root.
    """
    for line in _read(groups).splitlines():
        _, controllers, path = line.split(":", 2)
        mounts: tuple[Path, ...] = ()
        if controllers == "":
            mounts = root, root / "unified"
        elif controller in controllers.split(","):
            mounts = (root / controller,)
        inner = PurePosixPath(path.lstrip("/"))
        for mount in mounts:
            yield from (mount / group for group in (inner, *inner.parents))


def _read(file: Path) -> str:
    try:
        return file.read_text().strip()
    # The root has no limit files, the host's cgroups are hidden in a container, or there are no cgroups
    except OSError:
        return ""
