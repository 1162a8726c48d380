"""Looks after the listed side queues, so that no message stays behind in one, and idle ones are deleted.

Rules:

* On RabbitMQ, the side queues are listed both in the limit store and in an index on the broker. Each list restores
  what the other has lost.
* Workers announce in the store which side queues their limits serve. One that no worker has announced is abandoned:
  its limit was removed, or has another name after an edit. Its messages return to their own queue. That would end
  the order of an ordered key, so only a worker that has its task may conclude it.
* A side queue is unlisted only after it was deleted as empty.

Running workers keep using the side queues, as a safeguard against a RabbitMQ policy with ``expires``. It has two gaps:
the quorum queue of a limit is used only when one of its tasks starts, and no queue is used while all workers are
stopped. Operators must therefore exclude side queues from such a policy.
"""

from __future__ import annotations

import functools
import logging
import random
import time
from collections import Counter, deque
from collections.abc import Callable, Collection
from contextlib import closing
from uuid import uuid4

from greenworker.app.services import driver_for
from greenworker.base import patterns
from greenworker.base.threads import LoopThread
from greenworker.broker.limits.keyed import IN_ORDER
from greenworker.broker.limits.store import LimitStore, PermitClaim, SideQueue, all_side_queues, forget_after
from greenworker.errors import GreenworkerError, StateFolderError
from greenworker.execution.scheduling.side_queues.listing import SideQueueListing
from greenworker.execution.scheduling.side_queues.queues import SideQueues
from greenworker.settings.model import Settings

logger = logging.getLogger(__name__)

SCAN_INTERVAL = 2.0  # seconds, in a worker that has limits or knows of side queues
IDLE_SCAN_INTERVAL = 60.0  # seconds, in any other worker
FIRST_SCAN_DELAY = 15.0  # likewise
ANNOUNCEMENT_TTL = 5.0  # seconds
ABANDONED_AFTER = 3.0  # seconds without an announcement, in which every other worker has made a scan
DRAIN_INTERVAL = 5.0  # seconds, for all workers together
SYNC_INTERVAL = 10.0  # likewise
BATCH_DELAY = 0.25  # seconds in which new side queues are collected for the index
MAX_COUNTED = 1_000  # idle side queues per scan
STOP_TIMEOUT = 2.0

Owner = tuple[str, str]  # the ``origin`` and ``task`` of side queues


class SideQueueKeeper:
    """Works in a thread of its own, with its own connection to the store."""

    def __init__(
        self,
        settings: Settings,
        store: LimitStore,
        side_queues: SideQueues,
        listing: SideQueueListing,
        limit_names: Callable[[], Collection[str]],
        *,
        task_names: Collection[str] = (),
    ) -> None:
        """``limit_names`` returns the limits that this worker has now."""
        self._task_names = task_names
        self._store = store
        self._side_queues = side_queues
        self._listing = listing
        self._limit_names = limit_names
        self._min_idle = forget_after(settings.broker.lease_timeout)  # seconds, for a side queue to be deleted
        self._index = driver_for(settings).side_queue_index()
        self._thread = LoopThread("side queues", self._run)
        self._unindexed: set[SideQueue] = set()  # added to by other threads
        self._indexed: set[SideQueue] = set()  # by this worker, and still listed
        self._deleted: deque[tuple[SideQueue, str]] = deque()  # with their marks; appended to by the loop
        self._served_at: dict[Owner, float] = {}  # monotonic, like the times below
        self._started_at = time.monotonic()
        self._scanned_at = 0.0
        self._idle_scan_at = 0.0
        self._failing: set[str] = set()  # the jobs whose last attempt has failed
        listing.on_marked.append(self._note)

    def start(self) -> None:
        """Start the thread."""
        self._idle_scan_at = time.monotonic() + FIRST_SCAN_DELAY
        self._thread.start()

    def stop(self) -> None:
        """Complete the index, and stop the thread."""
        self._thread.stop(STOP_TIMEOUT)

    def _note(self, side: SideQueue) -> None:
        if self._index is not None and side not in self._indexed:
            self._unindexed.add(side)
            self._thread.notify()

    def _run(self) -> None:
        with closing(self._store):
            while not self._thread.pause(BATCH_DELAY):
                self._attempt("record new side queues on the broker", self._extend_index)
                if self._is_scan_due():
                    self._attempt("compare the side queues with the broker's index", self._sync_index)
                    self._attempt("check for abandoned and idle side queues", self.scan)
                    if not self._is_needed():
                        self._store.close()
                self._thread.wait(SCAN_INTERVAL)
            self._attempt("record new side queues on the broker", self._extend_index)

    def _attempt(self, what: str, job: Callable[[], None]) -> None:
        try:
            job()
            self._failing.discard(what)
        except GreenworkerError as exc:
            has_no_file = isinstance(exc, StateFolderError) and not self._is_needed()  # so there are no side queues
            if what not in self._failing and not has_no_file:
                logger.warning("Cannot %s; retrying later: %s", what, exc)
            self._failing.add(what)

    def _is_needed(self) -> bool:
        return bool(self._served_at or self._limit_names())

    def _is_scan_due(self) -> bool:
        due_at = self._scanned_at + SCAN_INTERVAL if self._is_needed() else self._idle_scan_at
        return time.monotonic() >= due_at

    def _is_our_turn(self, job: str, interval: float) -> bool:
        """Return True to one worker in each ``interval``, and at once after the store has lost its data."""
        claim = PermitClaim(job, uuid4().hex, interval)
        [answer] = self._store.acquire([claim])
        return answer.holder == claim.holder

    # --- the index ----------------------------------------------------------------------------------------------

    def _extend_index(self) -> None:
        if self._side_queues.mover.is_blocked:
            return  # each attempt would leave a copy
        if self._index is not None and (new := self._unindexed.copy()):
            self._index.add(new)
            self._indexed |= new
            self._unindexed -= new

    def _sync_index(self) -> None:
        if self._index is None or not self._is_our_turn("side queue index", SYNC_INTERVAL):
            return
        listed = all_side_queues(self._store)
        if lost := self._index.sync(listed):
            self._store.mark_side_queue(*lost)
            logger.warning("The limit store had lost %d side queue(s), which are now listed again", len(lost))

    # --- abandoned and idle side queues -------------------------------------------------------------------------

    def scan(self) -> None:
        """Announce what this worker serves, drain what is abandoned, delete what is idle. Raise GreenworkerError."""
        self._scanned_at = time.monotonic()
        self._idle_scan_at = self._scanned_at + IDLE_SCAN_INTERVAL
        while self._deleted:
            self._store.forget(*self._deleted.popleft())
        sides = [side for side in self._listing.sides(self._store) if side.origin in self._side_queues.origins]
        self._indexed.intersection_update(sides)
        abandoned = self._announce({_owner(side) for side in sides})
        ours = self._limit_names()
        idle = {_owner(side) for side in sides if self._is_idle(side)}
        idle = {owner for owner in idle if owner[1] in ours or owner in abandoned}
        if idle and self._is_our_turn(f"delete idle {min(idle)}", DRAIN_INTERVAL):
            self._delete_empty(idle)
        if abandoned:
            self._drain([side for side in sides if _owner(side) in abandoned])

    def _announce(self, owners: Collection[Owner]) -> set[Owner]:
        """Announce those that this worker serves. Return the abandoned ones that it is this worker's turn to drain."""
        self._served_at = {owner: self._served_at.get(owner, self._scanned_at) for owner in owners}
        ours = self._limit_names()
        claims = []
        for origin, task in self._served_at:
            name = f"serving {origin} {task}"
            if task in ours and self._side_queues.is_consumed(origin):
                claims.append(PermitClaim(name, "workers", ANNOUNCEMENT_TTL))
            else:
                claims.append(PermitClaim(name, "reader", ANNOUNCEMENT_TTL, permits=0))
        answers = self._store.acquire(claims) if claims else []
        now = time.monotonic()
        abandoned = set()
        for owner, answer in zip(self._served_at, answers, strict=True):
            is_overdue = now - self._served_at[owner] >= ABANDONED_AFTER
            if answer.holder or owner[1] in ours:
                self._served_at[owner] = now
            elif is_overdue and self._may_drain(owner[1]) and self._is_our_turn(f"drain {owner}", DRAIN_INTERVAL):
                abandoned.add(owner)
        return abandoned

    def _may_drain(self, limit_name: str) -> bool:
        budget, is_ordered, _ = limit_name.partition(IN_ORDER)
        return not is_ordered or any(name == budget or patterns.matches(name, budget) for name in self._task_names)

    def _drain(self, sides: Collection[SideQueue]) -> None:
        moved: Counter[Owner] = Counter()
        try:
            for side, count in self._side_queues.drain(sides, lambda side: not self._thread.stopping):
                moved[_owner(side)] += count
                if self._thread.stopping:
                    break
        finally:
            for (origin, task), count in (+moved).items():
                logger.warning(
                    "The limit of %s has changed: %d waiting message(s) moved back to %s", task, count, origin
                )

    def _is_idle(self, side: SideQueue) -> bool:
        uptime = time.monotonic() - self._started_at
        return min(self._listing.age(side), uptime) >= self._min_idle

    def _delete_empty(self, owners: Collection[Owner]) -> None:
        """It reads the list afresh, just before the marks. A side queue that is marked after that stays listed."""
        listed = all_side_queues(self._store)
        sides = [side for side in listed if _owner(side) in owners and side.idle >= self._min_idle]
        if not sides:
            return
        sides = random.sample(sides, min(len(sides), MAX_COUNTED))
        # The only way to read a side queue's mark is to claim a permit.
        claims = [PermitClaim("marks", "reader", 1.0, permits=0, side=side.entry) for side in sides]
        answers = self._store.acquire(claims)
        marks = {side: answer.mark for side, answer in zip(sides, answers, strict=True)}
        for side in self._side_queues.find_empty(sides):
            self._side_queues.call_in_background(functools.partial(self._delete, side, marks[side]))

    def _delete(self, side: SideQueue, mark: str) -> None:
        """Runs in the consumer loop, perhaps much later."""
        if self._is_idle(side) and self._side_queues.delete(side):
            self._deleted.append((side, mark))


def _owner(side: SideQueue) -> Owner:
    return side.origin, side.task
