"""Collects garbage soon after a task has left a connection open. Only the collector can tell that nothing uses it."""

from __future__ import annotations

import _thread
import gc
import time
from contextvars import Context

SLOT_EXIT_DELAY = 0.02  # seconds for the slot to exit, and drop its thread-locals
SETTLE_DELAY = 1.0  # seconds to store a failure or publish a retry; until then its traceback is in use
COLLECTION_SHARE = 0.2  # of the time, at most


class Collector:
    """Use it only in the hub's thread."""

    def __init__(self, delay: float) -> None:
        self._delay = delay
        self._is_due = False
        self._is_collecting = False

    def collect_soon(self) -> None:
        """Collect in a green thread of its own, because finalizers wait for their rollbacks. Does not block."""
        self._is_due = True
        if not self._is_collecting:
            self._is_collecting = True
            Context().run(_thread.start_new_thread, self._collect, ())  # or the thread would keep the task alive

    def _collect(self) -> None:
        while self._is_due:
            self._is_due = False
            time.sleep(self._delay)
            began = time.thread_time()
            gc.collect()
            time.sleep((time.thread_time() - began) / COLLECTION_SHARE)
        self._is_collecting = False


after_slot_exit = Collector(SLOT_EXIT_DELAY)
after_settling = Collector(SETTLE_DELAY)
