"""Keeps the backlog of a cluster-wide rate in a side queue, from which all workers fetch it.

The rate itself is enforced by its gate (``gates/rate``), which comes last and so counts only actual starts. Where a
message waits therefore never decides whether it may start. Rules:

* A worker parks a backlog once the rate holds up more than KEPT_TIME of starts. While the side queue has messages, new
  ones follow them. Each priority has a side queue of its own.
* A worker fetches one message more than it has started in the last second. So it follows any change of the rate, of its
  share in it, or of its free slots, and a killed worker takes little of the backlog with it. Revoked and expired
  messages count too, or those of a cancelled job would come one at a time.
* A side queue is listed before messages are moved there. While that fails, or the broker refuses them, they stay here.

Tasks that take turns are not parked here, where they would lose their turns: see ``fair/parking``.
"""

from __future__ import annotations

import functools
import hashlib
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any

from greenworker.base.clock import Clock
from greenworker.broker.limits.store import RATE_KEY, SideQueue
from greenworker.broker.limits.task_rates import RateLimits
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.request import Request
from greenworker.execution.scheduling.fair.parking import MAX_FETCH, MAX_WAIT, START_EVERY
from greenworker.execution.scheduling.gates.base import Divert
from greenworker.execution.scheduling.scheduler import Scheduler
from greenworker.execution.scheduling.side_queues.listing import SideQueueListing
from greenworker.execution.scheduling.side_queues.queues import SideQueues
from greenworker.execution.scheduling.waits import CHILD, RATE, SLOT

KEPT_TIME = 2.0  # seconds of the rate. A shorter backlog is not worth moving
BUFFER_TIME = 1.0  # seconds; twice the time for which starts are reserved ahead
MAX_BUFFER = 2_000  # messages


@dataclass(slots=True, eq=False)
class RateBacklog:
    """The unstarted tasks of one name, queue and priority. The two dicts are sets that keep the order of arrival."""

    task: str
    side: SideQueue
    arrived: dict[Request, None] = field(default_factory=dict)  # those that may be parked
    buffered: dict[Request, None] = field(default_factory=dict)  # those that are ahead of the parked ones
    left_at: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_BUFFER))  # when buffered ones left
    skipped_at: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_FETCH))  # the same, without a start
    size: int = 1  # the bytes of the latest message
    is_parked: bool = False  # new messages belong behind those in the side queue
    may_have_messages: bool = False  # a fetch is worth trying


class RateParking(Middleware):
    """Runs in the consumer loop, except for its hooks. ``names`` maps the ``task`` of side queues to task names."""

    def __init__(
        self,
        tasks: Collection[str],
        rates: RateLimits,
        side_queues: SideQueues,
        listing: SideQueueListing,
        *,
        scheduler: Callable[[], Scheduler],
        divert: Callable[[Request, Divert], None],
        clock: Clock,
        call_soon: Callable[[Callable[[], None]], None],
        lock: AbstractContextManager[Any],
        max_bytes: int,
    ) -> None:
        """``lock`` is the scheduler's. ``max_bytes`` bounds the requests that wait here."""
        self.tasks = frozenset(tasks)
        self.names = {_limit_name(task): task for task in tasks}
        self._rates = rates.by_task
        self._side_queues = side_queues
        self._listing = listing
        self._scheduler = scheduler
        self._divert = divert
        self._now = clock.monotonic
        self._call_soon = call_soon
        self._lock = lock  # guards the next two, and the collections of each backlog
        self._backlogs: dict[SideQueue, RateBacklog] = {}
        self._backlog_of: dict[Request, RateBacklog] = {}
        self._max_bytes = max_bytes
        self._is_fetching = False
        self._is_refill_due = False
        self._moves = 0

    def start(self) -> None:
        """LimitClient must have been started."""
        self._listing.watch(self._on_sweep)

    def lacking_workers(self) -> list[str]:
        """Return those of ``names`` whose tasks wait for room in this worker, so that more workers would help."""
        by_name = self._scheduler().statistics.by_name
        now = self._now()
        known = {name: by_name[task] for name, task in self.names.items() if task in by_name}
        return [name for name, stats in known.items() if stats.held_by(now) in (SLOT, CHILD)]

    # --- requests come and go ---------------------------------------------------------------------------------------

    def add(self, request: Request) -> None:
        """Take note of a request of one of ``tasks``, just before the scheduler gets it."""
        queue, priority = self._scheduler().lane_of(request)
        side = _side_queue(queue, request.name, priority)
        has_permit = request.delivery.side_queue not in ("", side.name)
        is_skipped = request.stopping is not None
        if has_permit or (is_skipped and not self._is_fetching):
            return
        with self._lock:
            backlog = self._backlog(side)
            backlog.size = max(1, request.delivery.size)
            self._backlog_of[request] = backlog
            if self._is_fetching:
                backlog.buffered[request] = None
            else:
                backlog.arrived[request] = None

    def before_run(self, request: Request) -> None:
        self.on_release(request)

    def on_release(self, request: Request) -> None:
        if request not in self._backlog_of:
            return
        with self._lock:
            backlog = self._backlog_of.pop(request, None)
            if backlog is None:  # another thread was quicker
                return
            backlog.arrived.pop(request, None)
            if request not in backlog.buffered:
                return
            del backlog.buffered[request]
            if request.stopping is None:
                backlog.left_at.append(self._now())
            else:
                backlog.skipped_at.append(self._now())
        if backlog.may_have_messages:
            self._refill_soon()

    def find_overdue(self, now: float) -> list[Request]:
        """Return the requests that have waited for MAX_WAIT, as under a slow rate. The caller must requeue them."""
        with self._lock:
            return [request for request in self._backlog_of if now > request.received_at + MAX_WAIT]

    def _backlog(self, side: SideQueue) -> RateBacklog:
        if side not in self._backlogs:
            self._backlogs[side] = RateBacklog(self.names[side.task], side)
        return self._backlogs[side]

    # --- parking ----------------------------------------------------------------------------------------------------

    def park_excess(self) -> None:
        """Park the requests that belong in a side queue."""
        for backlog in list(self._backlogs.values()):
            kept = self._count_kept(backlog) if backlog.arrived else None
            if kept is not None and len(backlog.arrived) > kept and self._can_park(backlog.side):
                self._park(backlog, kept)

    def _count_kept(self, backlog: RateBacklog) -> int | None:
        """Return how many of the requests that have arrived may stay in this worker, or None if all may."""
        if backlog.task not in self._rates:  # remote control has lifted the rate
            return None
        if backlog.is_parked:
            return 0
        stats = self._scheduler().statistics.by_name.get(backlog.task)
        if stats is None or stats.held_by(self._now()) is not RATE:
            return None
        return self._count_for(backlog, KEPT_TIME)

    def _count_for(self, backlog: RateBacklog, seconds: float) -> int:
        """Return how many messages the whole rate takes in ``seconds``, as far as they fit into this worker."""
        fitting = self._max_bytes // len(self._backlogs) // backlog.size
        count = min(fitting, MAX_BUFFER)
        if (rate := self._rates.get(backlog.task)) is not None:
            count = min(count, 1 + int(rate.rate * seconds))
        return max(1, count)

    def _can_park(self, side: SideQueue) -> bool:
        return self._side_queues.accepts(side.name) and self._listing.keep_listed(side)

    def _park(self, backlog: RateBacklog, kept: int) -> None:
        scheduler = self._scheduler()
        excess = []
        with self._lock:
            for number, request in enumerate(list(backlog.arrived)):
                del backlog.arrived[request]
                is_in_line = request.line is not None
                if number >= kept and is_in_line and scheduler.remove(request):
                    excess.append(request)
                else:
                    backlog.buffered[request] = None
        for request in excess:
            backlog.is_parked = True
            self._divert(request, Divert(backlog.side, functools.partial(self._on_moved, backlog)))
            self._moves += 1
            if self._moves % START_EVERY == 0:
                scheduler.start_now(START_EVERY)

    def _on_moved(self, backlog: RateBacklog) -> None:
        """May run in the thread of the Mover."""
        self._listing.note_use(backlog.side)
        backlog.may_have_messages = True
        self._refill_soon()

    # --- fetching ---------------------------------------------------------------------------------------------------

    def _on_sweep(self, sides: Sequence[SideQueue], is_full: bool) -> None:
        """Runs in the thread of LimitClient."""
        ours = [side for side in sides if side.task in self.names]
        with self._lock:
            for side in ours:
                self._backlog(side).may_have_messages = True
        if ours:
            self._refill_soon()

    def _refill_soon(self) -> None:
        if not self._is_refill_due:
            self._is_refill_due = True
            self._call_soon(self._refill)

    def _refill(self) -> None:
        self._is_refill_due = False
        for backlog in list(self._backlogs.values()):
            if backlog.may_have_messages and (count := self._count_missing(backlog)):
                self._fetch(backlog, count)

    def _count_missing(self, backlog: RateBacklog) -> int:
        """Return how many messages to fetch. Waiting until a quarter is missing saves round trips."""
        with self._lock:
            since = self._now() - BUFFER_TIME
            for times in backlog.left_at, backlog.skipped_at:
                while times and times[0] < since:
                    times.popleft()
            size = min(1 + len(backlog.left_at), self._count_for(backlog, BUFFER_TIME))
            size += len(backlog.skipped_at)  # they need no start, so the rate does not bound them
            missing = size - len(backlog.buffered)
        return min(missing, MAX_FETCH) if missing > size // 4 else 0

    def _fetch(self, backlog: RateBacklog, count: int) -> None:
        was_moving = self._side_queues.is_moving(backlog.side)
        backlog.may_have_messages = False  # before the fetch, during which a move may end
        self._is_fetching = True
        try:
            found = self._side_queues.fetch(backlog.side, count)
        finally:
            self._is_fetching = False
        if found is None:  # its queue is not being consumed, and a sweep follows when it is again
            return
        if found:
            self._listing.note_use(backlog.side)
        backlog.is_parked = found == count or was_moving
        if found == count:
            backlog.may_have_messages = True
            self._refill_soon()


def _limit_name(task: str) -> str:
    return f"{task} at its rate"


def _side_queue(queue: str, task: str, priority: int) -> SideQueue:
    return SideQueue(queue, _limit_name(task), f"{RATE_KEY}{_digest(task)}_{priority}")


@functools.cache
def _digest(task: str) -> str:
    return hashlib.sha256(task.encode(errors="replace")).hexdigest()[:16]
