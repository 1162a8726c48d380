"""The limit ``ordered``: the tasks of a key run one at a time, in the order of their side queue.

The broker keeps the order, so no lease, clock or lost reply can break it:

* Senders publish straight into the key's side queue (app/send/ordered).
* That queue lends out only its first message, the *head*, and none while that is unsettled (``Source.fetch_heads``).
* Whatever must run again goes back to the front: a retry, a requeue, or the message of a killed worker. A head that
  is not due, or that another gate would move elsewhere, is left to the broker at once (``dispatch``).

This module only decides when to fetch. As in ``timed_limits``, that takes the key's permit, its breaker's consent and
a start of its rate. The keys take turns, because each joins the end of the wanted ones after every task.
"""

from __future__ import annotations

import functools
import logging
import math
from collections import deque
from collections.abc import Collection, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from typing import Any

from greenworker.broker.limits.store import SideQueue
from greenworker.execution.outcome import Outcome
from greenworker.execution.request import Request
from greenworker.execution.revocations import Revocations
from greenworker.execution.scheduling.gates.base import Answer
from greenworker.execution.scheduling.gates.limiter import Permit
from greenworker.execution.scheduling.gates.timed_limits import MAX_ASKED, MAX_WAIT, MIN_WAIT, TimedLimiter
from greenworker.execution.scheduling.pacer import Batch
from greenworker.execution.scheduling.stats import TaskStats
from greenworker.pool.base import Pool
from greenworker.protocol.dead_letters import HISTORY_HEADER
from greenworker.protocol.lineage import ancestor_stamps, wholes_of
from greenworker.protocol.stamps import stamps_of

logger = logging.getLogger(__name__)

SWEEP_INTERVAL = 0.1  # seconds; only a sweep finds the first task of an idle key
HELD_BACK_DELAY = 1.0  # seconds until a head that a pause or another limit has turned away is fetched again
HELD_BACK_RATE = 200  # such fetches per second, at most
REVIEW_RATE = 50  # fetches per second, at most, of heads that are not due yet
WARNING_INTERVAL = 60.0  # seconds


@dataclass(slots=True, eq=False)
class Head:
    """A message that was fetched from ``side``. Its key moves on once it has left its slot and is also settled.

    ``permit`` and ``delay``, the seconds until the next fetch, are set when it leaves its slot.
    """

    side: SideQueue
    permit: Permit | None = None
    delay: float = 0.0
    awaited: int = 2  # of those two events; only the loop counts


@dataclass(slots=True)
class WaitingRetry:
    """The ids and the stamps that revoke a head which is not due: its own, and those of its job."""

    ids: Sequence[str]
    stamps: Sequence[str]


class OrderedLimiter(TimedLimiter):
    """Fetches the heads of one limit's side queues. Like its base, it needs no lock."""

    def __init__(self, *, pool: Pool, revocations: Revocations, **services: Any) -> None:
        super().__init__(**services)
        self._pool = pool
        self._revocations = revocations
        self._heads: dict[Request, Head] = {}  # those that have not left this worker
        self._busy: set[str] = set()  # the names of their side queues
        self._ended: deque[Head] = deque()  # for each of their two events
        self._unfetched: list[Permit] = []  # for the next step; this and the next belong to the loop
        self._fetching: dict[str, Permit] = {}  # by side queue name, during a fetch
        self._is_step_due = False
        self._not_due: dict[SideQueue, WaitingRetry] = {}
        self._listed: set[SideQueue] = set()  # as of the last full sweep
        self._fetched_at: dict[SideQueue, float] = {}  # since the last full sweep; monotonic, like the next two
        self._swept_at = -math.inf
        self._warn_at = 0.0
        self._strays = 0  # messages that have come through their own queue

    def start(self) -> None:
        self._listing.interval = SWEEP_INTERVAL
        super().start()

    def _keeps_order(self, side: SideQueue) -> bool:
        """There is nothing for ``key_order`` to do."""
        return False

    # --- requests -----------------------------------------------------------------------------------------------

    def on_received(self, request: Request) -> None:
        delivery = request.delivery
        permit = self._fetching.pop(delivery.fetched_from, None)
        if permit is None:
            if request.message.task in self._limits:
                self._note_stray(request)
            return
        self._keep(request, permit)
        if permit.breaker.is_replaying:  # a retry's delay of hours would hold up all that the operator has asked for
            request.message.eta = None
        head = Head(permit.side)
        self._heads[request] = head
        self._busy.add(head.side.name)
        delivery.on_settled = functools.partial(self._count_soon, head)

    def _note_stray(self, request: Request) -> None:
        was_sent_by_operator = HISTORY_HEADER in request.message.headers
        if was_sent_by_operator:
            return
        self._strays += 1
        if self._clock.monotonic() < self._warn_at:
            return
        self._warn_at = self._clock.monotonic() + WARNING_INTERVAL
        logger.warning(
            "Task %s is ordered, but its sender %s did not know that (%d such message(s) so far). It joins the end of "
            "its key's tasks, so later ones may run before it. Every sender must import the task, and read the same "
            "[limit] section as the workers",
            request,
            request.message.origin,
            self._strays,
        )

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        """Let only a head pass. Any other message must first go through its side queue."""
        if request in self._heads:
            return super().acquire(request, stats, batch)
        side = self._side(request)
        return None if side is None else self._divert(side, request)

    def on_skipped(self, request: Request, outcome: Outcome) -> None:
        """Return the start, but keep the permit until the message is settled."""
        if (permit := self._permits.get(request)) is not None:
            self._return_start(permit)
            self._work_soon()

    def on_release(self, request: Request) -> None:
        head = self._heads.pop(request, None)
        if head is None:
            return
        permit = self._pop_permit(request)
        self._given_up.pop(request, None)
        super().on_release(request)
        self._busy.discard(head.side.name)
        if permit is not None:
            self._client.stop_renewing(permit.claim)  # if the message is never settled here, the lease ends
            if not request.started_at:
                self._return_start(permit)
        if not self._side_queues.is_consumed(head.side.origin):  # the loop may never run again
            self._leave_to_others(head.side, permit)
            return
        head.permit = permit
        if not request.started_at and request.stopping is None:
            head.delay = self._delay_for(request, head.side)
        self._count_soon(head)

    def _delay_for(self, request: Request, side: SideQueue) -> float:
        """Return the seconds after which to fetch a head again that has left without starting."""
        message = request.message
        now = self._clock.utcnow()
        was_due = message.eta is None or (now - message.eta).total_seconds() > HELD_BACK_DELAY
        if was_due:
            return max(HELD_BACK_DELAY, (len(self._timers) - len(self._not_due)) / HELD_BACK_RATE)
        assert message.eta is not None
        ids = [message.id, *wholes_of(message)]
        self._not_due[side] = WaitingRetry(ids, stamps_of(message) + ancestor_stamps(message))
        wake_at = min(message.eta, message.expires or message.eta)
        return max(MIN_WAIT, (wake_at - now).total_seconds())

    # --- from one head to the next ------------------------------------------------------------------------------

    def _count_soon(self, head: Head) -> None:
        self._ended.append(head)
        self._step_soon()

    def _fetch_for(self, permits: Sequence[Permit]) -> None:
        self._unfetched += permits
        self._step_soon()

    def _step_soon(self) -> None:
        if not self._is_step_due:
            self._is_step_due = True
            self._call_soon(self._step)

    def _step(self) -> None:
        """Move on all keys that are ready for it, in one call to settle and one to fetch. Runs in the loop."""
        self._is_step_due = False
        done = []
        while self._ended:
            head = self._ended.popleft()
            head.awaited -= 1
            if not head.awaited:
                done.append(head)
        try:
            if done:
                self._side_queues.flush()  # first, or whoever gets the permit would find the head still lent
        finally:
            for head in done:
                self._move_on(head)
            self._fetch_heads()

    def _move_on(self, head: Head) -> None:
        permit = head.permit
        if permit is not None and not head.delay and self._may_go_on(permit):
            self._fetched[permit.claim.holder] = head.side.name
            self._unfetched.append(permit)
            return
        if head.delay:
            self._want_in(head.side, head.delay)
        if permit is None:
            self._want(head.side)
        else:  # a job that is due already would ask before the release, and be denied
            self._drop(permit).add_done_callback(lambda _: self._want(head.side))

    def _may_go_on(self, permit: Permit) -> bool:
        """Return whether to use a permit for the key's next task too, which saves two calls to the store."""
        is_timed = self._by_name[permit.side.task].is_timed
        return not (is_timed or self._wanted) and self._room() > 0

    def _drop(self, permit: Permit) -> Future[str | None]:
        """Release a permit although messages may wait."""
        self._fetched.pop(permit.claim.holder, None)
        return self._client.release(replace(permit.claim, side=""))

    def _leave_to_others(self, side: SideQueue, permit: Permit | None) -> None:
        if permit is not None:
            self._drop(permit)
        self._check_soon(side)

    def _fetch_heads(self) -> None:
        now = self._clock.monotonic()
        permits = self._unfetched
        self._unfetched = []
        for permit in permits:
            if self._fetching.setdefault(permit.side.name, permit) is not permit:  # the lease of one has ended
                self._release(permit)
            self._not_due.pop(permit.side, None)
            self._fetched_at[permit.side] = now
        found: Collection[str] = ()
        try:
            found = self._side_queues.fetch_heads([permit.side for permit in self._fetching.values()])
        finally:
            while self._fetching:  # ``on_received`` has taken the others
                name, permit = self._fetching.popitem()
                self._release(permit)
                self._full.discard(permit.side)
                if name in found:  # it has not become a request, and is being dead-lettered or acked
                    self._want_in(permit.side, MIN_WAIT)

    # --- which keys to look at ----------------------------------------------------------------------------------

    def _want(self, side: SideQueue) -> None:
        if side.name not in self._busy:
            super()._want(side)
        elif self._wanted:
            self._work_soon()

    def _room(self) -> int:
        """Keep few heads waiting for a slot, since no other worker can go on with their keys meanwhile."""
        now = self._clock.monotonic()
        waiting_for_rates = sum(due > now for due in list(self._unused_since.values()))
        waiting = len(self._fetched) + len(self._given_up) - waiting_for_rates
        return min(super()._room(), min(self._pool.size, MAX_ASKED) - waiting)

    def closed_for(self, side: SideQueue) -> tuple[float, bool]:
        seconds, _ = super().closed_for(side)
        return seconds, side in self._not_due

    def _max_wait(self) -> float:
        return max(MAX_WAIT, len(self._not_due) / REVIEW_RATE)

    def _on_sweep(self, sides: Sequence[SideQueue], is_full: bool) -> None:
        """Look at the newly marked side queues. A full sweep adds the unknown ones, and a page of the others."""
        now = self._clock.monotonic()
        new_since = self._swept_at - self._listing.overlap
        self._swept_at = now
        for side in sides:
            is_new = now - side.idle >= max(new_since, self._fetched_at.get(side, -math.inf))
            if not is_new or side.task not in self._by_name:
                continue
            if side in self._not_due:  # that retry may have been purged
                self._cancel_timer(side.name)
            self._want(side)
        if is_full:
            ours = [side for side in sides if side.task in self._by_name]
            self._offer([side for side in ours if side not in self._listed and side not in self._fetched_at])
            self._listed = set(ours)
            self._fetched_at = {}
            self._review_not_due()
            super()._on_sweep(sides, is_full)

    def _review_not_due(self) -> None:
        """Fetch the retries that have been revoked, so that their keys need not wait until they are due."""
        for side in self._not_due.keys() - self._listed:
            self._not_due.pop(side, None)
        for side, retry in list(self._not_due.items()):
            if any(self._revocations.covers_any(each, retry.stamps, 0.0) for each in retry.ids):
                self._wake(side)
