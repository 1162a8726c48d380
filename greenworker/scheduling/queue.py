"""The waiting requests, in the order in which the broker would deliver them now.

An urgent task arrives long after the backlog that it should pass, so the order of arrival will not do.
"""

from __future__ import annotations

import bisect
import heapq
import itertools
from collections import deque
from collections.abc import Collection, Iterator, Mapping

from greenworker.base.records import record
from greenworker.execution.request import Request
from greenworker.scheduling.stats import TaskStats

Lane = tuple[str, int]  # a queue, and a priority of which the lowest comes first
FRONT_OFFSET = -(2**62)  # for the numbers of requests that go before all others, in their own order


@record
class QueueOrder:
    """How the broker chooses the next message. Queues take turns, unless ``strict`` lists them in order."""

    strict: Collection[str] = ()
    lowest_first: bool = False  # 0 is the highest priority, as on Redis
    across_queues: bool = False  # a higher priority in any queue comes first

    def rank(self, lane: Lane, last_turns: Mapping[str, int]) -> tuple[int, ...]:
        """Return a key that sorts the next lane first. ``last_turns`` says when each queue was last served."""
        queue, priority = lane
        position = list(self.strict).index(queue) if queue in self.strict else len(self.strict)
        return priority if self.across_queues else 0, position, last_turns.get(queue, 0), priority


class Line(deque[tuple[int, Request]]):
    """The requests of one task name in one lane, sorted by the numbers that they got on arrival."""

    __slots__ = ("lane", "stats")

    lane: Lane
    stats: TaskStats


class WaitingQueue:
    """Keeps ``TaskStats.waiting`` up to date. The caller does the locking."""

    def __init__(self, order: QueueOrder) -> None:
        self._order = order
        self._priority_sign = 1 if order.lowest_first else -1
        self._lanes: dict[Lane, dict[TaskStats, Line]] = {}
        self._line_of: dict[Request, Line] = {}
        self._last_turns: dict[str, int] = {}  # by queue
        self._numbers = itertools.count(1)

    def __len__(self) -> int:
        return len(self._line_of)

    def __iter__(self) -> Iterator[Request]:
        return iter(self._line_of)

    def __contains__(self, request: Request) -> bool:
        return request in self._line_of

    def lines(self) -> list[Line]:
        """Return the lines, the most urgent first. None is empty."""
        return [line for lane in sorted(self._lanes, key=self._rank) for line in self._lanes[lane].values()]

    def add(self, request: Request, stats: TaskStats, number: int | None = None, *, is_first: bool = False) -> None:
        """Add a request to its line: at the end, at the front, or with the ``number`` that ``remove`` has returned."""
        if number is None:
            number = next(self._numbers)
            if is_first or request.delivery.is_from_side_queue:  # that has had its wait, and comes with a permit
                number += FRONT_OFFSET
        lane = request.delivery.queue, self._priority_sign * (request.message.priority or 0)
        lines = self._lanes.get(lane)
        if lines is None:
            lines = self._lanes[lane] = {}
        line = lines.get(stats)
        if line is None:
            line = lines[stats] = Line()
            line.lane = lane
            line.stats = stats
        if line and number < line[-1][0]:
            bisect.insort(line, (number, request))
        else:
            line.append((number, request))
        self._line_of[request] = line
        stats.waiting += 1

    def remove(self, request: Request) -> int:
        """Remove a request that is there, and return its number."""
        line = self._line_of.pop(request)
        if line[0][1] is request:
            number, _ = line.popleft()
        elif line[-1][1] is request:
            number, _ = line.pop()
        else:
            number = next(number for number, each in line if each is request)
            line.remove((number, request))
        line.stats.waiting -= 1
        if not line:
            lines = self._lanes[line.lane]
            del lines[line.stats]
            if not lines:
                del self._lanes[line.lane]
        return number

    def in_order(self) -> Iterator[tuple[Request, TaskStats]]:
        """Yield the most urgent request, again and again. If the caller leaves it there, skip the rest of its line."""
        heaps: dict[Lane, list[tuple[int, Line]]] = {}
        for lane, lines in self._lanes.items():
            heaps[lane] = sorted([(line[0][0], line) for line in lines.values()])
        while heaps:
            lane = min(heaps, key=self._rank) if len(heaps) > 1 else next(iter(heaps))
            heap = heaps[lane]
            number, line = heap[0]
            request = line[0][1]
            yield request, line.stats
            if request not in self._line_of:
                self._last_turns[lane[0]] = next(self._numbers)
            if line and line[0][0] != number:
                heapq.heapreplace(heap, (line[0][0], line))
            elif len(heap) > 1:
                heapq.heappop(heap)
            else:
                del heaps[lane]

    def least_urgent(self, stats: TaskStats, queue: str) -> Iterator[Request]:
        """Yield a task name's requests from ``queue``, the least urgent first, without those put in front."""
        for line in reversed(self.lines()):
            if line.stats is stats and line.lane[0] == queue:
                yield from (request for number, request in reversed(line) if number > 0)

    def _rank(self, lane: Lane) -> tuple[int, ...]:
        return self._order.rank(lane, self._last_turns)
