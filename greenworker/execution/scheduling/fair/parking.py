"""Moves the backlogs of large keys to side queues, so that the worker sees the keys behind them, and fetches them back.

Rules:

* Nothing is parked until a task name has had a backlog for BACKLOG_AFTER, and then only keys with several tasks.
* While a key has parked messages, its new ones follow them. The worker buffers about a second's worth of the oldest.
* A side queue is listed before messages are moved there. So while the limit store is down, tasks are not parked.
* Nor are they while the broker refuses that. Only the prefetched tasks, and those parked earlier, then take turns.
* A turn may be hours away, but RabbitMQ closes a channel that holds a message for 30 minutes (``consumer_timeout``).
  So there a message that has waited for MAX_WAIT is requeued, which keeps its position and works during an alarm.
"""

from __future__ import annotations

import functools
import heapq
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Sequence
from contextlib import AbstractContextManager
from typing import Any

from greenworker.base.clock import Clock, Timer
from greenworker.broker.limits.fair import digest_and_priority
from greenworker.broker.limits.store import SideQueue
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.request import Request
from greenworker.execution.scheduling.fair.order import LARGE_FLOW, FairQueue, Flow
from greenworker.execution.scheduling.gates.base import Answer, Divert, Gate
from greenworker.execution.scheduling.pacer import Batch
from greenworker.execution.scheduling.scheduler import Backlog, Scheduler
from greenworker.execution.scheduling.side_queues.listing import SideQueueListing
from greenworker.execution.scheduling.side_queues.queues import BACKGROUND_BUDGET, SideQueues
from greenworker.execution.scheduling.stats import TaskStats

REVIEW_INTERVAL = 0.2  # seconds
DECAY = 1 - REVIEW_INTERVAL  # of a count in each review, so that it covers about a second
BACKLOG_AFTER = 0.3  # seconds
IMPLIED_BACKLOG_AFTER = 1.5  # ``max_running`` may soon be the bottleneck, and would then move each message again
CAUGHT_UP_AFTER = 1.0  # seconds for which a side queue is nearly empty, until new messages no longer pass through it
MOVE_TIMEOUT = 30.0  # seconds after which an unconfirmed move is taken to have ended with its connection
START_EVERY = 16  # moves, after which as many tasks may start: the loop is never idle while it sorts a backlog
# A key gets a side queue if this many of its tasks wait in the worker, and fewer than that many side queues exist.
THRESHOLDS = ((4, 100), (LARGE_FLOW, 1_000))

MIN_BUFFER = 2  # messages of a flow
MAX_BUFFER = 500
MAX_FETCH = 100  # messages at once
SHRINK_DELAY = 5.0  # seconds until the prefetch follows buffers that have shrunk
MIN_BUFFERED_FLOWS = 16  # of a task name; those whose turns are further off stay on the broker
MAX_WAIT = 600.0  # seconds
# A requeued message counts as redelivered. To keep that rare, its task name then buffers next to nothing for a while.
SLOW_TIME = 3_600.0  # seconds
SLOW_BUFFERED_FLOWS = 2

# To find large keys, the worker takes more messages than it needs: at intervals, and for as long as it parks some.
SEARCH_TIME = 1.5  # seconds
SEARCH_PAUSE = 5.0
SEARCH_WORK = 8  # seconds of starts that it takes, within the next two bounds
MIN_SEARCH = 64  # messages
MAX_SEARCH = 256


class FairParking(Gate, Middleware):
    """Runs in the consumer loop, except for its hooks. It is a gate only to learn of starts."""

    def __init__(
        self,
        queue: FairQueue,
        side_queues: SideQueues,
        listing: SideQueueListing,
        *,
        scheduler: Callable[[], Scheduler],
        divert: Callable[[Request, Divert], None],
        timer: Timer,
        clock: Clock,
        call_soon: Callable[[Callable[[], None]], None],
        lock: AbstractContextManager[Any],
        max_bytes: int,
        ordered_tasks: Container[str] = (),
    ) -> None:
        """``lock`` is the scheduler's. ``max_bytes`` bounds all buffers. For ``ordered_tasks``, see gates/key_order."""
        self.queue = queue
        self.names = queue.rules
        self.parked: set[Flow] = set()  # those with messages in their side queues, or on the way there
        self._listing = listing
        self._side_queues = side_queues
        self._scheduler = scheduler
        self._divert = divert
        self._timer = timer
        self._now = clock.monotonic
        self._call_soon = call_soon
        self._lock = lock  # guards the queue, its flows and ``parked``
        self._max_bytes = max_bytes
        self._ordered_tasks = ordered_tasks
        self._tasks = {rule.name: task for task, rule in queue.rules.items()}
        self._is_explicit = not all(rule.is_implied for rule in queue.rules.values())
        self._listed: set[SideQueue] = set()  # the side queues of these tasks, with those about to be listed
        self._found: set[SideQueue] = set()  # those that may have messages; added to by the thread of LimitClient
        self._sizes: dict[str, int] = {}  # by task name, the bytes of its last buffered message
        self._started: set[Request] = set()  # unlike FairQueue.running, without those that are being moved
        self._backlogged: set[str] = set()  # task names, as of the last review
        self._waiting_since: dict[str, float] = {}  # by task name; monotonic, like the next four
        self._slow_until: dict[str, float] = {}
        self._overdue_at = 0.0
        self._search_until = -math.inf
        self._shrink_at = 0.0
        self._search_size = 0.0  # messages
        self._headroom = 0  # of the prefetch, for the buffers
        self._moves = 0
        self._fetching: Flow | None = None
        self._is_refill_due = False

    def start(self) -> None:
        """LimitClient must have been started."""
        if self.queue.can_park:
            self._listing.watch(self._on_sweep)
            self._review_later()

    def _on_sweep(self, sides: Sequence[SideQueue], is_full: bool) -> None:
        ours = {side for side in sides if side.task in self._tasks}
        self._found.update(ours)
        self._listed = ours if is_full else self._listed | ours

    # --- requests come and go ---------------------------------------------------------------------------------------

    def park(self, request: Request) -> bool:
        """Park a request that is due if it belongs behind the parked ones of its key. Return whether it was."""
        if request.message.task not in self.queue.rules:
            return False
        with self._lock:
            flow = self.queue.flow_of(request)
            side_queue = request.delivery.side_queue
            is_second_try = self._fetching is None and side_queue == flow.side.name
            if side_queue and not is_second_try:
                self._buffer(request, self._fetching or flow)
                return False
        if flow.task in self._backlogged and len(flow.waiting) - flow.buffered >= LARGE_FLOW:
            self._park_excess(flow)  # or it would fill the prefetch until the next review
        has_caught_up = self._now() >= flow.short_since + CAUGHT_UP_AFTER and flow.task not in self._ordered_tasks
        has_backlog = flow in self.parked and not has_caught_up
        if request.stopping is not None or not has_backlog or not self._can_park(flow):
            return False
        self._move(request, flow)
        return True

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        return None

    def on_start(self, request: Request, stats: TaskStats, batch: Batch) -> None:
        self._search_size += SEARCH_WORK
        self.queue.note_start(request)
        self._started.add(request)
        self._unbuffer(request)

    def on_release(self, request: Request) -> None:
        if request.message.task in self.queue.rules:
            with self._lock:
                self._unbuffer(request)
                self._started.discard(request)
                self.queue.release(request)

    def _buffer(self, request: Request, flow: Flow) -> None:
        self.queue.buffered[request] = flow
        flow.buffered += 1
        self._sizes[flow.task] = request.delivery.size

    def _unbuffer(self, request: Request) -> None:
        flow = self.queue.buffered.pop(request, None)
        if flow is None:
            return
        flow.buffered -= 1
        if flow in self.parked:
            flow.recent += 1
            self._refill_soon()

    # --- the prefetch -----------------------------------------------------------------------------------------------

    def extra_prefetch(self) -> int:
        """Return what to add to the prefetch count. It is rounded, since each change takes round trips on RabbitMQ."""
        needed = _round_up(len(self.queue.buffered))
        if needed >= self._headroom or self._now() >= self._shrink_at:
            self._headroom = needed
            self._shrink_at = self._now() + SHRINK_DELAY
        extra = self._headroom
        if self._now() < self._search_until:
            extra += min(max(MIN_SEARCH, _round_up(int(self._search_size))), MAX_SEARCH)
        return extra or int(self._is_explicit)  # with a multiplier of 1, no task would wait here and show the backlog

    def for_look_ahead(self, backlogs: Sequence[Backlog]) -> list[Backlog]:
        """Return the backlogs without the requests that are no reason to stop reading their queue."""
        with self._lock:
            buffered = Counter((each.name, each.delivery.queue) for each in self.queue.buffered if each.line)
        now = self._now()
        rows = []
        for row in backlogs:
            waiting = max(0, row.waiting - buffered[row.task, row.queue])
            if row.task in self.queue.rules and now < self._search_until:
                waiting = 0
            rows.append(row._replace(waiting=waiting))
        return rows

    def find_overdue(self, now: float) -> list[Request]:
        """Return the requests that have waited for MAX_WAIT. The caller must requeue them."""
        if now < self._overdue_at:
            return []
        self._overdue_at = now + MAX_WAIT / 20
        with self._lock:
            lines = [line for line in self.queue.lines() if line.stats.name in self.queue.rules]
            overdue = [request for line in lines for request in line if now > request.received_at + MAX_WAIT]
        for request in overdue:
            self._slow_until[request.name] = now + SLOW_TIME
        return overdue

    # --- parking ----------------------------------------------------------------------------------------------------

    def _review_later(self) -> None:
        self._timer.call_later(REVIEW_INTERVAL, functools.partial(self._call_soon, self._review))

    def _review(self) -> None:
        self._review_later()
        now = self._now()
        with self._lock:
            self._search_size *= DECAY
            while self._found:
                self._note_messages(self._found.pop())
            parked = list(self.parked)
            for flow in parked:
                flow.recent *= DECAY
                if now > flow.moved_at + MOVE_TIMEOUT:
                    flow.moving = 0
                    self._forget_if_empty(flow)
            backlogged = self._backlogged_flows(now)
        if backlogged and now > self._search_until + SEARCH_PAUSE:
            self._search_until = now + SEARCH_TIME
        self._refill()
        for flow in parked:
            if flow.has_parked and flow.buffered:
                self._listing.keep_listed(flow.side)
        for flow in backlogged:
            self._park_excess(flow)

    def _backlogged_flows(self, now: float) -> list[Flow]:
        """Return the waiting flows of the task names that have a backlog, the longest first."""
        self._backlogged.clear()
        waiting_since = {}
        flows: list[Flow] = []
        for line in self.queue.lines():
            rule = self.queue.rules.get(line.stats.name)
            if rule is None or (rule.is_implied and line.stats.held_by(now) is None):
                continue  # while nothing else holds its tasks, ``max_running`` parks them itself
            waiting_since[rule.task] = self._waiting_since.get(rule.task, now)
            delay = IMPLIED_BACKLOG_AFTER if rule.is_implied else BACKLOG_AFTER
            if now >= waiting_since[rule.task] + delay:
                self._backlogged.add(rule.task)
                flows += [flow for flow in self.queue.waiting_flows(line) if len(flow.waiting) > flow.buffered]
        self._waiting_since = waiting_since
        return sorted(flows, key=lambda flow: len(flow.waiting), reverse=True)

    def _park_excess(self, flow: Flow) -> None:
        """Begin to park a flow's messages, if it has enough of them."""
        count = len(flow.waiting) - flow.buffered
        others = 0 if flow.side in self._listed else len(self._listed)
        if not any(count >= least and others < most for least, most in THRESHOLDS):
            return
        self._listed.add(flow.side)
        if not self._can_park(flow):
            return
        with self._lock:
            requests = [each for each in flow.waiting if each not in self.queue.buffered]
            kept = min(max(MIN_BUFFER, flow.key.running), len(requests) // 2)
            if flow.task in self._ordered_tasks and flow in self.parked:
                kept = len(requests)  # they were suspended while later ones were parked
            for request in requests[:kept]:
                self._buffer(request, flow)
            excess = [each for each in requests[kept:] if self._scheduler().remove(each)]
            flow.short_since = math.inf
        for request in excess:
            self._move(request, flow)

    def _can_park(self, flow: Flow) -> bool:
        return self._side_queues.accepts(flow.side.name) and self._listing.keep_listed(flow.side)

    def _move(self, request: Request, flow: Flow) -> None:
        with self._lock:
            self.parked.add(flow)
            flow.moving += 1
            flow.moved_at = self._now()
            self._search_size += 1
            self._search_until = flow.moved_at + SEARCH_TIME
        self._divert(request, Divert(flow.side, functools.partial(self._on_moved, flow.side)))
        self._moves += 1
        if self._moves % START_EVERY == 0:
            self._scheduler().start_now(START_EVERY)

    def _on_moved(self, side: SideQueue) -> None:
        """May run in the thread of the Mover."""
        self._listing.note_use(side)
        with self._lock:
            flow = self._note_messages(side)
            flow.moving = max(0, flow.moving - 1)
        self._refill_soon()

    def _note_messages(self, side: SideQueue) -> Flow:
        digest, priority = digest_and_priority(side)
        flow = self.queue.flow(self._tasks[side.task], (side.origin, priority), digest)
        flow.has_parked = True
        self.parked.add(flow)
        return flow

    def _forget_if_empty(self, flow: Flow) -> None:
        if not (flow.has_parked or flow.moving):
            self.parked.discard(flow)
            self.queue.drop_if_unused(flow)

    # --- fetching ---------------------------------------------------------------------------------------------------

    def _refill_soon(self) -> None:
        if not self._is_refill_due:
            self._is_refill_due = True
            self._call_soon(self._refill)

    def _refill(self) -> None:
        self._is_refill_due = False
        deadline = self._now() + BACKGROUND_BUDGET
        with self._lock:
            wanted = self._wanted()
        for flow in sorted(wanted, key=_turn):
            if self._now() < deadline and self._fetch(flow, wanted[flow]):
                self._refill_soon()

    def _wanted(self) -> dict[Flow, int]:
        """Return how many messages to fetch for the flows whose turns are next."""
        by_line = defaultdict(list)
        for flow in self.parked:
            if flow.has_parked:
                by_line[flow.task, flow.lane].append(flow)
        wanted = {}
        for (task, _), flows in by_line.items():
            fitting = max(1, self._max_bytes // len(by_line) // (self._sizes.get(task) or self._max_bytes))
            is_slow = self._now() < self._slow_until.get(task, -math.inf)
            least_flows = SLOW_BUFFERED_FLOWS if is_slow else MIN_BUFFERED_FLOWS
            count = min(len(flows), fitting, least_flows + int(sum(flow.recent for flow in flows)))
            share = len(self._started) // count  # the running tasks may all end at once
            for flow in heapq.nsmallest(count, flows, key=_turn):
                size = 1 + int(flow.recent) if is_slow else MIN_BUFFER + max(share, int(flow.recent))
                size = min(size, MAX_BUFFER, fitting // count)
                missing = size - flow.buffered
                if missing > size // 4:
                    wanted[flow] = min(missing, MAX_FETCH)
        return wanted

    def _fetch(self, flow: Flow, count: int) -> bool:
        """Return False if the flow's queue is not being consumed."""
        was_moving = flow.moving
        self._fetching = flow
        try:
            found = self._side_queues.fetch(flow.side, count)
        finally:
            self._fetching = None
        if found is None:
            return False
        if found:
            self._listing.note_use(flow.side)
        with self._lock:
            if found == count:
                flow.short_since = math.inf
                return True
            if found:
                flow.short_since = min(flow.short_since, self._now())
            flow.has_parked = flow.moving != was_moving  # a message has arrived there meanwhile
            self._forget_if_empty(flow)
        return True


def _round_up(count: int) -> int:
    """Return the next power of two, or 0 for 0."""
    return 1 << (count - 1).bit_length() if count else 0


def _turn(flow: Flow) -> tuple[int, int]:
    return flow.key.running, flow.key.served
