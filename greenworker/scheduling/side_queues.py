"""Looks after the side queues of limits, so that no message stays behind in one.

Rules:

* On RabbitMQ, the side queues are listed both in the limit store and in an index on the broker. Each list restores
  what the other has lost.
* Workers announce in the store which side queues their limits serve. One that no worker has announced is abandoned:
  its limit was removed, or has another name after an edit. Its messages return to their own queue.
* A side queue is unlisted only after it was deleted as empty.
"""

from __future__ import annotations

import functools
import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping
from contextlib import closing
from uuid import uuid4

from greenworker.app.services import driver_for, publisher_options
from greenworker.base.threads import LoopThread
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.purger import QueueUnavailableError
from greenworker.errors import GreenworkerError, StateFolderError
from greenworker.limits.store import ANY_AGE, LimitStore, PermitClaim, SideQueue, all_side_queues, forget_after
from greenworker.scheduling.gates.max_running import SideConsumer
from greenworker.settings.model import Settings

logger = logging.getLogger(__name__)

SCAN_INTERVAL = 2.0  # seconds, in a worker that has limits or knows of side queues
FULL_SCAN_INTERVAL = 60.0  # seconds. The scans in between cover only recently used side queues
FIRST_SCAN_DELAY = 15.0  # seconds, in a worker without limits, which then makes only full scans
ANNOUNCEMENT_TTL = 5.0  # seconds
ABANDONED_AFTER = 3.0  # seconds without an announcement, in which every other worker has made a scan
DRAIN_INTERVAL = 5.0  # seconds, for all workers together
SYNC_INTERVAL = 10.0  # likewise
BATCH_DELAY = 0.25  # seconds in which new side queues are collected for the index
MAX_DELETED = 50  # side queues per scan: RabbitMQ may take 30 ms of the loop's time for each
STOP_TIMEOUT = 2.0

Owner = tuple[str, str]  # the ``origin`` and ``task`` of side queues


class SideQueueKeeper:
    """Works in a thread of its own. ``note`` is safe to call from anywhere."""

    def __init__(
        self,
        settings: Settings,
        store: LimitStore,
        *,
        queues: Mapping[str, QueueSpec],
        limit_names: Callable[[], Collection[str]],
        call_soon: Callable[[Callable[[], None]], None],
        consumer: Callable[[], SideConsumer],
        fair_names: Collection[str] = (),
    ) -> None:
        """``limit_names`` returns the limits that this worker has now. The consumer is created later.

        ``fair_names`` are those of them whose idle side queues no limiter deletes.
        """
        self._settings = settings
        self._store = store
        self._queues = queues
        self._limit_names = limit_names
        self._fair_names = fair_names
        self._call_soon = call_soon
        self._consumer = consumer
        self._index = driver_for(settings).side_queue_index()
        self._thread = LoopThread("side queues", self._run)
        self._unindexed: set[SideQueue] = set()  # added to by ``note``
        self._indexed: set[SideQueue] = set()  # by this worker, since its last full scan
        self._deleted: deque[tuple[SideQueue, str]] = deque()  # with their marks; appended to by the loop
        self._served_at: dict[Owner, float] = {}  # monotonic, like the times below
        self._started_at = time.monotonic()
        self._scanned_at = 0.0
        self._full_scan_at = 0.0
        self._failing: set[str] = set()  # the jobs whose last attempt has failed

    def start(self) -> None:
        """Start the thread."""
        if not self._limit_names():
            self._full_scan_at = time.monotonic() + FIRST_SCAN_DELAY
        self._thread.start()

    def stop(self) -> None:
        """Complete the index, and stop the thread."""
        self._thread.stop(STOP_TIMEOUT)

    def note(self, side: SideQueue) -> None:
        """Record that messages are being moved to ``side``."""
        if self._index is not None and side not in self._indexed:
            self._unindexed.add(side)
            self._thread.notify()

    def _run(self) -> None:
        with closing(self._store):
            while not self._thread.pause(BATCH_DELAY):
                self._attempt("record new side queues on the broker", self._extend_index)
                if self._is_scan_due():
                    self._attempt("compare the side queues with the broker's index", self._sync_index)
                    self._attempt("check the side queues of removed limits", self.scan)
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
        due_at = self._scanned_at + SCAN_INTERVAL if self._is_needed() else self._full_scan_at
        return time.monotonic() >= due_at

    def _is_our_turn(self, job: str, interval: float) -> bool:
        """Return True to one worker in each ``interval``, and at once after the store has lost its data."""
        claim = PermitClaim(job, uuid4().hex, interval)
        [answer] = self._store.acquire([claim])
        return answer.holder == claim.holder

    # --- the index ----------------------------------------------------------------------------------------------

    def _extend_index(self) -> None:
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

    # --- abandoned side queues ----------------------------------------------------------------------------------

    def scan(self) -> None:
        """Announce the side queues that this worker serves, and drain the abandoned ones. Raise GreenworkerError."""
        self._find_owners()
        while self._deleted:
            self._store.forget(*self._deleted.popleft())
        ours = self._limit_names()
        claims = []
        for origin, task in self._served_at:
            name = f"serving {origin} {task}"
            if task in ours and self._consumer().consumes(origin):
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
            elif is_overdue and self._is_our_turn(f"drain {owner}", DRAIN_INTERVAL):
                abandoned.add(owner)
        if abandoned and not driver_for(self._settings).health().blocked:  # or each attempt would leave copies
            self._drain(abandoned)
        fair = sorted(owner for owner in self._served_at if owner[1] in self._fair_names)
        if fair and self._is_our_turn(f"delete idle {fair[0]}", DRAIN_INTERVAL):
            self._drain(fair, only_deletes=True)

    def _find_owners(self) -> None:
        """Update the keys of ``_served_at``."""
        now = time.monotonic()
        within = now - self._scanned_at + SCAN_INTERVAL
        self._scanned_at = now
        owners = set(self._served_at)
        if now >= self._full_scan_at:
            self._full_scan_at = now + FULL_SCAN_INTERVAL
            self._indexed.clear()
            owners.clear()
            within = ANY_AGE
        sides = all_side_queues(self._store, within)
        owners.update((side.origin, side.task) for side in sides if side.origin in self._queues)
        self._served_at = {owner: self._served_at.get(owner, now) for owner in owners}

    def _drain(self, owners: Collection[Owner], *, only_deletes: bool = False) -> None:
        sides = [side for side in all_side_queues(self._store) if (side.origin, side.task) in owners]
        min_idle = forget_after(self._settings.broker.lease_timeout)
        if only_deletes:
            sides = [side for side in sides if side.idle >= min_idle]
        # The only way to read a side queue's mark is to claim a permit.
        claims = [PermitClaim("marks", "reader", 1.0, permits=0, side=side.entry) for side in sides]
        answers = self._store.acquire(claims) if claims else []
        uptime = time.monotonic() - self._started_at
        moved: Counter[Owner] = Counter()
        unused = []
        failure = None
        with closing(driver_for(self._settings).purger(publisher_options(self._settings))) as purger:
            for side, answer in zip(sides, answers, strict=True):
                try:
                    if any(purger.count([side.name])):
                        if only_deletes:
                            continue
                        for count in purger.move(side.name, self._queues[side.origin]):
                            moved[side.origin, side.task] += count
                            if self._thread.stopping:
                                return
                    elif min(side.idle, uptime) >= min_idle:
                        unused.append((side, answer.mark))
                except QueueUnavailableError as exc:  # the others may be on a node that is up
                    failure = exc
        for (origin, task), count in moved.items():
            logger.warning("The limit of %s has changed: %d waiting message(s) moved back to %s", task, count, origin)
        for side, mark in unused[:MAX_DELETED]:
            self._call_soon(functools.partial(self._delete, side, mark))
        if failure is not None:
            raise failure

    def _delete(self, side: SideQueue, mark: str) -> None:
        if self._consumer().discard(self._queues[side.origin].auxiliary_queue(side.name)):
            self._deleted.append((side, mark))
