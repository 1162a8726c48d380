"""The times of events, which a process shares with the processes that it forks."""

from __future__ import annotations

import functools
import math
import mmap
import time
import zlib

SLOTS = 65_536  # so that two of a few dozen keys hardly ever share one. Only the pages in use take memory
SLOT_BYTES = 8


class SharedTimes:
    """When each event last happened to each subject. It needs no lock, because a time is written as one word."""

    def __init__(self) -> None:
        self._times = memoryview(mmap.mmap(-1, SLOTS * SLOT_BYTES)).cast("d")

    def mark(self, event: str, subject: str) -> None:
        self._times[_slot(event, subject)] = time.monotonic()

    def since(self, event: str, subject: str) -> float:
        """Return the seconds since the last ``mark``, or infinity if there was none."""
        marked_at = self._times[_slot(event, subject)]
        return time.monotonic() - marked_at if marked_at else math.inf


@functools.lru_cache(maxsize=1_024)  # each checkout of a connection needs three
def _slot(event: str, subject: str) -> int:
    return zlib.crc32(f"{event} {subject}".encode()) % SLOTS
