"""Chooses the queue that the next message is handed out from, by weight or in strict order. Meanwhile deliveries wait
here, in the process.

RabbitMQ limits how many messages of each consumer are unsettled (its window), and knows no order between queues. So
each queue has a window for at least the whole prefetch, and the arranger limits what is handed out of all queues
together. Thus idle queues leave no slots empty, each queue gets its share, and the prefetch holds even while a consumer
with a new window replaces an old one.

By weight: each queue has a claim. At each turn all claims grow by the weights of their queues. Of the queues that have
messages, the one with the highest claim hands out a message, which costs it the sum of all weights. A queue without
messages keeps its claim, up to the price of one prefetch, so that it does not lose its share by a moment without
messages.

If tasks are faster than the broker, a queue may have no messages here although it has a backlog on the broker, and the
others would take its turns. So the arranger waits for the messages of a queue that probably has a backlog: because its
window was full before, or because its consumer has just started. It waits until the window is full again. If that takes
longer than PATIENCE, it asks the broker whether there still is a backlog, since the broker may only be slow.
"""

from __future__ import annotations

import functools
import time
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence

from greenworker.broker.delivery import Delivery

PATIENCE = 0.1  # seconds; enough for many round trips to a broker that is not busy


class _Flow:
    """One queue's window on the broker, and how many messages of it are ``used``: delivered to us and not settled.

    ``backlog``: whether there are probably more on the broker. ``awaited_since``: since when its turn waits for them
    (monotonic), or None.
    """

    __slots__ = ("awaited_since", "backlog", "used", "window")

    def __init__(self) -> None:
        self.window = 0  # 0: not known
        self.used = 0
        self.backlog = False
        self.awaited_since: float | None = None

    def open(self, window: int) -> None:
        """A new consumer starts with its own window. What was delivered to the one before does not count in it."""
        if window != self.window:
            is_first = self.window == 0
            self.window, self.used, self.backlog, self.awaited_since = window, 0, is_first and window > 0, None

    def delivered(self) -> None:
        self.used += 1
        if 0 < self.window <= self.used:
            self.backlog, self.awaited_since = True, None

    def awaited(self, empty: bool, looked_at: float, has_backlog: Callable[[], bool]) -> bool:
        """Whether the queue's turn has to wait for messages from the broker. ``empty``: none are here.

        Once it waits, it does so until the window is full, and not only until the first message comes. ``looked_at`` as
        in Arranger.release.
        """
        if not self.backlog or (self.awaited_since is None and not empty):
            return False
        if self.awaited_since is None:
            self.awaited_since = time.monotonic()
        if looked_at - self.awaited_since < PATIENCE:
            return True
        self.backlog = has_backlog()
        self.awaited_since = time.monotonic() if self.backlog else None
        return self.backlog


class Arranger:
    """Used by the loop only, except for ``settled``.

    ``waiting``: how many deliveries wait here. ``awaiting``: whether the last ``release`` has stopped early, to wait
    for messages that are on their way from the broker.
    """

    def __init__(
        self, hand_out: Callable[[Delivery], None], has_backlog: Callable[[str], bool], *, strict: bool
    ) -> None:
        """``hand_out`` is called with each delivery at its turn. ``has_backlog`` asks the broker whether messages of a
        queue wait there, and waits for its reply.
        """
        self._hand_out = hand_out
        self._has_backlog = has_backlog
        self._strict = strict
        self._weights: dict[str, int] = {}
        self._claims: dict[str, int] = {}
        self._buffers: dict[str, deque[Delivery]] = {}
        self._flows: defaultdict[str, _Flow] = defaultdict(_Flow)
        self._settled: deque[str] = deque()  # the queues of settled deliveries, until the next release
        self.waiting = 0
        self.awaiting = False

    def set_queues(self, weights: Mapping[str, int], windows: Mapping[str, int] | None = None) -> None:
        """Set which queues are consumed, and their weights. In strict order, the first queue comes first.

        Deliveries of other queues that still wait here are handed out last. ``windows``: how many unsettled deliveries
        the broker allows for each queue. The turn of a queue that is not in it never waits for messages.
        """
        self._weights = dict(weights)
        for name in {*weights, *self._flows}:
            self._flows[name].open((windows or {}).get(name, 0))
        for name in weights:
            self._claims.setdefault(name, 0)
        waiting = {name: buffer for name, buffer in self._buffers.items() if buffer and name not in weights}
        self._buffers = {**{name: self._buffers.get(name, deque()) for name in weights}, **waiting}

    def add(self, delivery: Delivery) -> None:
        """Take a new delivery, to be handed out at its turn."""
        self._buffers.setdefault(delivery.queue, deque()).append(delivery)
        self._count_settled()
        self._flows[delivery.queue].delivered()
        self.waiting += 1

    def settled(self, queue: str) -> None:
        """A delivery of ``queue`` was settled. Any greenlet or thread may call it."""
        self._settled.append(queue)

    def release(self, room: int, prefetch: int, looked_at: float) -> None:
        """Hand out up to ``room`` deliveries, in order; ``prefetch`` limits the claims.

        ``looked_at``: all messages that the broker had sent by this time (monotonic) have been added. Without it, a
        process that stood still would think that messages are missing which lie on its socket. If ``awaiting`` is True
        afterwards, call this again after PATIENCE.
        """
        self._count_settled()
        self.awaiting = False
        while room > 0 and self.waiting:
            name = self._next(prefetch, looked_at)
            if name is None:
                self.awaiting = True
                return
            self.waiting -= 1
            room -= 1
            self._hand_out(self._buffers[name].popleft())

    def take_all(self, queue: str | None = None) -> list[Delivery]:
        """Remove and return the deliveries that wait, of ``queue`` or of all queues. The caller has to requeue them."""
        names = list(self._buffers) if queue is None else [queue]
        taken = [delivery for name in names for delivery in self._buffers.pop(name, ())]
        self.waiting -= len(taken)
        return taken

    def _count_settled(self) -> None:
        for _ in range(len(self._settled)):
            flow = self._flows[self._settled.popleft()]
            flow.used = max(0, flow.used - 1)

    def _next(self, prefetch: int, looked_at: float) -> str | None:
        """The queue whose turn it is; None if its turn has to wait for messages."""
        candidates = [name for name, buffer in self._buffers.items() if buffer or self._flows[name].backlog]
        while True:
            name = candidates[0] if self._strict else self._richest(candidates)
            buffer = self._buffers[name]
            if self._flows[name].awaited(not buffer, looked_at, functools.partial(self._has_backlog, name)):
                return None
            if buffer:
                break
            candidates.remove(name)
        if not self._strict:
            self._pay(name, prefetch)
        return name

    def _richest(self, candidates: Sequence[str]) -> str:
        """The queue that will have the highest claim when all have grown by their weights."""
        lowest = min(self._claims.values(), default=0)  # queues that are not consumed any more come last
        return max(
            candidates,
            key=lambda name: self._claims[name] + self._weights[name] if name in self._weights else lowest - 1,
        )

    def _pay(self, pick: str, prefetch: int) -> None:
        claims, total = self._claims, sum(self._weights.values())
        bound = prefetch * total  # the price of one prefetch, since each message costs the sum of all weights
        for name, weight in self._weights.items():
            claims[name] = min(bound, claims[name] + weight)
        if pick in self._weights:
            claims[pick] = max(-bound, claims[pick] - total)
