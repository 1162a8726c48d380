"""What tasks count while they run, in a file that they and the benchmark both map into memory.

One addition in shared memory is all that a measured task does beside its work, so it costs every contender the same
tenth of a microsecond; clocks, CPU time and memory are read from outside, by the benchmark. Needs the standard library
alone: it is imported in the environments of all contenders.
"""

from __future__ import annotations

import fcntl
import mmap
import os
from collections.abc import Sequence
from pathlib import Path

VARIABLE = "BENCH_TALLY"
VALUES = 200_000  # of each process
PROCESSES = 64
_BEGUN, _ENDED, _NOTED, _COUNTERS = range(4)
_HEADER_BYTES = 8 * _COUNTERS * PROCESSES


class Tally:
    """Written by the tasks of one worker, and read by the benchmark.

    Each process has counters and values of its own, since additions of two to the same one would get lost.
    """

    def __init__(self, path: Path) -> None:
        """``path`` is made by ``create``."""
        self._path = path
        with path.open("r+b") as file:
            memory = memoryview(mmap.mmap(file.fileno(), 0))
        self._all = memory[:_HEADER_BYTES].cast("Q")
        self._all_values = memory[_HEADER_BYTES:].cast("d")
        self._counts, self._values = self._all, self._all_values

    @classmethod
    def create(cls, path: Path) -> Tally:
        """A new one, all at zero."""
        with path.open("wb") as file:
            file.truncate(_HEADER_BYTES + 8 * VALUES * PROCESSES)  # sparse: only what is written takes room
        return cls(path)

    @classmethod
    def from_environment(cls) -> Tally:
        """The one that the benchmark has made for this worker, and for the processes that it forks."""
        tally = cls(Path(os.environ[VARIABLE]))
        tally._take_counters()
        os.register_at_fork(after_in_child=tally._take_counters)
        return tally

    def _take_counters(self) -> None:
        """Take the first counters that no other process has."""
        for process in range(PROCESSES):
            lock = os.open(f"{self._path}.{process}", os.O_WRONLY | os.O_CREAT)  # stays open while the process lives
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                os.close(lock)
            else:
                self._counts, self._values = self._all[_COUNTERS * process :], self._all_values[VALUES * process :]
                return
        raise RuntimeError(f"expected at most {PROCESSES} processes with a tally")

    def begin(self) -> None:
        """A task that waits has begun."""
        self._counts[_BEGUN] += 1

    def end(self, count: int = 1) -> None:
        """A task has ended, or ``count``."""
        self._counts[_ENDED] += count

    def note(self, value: float) -> None:
        """Keep a figure, of this process's first 200,000."""
        at = self._counts[_NOTED]
        if at < VALUES:
            self._values[at] = value
            self._counts[_NOTED] = at + 1

    @property
    def begun(self) -> int:
        return sum(self._all[_BEGUN::_COUNTERS])

    @property
    def ended(self) -> int:
        return sum(self.ended_in_each)

    @property
    def ended_in_each(self) -> list[int]:
        """The same by process."""
        return self._all[_ENDED::_COUNTERS].tolist()

    @property
    def noted(self) -> list[float]:
        return self.noted_since([0] * PROCESSES)

    @property
    def noted_in_each(self) -> list[int]:
        """How many figures each process has noted."""
        return self._all[_NOTED::_COUNTERS].tolist()

    def noted_since(self, earlier: Sequence[int]) -> list[float]:
        """The figures that were noted since ``noted_in_each`` was ``earlier``."""
        return [
            self._all_values[VALUES * process + at]
            for process, count in enumerate(self.noted_in_each)
            for at in range(earlier[process], count)
        ]
