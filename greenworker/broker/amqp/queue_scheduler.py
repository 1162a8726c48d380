"""Buffers deliveries in the process and chooses which queue to dispatch from next, by weight or in strict order.

RabbitMQ limits each consumer's unsettled messages (its window) and has no ordering between queues. So every queue gets
a window of at least the whole prefetch, and the scheduler limits the total that is dispatched. This way idle queues
leave no slots empty, each queue gets its share, and the prefetch holds even while a consumer is being replaced by one
with a new window.

Weights use smooth weighted round-robin. In each round, every queue's credit grows by its weight. Among the queues that
have messages, the one with the most credit dispatches a message and pays the sum of all weights. An empty queue keeps
its credit, up to the cost of one prefetch, so being empty for a moment does not cost it its share.

If tasks are faster than the broker, a queue's buffer may be empty although it has a backlog on the broker, and the
other queues would take its share. So the scheduler waits for a queue that probably has a backlog, because its window
was full before or its consumer has just started. It waits until the window is full again. After BACKLOG_TIMEOUT it asks
the broker whether there still is a backlog, since the broker may just be slow.
"""

from __future__ import annotations

import functools
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Mapping, Sequence

from greenworker.broker.delivery import Delivery

BACKLOG_TIMEOUT = 0.1  # seconds; enough for many round trips to an idle broker


class _Flow:
    """One queue's window on the broker, and how much of it is ``used`` by delivered, unsettled messages.

    ``backlog``: whether the broker probably has more. ``awaited_since``: when the scheduler started waiting for them
    (monotonic), or None.
    """

    __slots__ = ("awaited_since", "backlog", "used", "window")

    def __init__(self) -> None:
        self.window = 0  # 0 means unknown
        self.used = 0
        self.backlog = False
        self.awaited_since: float | None = None

    def open(self, window: int) -> None:
        """Set the window. A smaller one has a new consumer, and earlier deliveries do not count against it."""
        if window > self.window > 0:
            self.window = window
        elif window != self.window:
            is_first = self.window == 0
            self.window, self.used, self.backlog, self.awaited_since = window, 0, is_first and window > 0, None

    def delivered(self) -> None:
        self.used += 1
        if 0 < self.window <= self.used:
            self.backlog, self.awaited_since = True, None

    def must_wait(self, empty: bool, polled_at: float, has_backlog: Callable[[], bool]) -> bool:
        """Return whether the scheduler must wait for this queue's messages. ``empty`` means that none are buffered.

        Once it waits, it does so until the window is full, not just until the first message arrives. See
        QueueScheduler.release for ``polled_at``.
        """
        if not self.backlog or (self.awaited_since is None and not empty):
            return False
        if self.awaited_since is None:
            self.awaited_since = time.monotonic()
        if polled_at - self.awaited_since < BACKLOG_TIMEOUT:
            return True
        self.backlog = has_backlog()
        self.awaited_since = time.monotonic() if self.backlog else None
        return self.backlog


class QueueScheduler:
    """Orders the deliveries of several queues. Only ``settled`` may be called outside the consumer loop.

    ``waiting``: the number of buffered deliveries. ``awaiting``: whether the last ``release`` stopped early to wait for
    messages in transit from the broker. It never waits for the ``limited`` queues, whose windows are kept small.
    """

    def __init__(
        self, dispatch: Callable[[Delivery], None], has_backlog: Callable[[str], bool], *, strict: bool
    ) -> None:
        """``dispatch`` is called with each delivery when it is scheduled.

        ``has_backlog`` asks the broker whether a queue has ready messages, and blocks until the reply.
        """
        self._dispatch = dispatch
        self._has_backlog = has_backlog
        self._strict = strict
        self._weights: dict[str, int] = {}
        self._credits: dict[str, int] = {}
        self._buffers: dict[str, deque[Delivery]] = {}
        self._flows: defaultdict[str, _Flow] = defaultdict(_Flow)
        self._settled: deque[str] = deque()  # queues of the deliveries settled since the last release
        self.limited: Collection[str] = ()
        self.waiting = 0
        self.awaiting = False

    def set_queues(self, weights: Mapping[str, int], windows: Mapping[str, int] | None = None) -> None:
        """Set the consumed queues and their weights. In strict order, earlier queues have priority.

        Buffered deliveries from other queues are dispatched last. ``windows`` holds the broker's limit of unsettled
        deliveries per queue. The scheduler never waits for a queue that has no window.
        """
        self._weights = dict(weights)
        for name in {*weights, *self._flows}:
            self._flows[name].open((windows or {}).get(name, 0))
        for name in weights:
            self._credits.setdefault(name, 0)
        leftover = {name: buffer for name, buffer in self._buffers.items() if buffer and name not in weights}
        self._buffers = {**{name: self._buffers.get(name, deque()) for name in weights}, **leftover}

    def add(self, delivery: Delivery) -> None:
        """Buffer a new delivery until it is scheduled."""
        self._buffers.setdefault(delivery.queue, deque()).append(delivery)
        self._count_settled()
        self._flows[delivery.queue].delivered()
        self.waiting += 1

    def settled(self, queue: str) -> None:
        """Record that a delivery in the window of ``queue`` was settled. Safe to call from any greenlet or thread."""
        self._settled.append(queue)

    def release(self, capacity: int, prefetch: int, polled_at: float) -> None:
        """Dispatch up to ``capacity`` deliveries in order. ``prefetch`` bounds the credits.

        All messages that the broker had sent by ``polled_at`` (monotonic) must have been added. Without it, a process
        that had stalled would wait for messages that are already in its socket buffer. If ``awaiting`` is True
        afterwards, call this again after BACKLOG_TIMEOUT.
        """
        self._count_settled()
        self.awaiting = False
        while capacity > 0 and self.waiting:
            name = self._next(prefetch, polled_at)
            if name is None:
                self.awaiting = True
                return
            self.waiting -= 1
            capacity -= 1
            self._dispatch(self._buffers[name].popleft())

    def take_all(self, queue: str | None = None) -> list[Delivery]:
        """Remove and return the buffered deliveries of ``queue``, or of all queues. The caller must requeue them."""
        names = list(self._buffers) if queue is None else [queue]
        taken = [delivery for name in names for delivery in self._buffers.pop(name, ())]
        self.waiting -= len(taken)
        return taken

    def _count_settled(self) -> None:
        for _ in range(len(self._settled)):
            flow = self._flows[self._settled.popleft()]
            flow.used = max(0, flow.used - 1)

    def _next(self, prefetch: int, polled_at: float) -> str | None:
        """Return the next queue to dispatch from, or None if we must wait for its messages."""
        candidates = [name for name, buffer in self._buffers.items() if buffer or self._flows[name].backlog]
        while True:
            name = candidates[0] if self._strict else self._most_credit(candidates)
            buffer = self._buffers[name]
            has_backlog = functools.partial(self._has_backlog, name)
            if name not in self.limited and self._flows[name].must_wait(not buffer, polled_at, has_backlog):
                return None
            if buffer:
                break
            candidates.remove(name)
        if not self._strict:
            self._charge(name, prefetch)
        return name

    def _most_credit(self, candidates: Sequence[str]) -> str:
        """Return the candidate that will have the most credit once every queue's weight is added."""
        lowest = min(self._credits.values(), default=0)  # queues that are no longer consumed come last
        return max(
            candidates,
            key=lambda name: self._credits[name] + self._weights[name] if name in self._weights else lowest - 1,
        )

    def _charge(self, chosen: str, prefetch: int) -> None:
        credit, total = self._credits, sum(self._weights.values())
        bound = prefetch * total  # the cost of one prefetch: each message costs the sum of all weights
        for name, weight in self._weights.items():
            credit[name] = min(bound, credit[name] + weight)
        if chosen in self._weights:
            credit[chosen] = max(-bound, credit[chosen] - total)
