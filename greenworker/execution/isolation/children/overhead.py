"""Keeps the cost of following an examined run's calls out of its time limits.

That cost is spread over every call, so the child cannot pause the limits for it. But it is CPU time, and the number of
followed calls is bounded. So the run's first second of CPU time does not count, nor does its wait for a CPU meanwhile.
"""

from __future__ import annotations

from pathlib import Path

MAX_CPU_TIME = (
    1.0  # seconds; for the most calls that ``watch/shared_state/examination`` follows, at 2 microseconds each
)
MAX_OVERHEAD = 20.0  # seconds; a starved child can take minutes to get that CPU time, and a limit must still stop it


class Overhead:
    """Measures the main thread of the child ``pid`` during one run."""

    def __init__(self, pid: int) -> None:
        self._path = Path(f"/proc/{pid}/schedstat")
        self._seconds = 0.0
        self._cpu_left = MAX_CPU_TIME
        self._last = (0.0, 0.0)

    def resume(self) -> None:
        """Measure from now on. Call whenever the time limits start."""
        self._last = self._read()

    def update(self) -> float:
        """Return the seconds of the run so far that do not count."""
        cpu_before, wait_before = self._last
        cpu, wait = self._last = self._read()
        used = cpu - cpu_before
        if used > 0:
            share = min(1.0, self._cpu_left / used)
            self._cpu_left -= share * used
            self._seconds += share * (used + wait - wait_before)
        return min(self._seconds, MAX_OVERHEAD)

    def _read(self) -> tuple[float, float]:
        """Return the seconds for which it has used a CPU, and waited for one."""
        try:
            cpu, wait = self._path.read_bytes().split()[:2]
        except (OSError, ValueError):  # it has exited, or the kernel does not say, and then all time counts
            return self._last
        return int(cpu) / 1e9, int(wait) / 1e9
