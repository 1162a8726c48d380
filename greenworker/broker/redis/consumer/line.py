"""The line in which the idle consumers of a queue wait, so that a new message wakes only the first of them.

Rule: the line only decides who looks for messages, never who owns one. Whatever happens to it, messages stay in their
lists until scripts.TAKE moves them, and every consumer in line checks those lists now and then.

A blocking pop would also wake only one consumer. But BRPOP loses the message if the process dies before it is recorded
in ``unacked``, and BLMOVE needs a connection for each list: four per queue. Only beside Celery's workers is one used
too (blocking_pops.py).

The first in line asks Redis to report the next change of the queue's lists (CLIENT TRACKING). A consumer that takes a
message leaves the line in the same round trip, before the task can block it, and wakes the next one. It joins again at
the end when it is idle. So consumers take turns, and the cost of a message does not depend on how many are waiting.
Some providers bill each command, including those in scripts, so that turn takes as few as possible.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Sequence
from typing import cast

from greenworker.broker.redis.consumer.connections import ConsumerConnection, PipelineStep
from greenworker.broker.redis.consumer.session import RedisSession
from greenworker.broker.redis.keys import line_key, queue_keys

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
        self._ranks: dict[str, int] = {}  # the number of consumers ahead of it in each of them
        self._watched: frozenset[bytes] = frozenset()  # the lists of the queues for which it is first
        self._ahead = 0  # consumers ahead of it, in the shortest line in which it is not first
        self.outdated = True  # whether it has to join again, to learn its place and to be told of the next change
        self._must_watch = False  # it has become first, and has not asked for the next change yet
        self._joins_first = True  # whether it was first in a line as soon as it last joined
        self._clock_offset: float | None = None  # Redis' time less the monotonic time; set by ``on_left``
        self._check_at = math.inf  # monotonic

    @property
    def joined(self) -> Sequence[str]:
        """The queues whose lines a take must leave if it finds a message."""
        return self._queues if self._connection.has_wakeups else ()

    @property
    def backoff(self) -> float:
        """Seconds for which to leave work to the consumers ahead. Random, so that those behind do not act together."""
        return self._ahead * CHECK_INTERVAL * random.uniform(0.2, 1.8)

    def due_in(self, queues: Sequence[str]) -> float:
        """Return the seconds until ``steps`` has something to send for ``queues``."""
        if queues != self._queues or (queues and (self.outdated or self._must_watch)):
            return 0.0
        return max(0.0, self._check_at - time.monotonic()) if queues else math.inf

    def rejoin(self) -> None:
        """Join again before the next wait, because Redis may have forgotten this consumer's place."""
        self.outdated, self._clock_offset = True, None

    def notice(self, keys: Sequence[bytes]) -> bool:
        """Act on the ``keys`` that wakeups have named. Return whether to take messages now."""
        changed = not self._watched.isdisjoint(keys)
        if changed or self._connection.channel in keys:
            self.outdated = True
        prefix = self._session.layout.prefix
        if keys and (first := {queue: 0 for queue in self._queues if (prefix + line_key(queue)).encode() in keys}):
            self._set_ranks({**self._ranks, **first})
            self._must_watch = True
        return changed

    def steps(self, queues: Sequence[str]) -> list[PipelineStep]:
        """Return the commands that are due for waiting for ``queues``, and for no others."""
        if self.due_in(queues):
            return []
        steps: list[PipelineStep] = []
        if self._connection.has_wakeups and (others := [queue for queue in self._queues if queue not in queues]):
            steps.append((self._session.leave(others), None))
        joining = self.outdated or queues != self._queues
        watching, self._must_watch = joining or self._must_watch, False
        offset, self._clock_offset = self._clock_offset, None
        self._queues, self.outdated = queues, False
        if not queues:
            self._set_ranks({})
            return steps
        if offset is not None:
            steps += self._join_after_take(queues, time.monotonic() + offset)
            if not self._joins_first:
                return steps
        elif joining and self._connection.has_wakeups:
            steps.append((self._session.join(queues), self._on_joined))
        if watching and self._connection.has_tracking:
            steps.append((("CLIENT", "CACHING", "YES"), None))  # report one change of each key of the next command
        first, *rest = self._lists(queues)  # the connection adds the prefix only to the first key
        return [*steps, (("EXISTS", first, *(self._session.layout.prefix + key for key in rest)), self._on_checked)]

    def _join_after_take(self, queues: Sequence[str], now: float) -> list[PipelineStep]:
        """Return the equivalent of scripts.JOIN in a third of its commands. ``now`` is by Redis' clock."""
        session, ranks = self._session.id, list[int | None]()

        def on_rank(rank: int | None) -> None:
            ranks.append(rank)
            if len(ranks) < len(queues):
                return
            if None in ranks:  # Redis has refused the ZADD
                self.outdated = True
                return
            was_watching = self._joins_first
            self._on_joined(cast("list[int]", ranks))
            self._must_watch = self._joins_first and not was_watching
            self._on_checked(0)

        steps: list[PipelineStep] = []
        for line in map(line_key, queues):
            steps += [(("ZADD", line, "NX", now, session), None), (("ZRANK", line, session), on_rank)]
        return steps

    def on_left(self, redis_time: float) -> None:
        """Note that a take has found a message, and has left the lines."""
        self._queues, self._clock_offset = (), redis_time - time.monotonic()
        self._set_ranks({})

    def _lists(self, queues: Sequence[str]) -> list[str]:
        return [key for queue in queues for key in queue_keys(queue, self._session.layout)]

    def _on_joined(self, ranks: Sequence[int]) -> None:
        self._set_ranks(dict(zip(self._queues, ranks, strict=True)))
        self._joins_first = bool(self._watched)

    def _set_ranks(self, ranks: dict[str, int]) -> None:
        self._ranks = ranks
        first_for = [queue for queue, rank in ranks.items() if not rank]
        self._watched = frozenset((self._session.layout.prefix + key).encode() for key in self._lists(first_for))
        self._ahead = min(filter(None, ranks.values()), default=0)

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
