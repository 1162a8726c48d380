"""Measures how long a thread has waited for a CPU, as opposed to computing or waiting for something else."""

from __future__ import annotations

import posix
from collections.abc import Callable
from contextlib import suppress
from time import thread_time

SATURATED = 0.8  # the event loop counts as saturated if ``busy_time`` grows by this share of the time


def busy_time() -> float:
    """Return the seconds for which the calling thread has run or, on a busy machine, has been ready to."""
    return thread_time() + cpu_wait()


def cpu_wait(thread: str = "thread-self") -> float:
    """Return the seconds that a thread has waited for a CPU or for its cgroup's quota, or 0 if the kernel does not say.

    ``thread`` is its directory in /proc.
    """
    try:
        file = posix.open(f"/proc/{thread}/schedstat", posix.O_RDONLY)
        try:
            return _read_wait(file)
        finally:
            posix.close(file)
    except (OSError, IndexError):
        return 0.0


def _read_wait(file: int) -> float:
    return int(posix.pread(file, 100, 0).split()[1]) / 1e9


class OwnCpuWait:
    """Reads ``cpu_wait`` for the thread that creates it. The file stays open, since opening it is most of the cost."""

    def __init__(self) -> None:
        self._file = -1
        with suppress(OSError):  # the kernel does not say
            self._file = posix.open("/proc/thread-self/schedstat", posix.O_RDONLY)

    def read(self) -> float:
        try:
            return _read_wait(self._file)
        except (OSError, IndexError, ValueError):  # also if a task has closed the descriptor, or has reused it
            return 0.0


class CoreWait:
    """Divides the time that one thread has waited for a CPU among the runs that have lost time."""

    def __init__(self, read: Callable[[], float] = cpu_wait) -> None:
        self._read = read
        self._counted = read()

    def take(self, at_most: float) -> float:
        """Return the seconds since the last call."""
        before, self._counted = self._counted, self._read()
        return max(0.0, min(at_most, self._counted - before))
