"""The limit ``max_running``: a task needs a place to run, and each key (a tenant, say) has only so many places.

Rules this file keeps:

* A message for which no place is free is moved to a side queue of its key. There it blocks neither the pool nor the
  queue that it came from. As always, it is published and confirmed there before it is acked.
* When a task ends, its worker fetches the next message of the side queue and passes the place on to it. The place is
  given back to the store only when the side queue is empty, or this worker takes no more messages. So each message is
  moved only once, and tasks start in the order in which they were put aside.
* No message is forgotten in a side queue. Whoever has put one aside looks for a free place afterwards. The store
  refuses to take a place back if messages were put aside since the side queue was last seen to be empty
  (limits/store.py). And all workers look through the list of side queues from time to time, for messages that a killed
  worker has left.
* While a key has no free place, its messages are put aside at once, without asking the store for each of them. If this
  memory is wrong, the message only makes a detour, because of the rule above.
"""

from __future__ import annotations

import dataclasses
import functools
import logging
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Protocol
from uuid import uuid4

from greenworker.base.clock import Clock, Timer
from greenworker.base.records import record
from greenworker.broker.delivery import Delivery, QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.errors import EncodeError, LimitStoreError
from greenworker.execution.middleware import Companion
from greenworker.execution.outcome import Failed
from greenworker.execution.request import Move, Request
from greenworker.execution.settlement import Settler
from greenworker.limits.client import LimitCalls
from greenworker.limits.notation import Key, MaxRunning
from greenworker.limits.store import EVER, FORGET_AFTER, LISTED, NEVER, Answer, Claim, SideQueue

logger = logging.getLogger(__name__)

# The lease of a place, as a share of lease_timeout: so others have the places of a killed worker, and have found its
# messages, after one lease_timeout.
LEASE = 1 / 2
SWEEP_INTERVAL = 1.0  # seconds
ASK_AGAIN = 5.0  # seconds until a limit is asked for again whose store could not be reached
LOOK_DELAY = 0.05  # seconds after a message was put aside; usually many are, and one look is enough for all of them
MOST_AT_ONCE = 20  # places claimed in one look
FULL_FOR = 1.0  # seconds for which a key counts as full after it was last seen to be
REMEMBERED = 10_000  # header values for which the name of the side queue is cached
SWEPT_AT_ONCE = 20  # side queues for which places are claimed together
CHORES_TIME = 0.05  # seconds of the loop's time in one turn for what can wait


class SideConsumer(Protocol):
    """What Places needs of the consumer; see consumer/consumer.py."""

    def consumes(self, queue: str) -> bool: ...

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None: ...

    def discard(self, queue: QueueSpec) -> None: ...


@record
class Place:
    """A place that this worker holds. ``mark``: that of its side queue when the place was claimed."""

    claim: Claim
    side: SideQueue
    mark: str


@dataclass(slots=True)
class FullKey:
    """A key without a free place at ``seen_at`` (monotonic). Its messages go to ``queue``."""

    side: SideQueue
    queue: QueueSpec
    seen_at: float


class FullKeys:
    """Used by the loop and by slots without a lock: all are single dict operations, and may be a little late."""

    def __init__(self) -> None:
        self._keys: dict[str, FullKey] = {}  # by the side queue's name
        self._by_header: dict[str, Key] = {}  # task name -> its key, if that is a header
        self._side_of: Callable[[str, str, str], str] = functools.lru_cache(REMEMBERED)(self._work_out)

    def __bool__(self) -> bool:
        return bool(self._keys)

    def limit(self, task: str, key: Key) -> None:
        """Tell that the calls of ``task`` are limited by ``key``."""
        if key.kind == "header":
            self._by_header[task] = key

    def get(self, side: SideQueue) -> FullKey | None:
        """The full key of a side queue; None if there may be a free place."""
        return self._keys.get(side.name)

    def note(self, key: FullKey) -> None:
        """No place was free."""
        self._keys[key.side.name] = key

    def end(self, side: SideQueue) -> None:
        """No message waits any more. Harmless twice."""
        self._keys.pop(side.name, None)

    def forget(self, before: float) -> None:
        """Drop keys that were last seen to be full before that time (monotonic): by now there may be places again."""
        for name, key in list(self._keys.items()):
            if key.seen_at < before:
                self._keys.pop(name, None)

    def find(self, delivery: Delivery) -> FullKey | None:
        """The full key that a message has, by its headers; None if it is not full, or the headers do not tell.

        Messages with an ETA do not need a place yet, and those that were fetched from the side queue must not go back.
        """
        headers = delivery.envelope.headers
        task = headers.get("task")
        key = self._by_header.get(task) if isinstance(task, str) else None
        if key is None or headers.get("eta") is not None:
            return None
        value = headers.get(key.name)
        if not isinstance(value, str):
            return None
        side = self._side_of(delivery.queue, task, value)  # type: ignore[arg-type]  # a key was found for it
        return self._keys.get(side) if side != delivery.routing_key else None

    def _work_out(self, queue: str, task: str, value: str) -> str:
        key = self._by_header[task]
        return SideQueue(queue, task, key.of(task, (), {}, {key.name: value})).name


class Places(Companion):
    """The places of all tasks that have ``max_running``.

    ``set_aside``, ``received`` and ``_pass_on`` run in the loop, ``may_start`` and ``left`` in slots, and the methods
    that call the store in the thread of LimitCalls.
    """

    def __init__(
        self,
        *,
        calls: LimitCalls,
        settler: Settler,
        consumer: Callable[[], SideConsumer],
        queues: Mapping[str, QueueSpec],
        timer: Timer,
        clock: Clock,
        call_soon: Callable[[Callable[[], None]], None],
        resume: Callable[[Request], None],
        family: str,
    ) -> None:
        """``family``: who shares the places of scope "worker": this worker, or all of one supervisor.

        ``consumer`` returns the consumer, which is made after this. ``resume`` gives a request a slot again."""
        self._calls = calls
        self._settler = settler
        self._consumer = consumer
        self._queues = queues
        self._timer = timer
        self._clock = clock
        self._call_soon = call_soon
        self._resume = resume
        self._family = family
        self._limits: dict[str, tuple[MaxRunning, bool]] = {}  # task name -> limit, and whether all workers share it
        self._places: dict[Request, Place] = {}
        self._passing: deque[Place] = deque()  # places for the messages that are being fetched from a side queue
        self._to_look: set[str] = set()  # side queues that will be looked into soon
        self._unacked: deque[tuple[Delivery, SideQueue]] = deque()  # of tasks that have left their place
        self._chores: deque[Callable[[], None]] = deque()  # for the loop; any thread adds to them
        self._full = FullKeys()
        self._sweep_all_at = 0.0  # monotonic; when to look through all side queues again
        self._swept = 0  # how many of them were looked through so far
        self._forget_after = max(FORGET_AFTER, calls.lease_timeout)  # seconds

    def limit(self, task: str, limit: MaxRunning, *, shared: bool) -> None:
        """Limit the task of this name; with ``shared`` over all workers together, otherwise in its family."""
        self._limits[task] = limit, shared
        self._full.limit(task, limit.key)

    # --- a message, and its request -----------------------------------------------------------------------------

    def set_aside(self, delivery: Delivery) -> bool:
        """Put a message aside before it is decoded, if its key is full. True: it was. Called in the loop."""
        full = self._full.find(delivery) if self._full and not delivery.redelivered else None
        if full is None:
            return False
        self._look_soon(full.side)
        self._settler.move(delivery, full.queue, functools.partial(self._look_soon, full.side))
        return True

    def received(self, request: Request) -> None:
        """Give a request whose message was fetched from a side queue the place that was meant for it."""
        if self._passing and request.delivery.routing_key == self._passing[0].side.name:
            self._places[request] = self._passing.popleft()

    def may_start(self, request: Request) -> bool:
        """Claim a place. If none is free, the request is put aside."""
        if request.message.task not in self._limits or request in self._places or request.stopping is not None:
            return True
        side = self._side(request)
        if side is None:
            return True
        full = self._full.get(side)  # then it comes after those that wait already
        if full is None:
            claim = self._claim(side, puts_aside=True)
            try:
                answer = self._calls.wait(self._calls.take(claim))
            except LimitStoreError as exc:
                # Not back to its queue: there a message may be dropped that comes back too often.
                logger.debug("Task %s waits for its limit to be known: %s", request, exc)
                self._timer.call_later(ASK_AGAIN, functools.partial(self._resume, request))
                return False
            place = self._place(side, claim, answer)
            if place is not None:
                self._places[request] = place
                return True
            full = self._is_full(side)
        self._move(request, full)
        return False

    def _side(self, request: Request) -> SideQueue | None:
        """The side queue of its key. None if its arguments are no such key: then it needs no place, for it fails."""
        message = request.message
        key = self._limits[message.task][0].key
        try:
            digest = key.of(message.task, message.args, message.kwargs, message.headers)
        except EncodeError as exc:
            request.stopping = Failed(exc, "")  # settled in its slot, without its body
            return None
        return SideQueue(request.delivery.queue, message.task, digest)

    def _is_full(self, side: SideQueue) -> FullKey:
        """Remember that no place was free."""
        full = FullKey(side, self._spec(side), self._clock.monotonic())
        self._full.note(full)
        return full

    def _move(self, request: Request, full: FullKey) -> None:
        self._look_soon(full.side)
        request.move(Move.SETTLE)
        outgoing = Outgoing(request.moved(), full.queue.name, queue=full.queue)
        self._settler.move_request(request, outgoing, functools.partial(self._look_soon, full.side))

    def left(self, request: Request) -> None:
        """Pass its place on, if it has one."""
        place = self._places.pop(request, None)
        if place is None:
            return
        if request.delivery.settled is None and request.delivery.routing_key == place.side.name:
            self._unacked.append((request.delivery, place.side))
        if not self._calls.holds(place.claim):  # it was lost, and another worker passes it on
            return
        if place.mark == NEVER:
            self._give(place)
        else:
            self._hand_on([place])

    # --- places -------------------------------------------------------------------------------------------------

    def _claim(self, side: SideQueue, *, puts_aside: bool = False) -> Claim:
        limit, shared = self._limits[side.task]
        name = side.name if shared else f"{side.name}@{self._family}"
        lease = self._calls.lease_timeout * LEASE
        return Claim(name, uuid4().hex, lease, limit.count, side.entry, puts_aside)

    def _place(self, side: SideQueue, claim: Claim, answer: Answer) -> Place | None:
        """The place that was claimed; None if none was free."""
        if answer.holder != claim.holder:
            return None
        self._calls.hold(claim)
        return Place(claim, side, answer.mark)

    def _hand_on(self, places: Sequence[Place], *, swept: bool = False) -> None:
        """Have ``_pass_on`` called in the loop; if the places were claimed in a sweep, when it has time.

        If this worker is shutting down or has no connection, the places are given back instead, so that other workers
        run the messages that wait. Any greenlet or thread may call it.
        """
        if self._consumer().consumes(places[0].side.origin):
            if swept:
                self._call_later(functools.partial(self._pass_on, places, places[0].side.idle > self._forget_after))
            else:
                self._call_soon(functools.partial(self._pass_on, places))
        else:
            for place in places:
                self._give(place)

    def _pass_on(self, places: Sequence[Place], idle: bool = False) -> None:
        """Fetch a message from the side queue for each place, and give back the places that are left. Runs in the loop.

        ``idle``: the side queue has not been used for so long that it can be deleted if it is empty.
        """
        consumer, side = self._consumer(), places[0].side
        self._passing = deque(places)
        found = None
        try:
            while self._passing and (found := consumer.fetch(self._spec(side), len(self._passing), side.origin)):
                idle = False
        finally:
            left, self._passing = self._passing, deque()
            for place in left:
                self._give(place, forget=idle and found == 0)
        if left:
            self._full.end(side)
        else:
            self._look_soon(side)  # there may be more messages, and more places

    def _give(self, place: Place, *, forget: bool = False) -> None:
        self._calls.let_go(place.claim)
        answer = self._calls.give(place.claim, place.mark)
        answer.add_done_callback(functools.partial(self._given, place, forget))

    def _given(self, place: Place, forget: bool, answer: Future[str | None]) -> None:
        """A place was given back, or not. Runs in the thread of LimitCalls."""
        if answer.exception() is not None:
            logger.warning("A place of task %s is free when its lease is over: %s", place.side.task, answer.exception())
            return
        mark = answer.result()
        if mark is not None:  # messages were put aside since we looked
            self._calls.hold(place.claim)
            self._hand_on([dataclasses.replace(place, mark=mark)])
        elif forget and self._calls.store.forget(place.side, place.mark):
            self._call_later(functools.partial(self._consumer().discard, self._spec(place.side)))

    def _call_later(self, chore: Callable[[], None]) -> None:
        """Have the loop do something that can wait, such as one of the thousands of questions after a sweep."""
        self._chores.append(chore)
        if len(self._chores) == 1:
            self._call_soon(self._do_chores)

    def _do_chores(self) -> None:
        """Do some, and go on in the next turn of the loop: RabbitMQ may take 30 ms for each."""
        until = self._clock.monotonic() + CHORES_TIME
        try:
            while self._chores:
                self._chores.popleft()()
                if self._clock.monotonic() >= until:
                    break
        finally:  # also if the connection is lost
            if self._chores:
                self._call_soon(self._do_chores)

    # --- side queues --------------------------------------------------------------------------------------------

    def _spec(self, side: SideQueue) -> QueueSpec:
        """How to declare a side queue."""
        return (self._queues.get(side.origin) or QueueSpec(side.origin)).beside(side.name)

    def _look_soon(self, side: SideQueue) -> None:
        """Look soon whether a place is free for the messages in ``side``. Any greenlet or thread may call it."""
        if side.name not in self._to_look:
            self._to_look.add(side.name)
            look = functools.partial(self._look, side)
            self._timer.call_later(LOOK_DELAY, functools.partial(self._calls.call, look))

    def _look(self, side: SideQueue) -> None:
        self._to_look.discard(side.name)
        self._calls.store.put_aside(side)
        if not self._offer([side] * min(MOST_AT_ONCE, self._limits[side.task][0].count)):
            self._is_full(side)

    def _offer(self, sides: Sequence[SideQueue], *, swept: bool = False) -> bool:
        """Claim a place for each of ``sides``, and pass on those that were free; returns whether there were any."""
        claims = [self._claim(side) for side in sides]
        places: defaultdict[str, list[Place]] = defaultdict(list)
        for side, claim, answer in zip(sides, claims, self._calls.store.take(claims), strict=True):
            place = self._place(side, claim, answer)
            if place is not None:
                places[side.name].append(place)
        for of_one_side in places.values():
            self._hand_on(of_one_side, swept=swept)
        return bool(places)

    def start(self) -> None:
        """Begin to look for messages that wait. After the start of LimitCalls."""
        self._calls.call(self.sweep)

    def sweep(self) -> None:
        """Look every second for waiting messages that this worker could run. Runs in the thread of LimitCalls.

        Usually it looks at side queues that were used lately, and from time to time at all of them, for messages that a
        killed worker has left.
        """
        if not self._limits:
            return
        self._timer.call_later(SWEEP_INTERVAL, functools.partial(self._calls.call, self.sweep))
        now = self._clock.monotonic()
        self._full.forget(now - FULL_FOR)
        all_due = now >= self._sweep_all_at
        unacked_from = self._unacked_from()
        if all_due:
            for side in unacked_from:
                self._calls.store.put_aside(side)  # or it would be deleted, and the messages could not go back there
            sides = self._calls.store.side_queues(EVER, self._swept)
            self._swept = self._swept + LISTED if len(sides) == LISTED else 0
        else:
            sides = self._calls.store.side_queues(2 * SWEEP_INTERVAL)
        ours = [side for side in sides if side.task in self._limits and self._consumer().consumes(side.origin)]
        if all_due and (ours or not sides):  # otherwise there may be no connection yet; try again in a second
            self._sweep_all_at = now + self._calls.lease_timeout / 6
        for start in range(0, len(ours), SWEPT_AT_ONCE):
            self._offer(ours[start : start + SWEPT_AT_ONCE], swept=True)

    def _unacked_from(self) -> set[SideQueue]:
        """The side queues of messages whose tasks have ended here, but whose results or retries are not stored yet."""
        left = [self._unacked.popleft() for _ in range(len(self._unacked))]
        unacked = [each for each in left if each[0].settled is None and not each[0].channel.closed]
        self._unacked.extend(unacked)
        return {side for _, side in unacked}
