"""Measures how long a thread has waited for a CPU, as opposed to computing or waiting for something else."""

from __future__ import annotations

import posix
from time import thread_time

SATURATED = 0.8  # the event loop counts as saturated if ``busy_time`` grows by this share of the time


def busy_time() -> float:
    """Return the seconds for which the calling thread has run or, on a busy machine, has been ready to."""
    return thread_time() + cpu_wait()


class CoreWait:
    """Divides the time that one thread has waited for a CPU among the runs that have lost time."""

    def __init__(self) -> None:
        self._counted = cpu_wait()

    def take(self, at_most: float) -> float:
        """Return the seconds since the last call."""
        before, self._counted = self._counted, cpu_wait()
        return max(0.0, min(at_most, self._counted - before))


def cpu_wait(thread: str = "thread-self") -> float:
    """Return the seconds that a thread has waited for a CPU or for its cgroup's quota, or 0 if the kernel does not say.

    ``thread`` is its directory in /proc.
    """
    try:
        file = posix.open(f"/proc/{thread}/schedstat", posix.O_RDONLY)
        try:
            return int(posix.read(file, 100).split()[1]) / 1e9
        finally:
            posix.close(file)
    except (OSError, IndexError):
        return 0.0
