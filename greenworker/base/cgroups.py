"""What Linux's control groups allow this process: the limits of containers and of systemd's units."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

GROUPS, ROOT = Path("/proc/self/cgroup"), Path("/sys/fs/cgroup")


def memory_limits(groups: Path = GROUPS, root: Path = ROOT) -> Iterator[int]:
    """Bytes that the process's group and those around it may use."""
    for folder in _folders("memory", groups, root):
        for name in ("memory.max", "memory.limit_in_bytes"):
            limit = _read(folder / name)
            if limit.isdigit():  # else "max", or it is not there
                yield int(limit)


def processors(groups: Path = GROUPS, root: Path = ROOT) -> int:
    """How many processors this process can use. Part of one counts as one."""
    shares = [float(len(os.sched_getaffinity(0)))]
    for folder in _folders("cpu", groups, root):
        quota, period = (*_read(folder / "cpu.max").split(), "", "")[:2]
        if not quota:
            quota, period = _read(folder / "cpu.cfs_quota_us"), _read(folder / "cpu.cfs_period_us")
        if quota.isdigit() and period.isdigit():  # else "max" or -1
            shares.append(int(quota) / int(period))
    return max(1, math.ceil(min(shares)))


def _folders(controller: str, groups: Path, root: Path) -> Iterator[Path]:
    """Those of the process's group and of the groups around it, in versions 1 and 2.

    In a container the group's path may be that of the host: then the container's own limit is at the root.
    """
    for line in _read(groups).splitlines():
        _, controllers, path = line.split(":", 2)
        places: tuple[Path, ...] = ()
        if controllers == "":
            places = root, root / "unified"
        elif controller in controllers.split(","):
            places = (root / controller,)
        inner = PurePosixPath(path.lstrip("/"))
        for place in places:
            yield from (place / group for group in (inner, *inner.parents))


def _read(file: Path) -> str:
    try:
        return file.read_text().strip()
    except OSError:  # the root has no limits, the host's groups are not to be seen in a container, or there are none
        return ""
