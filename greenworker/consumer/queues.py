"""What is consumed at the moment: which queues, and how many messages at once.

The queues are those of the settings, changed by remote control (add, cancel, pause).

While the results store is full, no queue is consumed, so that a bounded number of results waits here. (A smaller
prefetch would not do that: it does not hold back tasks that are acked early.) Messages that were delivered already stay
here whatever happens to their queue.

The rules this file keeps: a paused queue stays paused until somebody resumes or cancels it, also after a reconnect or a
restart; of what this node and what all nodes were told, the last counts; a queue that is newly added is consumed, even
if it was paused before a restart; if the broker refuses to add a queue, nothing changes.

The prefetch is how many unsettled messages this worker may have: the number of slots times ``[worker]
prefetch_multiplier``, plus room for messages that need no slot, which are those of deferred tasks, and those that are
being moved to another queue. Without that room they would keep other messages from being delivered. The prefetch
changes in few, large steps, since on quorum queues each change means a new consumer.

Besides, the messages may have only so many bytes in all. That limit is lower while there are tasks here that may have
been running when a process died, for it may have died of their size. It is lower, too, until the first task has begun:
only then is it known whether there are any.
"""

from __future__ import annotations

import itertools
import logging
import math
import sys
import threading
from collections.abc import Callable, Iterable
from datetime import UTC, datetime

from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import driver_of
from greenworker.broker.source import AMPLE_BYTES, Source
from greenworker.errors import BrokerError, GreenworkerError
from greenworker.execution.state_table import StateTable
from greenworker.pool.base import Pool
from greenworker.protocol.control_state import QUEUE, now

logger = logging.getLogger(__name__)

SMALLEST_ROOM = 16
ROOM_FACTOR = 4
CAREFUL = 8  # how many times fewer bytes are fetched at first, and after each death
MOVING_LIMIT = 4_000  # a few batches of the replacer, so that messages come in while others are being moved


class NotConsumedError(GreenworkerError):
    """A command names a queue that this worker does not consume."""


class ConsumedQueues:
    """Only the consumer's loop may call ``begin``, ``apply`` and ``add``; any greenlet or thread may use the rest."""

    def __init__(
        self,
        known: dict[str, QueueSpec],
        no_room: Callable[[], bool],
        paused: StateTable,
        *,
        strict_order: bool,
        told: StateTable | None = None,
    ) -> None:
        """``known`` has the queues to begin with. Added queues are put into it, and none is ever removed, since
        messages of a cancelled queue may still be running here.

        ``no_room`` says whether the results store is full; the loop calls ``apply`` when that changes. ``paused``: name
        -> since when. ``told``: see Orders.
        """
        self._known = known
        self._no_room = no_room
        self._paused = paused
        self._told = told or StateTable("told")
        self._strict_order = strict_order
        self._lock = threading.Lock()  # held while _names and _open are replaced
        self._names = tuple(known)
        self._open: tuple[str, ...] = ()  # those of them that are not paused
        self._consumed: tuple[str, ...] = ()  # those that are consumed over this connection
        self.quiet = False  # consume nothing at all; anyone may set it, and it does not survive the process

    @property
    def names(self) -> tuple[str, ...]:
        """The queues of this worker, including paused ones."""
        return self._names

    @property
    def paused(self) -> dict[str, str]:
        """The paused queues of this worker, and since when each is paused."""
        return {name: since for name, since in self._paused.entries.items() if name in self._names}

    def consumes(self, name: str) -> bool:
        """Whether messages of this queue are taken at the moment."""
        return name in self._consumed

    @property
    def specs(self) -> list[QueueSpec]:
        """How each of ``names`` is declared."""
        return [self._known[name] for name in self._names]

    def begin(self) -> list[QueueSpec]:
        """The queues to consume over a new connection."""
        self._change()
        for name, since in self.paused.items():
            logger.warning("Queue %s is not consumed: it was paused at %s, and nobody has resumed it", name, since)
        self._consumed = self._wanted()
        return [self._known[name] for name in self._consumed]

    def apply(self, source: Source) -> None:
        """Start and cancel consumers where something has changed. Raises ConnectionLostError or BrokerError.

        A queue that cannot be consumed at the moment is tried again later, since an error would end the connection, and
        other workers would then run the tasks that are running here.
        """
        wanted, consumed = self._wanted(), self._consumed
        if wanted == consumed:
            return
        if self._strict_order:  # queues after a new one have to be consumed anew, to keep the order
            kept = set(itertools.takewhile(consumed.__contains__, wanted))
        else:
            kept = {*consumed} & {*wanted}
        for name in consumed:
            if name not in kept:
                source.cancel_queue(name)
        for name in wanted:
            if name not in kept:
                source.add_queue(self._known[name], retry=True)
        self._consumed = wanted

    def add(self, source: Source, queue: QueueSpec) -> None:
        """Consume one more queue. Raises BrokerError if the broker refuses."""
        if queue.name in self._names:
            return
        self.apply(source)  # in case it was cancelled a moment ago
        source.add_queue(queue)
        self._known[queue.name] = queue
        self._told.put({f"{QUEUE} {queue.name}": now()})
        self._paused.remove(queue.name)
        self._consumed += (queue.name,)
        self._change(add=queue.name)

    def cancel(self, name: str) -> None:
        """Stop consuming a queue. Harmless if it is not consumed."""
        self._paused.remove(name)
        self._change(remove=name)

    def pause(self, name: str, at: str | None = None) -> None:
        """Take no messages from a queue until it is resumed. Raises NotConsumedError.

        ``at``: when all nodes were told so, if this one was away.
        """
        self._check(name)
        self._told.put({f"{QUEUE} {name}": now()})
        if name not in self._paused.entries:
            self._paused.put({name: at or datetime.now(UTC).isoformat(timespec="seconds")})
            self._change()

    def resume(self, name: str, at: str | None = None) -> None:
        """Consume a paused queue again. Raises NotConsumedError. ``at``: as above."""
        self._check(name)
        if at is not None and at <= self._paused.entries.get(name, ""):
            return
        self._told.put({f"{QUEUE} {name}": now()})
        self._paused.remove(name)
        self._change()

    def _check(self, name: str) -> None:
        if name not in self._names:
            raise NotConsumedError(
                f"queue {name!r} is not consumed here; these are: {', '.join(self._names) or 'none'}"
            )

    def _change(self, add: str | None = None, remove: str | None = None) -> None:
        with self._lock:
            names = (*self._names, add) if add is not None else self._names
            self._names = tuple(name for name in names if name != remove)
            self._open = tuple(name for name in self._names if name not in self._paused.entries)

    def _wanted(self) -> tuple[str, ...]:
        return () if self.quiet or self._no_room() else self._open


class Prefetch:
    """Adapts the prefetch to the pool's size, the number of deferred tasks, and deaths. Used by the loop alone."""

    def __init__(self, pool: Pool, multiplier: float, deferred_limit: int, most_bytes: int = sys.maxsize) -> None:
        self._most_bytes = self._bytes = most_bytes
        self._has_begun = False
        self._pool = pool
        self._multiplier = multiplier
        self._deferred_limit = deferred_limit
        self._room = self._moving_room = 0
        self._applied: int | None = None

    def target(self) -> int:
        """The prefetch for the current situation, at least 1."""
        return max(1, math.ceil(self._pool.size * self._multiplier)) + self._room + self._moving_room

    def begin_bytes(self) -> int:
        """How many bytes the unsettled messages of a new connection may have."""
        careful = not self._has_begun and self._most_bytes < AMPLE_BYTES
        self._bytes = max(1, self._most_bytes // CAREFUL) if careful else self._most_bytes
        return self._bytes

    def apply_bytes(self, source: Source, deaths: int) -> None:
        """Tasks have begun. ``deaths``: see Crashes."""
        self._has_begun = True
        size = max(1, self._most_bytes // CAREFUL ** min(deaths, 8))
        if size != self._bytes:
            self._bytes = size
            source.set_prefetch_bytes(size)

    def begin(self) -> int:
        """The prefetch for a new connection, over which nothing has been deferred yet."""
        self._room = self._moving_room = 0
        self._applied = self.target()
        return self._applied

    def apply(self, source: Source, deferred: int, moving: int = 0) -> None:
        """Set the prefetch of ``source`` if it has changed. ``moving``: messages on their way to other queues."""
        self._room = room_for(deferred, self._room, self._deferred_limit)
        self._moving_room = room_for(moving, self._moving_room, MOVING_LIMIT)
        target = self.target()
        if target != self._applied:
            self._applied = target
            source.set_prefetch(target)


def room_for(deferred: int, room: int, limit: int) -> int:
    """The new room for ``deferred`` requests: larger than ``room`` if that is full, smaller if it is mostly empty.

    It may be somewhat larger than ``limit``, so that messages beyond the limit still come in, to be parked on the
    broker.
    """
    if deferred == 0:
        return 0
    while room <= deferred and room < limit + SMALLEST_ROOM:
        room = min(max(SMALLEST_ROOM, room * ROOM_FACTOR), limit + SMALLEST_ROOM)
    while room > SMALLEST_ROOM and deferred * ROOM_FACTOR * 2 < room:
        room = max(SMALLEST_ROOM, room // ROOM_FACTOR)
    return room


def needs_delays(broker_url: str, queues: Iterable[QueueSpec]) -> bool:
    """Whether one of ``queues`` gets messages with an ETA through the delay exchanges.

    Celery 5.5 and later send such tasks to a set of delay exchanges on RabbitMQ (``broker/amqp/delays``), and rely on
    the worker to declare these exchanges and bind its quorum queues to them.
    """
    return driver_of(broker_url).has_delay_exchanges and any(queue.type == "quorum" for queue in queues)


def bind_delays(source: Source | None) -> None:
    """Declare the delay exchanges and bind all consumed queues to the last one. Raises ConnectionLostError."""
    from greenworker.broker.amqp.source import AmqpSource

    assert isinstance(source, AmqpSource)
    try:
        source.bind_delays()
    except ConnectionLostError:
        raise
    except BrokerError as exc:
        logger.error("Tasks with an ETA may not arrive from Celery's clients, for RabbitMQ refuses %s", exc)
