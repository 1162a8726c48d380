"""The line in which the idle consumers of a queue wait, so that a new message wakes only the first of them.

Rule: the line only decides who looks for messages, never who owns one. Whatever happens to it, messages stay in their
lists until scripts.TAKE moves them, and every consumer in line checks those lists now and then.

A blocking pop would also wake only one consumer. But BRPOP loses the message if the process dies before it is recorded
in ``unacked``, and BLMOVE needs a connection for each list: four per queue.

The first in line asks Redis to report the next change of the queue's lists (CLIENT TRACKING). A consumer that takes a
message leaves the line in the same round trip, before the task can block it, and wakes the next one. It joins again at
the end when it is idle. So consumers take turns, and the cost of a message does not depend on how many are waiting.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Sequence

from greenworker.broker.redis.consumer.connections import ConsumerConnection, PipelineStep
from greenworker.broker.redis.consumer.session import RedisSession, TakeCall
from greenworker.broker.redis.keys import queue_keys

# The first in line may be blocked or dead. The others check the lists at this interval times the number of consumers
# ahead of them, so that all of them together check a few times a second, however many they are.
CHECK_INTERVAL = 0.25
POLL_INTERVAL = 0.02  # seconds between checks by the first in line, if Redis does not report changes
POLL_INTERVAL_WITHOUT_LINE = 0.2  # if Redis refuses pub/sub, so that every consumer has to poll


class WaitingLine:
    """A consumer's place in the lines of its queues. Used only by the consumer's loop."""

    def __init__(self, connection: ConsumerConnection, session: RedisSession, on_found: Callable[[], None]) -> None:
        """``on_found`` is called when a check finds that a list is not empty."""
        self._connection = connection
        self._session = session
        self._on_found = on_found
        self._queues: Sequence[str] = ()  # those in whose lines this consumer may be
        self._watched: frozenset[bytes] = frozenset()  # the lists of the queues for which it is first
        self._ahead = 0  # consumers ahead of it, in the shortest line in which it is not first
        self.outdated = True  # whether it has to join again, to learn its place and to be told of the next change
        self._check_at = math.inf  # monotonic

    @property
    def backoff(self) -> float:
        """Seconds for which to leave work to the consumers ahead. Random, so that those behind do not act together."""
        return self._ahead * CHECK_INTERVAL * random.uniform(0.2, 1.8)

    def due_in(self, queues: Sequence[str]) -> float:
        """Return the seconds until ``steps`` has something to send for ``queues``."""
        if queues != self._queues or (queues and self.outdated):
            return 0.0
        return max(0.0, self._check_at - time.monotonic()) if queues else math.inf

    def rejoin(self) -> None:
        """Join again before the next wait, because Redis may have forgotten this consumer's place."""
        self.outdated = True

    def notice(self, keys: Sequence[bytes]) -> bool:
        """Act on the ``keys`` that wakeups have named. Return whether to take messages now."""
        changed = not self._watched.isdisjoint(keys)
        if changed or self._connection.channel in keys:
            self.outdated = True
        return changed

    def steps(self, queues: Sequence[str]) -> list[PipelineStep]:
        """Return the commands that are due for waiting for ``queues``, and for no others."""
        if self.due_in(queues):
            return []
        steps: list[PipelineStep] = []
        if self._connection.has_wakeups and (others := [queue for queue in self._queues if queue not in queues]):
            steps.append((self._session.leave(others), None))
        joining = self.outdated or queues != self._queues
        self._queues, self.outdated = queues, False
        if not queues:
            self._watched, self._ahead = frozenset(), 0
            return steps
        if joining and self._connection.has_wakeups:
            steps.append((self._session.join(queues), self._on_joined))
        if joining and self._connection.has_tracking:
            steps.append((("CLIENT", "CACHING", "YES"), None))  # report one change of each key of the next command
        first, *rest = self._lists(queues)  # the connection adds the prefix only to the first key
        return [*steps, (("EXISTS", first, *(self._session.layout.prefix + key for key in rest)), self._on_checked)]

    def steps_after(self, take: TakeCall) -> list[PipelineStep]:
        """Return the commands that follow ``take`` in its round trip: leaving the lines if it finds a message."""
        self.outdated = True
        if not (self._queues and self._connection.has_wakeups):
            return []
        return [(self._session.leave(self._queues, after=take), self._on_left)]

    def _lists(self, queues: Sequence[str]) -> list[str]:
        return [key for queue in queues for key in queue_keys(queue, self._session.layout)]

    def _on_joined(self, ranks: Sequence[int]) -> None:
        first_for = [queue for queue, rank in zip(self._queues, ranks, strict=True) if not rank]
        self._watched = frozenset((self._session.layout.prefix + key).encode() for key in self._lists(first_for))
        self._ahead = min(filter(None, ranks), default=0)

    def _on_left(self, left: int) -> None:
        if left:
            self._queues, self._watched, self._ahead = (), frozenset(), 0

    def _on_checked(self, lists: int) -> None:
        if not self._connection.has_wakeups:
            interval = POLL_INTERVAL_WITHOUT_LINE
        elif self._watched and not self._connection.has_tracking:
            interval = POLL_INTERVAL
        else:
            interval = self.backoff or math.inf
        self._check_at = time.monotonic() + interval
        if lists:
            self._on_found()
