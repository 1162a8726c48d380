"""The order of the waiting requests in a worker in which some task names take turns by key. No I/O.

Rules:

* Queues and priorities come first. Within them, the key with the fewest running tasks is next, or in a tie the one that
  was served least recently. A key's requests keep their order.
* The request whose turn it is competes with those of other task names by its arrival.
"""

from __future__ import annotations

import bisect
import heapq
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from greenworker.broker.limits.fair import Fairness
from greenworker.broker.limits.store import SideQueue
from greenworker.execution.request import Request
from greenworker.execution.scheduling.queue import Lane, Line, QueueOrder, WaitingQueue
from greenworker.execution.scheduling.stats import TaskStats

# A new key counts as served this many starts ago. As "never", an endless stream of new keys would starve the others.
HEAD_START = 100
LARGE_FLOW = 32  # waiting requests

Rank = tuple[int, int, int]  # the lowest is next


@dataclass(slots=True, eq=False)
class KeyState:
    """One value of a key, such as a customer, across task names."""

    digest: str
    served: int  # the number of its last start
    running: int = 0  # with those that are asking for a permit
    flows: set[Flow] = field(default_factory=set)


@dataclass(slots=True, eq=False)
class Flow:
    """The tasks of one key, task name and lane. ``parking`` writes the fields from ``buffered`` on."""

    key: KeyState
    task: str
    lane: Lane
    side: SideQueue
    waiting: list[Request] = field(default_factory=list)
    requests: int = 0  # in this worker, whether they wait or run
    buffered: int = 0  # see FairQueue.buffered
    recent: float = 0.0  # about how many have left that buffer in the last second
    has_parked: bool = False  # its side queue may have messages
    moving: int = 0  # messages on their way there
    moved_at: float = -math.inf  # monotonic, like the next
    short_since: float = math.inf  # since when its side queue has had fewer messages than were wanted

    def rank(self) -> Rank:
        return self.key.running, self.key.served, self.waiting[0].number


class Rotation:
    """The flows of one line, in a heap. A rank that has grown is corrected only when it reaches the top."""

    def __init__(self) -> None:
        self.entries: dict[Flow, tuple[Rank, Flow]] = {}  # any others in the heap are outdated
        self.staying: set[Request] = set()  # see FairQueue.staying
        self._heap: list[tuple[Rank, Flow]] = []

    def update(self, flow: Flow) -> None:
        """Note that a flow's requests have changed, or that its rank may have fallen."""
        if not flow.waiting:
            del self.entries[flow]
        elif flow not in self.entries or flow.rank() < self.entries[flow][0]:
            self._push(flow)
        if len(self._heap) > 2 * len(self.entries):
            self._heap = sorted(self.entries.values())

    def next_flow(self) -> Flow:
        """Return the flow whose turn it is."""
        while True:
            rank, flow = self._heap[0]
            is_current = self.entries.get(flow) is self._heap[0]
            if is_current and rank == flow.rank():
                return flow
            heapq.heappop(self._heap)
            if is_current:
                self._push(flow)

    def _push(self, flow: Flow) -> None:
        self.entries[flow] = (flow.rank(), flow)
        heapq.heappush(self._heap, self.entries[flow])


class FairQueue(WaitingQueue):
    """Also keeps each request of ``rules`` in its Flow. The caller does the locking.

    ``buffered`` has the unstarted requests that stand at the head of a parked backlog. They are not returned to the
    broker, where they would lose their position.
    """

    def __init__(
        self,
        order: QueueOrder,
        rules: Mapping[str, Fairness],
        goes_first: Callable[[Request], bool],
        *,
        can_park: bool = True,
    ) -> None:
        """``goes_first`` says whether a request holds something that all other keys wait for."""
        super().__init__(order)
        self.rules = rules
        self.can_park = can_park
        self.buffered: dict[Request, Flow] = {}
        self.running: set[Request] = set()  # as in KeyState
        self.starts = 0
        self._goes_first = goes_first
        self._keys: dict[str, KeyState] = {}
        self._flows: dict[tuple[str, Lane, str], Flow] = {}
        self._flow_of: dict[Request, Flow] = {}
        self._rotations: dict[tuple[str, Lane], Rotation] = {}  # by task name and lane, one for each line

    # --- flows ------------------------------------------------------------------------------------------------------

    def flow(self, task: str, lane: Lane, digest: str) -> Flow:
        """Return a flow, which is created if need be."""
        flow = self._flows.get((task, lane, digest))
        if flow is None:
            key = self._keys.setdefault(digest, KeyState(digest, self.starts - HEAD_START))
            flow = Flow(key, task, lane, self.rules[task].side(lane[0], digest, lane[1]))
            self._flows[task, lane, digest] = flow
            key.flows.add(flow)
        return flow

    def flow_of(self, request: Request) -> Flow:
        """Return the flow of a request, to which it then belongs until ``release``."""
        flow = self._flow_of.get(request)
        if flow is None:
            message = request.message
            digest = self.rules[message.task].digest(message.args, message.kwargs, message.headers)
            flow = self.flow(message.task, self.lane_of(request), digest)
            flow.requests += 1
            self._flow_of[request] = flow
        return flow

    def waiting_flows(self, line: Line) -> Iterable[Flow]:
        """Return the flows of a line whose task name takes turns."""
        return self._rotations[line.stats.name, line.lane].entries

    def note_start(self, request: Request) -> None:
        self.starts += 1
        self.flow_of(request).key.served = self.starts

    def release(self, request: Request) -> None:
        """Forget a request that has ended or left this worker. Idempotent."""
        if request.line is None and (flow := self._flow_of.pop(request, None)) is not None:
            self._stop_counting(request, flow)
            flow.requests -= 1
            self.drop_if_unused(flow)

    def drop_if_unused(self, flow: Flow) -> None:
        index = (flow.task, flow.lane, flow.key.digest)
        is_used = flow.requests or flow.has_parked or flow.moving
        if is_used or self._flows.get(index) is not flow:
            return
        del self._flows[index]
        flow.key.flows.remove(flow)
        if not flow.key.flows:
            del self._keys[flow.key.digest]

    def _stop_counting(self, request: Request, flow: Flow) -> None:
        if request in self.running:
            self.running.remove(request)
            flow.key.running -= 1
            for each in flow.key.flows:
                if each.waiting:
                    self._rotations[each.task, each.lane].update(each)

    # --- the order --------------------------------------------------------------------------------------------------

    def add(self, request: Request, stats: TaskStats, is_first: bool = False) -> None:
        if stats.name not in self.rules:
            super().add(request, stats, is_first)
            return
        if not request.number:  # so that a message from a side queue does not go to the front
            self._last_number += 1
            request.number = self._last_number
        super().add(request, stats, is_first or self._goes_first(request))
        flow = self.flow_of(request)
        bisect.insort(flow.waiting, request, key=lambda each: _position(each, flow))
        rotation = self._rotations.setdefault((flow.task, flow.lane), Rotation())
        self._stop_counting(request, flow)
        rotation.update(flow)
        is_for_side_queue = request in self.buffered or len(flow.waiting) > LARGE_FLOW
        if not (self.can_park and is_for_side_queue):
            rotation.staying.add(request)

    def remove(self, request: Request) -> None:
        line = request.line
        super().remove(request)
        if line.stats.name not in self.rules:
            return
        flow = self._flow_of[request]
        flow.waiting.remove(request)
        flow.key.running += 1
        self.running.add(request)
        rotation = self._rotations[flow.task, flow.lane]
        rotation.staying.discard(request)
        rotation.update(flow)
        if not line:
            del self._rotations[flow.task, flow.lane]

    def lane_of(self, request: Request) -> Lane:
        flow = self._flow_of.get(request)
        return super().lane_of(request) if flow is None else flow.lane

    def staying(self, line: Line) -> int:
        """Leave out the backlogs of large keys, or a rate limit would delay the keys behind them on the broker."""
        rotation = self._rotations.get((line.stats.name, line.lane))
        return len(line if rotation is None else rotation.staying)

    def least_urgent(self, stats: TaskStats, queue: str) -> Iterator[Request]:
        return (request for request in super().least_urgent(stats, queue) if request not in self.buffered)

    def in_order(self) -> Iterator[Request]:
        return self._in_turns() if self._rotations else super().in_order()

    def _in_turns(self) -> Iterator[Request]:
        lanes = {lane: dict(lines) for lane, lines in self._lanes.items()}
        while lanes:
            lane = min(lanes, key=self._rank)
            request = self._choose(lanes[lane].values())
            line = request.line
            yield request
            was_taken = request.line is None
            if was_taken:
                self._count_turn(lane[0])
            if not (was_taken and line):
                del lanes[lane][line.stats]
            if not lanes[lane]:
                del lanes[lane]

    def _choose(self, lines: Iterable[Line]) -> Request:
        """Return the next request of a lane. Task names take turns together if their keys have the same name."""
        candidates = []
        best: dict[str, Flow] = {}
        for line in lines:
            rotation = self._rotations.get((line.stats.name, line.lane))
            was_put_in_front = line[0].number < 0
            if rotation is None or was_put_in_front:
                candidates.append(line[0])
                continue
            flow = rotation.next_flow()
            name = self.rules[flow.task].key.name
            if name not in best or flow.rank() < best[name].rank():
                best[name] = flow
        candidates += [flow.waiting[0] for flow in best.values()]
        return min(candidates, key=lambda request: request.number)


def _position(request: Request, flow: Flow) -> tuple[bool, int]:
    """A request from the side queue of a limit is older than the others of its flow, and has a permit."""
    side_queue = request.delivery.side_queue
    is_from_limit = bool(side_queue) and side_queue != flow.side.name
    return not is_from_limit, request.number
