"""What a source keeps about its unsettled messages: how much of the prefetch they take, and their unsent settlements.

RabbitMQ enforces the prefetch itself and settles ranges of tags, so its channels keep their own (amqp/channel.py).
"""

from __future__ import annotations

import itertools
import sys
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field


class Outbox[T](deque[T]):
    """Unsent settlements, oldest first. Any greenlet or thread may ``append`` one; only the loop removes them."""

    def take(self, limit: int = sys.maxsize) -> list[T]:
        """Remove and return the oldest settlements."""
        return [self.popleft() for _ in range(min(len(self), limit))]

    def put_back(self, settlements: Sequence[T]) -> None:
        """Return settlements that could not be written, so that they are the next ones."""
        self.extendleft(reversed(settlements))


@dataclass(slots=True, kw_only=True)
class PrefetchCounts:
    """The limits on unsettled messages, and how many there are. Only the loop changes the counts."""

    is_per_queue: bool = False  # each queue may use the whole prefetch, instead of sharing it
    room: Callable[[], int] | None = None  # see SourceOptions.room
    max_messages: int = 1
    max_bytes: int = sys.maxsize
    queue_limits: Mapping[str, int] = field(default_factory=dict)  # see Source.set_queue_limits
    by_queue: Counter[str] = field(default_factory=Counter)
    bytes: int = 0

    @property
    def free_bytes(self) -> int:
        """The bytes that may still be fetched. This is negative if the last message has exceeded the limit."""
        return self.max_bytes - self.bytes

    def add(self, queue: str, size: int) -> None:
        """Count a message that has been fetched."""
        self.by_queue[queue] += 1
        self.bytes += size

    def remove(self, queue: str, size: int) -> None:
        """Stop counting a message whose settlement has been written."""
        self.by_queue[queue] -= 1
        self.bytes -= size

    def clear(self) -> None:
        """Forget all messages."""
        self.by_queue.clear()
        self.bytes = 0

    def capacities(self, queues: Sequence[str], settling: Counter[str]) -> dict[str, int]:
        """Return how many more messages may be fetched from each of ``queues``, whatever their size.

        ``settling`` counts the messages of each queue that are about to be settled. With ``is_per_queue``, the queues
        after one that has used its prefetch get nothing, so that the first queue is always served first.
        """
        unsettled = self.by_queue
        if self.is_per_queue:
            each = ((name, self.max_messages - unsettled[name] + settling[name]) for name in queues)
            capacities = dict(itertools.takewhile(lambda queue: queue[1] > 0, each))
        else:
            capacities = dict.fromkeys(queues, max(0, self.max_messages - unsettled.total() + settling.total()))
        if self.room is not None:
            room = self.room()
            capacities = {name: min(room, capacity) for name, capacity in capacities.items()}
        for name in capacities.keys() & self.queue_limits.keys():
            below_limit = self.queue_limits[name] - unsettled[name] + settling[name]
            capacities[name] = max(0, min(capacities[name], below_limit))
        return capacities
