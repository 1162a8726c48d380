"""The set of consumed queues, and the prefetch.

The queues come from the settings and can be changed by remote control (add, cancel, pause).

While the result store is full, no queue is consumed. This backpressure bounds the number of pending results. (A smaller
prefetch would not, because it does not limit tasks that are acked early.) Messages that were already delivered stay in
this worker, unless their queue is paused.

Invariants:

* A paused queue stays paused until it is resumed or canceled, even across reconnects and restarts.
* The latest command wins, whether it was sent to this node or to all nodes.
* A newly added queue is consumed even if it was paused before a restart.
* If the broker refuses to add a queue, nothing changes.

The prefetch is the number of unsettled messages this worker may hold: the number of slots times ``[worker]
prefetch_multiplier``, or less if it is paced (consumer/pacing), plus headroom for messages that need no slot (deferred
tasks, and messages being moved to another queue), and the look-ahead (execution/scheduling/look_ahead). Without the
headroom, those would block other deliveries. The prefetch changes in a few large steps, because on quorum queues every
change requires a new consumer.

The total size of prefetched messages is limited too. The limit is lower while the worker holds tasks that may have been
running when a process crashed, because their size may have caused the crash. It is also lower until the first task has
started, because only then is it known whether there are such tasks.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import math
import sys
import threading
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from datetime import UTC, datetime

from greenworker.app.app import App
from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import driver_class_for
from greenworker.broker.source import AMPLE_BYTES, Source
from greenworker.errors import BrokerError, GreenworkerError, SettingsError
from greenworker.execution.state_table import StateTable
from greenworker.pool.base import Pool
from greenworker.protocol.control_state import QUEUE, now

logger = logging.getLogger(__name__)

MIN_HEADROOM = 16
HEADROOM_FACTOR = 4
CAUTION_FACTOR = 8  # divides the byte limit at startup, and again for each crash
MOVING_LIMIT = 4_000  # a few replacer batches, so that messages keep arriving while others are being moved


class NotConsumedError(GreenworkerError):
    """A command names a queue that this worker does not consume."""


class ConsumedQueues:
    """The queues that this worker consumes.

    Only the consumer's loop may call ``begin``, ``apply`` and ``add``. The rest is safe from any greenlet or thread.
    """

    def __init__(
        self,
        known: dict[str, QueueSpec],
        results_full: Callable[[], bool],
        paused: StateTable,
        *,
        strict_order: bool,
        changed_at: StateTable | None = None,
    ) -> None:
        """``known`` holds the initial queues. Added queues are inserted, but none is ever removed, because tasks from a
        canceled queue may still be running.

        ``results_full`` returns whether the result store is full; the loop calls ``apply`` when that changes.
        ``paused`` maps a queue name to the time it was paused. For ``changed_at``, see ControlState.
        """
        self._known = known
        self._results_full = results_full
        self._paused = paused
        self._changed_at = changed_at or StateTable("changed_at")
        self._strict_order = strict_order
        self._lock = threading.Lock()  # held while replacing _names and _unpaused
        self._names = tuple(known)
        self._unpaused: tuple[str, ...] = ()
        self._consumed: tuple[str, ...] = ()  # the queues consumed on the current connection
        self.quiet = False  # consume nothing; may be set from anywhere, and is not persisted

    @property
    def names(self) -> tuple[str, ...]:
        """This worker's queues, including paused ones."""
        return self._names

    @property
    def paused(self) -> dict[str, str]:
        """This worker's paused queues, each with the time it was paused."""
        return {name: since for name, since in self._paused.entries.items() if name in self._names}

    def consumes(self, name: str) -> bool:
        """Return whether this queue is currently consumed."""
        return name in self._consumed

    @property
    def specs(self) -> list[QueueSpec]:
        """The declarations of the queues in ``names``."""
        return [self._known[name] for name in self._names]

    def begin(self) -> list[QueueSpec]:
        """Return the queues to consume on a new connection."""
        self._change()
        for name, since in self.paused.items():
            logger.warning("Queue %s is not consumed: it was paused at %s and has not been resumed", name, since)
        self._consumed = self._wanted()
        return [self._known[name] for name in self._consumed]

    def apply(self, source: Source) -> None:
        """Start and cancel consumers to match the wanted queues. Raises ConnectionLostError or BrokerError.

        A queue that cannot be consumed right now is retried later. Raising would close the connection, and other
        workers would then rerun the tasks that are running here.
        """
        wanted, consumed = self._wanted(), self._consumed
        if wanted == consumed:
            return
        if self._strict_order:  # to preserve the order, restart the consumers of all queues after a new one
            kept = set(itertools.takewhile(consumed.__contains__, wanted))
        else:
            kept = {*consumed} & {*wanted}
        for name in consumed:
            if name not in kept:
                source.cancel_queue(name)
        source.resume_queues([self._known[name] for name in wanted if name not in kept])
        self._consumed = wanted

    def add(self, source: Source, queue: QueueSpec) -> None:
        """Start consuming another queue. Raises BrokerError if the broker refuses."""
        if queue.name in self._names:
            return
        self.apply(source)  # in case it was just canceled
        source.add_queue(queue)
        self._known[queue.name] = queue
        self._changed_at.put({f"{QUEUE} {queue.name}": now()})
        self._paused.remove(queue.name)
        self._consumed += (queue.name,)
        self._change(add=queue.name)

    def restore(self, queue: QueueSpec) -> None:
        """Like ``add``, before the first connection. A paused queue stays paused."""
        if queue.name not in self._names:
            self._known[queue.name] = queue
            self._change(add=queue.name)

    def cancel(self, name: str) -> None:
        """Stop consuming a queue. Does nothing if it is not consumed."""
        self._paused.remove(name)
        self._change(remove=name)

    def pause(self, name: str, at: str | None = None) -> None:
        """Stop consuming a queue until it is resumed. Raises NotConsumedError.

        ``at`` is when the command was broadcast, if this node was offline at the time.
        """
        self._check(name)
        self._changed_at.put({f"{QUEUE} {name}": now()})
        if name not in self._paused.entries:
            self._paused.put({name: at or datetime.now(UTC).isoformat(timespec="seconds")})
            self._change()

    def resume(self, name: str, at: str | None = None) -> None:
        """Resume a paused queue. Raises NotConsumedError. For ``at``, see ``pause``."""
        self._check(name)
        if at is not None and at <= self._paused.entries.get(name, ""):
            return
        self._changed_at.put({f"{QUEUE} {name}": now()})
        self._paused.remove(name)
        self._change()

    def _check(self, name: str) -> None:
        if name not in self._names:
            raise NotConsumedError(
                f"queue {name!r} is not consumed here; consumed queues: {', '.join(self._names) or 'none'}"
            )

    def _change(self, add: str | None = None, remove: str | None = None) -> None:
        with self._lock:
            names = (*self._names, add) if add is not None else self._names
            self._names = tuple(name for name in names if name != remove)
            self._unpaused = tuple(name for name in self._names if name not in self._paused.entries)

    def _wanted(self) -> tuple[str, ...]:
        return () if self.quiet or self._results_full() else self._unpaused


class QueueChanges:
    """The queues added and canceled at run time, kept for the node's next process. Thread-safe.

    As in Celery, they end with the command that started the worker, which ``owner`` identifies.
    """

    def __init__(self, table: StateTable, owner: str) -> None:
        self._table = table
        self._owner = owner

    def record(self, name: str, added: QueueSpec | None) -> None:
        """Record that a queue was added, or canceled if ``added`` is None."""
        self._table.put({name: [self._owner, added and _binding(added)]})

    def restore(self, queues: ConsumedQueues, queue_spec: Callable[[str], QueueSpec]) -> None:
        """Apply the changes that the node's earlier processes have recorded."""
        for name, (owner, binding) in tuple(self._table.entries.items()):
            if owner == self._owner and (binding is None) == (name in queues.names):
                change = "cancelled" if binding is None else "added"
                logger.warning(
                    "Queue %s was %s at run time, which overrides the settings until a restart", name, change
                )
            if owner == self._owner and binding is None:
                queues.cancel(name)
            elif owner == self._owner:
                try:
                    spec = queue_spec(name)
                except GreenworkerError as exc:  # the new code or settings no longer allow it
                    logger.error("Queue %s, which was added at run time, is no longer consumed: %s", name, exc)
                    continue
                queues.restore(spec if _binding(spec) == binding else replace(spec, entity=None, **binding))


def _binding(queue: QueueSpec) -> dict[str, str]:
    return {"exchange": queue.exchange, "exchange_type": queue.exchange_type, "routing_key": queue.routing_key}


class Prefetch:
    """Adapts the prefetch to the pool size, the number of deferred tasks, and crashes.

    Only the loop uses it, except for ``is_fixed`` and ``adjustment``: what a project has added to the count on this
    connection.
    """

    def __init__(self, pool: Pool, multiplier: float, deferred_limit: int, max_bytes: int = sys.maxsize) -> None:
        self.adjustment = 0
        self.is_fixed = False  # the project has set the count on this connection, so it is not paced
        self.paced: int | None = None  # the part of ``base`` that is needed now; None means all of it
        self.look_ahead = 0  # for the tasks that the scheduler holds
        self.ceiling = sys.maxsize  # the sum of the queues' own limits, if all have one
        self._max_bytes = self._bytes = max_bytes
        self._tasks_started = False
        self._pool = pool
        self._multiplier = multiplier
        self._deferred_limit = deferred_limit
        self._deferred_headroom = self._moving_headroom = 0
        self._applied: int | None = None

    @property
    def base(self) -> int:
        """The count that the settings ask for."""
        return math.ceil(self._pool.size * self._multiplier)

    @property
    def headroom(self) -> int:
        """The part of the count that is for messages that need no slot."""
        return self._deferred_headroom + self._moving_headroom

    def target(self) -> int:
        """Return the prefetch count for the current state, at least 1."""
        count = self.base + self.adjustment
        if self.paced is not None and not self.is_fixed:
            count = min(count, self.paced + max(0, self.adjustment))
        return min(max(1, count) + self.headroom + self.look_ahead, self.ceiling)

    def begin_bytes(self) -> int:
        """Return the limit on the total size of unsettled messages for a new connection."""
        cautious = not self._tasks_started and self._max_bytes < AMPLE_BYTES
        self._bytes = max(1, self._max_bytes // CAUTION_FACTOR) if cautious else self._max_bytes
        return self._bytes

    def apply_bytes(self, source: Source, crash_count: int) -> None:
        """Update the byte limit once tasks have started. For ``crash_count``, see scheduling/gates/quarantine."""
        self._tasks_started = True
        size = max(1, self._max_bytes // CAUTION_FACTOR ** min(crash_count, 8))
        if size != self._bytes:
            self._bytes = size
            source.set_prefetch_bytes(size)

    def begin(self) -> int:
        """Return the prefetch count for a new connection, which has no deferred requests yet."""
        self._deferred_headroom = self._moving_headroom = self.look_ahead = 0
        self.ceiling = sys.maxsize
        self._applied = self.target()
        return self._applied

    def apply(self, source: Source, deferred: int, moving: int = 0) -> None:
        """Update the prefetch of ``source`` if needed. ``moving`` counts messages being moved to other queues."""
        self._deferred_headroom = headroom_for(deferred, self._deferred_headroom, self._deferred_limit)
        self._moving_headroom = headroom_for(moving, self._moving_headroom, MOVING_LIMIT)
        self._set(source)

    def pace(self, source: Source, count: int | None) -> None:
        """Set ``paced``, and update the prefetch of ``source`` if needed."""
        self.paced = count
        self._set(source)

    def _set(self, source: Source) -> None:
        target = self.target()
        if target != self._applied:
            self._applied = target
            source.set_prefetch(target)


def headroom_for(deferred: int, headroom: int, limit: int) -> int:
    """Return the headroom for ``deferred`` requests: grow it if it is used up, shrink it if it is mostly unused.

    The result may slightly exceed ``limit``, so that messages beyond the limit still arrive and can be parked on the
    broker.
    """
    if deferred == 0:
        return 0
    while headroom <= deferred and headroom < limit + MIN_HEADROOM:
        headroom = min(max(MIN_HEADROOM, headroom * HEADROOM_FACTOR), limit + MIN_HEADROOM)
    while headroom > MIN_HEADROOM and deferred * HEADROOM_FACTOR * 2 < headroom:
        headroom = max(MIN_HEADROOM, headroom // HEADROOM_FACTOR)
    return headroom


def delayed_queues(app: App, consumed: Collection[QueueSpec]) -> list[QueueSpec]:
    """Return the queues that a worker of ``app`` must bind to the delay exchanges (``broker/amqp/delays``).

    Once a project on RabbitMQ has a quorum queue, Celery's clients send the ETA tasks of all its queues there, unless
    the queue's exchange is direct. RabbitMQ drops those whose queue no worker has bound when they are due.
    """
    if not driver_class_for(app.settings.broker.url[0]).has_delay_exchanges:
        return []
    others = []
    for name in sorted(set(app.known_queues()) - {queue.name for queue in consumed}):
        with contextlib.suppress(SettingsError):  # the project may not create this queue, so no client can send to it
            others.append(app.queue_spec(name))
    if not any(queue.type == "quorum" for queue in (*consumed, *others)):
        return []
    indirect = [queue for queue in others if any(binding.exchange_type != "direct" for binding in queue.bindings)]
    return [*consumed, *indirect]


def bind_delays(source: Source | None, queues: Sequence[QueueSpec]) -> None:
    """Declare the delay exchanges and bind ``queues`` to the last one. Raises ConnectionLostError."""
    if not queues:
        return
    from greenworker.broker.amqp.source import AmqpSource

    assert isinstance(source, AmqpSource)
    try:
        source.bind_delays(queues)
    except ConnectionLostError:
        raise
    except BrokerError as exc:
        logger.error("ETA tasks from Celery clients may not arrive, because RabbitMQ refused %s", exc)
