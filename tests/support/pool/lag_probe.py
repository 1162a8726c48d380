"""Measures the event-loop lag that a worker causes itself, on a machine that is busy with other work.

A green thread sleeps, as a task would, and measures how late it wakes up. It subtracts the time that the loop's thread
spent waiting for a CPU, which the kernel reports in nanoseconds in the second field of /proc/PID/task/TID/schedstat.

Probing from a native thread would measure the probe: next to a CPU-bound task, it waits 5 ms for the GIL after each of
its own system calls.
"""

from __future__ import annotations

import threading
import time
from pathlib import Path

from greenworker.green.base import Backend

INTERVAL = 0.05  # seconds per sleep


class LagProbe:
    """Appends each lag, in seconds, to ``late``. Create it in the thread whose loop it should watch."""

    def __init__(self, library: Backend) -> None:
        self.late: list[float] = []
        self._loop = library.original("_thread", "get_native_id")()
        threading.Thread(target=self._sleep, daemon=True).start()

    def _sleep(self) -> None:
        while True:
            waited = core_wait(self._loop)
            due = time.monotonic() + INTERVAL
            time.sleep(INTERVAL)
            self.late.append(max(0.0, time.monotonic() - due - (core_wait(self._loop) - waited)))


def core_wait(thread: int) -> float:
    """Return the seconds that a thread of this process has spent waiting for a CPU."""
    return int(Path(f"/proc/self/task/{thread}/schedstat").read_text().split()[1]) / 1e9
