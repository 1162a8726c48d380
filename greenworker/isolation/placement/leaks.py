"""Applies ``max_memory_per_child`` and ``max_tasks_per_child`` to the tasks that run in the worker itself.

Rule: memory that running tasks hold is no leak. So the name that has grown the worker most is only a suspect at first:
its next tasks run in children, and it stays there if the memory does not come back once its green runs have ended.
"""

from __future__ import annotations

import gc
import logging
import posix
import resource
from collections import Counter
from collections.abc import Callable

from greenworker.base.tree_memory import trim_memory
from greenworker.base.units import MIB
from greenworker.execution.request import Request
from greenworker.green.block_timer import call_uncounted
from greenworker.isolation.placement.profiles import Profile
from greenworker.isolation.placement.table import VerdictTable
from greenworker.isolation.placement.verdicts import Cause

logger = logging.getLogger("greenworker.isolation.leaks")  # the released name

PAGE_BYTES = resource.getpagesize()
STEP_BYTES = 32 * MIB  # the least growth that is looked into
DEFAULT_ROOM_BYTES = 100 * MIB  # for growth, if only max_tasks_per_child is set
ACQUITTAL_FACTOR = 2  # the worker must grow to this multiple before a healthy name is suspected again
RESTART_FACTOR = 2  # times the limit


class LeakGuard:
    """Charges each change of the worker's resident memory to the name that was running."""

    def __init__(self, table: VerdictTable, max_bytes: int, budget_bytes: int, restart: Callable[[], None]) -> None:
        """``max_bytes`` is ``max_memory_per_child``, or 0. ``budget_bytes`` is this worker's ``memory_budget``."""
        self.suspect: Profile | None = None
        self._table = table
        self._max_bytes = max_bytes
        self._budget_bytes = budget_bytes
        self._restart = restart
        self._statm = open("/proc/self/statm", "rb", buffering=0)  # noqa: PTH123, SIM115 - reopening is too slow
        self._size = self._measure()
        self._warm_size = self._size  # with what the first run of each name has imported and cached
        self._warm_names: set[str] = set()
        self._growth: Counter[str] = Counter()
        self._suspected_size = 0
        self._suspected_growth = 0
        self._reviewed_size = 0
        self._healthy_sizes: Counter[str] = Counter()  # by name: the worker's size when it was wrongly suspected
        self._is_restarting = False

    def close(self) -> None:
        """Stop measuring. Idempotent."""
        self._statm.close()

    def on_lap(self, request: object) -> None:
        """Charge the growth since the last call. Called in the middle of a greenlet switch."""
        size = self._measure()
        if isinstance(request, Request) and request.child is None:
            self._growth[request.message.task] += size - self._size
        elif not (self._growth or self._warm_names):  # the worker is still starting
            self._warm_size = size
        self._size = size

    def after_green_run(self, name: str) -> None:
        """Choose a suspect if the worker has outgrown its limit."""
        if name not in self._warm_names:
            self._warm_names.add(name)
            self._warm_size += max(0, self._growth.pop(name, 0))
        if self.suspect is not None:
            return
        if self._size <= max(self._limit(), self._reviewed_size + STEP_BYTES):
            return
        self._reviewed_size = self._size
        for candidate, growth in self._growth.copy().most_common():
            if growth >= STEP_BYTES / 2 and self._may_suspect(candidate):
                self.suspect = self._table.profiles[candidate]
                self._suspected_size = self._size
                self._suspected_growth = growth
                return

    def _may_suspect(self, name: str) -> bool:
        profile = self._table.profiles.get(name)
        if profile is None or profile.verdict.cause is Cause.USES_GEVENT:  # it cannot move
            return False
        if name not in self._warm_names:
            return False
        return self._size >= ACQUITTAL_FACTOR * self._healthy_sizes[name]

    def judge(self) -> None:
        """Bar or acquit the suspect, once its green runs have ended."""
        profile = self.suspect
        if profile is None or profile.green_running > 0:
            return
        self.suspect = None
        self._release_memory()
        self._reviewed_size = self._size
        del self._growth[profile.name]
        kept = self._suspected_growth + self._size - self._suspected_size
        if kept > self._suspected_growth / 2:
            self._table.propose(profile, Cause.LEAKS, f"by {kept / MIB:,.0f} MiB, to {self._size / MIB:,.0f} MiB")
        else:
            self._healthy_sizes[profile.name] = self._suspected_size

    def restart_if_too_large(self, *, is_idle: bool) -> None:
        """Restart the worker as the last resort. A busy one may first use its whole memory budget."""
        limit = max(RESTART_FACTOR * self._limit(), 0 if is_idle else self._budget_bytes)
        if self._is_restarting or self._size <= limit:
            return
        if self.suspect is not None or not self._warm_names:  # it is too early to tell
            return
        self._release_memory()
        if self._size > limit:
            self._is_restarting = True
            logger.warning(
                "Restarting the worker to honor max_memory_per_child or max_tasks_per_child: it has grown from %.0f to "
                "%.0f MiB. Set isolation = process for the tasks that keep memory, or raise max_memory_per_child",
                self._warm_size / MIB,
                self._size / MIB,
            )
            self._restart()

    def _limit(self) -> int:
        if self._max_bytes:
            return max(self._max_bytes, self._warm_size + STEP_BYTES)
        return self._warm_size + max(self._warm_size, DEFAULT_ROOM_BYTES)

    def _release_memory(self) -> None:
        gc.collect()
        call_uncounted(trim_memory)
        self._size = self._measure()

    def _measure(self) -> int:
        if self._statm.closed:
            return self._size
        return int(posix.pread(self._statm.fileno(), 100, 0).split()[1]) * PAGE_BYTES
