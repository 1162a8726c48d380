"""The waiting requests, in the order in which the broker would deliver them now.

An urgent task arrives long after the backlog that it should pass, so the order of arrival will not do.
"""

from __future__ import annotations

import bisect
import heapq
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping

from greenworker.base.records import record
from greenworker.broker.limits.store import is_ordered_queue, is_rate_queue
from greenworker.execution.request import Request
from greenworker.execution.scheduling.stats import TaskStats

Lane = tuple[str, int]  # a queue, and a priority of which the lowest comes first
# Added to the number of a request that goes before all others. Such requests still keep their order among themselves.
FRONT_OFFSET = -(2**62)


@record
class QueueOrder:
    """How the broker chooses the next message. Queues take turns by weight, unless ``strict`` gives their order."""

    strict: Collection[str] = ()
    lowest_first: bool = False  # 0 is the highest priority, as on Redis
    across_queues: bool = False  # a higher priority in any queue comes first
    level: Callable[[str, int], int] | None = None  # see Source.priority_level
    weight: Callable[[str], int] = lambda queue: 1

    def rank(self, lane: Lane, next_turns: Mapping[str, float]) -> tuple[float, ...]:
        """Return a key that sorts the next lane first. For ``next_turns``, see WaitingQueue."""
        queue, priority = lane
        overall_priority = 0
        if self.across_queues:
            overall_priority = priority
        position = len(self.strict)  # after all the queues that have a place in the order
        if queue in self.strict:
            position = list(self.strict).index(queue)
        return overall_priority, position, next_turns.get(queue, 0), priority


class Line(deque[Request]):
    """The requests of one task name in one lane, sorted by the numbers that they got on arrival."""

    __slots__ = ("lane", "stats")

    lane: Lane
    stats: TaskStats


class WaitingQueue:
    """Keeps ``Request.line`` and ``TaskStats.waiting`` up to date. The caller does the locking."""

    def __init__(self, order: QueueOrder) -> None:
        self.length = 0
        self._order = order
        self._priority_sign = -1  # the lowest of the lanes' priorities comes first
        if order.lowest_first:
            self._priority_sign = 1
        self._lanes: dict[Lane, dict[TaskStats, Line]] = {}
        # Stride scheduling: each start puts its queue's next turn off by 1 / weight, in a time that counts only turns.
        self._next_turns: dict[str, float] = {}  # by queue
        self._turn = 0.0
        self._last_number = 0

    def lines(self) -> list[Line]:
        """Return the lines, the most urgent first. None is empty."""
        lanes = sorted(self._lanes, key=self._rank)
        return [line for lane in lanes for line in self._lanes[lane].values()]

    def add(self, request: Request, stats: TaskStats, is_first: bool = False) -> None:
        """Add a request to the end or the front of its line. One that has been removed goes back to where it was."""
        delivery = request.delivery
        if is_first or not request.number:
            self._last_number += 1
            request.number = self._last_number
            comes_with_permit = delivery.side_queue and not is_rate_queue(delivery.side_queue)
            # Not the head of an ordered key: any number of those may follow each other, and keep all others waiting.
            may_skip_line = comes_with_permit and not is_ordered_queue(delivery.side_queue)
            if is_first or may_skip_line:
                request.number += FRONT_OFFSET

        if request.message.priority:
            lane = self.lane_of(request)
        else:
            lane = (delivery.queue, 0)  # the same, without the cost of a call
        try:
            line = self._lanes[lane][stats]
        except KeyError:
            line = Line()
            self._lanes.setdefault(lane, {})[stats] = line
            line.lane = lane
            line.stats = stats

        if line and request.number < line[-1].number:
            bisect.insort(line, request, key=lambda each: each.number)
        else:
            line.append(request)
        request.line = line
        stats.waiting += 1
        self.length += 1

    def lane_of(self, request: Request) -> Lane:
        queue = request.delivery.queue
        priority = request.message.priority or 0
        if priority and self._order.level is not None:
            priority = self._order.level(queue, priority)
        return queue, self._priority_sign * priority

    def remove(self, request: Request) -> None:
        """Remove a request, which must be in one of the lines."""
        line: Line = request.line
        request.line = None
        if line[0] is request:  # the two ends are the usual cases, and ``remove`` would search the whole line
            line.popleft()
        elif line[-1] is request:
            line.pop()
        else:
            line.remove(request)
        line.stats.waiting -= 1
        self.length -= 1
        if not line:
            lines = self._lanes[line.lane]
            del lines[line.stats]
            if not lines:
                del self._lanes[line.lane]

    def in_order(self) -> Iterator[Request]:
        """Yield the most urgent request, again and again. If the caller leaves it there, skip the rest of its line."""
        heaps: dict[Lane, list[tuple[int, Line]]] = {}
        for lane, lines in self._lanes.items():
            heaps[lane] = sorted([(line[0].number, line) for line in lines.values()])  # a sorted list is a heap
        while heaps:
            if len(heaps) > 1:
                lane = min(heaps, key=self._rank)
            else:
                lane = next(iter(heaps))
            heap = heaps[lane]
            is_only_line = len(heaps) == len(heap) == 1
            _, line = heap[0]
            request = line[0]
            yield request
            if request.line is None:  # the caller has removed it, so its queue has had a turn
                self._count_turn(lane[0])
            while is_only_line and line and request.line is None:  # the usual case, without the cost of choosing
                request = line[0]
                yield request

            line_goes_on = line and request.line is None  # it is neither empty nor held up by its first request
            if line_goes_on:
                heapq.heapreplace(heap, (line[0].number, line))
            elif len(heap) > 1:
                heapq.heappop(heap)
            else:
                del heaps[lane]

    def _count_turn(self, queue: str) -> None:
        self._turn = max(self._turn, self._next_turns.get(queue, 0.0))  # a queue saves no turns while it is idle
        self._next_turns[queue] = self._turn + 1 / self._order.weight(queue)

    def staying(self, line: Line) -> int:
        """Return how many of a line's requests have no other place to wait."""
        return len(line)

    def least_urgent(self, stats: TaskStats, queue: str) -> Iterator[Request]:
        """Yield a task name's requests from ``queue``, the least urgent first, without those put in front."""
        for line in reversed(self.lines()):
            if line.stats is stats and line.lane[0] == queue:
                yield from (request for request in reversed(line) if request.number > 0)

    def _rank(self, lane: Lane) -> tuple[float, ...]:
        return self._order.rank(lane, self._next_turns)
