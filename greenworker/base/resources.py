"""This process's memory use, and the memory and CPUs that its cgroup, its ulimits and the machine allow."""

from __future__ import annotations

import io
import math
import mmap
import os
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

from greenworker.base.platforms import IS_LINUX

if sys.platform != "win32":
    import resource

STARVED = 0.6  # the share of its time for which a process that lacks CPU time waits for a core
GROUPS, ROOT = Path("/proc/self/cgroup"), Path("/sys/fs/cgroup")
_PAGE_BYTES = mmap.PAGESIZE
_LISTENING = "0A"  # a state in /proc/net/tcp


def resident_bytes(pid: int | str = "self") -> int:
    """Return the resident set size of a process in bytes. Raise OSError if it is gone."""
    return _pages(pid)[1] * _PAGE_BYTES


def anonymous_bytes(pid: int) -> int:
    """Return the part of a process's resident set that no file backs. Raise OSError if it is gone."""
    _, resident, shared, *_ = _pages(pid)
    return (resident - shared) * _PAGE_BYTES


def own_sockets() -> set[str]:
    """Return the inode numbers of this process's sockets."""
    inodes = set()
    with suppress(OSError):  # there is no /proc
        for descriptor in Path("/proc/self/fd").iterdir():
            with suppress(FileNotFoundError):  # it has been closed
                kind, _, inode = str(descriptor.readlink()).partition(":")
                if kind == "socket":
                    inodes.add(inode.strip("[]"))
    return inodes


def is_listening(inodes: Collection[str]) -> bool:
    """Return whether one of these ``own_sockets`` listens on a TCP port."""
    if not inodes:
        return False
    lines = [line for table in ("tcp", "tcp6") for line in _read(Path("/proc/self/net", table)).splitlines()]
    return any(row[3] == _LISTENING and row[9] in inodes for row in map(str.split, lines))


def child_pids(pid: int) -> list[int]:
    """Return the children of a process."""
    children: list[int] = []
    with suppress(OSError):  # it has exited, or the kernel does not list children
        for thread in os.listdir(f"/proc/{pid}/task"):  # noqa: PTH208 - see _numbers
            children += _numbers(f"/proc/{pid}/task/{thread}/children")
    return children


def _numbers(path: str) -> list[int]:
    with io.FileIO(path) as file:  # a busy worker does this ten times a second, and pathlib is slow
        return [*map(int, file.readall().split())]


def default_memory_budget(groups: Path = GROUPS, root: Path = ROOT, meminfo: Path = Path("/proc/meminfo")) -> int:
    """Return three quarters of the cgroup's memory limit, or else half of the memory that the machine has available."""
    physical = os.sysconf("SC_PHYS_PAGES") * _PAGE_BYTES
    limit = min(memory_limits(groups, root), default=physical)
    if limit < physical:  # cgroups v1 gives a huge number for none
        return limit * 3 // 4
    available = _read(meminfo).partition("MemAvailable:")[2].split()
    return (int(available[0]) * 1024 if available else physical) // 2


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


def _pages(pid: int | str = "self") -> list[int]:
    """Return the page counts total, resident, shared, text, lib and data: see proc(5)."""
    return _numbers(f"/proc/{pid}/statm")


def memory_limits(groups: Path = GROUPS, root: Path = ROOT) -> Iterator[int]:
    """Yield the memory limits, in bytes, of this process's cgroup and its ancestors."""
    for directory in _directories("memory", groups, root):
        for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
            limit = _read(directory / name)
            if limit.isdigit():  # otherwise "max", or the file is missing
                yield int(limit)
        # In cgroups v1, this includes the ancestors that a container cannot see.
        if inherited := _statistics(directory / "memory.stat").get("hierarchical_memory_limit"):
            yield int(inherited)


def _statistics(file: Path) -> dict[str, str]:
    return {words[0]: words[-1] for words in map(str.split, _read(file).splitlines())}


def cpu_count(groups: Path = GROUPS, root: Path = ROOT) -> int:
    """Return the number of CPUs this process can use, rounded up."""
    return max(1, math.ceil(cpu_limit(groups, root)))


def cpu_limit(groups: Path = GROUPS, root: Path = ROOT) -> float:
    """Return the number of CPUs this process can use, which a quota can make a fraction."""
    if not IS_LINUX:
        return float(os.cpu_count() or 1)
    shares = [float(len(os.sched_getaffinity(0)))]
    for directory in _directories("cpu", groups, root):
        quota, period = (*_read(directory / "cpu.max").split(), "", "")[:2]
        if not quota:
            quota, period = _read(directory / "cpu.cfs_quota_us"), _read(directory / "cpu.cfs_period_us")
        if quota.isdigit() and period.isdigit():  # otherwise "max" or -1
            shares.append(int(quota) / int(period))
    return min(shares)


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
