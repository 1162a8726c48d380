"""How many unstarted tasks a worker holds, and which others it looks for. No I/O; times are monotonic.

A backlog belongs on the broker, where other workers can take it and autoscalers can see it. Rules:

* Of each task name, a worker keeps what it will start in HOLD_TIME. Once it has that much, it limits the queue. One of
  several processes keeps less, so that tasks start nearly in the order of their queue.
* If it has free slots then, it has the broker search the queue for other task names (broker/search).
* A prefetch that quick tasks have earned may still bring it many slow ones. It returns those at once if that leaves no
  trace. On RabbitMQ it publishes them again once their queue is empty: other workers then lack work, and the order is
  kept.
* RabbitMQ and kombu's transports cannot search. If tasks there wait for results and none finishes, their subtasks may
  be behind the backlog, so the worker takes it. It also takes a backlog for a limited host, so that other tasks pass.
* Other tasks pass a backlog of any length that waits for a rate or a host: each search goes on where the last one ended
  (see Cursor). If the worker cannot search, if the messages do not show their name, or if all workers share the rate,
  execution/scheduling/dispatch takes a rate-limited backlog instead.
"""

from __future__ import annotations

import enum
import functools
import math
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, field

from greenworker.broker.search import DEPTH, NAMELESS, Search, SearchResult
from greenworker.execution.scheduling.scheduler import Backlog
from greenworker.execution.scheduling.waits import HOST, RATE, SLOT

# Seconds of work. Nothing is returned below twice HOLD_TIME, so that an uneven rate does not send messages to and fro.
HOLD_TIME = 2.0
MIN_RETURNABLE = 2  # messages that are kept, however slow their tasks
MIN_KEPT = 8  # the same where none can be returned; prefork takes four for each child
RUNNING_DIVISOR = 8  # the worker also keeps this part of the running tasks, which may end together
RATE_PERIOD = 8.0  # seconds over which a task name's rate is measured

# In one of several processes
ORDER_HORIZON = 0.05  # seconds of work
MIN_IN_ORDER = 4  # messages

MIN_FOUND = 4  # messages of a name that one search may take; it doubles while searches find that many
MAX_FOUND = 200  # of all names
OVERLAP_DIVISOR = 4  # a search that goes on behind another reads this part of its messages again
CURSOR_TIMEOUT = 30.0  # seconds after which an unused cursor is dropped, because the queue has moved on
FRONT_EVERY = 8  # one in this many searches begins at the front of the queue again
MAX_LOOK_AHEAD = 2_000  # messages
HELD_AFTER = 2.0  # seconds after which a task that waits only for the event loop counts as held
RETURN_AFTER = 0.2  # seconds for which an excess may wait, since the gate that holds it may soon open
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

    ``returns`` has the numbers of messages to return, by task name and queue. ``searches`` are for the queues in which
    other task names may be waiting behind the held ones.
    """

    extra: int = 0
    limits: dict[str, int] = field(default_factory=dict)
    returns: dict[tuple[str, str], int] = field(default_factory=dict)
    searches: list[Search] = field(default_factory=list)


@dataclass(slots=True)
class Cursor:
    """How far the searches past one set of task names have come."""

    searched_at: float
    skipped: int = 0  # messages
    searches: int = 0
    reach: int = DEPTH  # how many of the backlog's messages one search can read, which depends on their size

    @property
    def start(self) -> int:
        """Where the next search begins. Some go back to the front, where a priority may have put a new message."""
        return self.skipped if self.searches % FRONT_EVERY else 0

    def advance(self, result: SearchResult) -> None:
        """Move on behind what a search has read. The next one reads a part again, because the queue moves on too."""
        if self.start == self.skipped:
            if result.is_partial:
                step = result.skippable - result.read // OVERLAP_DIVISOR
                if result.skippable == result.read:
                    self.reach = result.read
            elif result.read:
                step = min(0, result.skippable - self.reach // OVERLAP_DIVISOR)  # the end of the queue stays in view
            else:
                step = -DEPTH // OVERLAP_DIVISOR  # the queue ends somewhere before the cursor
            self.skipped = max(0, self.skipped + step)
        self.searches += 1


@dataclass(slots=True)
class HeldQueue:
    """A queue from which the worker holds tasks."""

    held_since: float
    delivered_at: float
    taken: set[str] = field(default_factory=set)  # the task names whose backlog the worker takes, to get behind it
    excess_since: float | None = None
    republished_at: float = -math.inf
    found: int = 0  # the messages that a search has taken since the last review
    default_room: int = MIN_FOUND  # for the next search
    extra: int = 0  # as last planned, like the next
    limit: int = 0


class LookAhead:
    """Makes a Plan from the scheduler's backlogs, a few times a second.

    With ``is_fixed``, the user has chosen the prefetch, and so how many tasks may wait for a slot. A worker
    ``keeps_order`` if it is one of several processes. For ``nameless``, see Dispatcher.
    """

    def __init__(
        self,
        returning: Returning,
        max_bytes: int,
        *,
        is_fixed: bool = False,
        keeps_order: bool = False,
        nameless: Set[str] = frozenset(),
    ) -> None:
        self._nameless = nameless
        self._keeps_order = keeps_order
        self._returning = returning
        self._max_bytes = max_bytes
        self._is_fixed = is_fixed
        self._queues: dict[str, HeldQueue] = {}
        # By queue and the names that they skip. They outlast a HeldQueue, which a slow rate empties for a moment.
        self._cursors: dict[tuple[str, Set[str]], Cursor] = {}
        self._received: dict[str, int] = {}  # by task name, at the last review
        self._ended: deque[tuple[float, dict[str, int]]] = deque()  # samples, by task name
        self._now = 0.0

    def review(
        self,
        now: float,
        backlogs: Sequence[Backlog],
        *,
        prefetch: int,
        is_full: bool,
        free_slots: int,
        count_unsettled: Callable[[], Mapping[str, int]],
        can_hand_back: Callable[[str], bool],
    ) -> Plan:
        """``prefetch`` is the current count, which ``is_full`` if it is used up. The two functions are slow."""
        self._now = now
        self._sample(backlogs)
        by_queue: defaultdict[str, list[Backlog]] = defaultdict(list)
        for row in backlogs:
            by_queue[row.queue].append(row)
        held = {queue: [row for row in rows if self._is_held(row)] for queue, rows in by_queue.items()}
        self._queues = {queue: self._queues.get(queue) or HeldQueue(now, now) for queue in held if held[queue]}
        plan = Plan()
        unsettled = functools.cache(count_unsettled)
        for queue, state in self._queues.items():
            if self._leaves_to_pacer(state, held[queue]):
                continue
            old_extra = state.extra
            room = self._keep(state, held[queue], plan)
            if self._returning is Returning.RELEASE:
                is_blocked = self._is_blocked(state, by_queue[queue], has_room=room > 0 and not is_full)
                self._release_excess(held[queue], plan, is_blocked=is_blocked)
                self._plan_search(state, by_queue[queue], max(0, room), free_slots, plan)
            elif self._returning is Returning.REPUBLISH:
                self._republish_excess(state, held[queue], plan, functools.partial(can_hand_back, queue))
            if room > 0:  # enough for the other names to flow ever faster
                room += self._count_arrivals(state, [row for row in by_queue[queue] if row not in held[queue]])
            state.found = 0
            next_prefetch = prefetch + max(0, state.extra - old_extra)
            self._limit(queue, max(1, unsettled().get(queue, 0) + room), next_prefetch, plan)
        largest = max([row.size for rows in held.values() for row in rows], default=0)
        plan.extra = min(plan.extra, MAX_LOOK_AHEAD, self._max_bytes // max(1, largest))
        self._received = {row.task: row.received for row in backlogs}
        return plan

    def note_search(self, search: Search, result: SearchResult) -> None:
        """Record the result of one of the last plan's searches."""
        state = self._queues[search.queue]
        state.found = result.taken
        state.default_room = max(MIN_FOUND, 2 * result.taken)
        cursor = self._cursors[search.queue, search.skippable]
        cursor.advance(result)
        cursor.searched_at = self._now

    def _is_held(self, row: Backlog) -> bool:
        if not row.waiting:
            return False
        if row.held_by is None or row.held_by is SLOT:
            return not self._is_fixed and (row.held_by is SLOT or row.waited >= HELD_AFTER)
        return True

    def _leaves_to_pacer(self, state: HeldQueue, held: Sequence[Backlog]) -> bool:
        """Return whether one of several processes is to keep the order, while its gate may soon open."""
        if not self._keeps_order or self._now >= state.held_since + HELD_AFTER:
            return False
        return all(row.held_by is not RATE for row in held)  # those would add to the prefetch

    def _count_arrivals(self, state: HeldQueue, rows: Sequence[Backlog]) -> int:
        """Return how many tasks of these names have come from the front of the queue since the last review."""
        return max(0, sum(row.received - self._received.get(row.task, 0) for row in rows) - state.found)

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
        while self._ended and self._ended[0][0] < self._now - RATE_PERIOD:
            self._ended.popleft()
        if not self._ended or self._now >= self._ended[-1][0] + SAMPLE_INTERVAL:
            self._ended.append((self._now, {row.task: row.ended for row in backlogs}))

    def _allowance(self, row: Backlog, seconds: float) -> int:
        """Return how many of a name's tasks will start in ``seconds``. Starts would overstate that as a pool fills."""
        fitting = self._max_bytes // max(1, row.size)
        least = MIN_RETURNABLE if self._returning is Returning.RELEASE else MIN_KEPT
        return max(1, min(fitting, max(least, row.running // RUNNING_DIVISOR, round(self._rate(row) * seconds))))

    def _wanted(self, row: Backlog) -> int:
        """Return how many of a name's tasks to keep."""
        wanted = self._allowance(row, HOLD_TIME)
        if self._keeps_order:
            return min(wanted, max(MIN_IN_ORDER, round(self._rate(row) * 2 * ORDER_HORIZON)))
        return wanted

    def _rate(self, row: Backlog) -> float:
        """Return how many of a name's runs have lately ended per second."""
        since, ended = self._ended[0]
        return (row.ended - ended.get(row.task, 0)) / max(SAMPLE_INTERVAL, self._now - since)

    def _keep(self, state: HeldQueue, held: Sequence[Backlog], plan: Plan) -> int:
        """Add a queue's held tasks to the prefetch. Return by how many they may grow, which is negative if too many."""
        can_release = self._returning is Returning.RELEASE
        rooms = []
        extra = 0
        for row in held:
            wanted = self._wanted(row)
            if not can_release and (row.held_by is HOST or self._is_stalled(row)):
                state.taken.add(row.task)  # for the rest of this backlog, or each new subtask would stall it again
            if row.task in state.taken:
                wanted = max(wanted, MAX_LOOK_AHEAD)
            rooms.append(wanted - row.waiting)
            wait = row.held_by or SLOT
            if wait.looks_ahead or (can_release and wait is not SLOT):  # so that other queues are not held up
                # kombu's transports cannot limit a single queue, so only the total stops its backlog.
                extra += min(row.waiting, wanted) if self._returning is Returning.NEVER else row.waiting
        state.extra = _steady(state.extra, extra)
        plan.extra += state.extra
        return min(rooms)

    # --- brokers that search, and take messages back ----------------------------------------------------------------

    def _is_blocked(self, state: HeldQueue, rows: Sequence[Backlog], *, has_room: bool) -> bool:
        """Return, once in URGENT_INTERVAL, whether the held tasks keep an urgent message from arriving."""
        if self._count_arrivals(state, rows):
            state.delivered_at = self._now
        if has_room or self._is_fixed or self._now < state.delivered_at + URGENT_INTERVAL:
            return False
        state.delivered_at = self._now
        return True

    def _release_excess(self, held: Sequence[Backlog], plan: Plan, *, is_blocked: bool) -> None:
        for row in held:
            excess = row.waiting - self._wanted(row)
            if is_blocked:
                plan.returns[row.task, row.queue] = max(0, excess) + 1
            elif row.waiting > 2 * self._allowance(row, HOLD_TIME) and row.waited >= RETURN_AFTER:
                plan.returns[row.task, row.queue] = excess

    def _plan_search(self, state: HeldQueue, rows: Sequence[Backlog], room: int, free_slots: int, plan: Plan) -> None:
        """Plan to search for what could start. The next ``room`` messages of the queue come without that."""
        starting = [row for row in rows if row.held_by is None and row.waited < HELD_AFTER]
        stuck = [row for row in rows if row.waiting and row not in starting]
        is_limited = any(row.held_by in (RATE, HOST) for row in stuck)
        wanted = free_slots
        if is_limited and free_slots and not self._is_fixed:
            wanted = max(free_slots, MIN_KEPT)  # Everything has to pass by search, and a few slots would stand idle.
        limit = min(MAX_FOUND, wanted - sum(row.waiting for row in starting))
        if limit <= 0 or all(row.held_by in {None, SLOT} for row in stuck):
            return
        rooms = {row.task: self._count_missing(row, room) for row in stuck}
        rooms |= {row.task: 0 for row in stuck if (row.task, row.queue) in plan.returns}  # those must come first
        if any(row.task in self._nameless for row in stuck):
            rooms[NAMELESS] = 0
        skippable = frozenset(task for task, free in rooms.items() if is_limited and not free)
        oldest = self._now - CURSOR_TIMEOUT
        self._cursors = {key: cursor for key, cursor in self._cursors.items() if cursor.searched_at > oldest}
        queue = rows[0].queue
        start = self._cursors.setdefault((queue, skippable), Cursor(self._now)).start
        plan.searches.append(Search(queue, rooms, state.default_room, limit, start, skippable))

    def _count_missing(self, row: Backlog, coming: int) -> int:
        """Return how many more of a name's tasks to search for. Until half have started, searches look past them."""
        wanted = self._wanted(row)
        return max(0, wanted - row.waiting - coming) if row.waiting <= wanted // 2 else 0

    # --- the other brokers ------------------------------------------------------------------------------------------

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
        allowances = {row: self._allowance(row, HAND_BACK_AFTER) for row in held}
        excess = [row for row in held if row.waiting > 2 * allowances[row]]
        if not excess:
            state.excess_since = None
            return
        if state.excess_since is None:
            state.excess_since = self._now
        waited = self._now - state.excess_since
        if waited < REPUBLISH_AFTER:
            # Long runs may all end together, and some backlogs were taken on purpose.
            excess = [row for row in excess if row.waiting > row.running and row.task not in state.taken]
            if waited < HAND_BACK_AFTER or not excess or not can_hand_back():
                return
        state.republished_at = self._now
        plan.returns |= {(row.task, row.queue): row.waiting - allowances[row] for row in excess}


def _steady(old: int, new: int) -> int:
    """Return a count that covers ``new`` and rarely changes, because each change takes round trips on RabbitMQ."""
    return old if old // 2 <= new <= old else new + new // 5
