"""The runs of one task name that wait for a limit, in the order in which the broker would deliver them now.

An urgent task arrives long after the backlog that it should pass, so the order of arrival will not do.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Generic, TypeVar

from greenworker.base.records import record
from greenworker.pool.slots import JobRun

Lane = tuple[str, int]  # a queue, and a priority of which the lowest comes first
RunT = TypeVar("RunT", bound=JobRun)


@record
class QueueOrder:
    """How the broker chooses the next message. Queues take turns, unless ``strict`` lists them in order."""

    strict: Collection[str] = ()
    lowest_first: bool = False  # 0 is the highest priority, as on Redis
    across_queues: bool = False  # a higher priority in any queue comes first

    def lane_of(self, request: Any) -> Lane:
        priority = request.message.priority or 0
        return request.delivery.queue, priority if self.lowest_first else -priority

    def rank(self, lane: Lane, last_turns: Mapping[str, int]) -> tuple[int, ...]:
        """Return a key that sorts the next lane first. ``last_turns`` says when each queue was last served."""
        queue, priority = lane
        position = list(self.strict).index(queue) if queue in self.strict else len(self.strict)
        return priority if self.across_queues else 0, position, last_turns.get(queue, 0), priority


class HeldRuns(Generic[RunT]):
    """A queue with the methods of a deque that the pool uses."""

    def __init__(self, order: QueueOrder) -> None:
        self._order = order
        self._lanes: dict[Lane | None, deque[RunT]] = {}  # None is for the resumed runs
        self._last_turns: dict[str, int] = {}
        self._turns = itertools.count(1)
        self._length = 0

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[RunT]:
        return itertools.chain.from_iterable(self._lanes.values())

    def __getitem__(self, index: int) -> RunT:
        """Return a run of the lane whose turn it is."""
        return self._lanes[self._next_lane()][index]

    def append(self, run: RunT, *, is_resumed: bool = False) -> None:
        """Add a run. One that middleware has resumed goes first, since it may hold a permit or a child process."""
        lane = None if is_resumed else self._order.lane_of(run.subject)
        if lane not in self._lanes:
            self._lanes[lane] = deque()
        self._lanes[lane].append(run)
        self._length += 1

    def popleft(self) -> RunT:
        lane = self._next_lane()
        if lane is not None:
            self._last_turns[lane[0]] = next(self._turns)
        run = self._lanes[lane][0]
        self._remove(run, lane)
        return run

    def remove(self, run: RunT) -> None:
        self._remove(run, next(lane for lane, runs in self._lanes.items() if run in runs))

    def _remove(self, run: RunT, lane: Lane | None) -> None:
        self._lanes[lane].remove(run)
        self._length -= 1
        if not self._lanes[lane]:
            del self._lanes[lane]
        if not self._lanes:
            self._last_turns.clear()

    def _next_lane(self) -> Lane | None:
        if len(self._lanes) == 1:
            return next(iter(self._lanes))
        return min(self._lanes, key=lambda lane: () if lane is None else self._order.rank(lane, self._last_turns))
