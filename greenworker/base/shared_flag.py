"""A flag that a process shares with the processes that it forks."""

from __future__ import annotations

import mmap


class SharedFlag:
    """One byte of shared memory. It needs no lock, signal or message, so it also works while the hub is blocked."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, 1)

    def set(self) -> None:
        self._memory[0] = 1

    def clear(self) -> None:
        self._memory[0] = 0

    def is_set(self) -> bool:
        return self._memory[0] == 1
