"""Keeps the side queues of fair tasks listed in the limit store, and finds those that other workers have filled.

Rule: a side queue is marked before messages are moved there, and then for as long as it is in use. So it is neither
deleted as idle (scheduling/side_queues.py) nor forgotten after a kill.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Collection

from greenworker.base.clock import Clock, Timer
from greenworker.execution.ledger import Ledger
from greenworker.execution.request import Stage
from greenworker.limits.client import LimitClient
from greenworker.limits.store import ANY_AGE, IN_USE_AFTER, SideQueue, all_side_queues

SWEEP_INTERVAL = 1.0  # seconds; such a sweep covers the side queues that were marked since the last
FULL_SWEEP_INTERVAL = 5.0  # seconds; it finds the messages that have returned from a stopped worker
RENEW_AFTER = IN_USE_AFTER / 2  # seconds


class SideQueueListing:
    """Calls the store in the thread of LimitClient. It changes its collections by single operations, without a lock."""

    def __init__(
        self,
        client: LimitClient,
        *,
        ledger: Ledger,
        timer: Timer,
        clock: Clock,
        is_ours: Callable[[SideQueue], bool],
        on_marked: Callable[[SideQueue], None],
    ) -> None:
        self.found: set[SideQueue] = set()  # those that may have messages; the caller pops them
        self._client = client
        self._ledger = ledger
        self._timer = timer
        self._now = clock.monotonic
        self._is_ours = is_ours
        self._on_marked = on_marked
        self._marked_at: dict[SideQueue, float] = {}  # by any worker; monotonic, like the next
        self._full_sweep_at = 0.0
        self._unmarked: set[SideQueue] = set()
        self._is_mark_due = False

    def start(self) -> None:
        self._client.call(self._sweep)

    def has_room_for(self, side: SideQueue, limit: int) -> bool:
        """Return whether ``side`` is listed already, or fewer than ``limit`` side queues are."""
        return side in self._marked_at or len(self._marked_at) + len(self._unmarked) < limit

    def keep_listed(self, side: SideQueue) -> bool:
        """Have ``side`` marked if that is due. Return whether messages may be moved there now."""
        age = self._now() - self._marked_at.get(side, -math.inf)
        if age > RENEW_AFTER:
            self._unmarked.add(side)
            if not self._is_mark_due:
                self._is_mark_due = True
                self._client.call(self._mark_due)
        return age < IN_USE_AFTER

    def note_use(self, side: SideQueue) -> None:
        """Have the next sweep tell other workers that ``side`` has messages."""
        self._unmarked.add(side)

    def _mark_due(self) -> None:
        sides = self._unmarked.copy()
        self._mark(sides)
        self._unmarked -= sides
        self._is_mark_due = False  # not after an error, so that only the sweeps try again

    def _mark(self, sides: Collection[SideQueue]) -> None:
        now = self._now()
        if sides:
            self._client.store.mark_side_queue(*sides)
        for side in sides:
            self._on_marked(side)
            self._marked_at[side] = now

    def _sweep(self) -> None:
        try:
            self._mark_due()
            self._read()
        finally:
            self._timer.call_later(SWEEP_INTERVAL, functools.partial(self._client.call, self._sweep))

    def _read(self) -> None:
        now = self._now()
        is_full = now >= self._full_sweep_at
        sides = all_side_queues(self._client.store, ANY_AGE if is_full else 2 * SWEEP_INTERVAL)
        marked_at = {side: now - side.idle for side in sides if self._is_ours(side)}
        self.found.update(marked_at)
        if not is_full:
            self._marked_at |= marked_at
            return
        self._full_sweep_at = now + FULL_SWEEP_INTERVAL
        known = {*self._marked_at, *marked_at}
        self._marked_at = marked_at
        if known:  # an unacked message may yet return to its side queue
            in_use = {request.delivery.routing_key for request in self._ledger.at(*Stage)}
            self._mark([side for side in known if side.name in in_use])
