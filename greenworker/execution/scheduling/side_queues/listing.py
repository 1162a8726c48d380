"""The list of side queues in the limit store. One poll of it serves all limits and turns of a worker.

Rule: a side queue is marked when messages are moved there, and then for as long as it is in use. So it is neither
deleted as idle (``keeper``) nor forgotten after a kill.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence

from greenworker.base.clock import Clock, Timer
from greenworker.broker.limits.client import LimitClient
from greenworker.broker.limits.store import ANY_AGE, IN_USE_AFTER, LimitStore, SideQueue, all_side_queues
from greenworker.execution.ledger import Ledger
from greenworker.execution.request import Stage
from greenworker.execution.scheduling.side_queues.queues import SideQueues

SWEEP_INTERVAL = 1.0  # seconds; such a sweep covers the side queues that were marked since the last
MIN_OVERLAP = 0.25  # seconds
FULL_SWEEP_INTERVAL = 5.0  # seconds at most; it finds the messages that have returned from a stopped worker
FULL_SWEEPS_PER_LEASE = 6
RENEW_AFTER = IN_USE_AFTER / 2  # seconds

# It gets the side queues of consumed queues that may have messages, and whether those are all of them.
Watcher = Callable[[Sequence[SideQueue], bool], None]


class SideQueueListing:
    """Calls the store in the thread of LimitClient. It changes its collections by single operations, without a lock.

    ``on_marked`` has the functions to call with each side queue that this worker marks. A watcher may shorten
    ``interval``, the seconds between sweeps.
    """

    def __init__(
        self, client: LimitClient, side_queues: SideQueues, *, ledger: Ledger, timer: Timer, clock: Clock
    ) -> None:
        self.on_marked: list[Callable[[SideQueue], None]] = []
        self.interval = SWEEP_INTERVAL
        self._client = client
        self._side_queues = side_queues
        self._ledger = ledger
        self._timer = timer
        self._now = clock.monotonic
        self._watchers: list[Watcher] = []
        self._consumed: set[str] = set()  # queues, as of the last sweep
        self._marked_at: dict[SideQueue, float] = {}  # by any worker; monotonic, like the next two
        self._read_at = -math.inf
        self._full_sweep_at = 0.0
        self._unmarked: set[SideQueue] = set()
        self._is_mark_due = False

    # --- watching ---------------------------------------------------------------------------------------------------

    def watch(self, watcher: Watcher) -> None:
        """Call ``watcher`` after each sweep, beginning with a full one. LimitClient must have been started."""
        self._full_sweep_at = 0.0
        if watcher not in self._watchers:
            self._watchers.append(watcher)
            if len(self._watchers) == 1:
                self._client.call(self.sweep)

    def sides(self, store: LimitStore) -> list[SideQueue]:
        """Return all side queues, as of the last sweep. In a worker that makes none, read them from ``store``."""
        if not self._watchers:
            self._read(store)
        return list(self._marked_at)

    @property
    def overlap(self) -> float:
        """The seconds by which a sweep reaches back beyond the last, since a mark may take a while to be committed."""
        return max(self.interval, MIN_OVERLAP)

    def age(self, side: SideQueue) -> float:
        """Return the seconds since ``side`` is last known to have been marked."""
        return self._now() - self._marked_at.get(side, -math.inf)

    def sweep(self) -> None:
        """Mark what is due or has held messages, read the list, and call the watchers, even if that fails."""
        ours: list[SideQueue] = []
        is_full = False
        try:
            self._unmarked.update(side for side in list(self._side_queues.held) if side in self._marked_at)
            self._mark_due()
            consumed = set(filter(self._side_queues.is_consumed, list(self._side_queues.origins)))
            if consumed - self._consumed:
                self._full_sweep_at = 0.0
            self._consumed = consumed
            sides, is_full = self._read(self._client.store)
            ours = [side for side in sides if side.origin in consumed]
            if is_full:
                self._keep_unacked_listed()
        finally:
            self._timer.call_later(self.interval, functools.partial(self._client.call, self.sweep))
            for watcher in self._watchers:
                watcher(ours, is_full)

    def _read(self, store: LimitStore) -> tuple[list[SideQueue], bool]:
        """Return the side queues that have changed lately or, now and then, all; and whether it was all."""
        now = self._now()
        is_full = now >= self._full_sweep_at
        sides = all_side_queues(store, ANY_AGE if is_full else now - self._read_at + self.overlap)
        self._read_at = now
        marked_at = {side: now - side.idle for side in sides}
        if is_full:
            self._full_sweep_at = now + min(FULL_SWEEP_INTERVAL, self._client.lease_timeout / FULL_SWEEPS_PER_LEASE)
            self._marked_at = marked_at
        else:
            self._marked_at.update(marked_at)
        return sides, is_full

    # --- marking ----------------------------------------------------------------------------------------------------

    def mark(self, *sides: SideQueue) -> None:
        """Record that messages were added to these side queues. Call this in the thread of LimitClient."""
        now = self._now()
        if sides:
            self._client.store.mark_side_queue(*sides)
        for side in sides:
            self._marked_at[side] = now
            for call in self.on_marked:
                call(side)

    def keep_listed(self, side: SideQueue) -> bool:
        """Have ``side`` marked if that is due. Return whether messages may be moved there now."""
        age = self.age(side)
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
        self.mark(*sides)
        self._unmarked -= sides
        self._is_mark_due = False  # not after an error, so that only the sweeps try again

    def _keep_unacked_listed(self) -> None:
        """An unacked message may yet return to its side queue, which therefore must not be deleted."""
        if not self._marked_at:
            return
        deliveries = (request.delivery for request in self._ledger.at(*Stage))
        in_use = {each.fetched_from for each in deliveries if each.settled is None}
        self.mark(*[side for side in list(self._marked_at) if side.name in in_use])
