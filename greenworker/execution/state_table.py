"""Small tables that outlive the process: what operators have revoked, paused or limited at run time.

Each component with such state holds a StateTable. The StateDB step (worker/state_db.py) writes every change to disk and
restores the tables at startup. Without that step they exist only in memory.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Any

type Write = Callable[[str, Mapping[str, Any], Iterable[str]], None]  # table name, entries added, keys removed

LIMIT = 50_000  # entries per table; Celery keeps the same number of revoked ids


def _no_write(table: str, put: Mapping[str, Any], removed: Iterable[str]) -> None:
    """Write nothing."""


class StateTable:
    """A table of key -> JSON value, oldest entry first. Beyond ``limit`` entries, the oldest are evicted.

    Any greenlet or thread may change it, and may read ``entries`` with single dict operations.
    """

    def __init__(self, name: str, write: Write = _no_write, limit: int = LIMIT) -> None:
        self.name = name
        self.entries: dict[str, Any] = {}
        self._write = write
        self._limit = limit
        self._lock = threading.Lock()  # also held while writing, so that changes reach the disk in order

    def put(self, entries: Mapping[str, Any]) -> None:
        """Add or replace entries, which become the newest. Return once they are written."""
        if not entries:
            return
        with self._lock:
            for key, value in entries.items():
                self.entries.pop(key, None)
                self.entries[key] = value
            surplus = list(itertools.islice(self.entries, max(0, len(self.entries) - self._limit)))
            for key in surplus:
                del self.entries[key]
            self._write(self.name, {key: value for key, value in entries.items() if key in self.entries}, surplus)

    def remove(self, *keys: str) -> None:
        """Remove ``keys``, ignoring any that are missing."""
        with self._lock:
            removed = [key for key in keys if self.entries.pop(key, None) is not None]
            if removed:
                self._write(self.name, {}, removed)

    def restore(self, entries: Mapping[str, Any]) -> None:
        """Replace the contents with previously written ``entries``, oldest first."""
        with self._lock:
            self.entries.clear()  # keep the same dict: other objects refer to it
            self.entries.update(entries)
