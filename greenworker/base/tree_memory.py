"""Measures the memory of a process with all its descendants, cheaply enough to do so twice a second."""

from __future__ import annotations

import ctypes
import os
import time
from contextlib import suppress
from pathlib import Path

from greenworker.base.resources import anonymous_bytes, child_pids, resident_bytes

SHARING_INTERVAL = 5.0  # seconds for which a process's shared pages are not counted again, since that reads every page


class TreeMemory:
    """Counts anonymous and shared memory, but not the page cache. A page that forked processes share counts once."""

    def __init__(self, root: int) -> None:
        self._root = root
        self._corrections: dict[int, tuple[float, int]] = {}  # by process: when it was measured, and bytes to add

    def upper_bound(self) -> int:
        """Return the bytes that the processes would use without sharing. Unlike ``measure``, it reads no page."""
        total = 0
        for pid in self._pids():
            with suppress(OSError):  # it has exited
                total += resident_bytes(pid)
        return total

    def _pids(self) -> list[int]:
        pids = [self._root]
        for pid in pids:  # which grows meanwhile
            pids += child_pids(pid)
        if pids == [os.getppid()]:  # the kernel does not list children
            pids.append(os.getpid())
        return pids

    def measure(self) -> int:
        """Return the bytes in use."""
        pids = self._pids()
        now = time.monotonic()
        before = self._corrections
        known = self._corrections = {pid: before[pid] for pid in pids if pid in before}
        # A new process may be a fork that shares all of its parent's pages for a moment, until it executes a program.
        has_new = len(known) < len(pids)
        oldest = None if has_new else min(known, key=known.__getitem__)
        total = 0
        for pid in pids:
            if pid not in known and before:
                known[pid] = 0.0, _correction(pid, "Private_Dirty:")
            elif pid not in known or not known[pid][0] or (pid == oldest and now > known[pid][0] + SHARING_INTERVAL):
                known[pid] = now, _correction(pid, "Pss_Anon:", "Pss_Shmem:")
            with suppress(OSError):  # it has exited
                total += max(0, anonymous_bytes(pid) + known[pid][1])
        return total


def _correction(pid: int, *fields: str) -> int:
    """Return the sum of these fields of proc(5), less the process's anonymous memory."""
    try:
        lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()[1:]
        sizes = {words[0]: int(words[1]) * 1024 for words in map(str.split, lines)}
        return sum(sizes[field] for field in fields) - sizes["Anonymous:"]
    except (OSError, KeyError):  # another user's process, or Linux before 5.3: shared pages count more than once
        return 0


def trim_memory() -> None:
    """Return freed memory to the operating system, if the C library can."""
    malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # glibc only
    if malloc_trim is not None:
        malloc_trim(0)
