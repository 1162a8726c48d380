"""What all limits with a key have in common: a task needs a permit to run, or else waits in its key's side queue.

``max_running`` and ``timed_limits`` decide when permits are granted, and when messages are fetched for them. Rules:

* No message is forgotten in a side queue. A worker that sets one aside then checks for a free permit. The store refuses
  to release a permit if messages were set aside since the side queue was last seen empty (broker/limits/store.py). And
  all workers watch the list of side queues for messages left by a killed worker (execution/scheduling/side_queues).
* While a key is known to have no free permit, its messages are set aside without asking the store each time. If that
  cached knowledge is stale, the message only takes a detour, thanks to the previous rule.
* A task that has not started within HOLD_TIMEOUT gives its permit up, since another worker may be able to use it. It
  asks again once it has passed all other gates (``LastCheck``). Until then, this worker fetches no more of its key.
* Under a limit without a key, tasks with ``fair`` wait in line and poll for a permit: in the one side queue of that
  limit, they would lose their turns.
* With one permit for each key, the tasks of a key keep their order: see ``key_order``.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import logging
from collections import deque
from collections.abc import Callable, Container, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager
from typing import Any
from uuid import uuid4

from greenworker.base.clock import Clock, Timer
from greenworker.base.records import record
from greenworker.broker.delivery import Delivery
from greenworker.broker.limits.breaker import CLOSED, Breaker
from greenworker.broker.limits.client import LimitClient
from greenworker.broker.limits.keyed import KeyedLimit
from greenworker.broker.limits.store import SIDE_QUEUE_PAGE_SIZE, PermitClaim, SideQueue
from greenworker.errors import EncodeError
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.outcome import Failed
from greenworker.execution.request import Request
from greenworker.execution.scheduling.gates.base import Answer, Divert, Gate, Suspend
from greenworker.execution.scheduling.gates.key_order import KeyOrder
from greenworker.execution.scheduling.pacer import Batch
from greenworker.execution.scheduling.side_queues.listing import SideQueueListing
from greenworker.execution.scheduling.side_queues.queues import SideQueues
from greenworker.execution.scheduling.stats import TaskStats
from greenworker.execution.scheduling.waits import LIMIT_STORE, PERMIT

logger = logging.getLogger(__name__)

# The lease of a permit, as a fraction of lease_timeout. Within one lease_timeout, other workers then have a killed
# worker's permits and have found its messages.
LEASE = 1 / 2
STORE_RETRY_DELAY = 5.0  # seconds before retrying when the store is unreachable
ANSWER_TIMEOUT = 0.5  # seconds without an answer from the store, after which no more requests ask it
HOLD_TIMEOUT = 2.0  # seconds
CHECK_DELAY = 0.05  # seconds after a message is set aside; they come in bursts, and one check covers them all
FULL_TTL = 1.0  # seconds for which a key is assumed to stay full
POLL_INTERVAL = 0.05  # seconds between the claims of tasks that wait in line
YIELD_INTERVAL = 1.0  # seconds; this often, a worker with such tasks lets other workers claim a free permit first
NAME_CACHE_SIZE = 10_000  # header values whose side queue name is cached


@record
class Permit:
    """A permit that this worker holds. ``mark`` is its side queue's mark at the time of the claim.

    Only a timed limit sets ``due``, the monotonic time of its start, and the state of its ``breaker``.
    """

    claim: PermitClaim
    side: SideQueue
    mark: str
    due: float = 0.0
    breaker: Breaker = CLOSED


@record
class FullKey:
    """A key that had no free permit at ``seen_at`` (monotonic)."""

    side: SideQueue
    seen_at: float


class FullKeys:
    """A cache of full keys, which may be stale. It uses single dict operations, so it needs no lock."""

    def __init__(self) -> None:
        self._keys: dict[str, FullKey] = {}  # by side queue name
        self._by_header: dict[str, KeyedLimit] = {}  # task name -> its limit, if that has a header as its key
        self._side_of: Callable[[str, str, str], str] = functools.lru_cache(NAME_CACHE_SIZE)(self._side_queue_name)

    def __bool__(self) -> bool:
        return bool(self._keys)

    def limit(self, task: str, limit: KeyedLimit) -> None:
        """Register that ``task`` is limited by ``limit``."""
        # A message that is set aside unread would overtake those of its key that wait in this worker.
        if limit.key.kind == "header" and not limit.keeps_order:
            self._by_header[task] = limit
        else:
            self._by_header.pop(task, None)

    def get(self, side: SideQueue) -> FullKey | None:
        """Return the full key of a side queue, or None if a permit may be free."""
        return self._keys.get(side.name)

    def add(self, key: FullKey) -> None:
        """Record that ``key`` has no free permit."""
        self._keys[key.side.name] = key

    def discard(self, side: SideQueue) -> None:
        """Forget a key that has no more waiting messages. Idempotent."""
        self._keys.pop(side.name, None)

    def forget(self, before: float) -> None:
        """Forget the keys last seen full before ``before`` (monotonic), which may have free permits again."""
        for name, key in list(self._keys.items()):
            if key.seen_at < before:
                self._keys.pop(name, None)

    def find(self, delivery: Delivery) -> FullKey | None:
        """Return the full key of a message, or None if its key is not full or cannot be derived from its headers.

        A message with an ETA does not need a permit yet, and one from a side queue has come for its permit.
        """
        headers = delivery.envelope.headers
        task = headers.get("task")
        limit = self._by_header.get(task) if isinstance(task, str) else None
        if limit is None or headers.get("eta") is not None or delivery.side_queue:
            return None
        value = headers.get(limit.key.name)
        if not isinstance(value, str):
            return None
        side = self._side_of(delivery.queue, task, value)  # type: ignore[arg-type]  # a key was found for it
        return self._keys.get(side)

    def _side_queue_name(self, queue: str, task: str, value: str) -> str:
        limit = self._by_header[task]
        return limit.side(queue, (), {}, {limit.key.name: value}).name


class Limiter(Gate, Middleware):
    """Manages the permits of one limit for each of several task names.

    ``set_aside``, ``on_received``, ``_ask`` and ``_fetch_for`` run in the loop, ``on_release`` in slots, and the
    methods that call the store in the thread of LimitClient.
    """

    def __init__(
        self,
        *,
        calls: LimitClient,
        side_queues: SideQueues,
        listing: SideQueueListing,
        timer: Timer,
        clock: Clock,
        call_soon: Callable[[Callable[[], None]], None],
        resume: Callable[..., None],
        lock: AbstractContextManager[Any],
        family: str,
        fair_tasks: Container[str] = (),
    ) -> None:
        """``family`` names who shares permits of scope "worker": this worker, or all workers of one supervisor.

        ``resume`` and ``lock`` are the scheduler's.
        """
        self._client = calls
        self._side_queues = side_queues
        self._listing = listing
        self._timer = timer
        self._clock = clock
        self._call_soon = call_soon
        self._resume = resume
        self._family = family
        self._fair_tasks = fair_tasks
        self._yield_at = 0.0  # monotonic
        self._limits: dict[str, KeyedLimit] = {}  # by task name
        self.names = self._limits
        self._by_name: dict[str, KeyedLimit] = {}  # by the name that their side queues have as ``task``
        self._permits: dict[Request, Permit] = {}
        self._unused_since: dict[Request, float] = {}  # those of them that have not started; monotonic, like the next
        self._asked_at: dict[Request, float] = {}  # requests that wait for the store's answer, the oldest first
        self._denied: dict[Request, SideQueue] = {}
        self._given_up: dict[Request, SideQueue] = {}  # requests that have waited too long with a permit
        self._retry_at = 0.0  # monotonic; after the store has failed
        self._reserved: deque[Permit] = deque()  # permits for the messages being fetched from a side queue
        self._full = FullKeys()
        self._order = KeyOrder(resume, lock)
        self._sweep_offset = 0  # of the next full sweep, in the list of this limiter's side queues
        self._refresh: Callable[[], None] = lambda: None

    @property
    def enabled(self) -> bool:
        return bool(self._by_name)

    def start(self) -> None:
        """Look for waiting messages, at once and from now on. LimitClient must have been started."""
        if self._by_name:
            self._listing.watch(self._on_sweep)

    def watch(self, refresh: Callable[[], None]) -> None:
        self._refresh = refresh

    def limit(self, task: str, limit: KeyedLimit) -> None:
        """Limit the named task, or change its limit. Tasks that are running without a permit are not counted."""
        self._by_name[limit.name] = self._limits[task] = limit
        self._full.limit(task, limit)
        self._refresh()

    def unlimit(self, task: str) -> None:
        """Let the named task run without a permit. The caller must empty its side queues."""
        self._limits.pop(task, None)

    @property
    def limit_names(self) -> set[str]:
        """The names of the limits that apply now."""
        return {limit.name for limit in list(self._limits.values())}

    def name_of(self, task: str) -> str | None:
        """Return the name of the task's limit, or None if it has none here."""
        return self._limits[task].name if task in self._limits else None

    def limit_of(self, task: str) -> KeyedLimit | None:
        """Return the task's limit, if it has one here."""
        return self._limits.get(task)

    def closed_for(self, side: SideQueue) -> tuple[float, bool]:
        """Return the seconds for which a key is known to stand still, and whether that is for its head's retry."""
        return 0.0, False

    # --- what each kind of limit decides ------------------------------------------------------------------------

    def _request_permit(self, side: SideQueue, request: Request) -> Future[Permit | None]:
        """Ask the store for a permit for a request. The result is None if it must wait."""
        raise NotImplementedError

    def _check_soon(self, side: SideQueue) -> None:
        """Mark ``side``, which may have new messages, and claim permits for them. Thread-safe."""
        raise NotImplementedError

    def _offer(self, sides: Sequence[SideQueue]) -> None:
        """Claim permits for the side queues that a sweep has found."""
        raise NotImplementedError

    def _pass_on(self, permit: Permit) -> None:
        """Dispose of the permit of a request that has ended or left this worker."""
        raise NotImplementedError

    def _on_release_refused(self, permit: Permit, mark: str) -> None:
        """Dispose of a permit that the store has not taken back, because messages were set aside since its claim."""
        raise NotImplementedError

    # --- messages and requests ----------------------------------------------------------------------------------

    def set_aside(self, delivery: Delivery) -> bool:
        """Set an undecoded message aside if its key is full, and return whether it was. Runs in the loop."""
        full = self._full.find(delivery) if self._full and not delivery.redelivered else None
        if full is None:
            return False
        self._check_soon(full.side)
        self._side_queues.put_unread(delivery, full.side, functools.partial(self._check_soon, full.side))
        return True

    def on_received(self, request: Request) -> None:
        """Give a request fetched from a side queue the permit that was reserved for it."""
        if self._reserved and request.delivery.side_queue == self._reserved[0].side.name:
            self._keep(request, self._reserved.popleft())

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        """Claim a permit. If none is free, set the request aside."""
        if request in self._permits:
            return None
        if self._waits_in_line(request):
            return self._poll(request, stats, batch.now)
        if request in self._denied:
            return self._divert(self._denied[request], request)
        if request in self._given_up or (side := self._side(request)) is None:
            return None
        return self._ask_in_turn(side, request, batch.now)

    def _ask_in_turn(self, side: SideQueue, request: Request, now: float) -> Answer:
        if self._order.is_behind(side, request):
            return self._suspend_behind(side, request, now)
        if self._full.get(side) is not None or self._order.has_backlog(side):
            return self._divert(side, request)  # it queues behind the messages already waiting
        return self._suspend_to_ask(side, request, now)

    def holds_common_permit(self, request: Request) -> bool:
        """Return whether a request has a permit for which the tasks of other keys wait in line."""
        return request in self._permits and self._waits_in_line(request)

    def _waits_in_line(self, request: Request) -> bool:
        if request.message.task not in self._fair_tasks:
            return False
        limit = self._limits.get(request.message.task)
        return limit is not None and limit.key.kind == "task"

    def _poll(self, request: Request, stats: TaskStats, now: float) -> Answer:
        self._denied.pop(request, None)
        side = self._side(request)
        if side is None:
            return None
        full = self._full.get(side)
        if full is not None and (stats.asking or now < full.seen_at + POLL_INTERVAL):
            return PERMIT
        return None if request in self._given_up else self._suspend_to_ask(side, request, now)

    def _poll_again(self, side: SideQueue) -> None:
        """Let the next task claim a permit that was just released, but now and then let other workers poll first."""
        now = self._clock.monotonic()
        if now >= self._yield_at:
            self._yield_at = now + YIELD_INTERVAL
            self._mark_full(side)
        else:
            self._mark_full(side, -POLL_INTERVAL)

    def acquire_last(self, request: Request, now: float) -> Answer:
        """See LastCheck."""
        side = self._given_up.get(request)
        return None if side is None else self._suspend_to_ask(side, request, now)

    def on_start(self, request: Request, stats: TaskStats, batch: Batch) -> None:
        self._unused_since.pop(request, None)

    def check(self, now: float) -> None:
        for request, since in list(self._unused_since.items()):
            is_overdue = now > since + HOLD_TIMEOUT and request not in self._asked_at and not request.started_at
            if is_overdue and (permit := self._pop_permit(request)) is not None:
                self._given_up[request] = permit.side
                self._give_up(permit)

    def _is_store_away(self, now: float) -> bool:
        oldest = min(list(itertools.islice(self._asked_at.values(), 1)), default=now)
        return now < self._retry_at or now > oldest + ANSWER_TIMEOUT

    def _keeps_order(self, side: SideQueue) -> bool:
        return self._by_name[side.task].keeps_order

    def _suspend_to_ask(self, side: SideQueue, request: Request, now: float) -> Answer:
        if self._is_store_away(now):
            return LIMIT_STORE  # it is not requeued: the broker may drop a message that is redelivered too often
        if self._keeps_order(side) and not self._waits_in_line(request) and not self._order.is_behind(side, request):
            self._order.line_up(side, request)
        return Suspend(PERMIT, functools.partial(self._ask, side), is_brief=True)

    def _suspend_behind(self, side: SideQueue, request: Request, now: float) -> Answer:
        """A Wait would also hold up the other keys, for a round trip to the store each time."""
        if self._is_store_away(now):
            return LIMIT_STORE
        self._order.line_up(side, request)
        return Suspend(PERMIT, lambda request: None)

    def _ask(self, side: SideQueue, request: Request) -> None:
        self._asked_at[request] = self._clock.monotonic()
        on_answer = functools.partial(self._on_answer, side, request, request in self._permits)
        answer = self._request_permit(side, request)
        answer.add_done_callback(lambda _: self._call_soon(functools.partial(on_answer, answer)))

    def _on_answer(self, side: SideQueue, request: Request, had_permit: bool, answer: Future[Permit | None]) -> None:
        is_waiting = self._asked_at.pop(request, None) is not None
        if answer.exception() is not None:
            logger.debug("Task %s is waiting for the limit store: %s", request, answer.exception())
            self._retry_at = self._clock.monotonic() + STORE_RETRY_DELAY
        elif (permit := answer.result()) is not None:
            if is_waiting:
                self._keep(request, permit)
            elif not had_permit:
                self._release(permit)
        elif is_waiting:
            if (held := self._pop_permit(request)) is not None:
                self._release(held)
            self._mark_full(side)
            self._denied[request] = side
        self._resume(request)
        if request not in self._denied:
            self._order.note_decided(request)

    def _keep(self, request: Request, permit: Permit) -> None:
        self._permits[request] = permit
        self._unused_since.setdefault(request, max(permit.due, self._clock.monotonic()))
        self._given_up.pop(request, None)

    def _pop_permit(self, request: Request) -> Permit | None:
        self._unused_since.pop(request, None)
        return self._permits.pop(request, None)

    def _divert(self, side: SideQueue, request: Request) -> Divert:
        if self._keeps_order(side):
            self._order.note_leaving(side, request)
        self._check_soon(side)
        return Divert(side, functools.partial(self._check_soon, side))

    def _side(self, request: Request) -> SideQueue | None:
        """Return the side queue of the request's key, or fail the request and return None if it has no valid key."""
        message = request.message
        limit = self._limits.get(message.task)  # remote control may just have removed it
        if limit is None:
            return None
        try:
            return limit.side(request.delivery.queue, message.args, message.kwargs, message.headers)
        except EncodeError as exc:
            request.stopping = Failed(exc, "")  # settled in its slot, without running
            return None

    def _mark_full(self, side: SideQueue, delay: float = 0.0) -> None:
        """Record that the key has no free permit, as if that had been seen ``delay`` seconds from now."""
        self._full.add(FullKey(side, self._clock.monotonic() + delay))

    def on_release(self, request: Request) -> None:
        """Hand over the request's permit, if it has one."""
        self._order.note_decided(request)
        if self._asked_at or self._denied or self._given_up:
            self._asked_at.pop(request, None)
            self._denied.pop(request, None)
            if (side := self._given_up.pop(request, None)) is not None:
                self._check_soon(side)
        permit = self._pop_permit(request)
        if permit is None:
            return
        self._pass_on(permit)
        if self._waits_in_line(request) and self._full.get(permit.side) is not None:
            self._poll_again(permit.side)

    def _give_up(self, permit: Permit) -> None:
        """Release a permit although messages may wait for it, and then look for a new one."""
        self._client.stop_renewing(permit.claim)
        released = self._client.release(dataclasses.replace(permit.claim, side=""))
        released.add_done_callback(lambda _: self._check_soon(permit.side))

    def _stalled_sides(self) -> set[str]:
        """Return the names of the side queues whose next message would only wait in this worker."""
        return {side.name for side in list(self._given_up.values())}

    # --- permits ------------------------------------------------------------------------------------------------

    def _claim(self, side: SideQueue, *, puts_aside: bool = False, at_most: int | None = None) -> PermitClaim:
        limit = self._by_name[side.task]
        name = side.key if limit.pooled else side.name  # one budget, even if its tasks are on several queues
        name = name if limit.shared_running else f"{name}@{self._family}"
        lease = self._client.lease_timeout * LEASE
        return PermitClaim(name, uuid4().hex, lease, min(limit.count, at_most or limit.count), side.entry, puts_aside)

    def _hand_over(self, permits: Sequence[Permit], *, swept: bool = False) -> None:
        """Schedule ``_fetch_for`` in the loop, with low priority if the permits were claimed in a sweep. Thread-safe.

        If this worker is shutting down or disconnected, release the permits instead, so that other workers run the
        waiting messages.
        """
        if not self._side_queues.is_consumed(permits[0].side.origin):
            for permit in permits:
                self._release(permit)
        elif swept:
            self._side_queues.call_in_background(functools.partial(self._fetch_for, permits))
        else:
            self._call_soon(functools.partial(self._fetch_for, permits))

    def _fetch_for(self, permits: Sequence[Permit]) -> None:
        """Fetch one message from the side queue for each permit, and release the unused permits. Runs in the loop."""
        side = permits[0].side
        was_moving = self._side_queues.is_moving(side)
        self._reserved = deque(permits)
        try:
            while self._reserved and self._side_queues.fetch(side, len(self._reserved)):
                pass  # ``on_received`` takes the permits, but not every message becomes a request
        finally:
            unused = self._reserved
            self._reserved = deque()
            for permit in unused:
                self._release(permit)
        if unused:
            self._full.discard(side)
            if not was_moving:
                self._order.note_empty(side)
        else:
            if self._keeps_order(side):
                self._order.note_messages(side)
            self._check_soon(side)  # there may be more messages, and more permits

    def _release(self, permit: Permit) -> None:
        self._client.stop_renewing(permit.claim)
        answer = self._client.release(permit.claim, permit.mark)
        answer.add_done_callback(functools.partial(self._on_released, permit))

    def _on_released(self, permit: Permit, answer: Future[str | None]) -> None:
        if answer.exception() is not None:
            logger.warning(
                "Cannot release a permit of task %s; it is freed when its lease expires: %s",
                permit.side.task,
                answer.exception(),
            )
        elif (mark := answer.result()) is not None:
            self._on_release_refused(permit, mark)

    def _on_sweep(self, sides: Sequence[SideQueue], is_full: bool) -> None:
        """Look for waiting messages. A full sweep covers one page, since each side queue costs a claim and a fetch."""
        self._full.forget(self._clock.monotonic() - FULL_TTL)
        ours = [side for side in sides if side.task in self._by_name]
        if is_full:
            start = self._sweep_offset if self._sweep_offset < len(ours) else 0
            self._sweep_offset = start + SIDE_QUEUE_PAGE_SIZE
            ours = ours[start : self._sweep_offset]
        self._offer(ours)


class LastCheck(Gate):
    """Stands after all other gates. It has a limiter renew what has lapsed while a request waited for those."""

    def __init__(self, limiter: Limiter) -> None:
        self.names = limiter.names
        self._limiter = limiter

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        return self._limiter.acquire_last(request, batch.now)
