"""How far a worker looks past the tasks that it holds, and which of them it returns. No I/O; times are monotonic.

A held backlog pulls two ways. To let other task names pass it, the worker must take its messages. To let other workers
help, it must leave them on the broker. Rules:

* Of each task name, a worker keeps what it will start in HOLD_TIME. Once it has that much, it limits the queue.
* Where a message can be returned without a trace, the worker now and then lifts that limit to look ahead, and then
  returns the excess. It looks for longer, and more often, while it finds other task names.
* RabbitMQ and kombu's transports count a returned message as delivered. There the worker never takes more than it
  keeps, which is SHARED_HOLD_TIME of work in a queue that has carried several task names.
* A prefetch that quick tasks have earned may still bring it many slow ones. It publishes those again once their queue
  is empty: other workers then lack work, and the order is kept.
* But if tasks wait for results and none finishes, their subtasks may be behind the backlog. The worker then takes it.
* One of several processes would spoil the queue's order by taking a backlog. It leaves one that is moving on the
  broker, as prefork does, unless that has lasted for ORDER_PATIENCE in a queue with several task names.
"""

from __future__ import annotations

import enum
import functools
import math
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from greenworker.scheduling.scheduler import Backlog
from greenworker.scheduling.waits import QUOTA, RATE, SLOT

# Seconds of work. Nothing is returned below twice HOLD_TIME, so that an uneven rate does not send messages to and fro.
HOLD_TIME = 8.0
SHARED_HOLD_TIME = 50.0
MIN_RETURNABLE = 2  # messages that are kept, however slow their tasks
MIN_KEPT = 8  # the same where none can be returned; prefork takes four for each child
RUNNING_DIVISOR = 8  # the worker also keeps this part of the running tasks, which may end together

# In one of several processes
ORDER_HORIZON = 0.05  # seconds of work
MIN_IN_ORDER = 4  # messages
ORDER_PATIENCE = 10.0  # seconds

MAX_LOOK_AHEAD = 2_000  # messages
GROWTH_FACTOR = 4  # of the held messages, from one review to the next
HELD_AFTER = 2.0  # seconds after which a task that waits only for the event loop counts as held
LOOK_TIME = 2.0  # seconds, also after the last task of another name
MAX_LOOK_TIME = 10.0  # seconds; a new worker may have to wait this long for its share
MIN_PAUSE = 1.0  # seconds between two looks; it doubles after each that has found nothing
MAX_PAUSE = 10.0
URGENT_INTERVAL = 1.0  # seconds without a delivery, after which one message makes room for a more urgent one
HAND_BACK_AFTER = 15.0  # seconds with too many messages, until they go back to a queue that is empty
REPUBLISH_TIME = 5.0  # seconds for which such messages may still count as unsettled
REPUBLISH_AFTER = 300.0  # seconds until they go to the end of any queue; RabbitMQ's consumer_timeout is 30 minutes
STALL_TIME = 2.0  # seconds without a finished run, after which tasks that wait for results count as stalled
SAMPLE_INTERVAL = 1.0  # seconds between samples of the ended runs, and the shortest period for a rate


class Returning(enum.Enum):
    """How the broker takes back a message whose task has not started."""

    RELEASE = enum.auto()  # where it was, as if it had not been delivered
    REPUBLISH = enum.auto()  # only as a copy, at the end of its queue
    NEVER = enum.auto()


@dataclass(slots=True)
class Plan:
    """``extra`` is to be added to the prefetch count, and ``limits`` has the most unsettled messages of some queues.

    ``returns`` has the numbers of messages to return, by task name and queue.
    """

    extra: int = 0
    limits: dict[str, int] = field(default_factory=dict)
    returns: dict[tuple[str, str], int] = field(default_factory=dict)


@dataclass(slots=True)
class HeldQueue:
    """A queue from which the worker holds tasks."""

    held_since: float
    delivered_at: float
    crowding: set[str] = field(default_factory=set)  # the task names that the worker has had too many of
    stalled: set[str] = field(default_factory=set)  # the task names that have stalled while waiting for results
    excess_since: float | None = None
    found_at: float = -math.inf  # when a task of another name last arrived
    republished_at: float = -math.inf
    pause: float = 0.0
    look_at: float | None = None  # None while the worker is looking ahead
    extra: int = 0  # as last planned, like the next
    limit: int = 0


class LookAhead:
    """Makes a Plan from the scheduler's backlogs, a few times a second.

    With ``is_fixed``, the user has chosen the prefetch, and so how many tasks may wait for a slot. A worker
    ``keeps_order`` if it is one of several processes.
    """

    def __init__(
        self, returning: Returning, max_bytes: int, *, is_fixed: bool = False, keeps_order: bool = False
    ) -> None:
        self._keeps_order = keeps_order
        self._returning = returning
        self._max_bytes = max_bytes
        self._is_fixed = is_fixed
        self._queues: dict[str, HeldQueue] = {}
        self._received: dict[str, int] = {}  # by task name, at the last review
        self._ended: deque[tuple[float, dict[str, int]]] = deque()  # samples, by task name
        self._now = 0.0
        self._is_strict = False

    def review(
        self,
        now: float,
        backlogs: Sequence[Backlog],
        *,
        prefetch: int,
        is_full: bool,
        count_unsettled: Callable[[], Mapping[str, int]],
        can_hand_back: Callable[[str], bool],
        is_strict: bool,
    ) -> Plan:
        """``prefetch`` is the current count, which ``is_full`` if it is used up. The two functions are slow.

        With ``is_strict``, the worker is to hold only what may run, and does not look ahead.
        """
        self._is_strict = is_strict
        self._now = now
        self._sample(backlogs)
        by_queue: defaultdict[str, list[Backlog]] = defaultdict(list)
        for row in backlogs:
            by_queue[row.queue].append(row)
        held = {queue: [row for row in rows if self._is_held(row, len(rows))] for queue, rows in by_queue.items()}
        self._queues = {queue: self._queues.get(queue) or HeldQueue(now, now) for queue in held if held[queue]}
        plan = Plan()
        unsettled = functools.cache(count_unsettled)
        for queue, state in self._queues.items():
            arrivals = {row.task: row.received - self._received.get(row.task, 0) for row in by_queue[queue]}
            old_extra = state.extra
            if self._stays_in_order(state, held[queue], task_names=len(arrivals)):
                room = self._follow(state, held[queue], plan)
            elif self._returning is Returning.RELEASE:
                room = self._look(state, held[queue], arrivals, plan, is_full=is_full)
            else:
                room = self._keep(state, held[queue], arrivals, plan)
            if self._returning is Returning.REPUBLISH:
                self._republish_excess(state, held[queue], plan, functools.partial(can_hand_back, queue))
            if room is not None:
                next_prefetch = prefetch + max(0, state.extra - old_extra)
                self._limit(queue, max(1, unsettled().get(queue, 0) + room), next_prefetch, plan)
        largest = max([row.size for rows in held.values() for row in rows], default=0)
        plan.extra = min(plan.extra, MAX_LOOK_AHEAD, self._max_bytes // max(1, largest))
        if is_strict:
            plan.extra = 0
        self._received = {row.task: row.received for row in backlogs}
        return plan

    def _is_held(self, row: Backlog, task_names: int) -> bool:
        """``task_names`` is how many of them the row's queue has carried."""
        if not row.waiting:
            return False
        if row.held_by is RATE and (task_names > 1 or self._returning is not Returning.RELEASE):
            return False  # as in Celery, a rate limit never holds up other tasks: see scheduling/dispatch
        if row.held_by is None or row.held_by is SLOT:
            return not self._is_fixed and (row.held_by is SLOT or row.waited >= HELD_AFTER)
        return True

    def _limit(self, queue: str, limit: int, prefetch: int, plan: Plan) -> None:
        state = self._queues[queue]
        if self._returning is Returning.RELEASE:
            plan.limits[queue] = limit
        elif state.limit and self._now < state.republished_at + REPUBLISH_TIME:
            plan.limits[queue] = state.limit
        elif state.limit or limit < prefetch:
            plan.limits[queue] = state.limit = _steady(state.limit, limit)

    # --- how much work the held tasks are ---------------------------------------------------------------------------

    def _sample(self, backlogs: Sequence[Backlog]) -> None:
        while self._ended and self._ended[0][0] < self._now - SHARED_HOLD_TIME:
            self._ended.popleft()
        if not self._ended or self._now >= self._ended[-1][0] + SAMPLE_INTERVAL:
            self._ended.append((self._now, {row.task: row.ended for row in backlogs}))

    def _allowance(self, row: Backlog, seconds: float) -> int:
        """Return how many of a name's tasks will start in ``seconds``. Starts would overstate that as a pool fills."""
        rate = self._rate(row, seconds)
        if seconds > 2 * HOLD_TIME:  # its tasks may have become slow since then
            rate = min(rate, self._rate(row, 2 * HOLD_TIME))
        fitting = self._max_bytes // max(1, row.size)
        least = MIN_RETURNABLE if self._returning is Returning.RELEASE else MIN_KEPT
        if self._is_strict:
            least = 1
        return max(1, min(fitting, max(least, row.running // RUNNING_DIVISOR, round(rate * seconds))))

    def _rate(self, row: Backlog, seconds: float) -> float:
        """Return how many of a name's runs have ended per second, in the last ``seconds``."""
        since, ended = next(sample for sample in self._ended if sample[0] >= self._now - seconds)
        return (row.ended - ended.get(row.task, 0)) / max(SAMPLE_INTERVAL, self._now - since)

    # --- one of several processes -----------------------------------------------------------------------------------

    def _stays_in_order(self, state: HeldQueue, held: Sequence[Backlog], task_names: int) -> bool:
        """Return whether to leave the rest of a backlog on the broker, and keep what is here."""
        if not self._keeps_order or any(row.awaits_results for row in held):
            return False
        waited = max(row.waited for row in held)
        if waited >= ORDER_PATIENCE or any(not row.running or row.held_by in {RATE, QUOTA} for row in held):
            return False  # it is not moving
        has_excess = any(row.waiting > max(MIN_KEPT, self._allowance(row, 2 * HOLD_TIME)) for row in held)
        if has_excess and waited >= HELD_AFTER:
            return False
        return task_names == 1 or self._now < state.held_since + ORDER_PATIENCE

    def _follow(self, state: HeldQueue, held: Sequence[Backlog], plan: Plan) -> int | None:
        """Like ``_look``, but it only limits the queue, so that other queues are not held up."""
        if self._now < state.held_since + HELD_AFTER:
            return None  # a concurrency limit may still be rising quickly
        kept = max(MIN_IN_ORDER, round(sum(self._rate(row, HOLD_TIME) for row in held) * 2 * ORDER_HORIZON))
        state.extra = _steady(state.extra, kept)
        plan.extra += state.extra
        return kept - sum(row.waiting for row in held)

    # --- brokers that take messages back ----------------------------------------------------------------------------

    def _look(
        self, state: HeldQueue, held: Sequence[Backlog], arrivals: Mapping[str, int], plan: Plan, *, is_full: bool
    ) -> int | None:
        """Plan a queue's look-ahead and returns. Return by how much its unsettled messages may change, if limited."""
        now = self._now
        excess = {row.task for row in held if row.waiting > self._allowance(row, 2 * HOLD_TIME)}
        state.crowding = excess | (state.crowding & {row.task for row in held})
        others = sum(count for task, count in arrivals.items() if task not in state.crowding)
        if others:
            state.found_at = now
        if any(arrivals.values()):
            state.delivered_at = now
        self._take_turns(state, held, has_excess=bool(excess))
        is_limited = state.look_at is not None
        is_blocked = (is_limited or is_full) and not self._is_fixed and now >= state.delivered_at + URGENT_INTERVAL
        if is_blocked:
            state.delivered_at = now
        if not is_limited:
            looking = [row for row in held if row.held_by is not None and row.held_by.looks_ahead]
            plan.extra += GROWTH_FACTOR * sum(row.waiting for row in looking)
            if is_blocked:
                longest = max(held, key=lambda row: row.waiting)
                plan.returns[longest.task, longest.queue] = 1
            return None
        rooms = []
        returned = 0
        for row in held:
            allowance = self._allowance(row, HOLD_TIME)
            kept = row.waiting
            if row.task in state.crowding:
                if is_blocked:
                    kept = min(kept, allowance) - 1
                elif row.task in excess:
                    kept = allowance
                rooms.append(allowance - kept)
            if kept < row.waiting:
                plan.returns[row.task, row.queue] = row.waiting - kept
                returned += row.waiting - kept
            if row.held_by is not SLOT:
                plan.extra += kept  # so that other queues are not held up
        return _room(rooms, others) - returned

    def _take_turns(self, state: HeldQueue, held: Sequence[Backlog], *, has_excess: bool) -> None:
        """Begin or end a look past the held tasks, if that is due."""
        now = self._now
        if state.look_at is not None:
            has_free_slots = any(row.held_by is not SLOT for row in held)
            if not state.crowding or (has_free_slots and now >= state.look_at):
                state.look_at = state.excess_since = None
        elif not has_excess:
            state.excess_since = None
        elif state.excess_since is None:
            state.excess_since = now
        elif now >= min(max(state.excess_since, state.found_at) + LOOK_TIME, state.excess_since + MAX_LOOK_TIME):
            has_found = state.found_at >= now - MAX_LOOK_TIME
            is_rate = any(row.held_by is RATE for row in held)  # in Celery, that never holds up other tasks
            state.pause = MIN_PAUSE if has_found or is_rate else min(max(MIN_PAUSE, 2 * state.pause), MAX_PAUSE)
            state.look_at = now + state.pause

    # --- the other brokers ------------------------------------------------------------------------------------------

    def _keep(self, state: HeldQueue, held: Sequence[Backlog], arrivals: Mapping[str, int], plan: Plan) -> int:
        """Like ``_look``, but it returns no messages."""
        seconds = SHARED_HOLD_TIME if len(arrivals) > 1 else HOLD_TIME
        rooms = []
        extra = 0
        for row in held:
            allowance = self._allowance(row, seconds)
            if self._is_stalled(row):
                state.stalled.add(row.task)  # for the rest of this backlog, or each new subtask would stall it again
            if row.task in state.stalled:
                allowance = max(allowance, MAX_LOOK_AHEAD)
            rooms.append(allowance - row.waiting)
            if row.held_by is not None and row.held_by.looks_ahead:
                # kombu's transports cannot limit a single queue, so only the total stops its backlog.
                extra += min(row.waiting, allowance) if self._returning is Returning.NEVER else row.waiting
        state.extra = _steady(state.extra, extra)
        plan.extra += state.extra
        others = sum(arrivals.values()) - sum(arrivals[row.task] for row in held)
        return _room(rooms, others)

    def _is_stalled(self, row: Backlog) -> bool:
        """Return whether a name's tasks wait for results, none has finished lately, and a subtask would get a slot."""
        if not row.awaits_results or row.held_by is SLOT or row.waited < STALL_TIME:
            return False
        earlier = [ended for at, ended in self._ended if at <= self._now - STALL_TIME]
        return bool(earlier) and earlier[-1].get(row.task, 0) == row.ended

    def _republish_excess(
        self, state: HeldQueue, held: Sequence[Backlog], plan: Plan, can_hand_back: Callable[[], bool]
    ) -> None:
        """Plan to return messages if a sudden slowdown has left the worker with far too many."""
        allowances = {row: self._allowance(row, SHARED_HOLD_TIME) for row in held}
        excess = [row for row in held if row.waiting > 2 * allowances[row]]
        if not excess:
            state.excess_since = None
            return
        if state.excess_since is None:
            state.excess_since = self._now
        waited = self._now - state.excess_since
        if waited < REPUBLISH_AFTER:
            # Long runs may all end together, and a stalled backlog was taken on purpose.
            excess = [row for row in excess if row.waiting > row.running and row.task not in state.stalled]
            if waited < HAND_BACK_AFTER or not excess or not can_hand_back():
                return
        state.republished_at = self._now
        plan.returns |= {(row.task, row.queue): row.waiting - allowances[row] for row in excess}


def _room(rooms: Sequence[int], others: int) -> int:
    """Return the room in a queue: the least of its held names, plus enough for the ``others`` to flow ever faster."""
    room = min(rooms)
    return room + others if room > 0 else room


def _steady(old: int, new: int) -> int:
    """Return a count that covers ``new`` and rarely changes, because each change takes round trips on RabbitMQ."""
    return old if old // 2 <= new <= old else new + new // 5
