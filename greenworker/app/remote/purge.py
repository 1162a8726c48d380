"""Deletes the waiting tasks of some queues, wherever they are.

They may be on the queues themselves, in the side queues of limits and paused tasks, delayed on the broker, or in
a worker waiting for a slot, an ETA or a rate limit.

Messages move between these locations during a purge: a worker prefetches some, or parks them on the broker. So the
purge repeats until a round finds nothing.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from greenworker.app.remote.broadcast import Broadcast, ask, by_node, node_queue
from greenworker.app.remote.commands import DEFAULT_TIMEOUT, NO_COMMAND
from greenworker.app.send.stale_locks import record_purged, record_revoked
from greenworker.app.send.unique import claim_in
from greenworker.app.services import connect, driver_for, limit_store, publisher_options, stored_commands
from greenworker.base.patterns import matches
from greenworker.base.records import record
from greenworker.broker.delivery import Envelope, QueueSpec
from greenworker.broker.drivers import connection_driver_class
from greenworker.broker.health import MEMORY
from greenworker.broker.limits.store import MAX_REMEMBERED, SideQueue, all_side_queues, paused_queue
from greenworker.broker.listener import can_broadcast
from greenworker.errors import BrokerError, LimitStoreError, MalformedMessage, StateFolderError
from greenworker.protocol.control_state import pause_patterns
from greenworker.protocol.message import Limits, decode_task
from greenworker.settings import Settings
from greenworker.settings.urls import is_postgresql

MAX_ROUNDS = 10  # a continuous sender would otherwise keep the purge going forever
MAX_TASK_ROUNDS = 3  # the same for one task, where each round reads every message
MEMORY_TIMEOUT, MEMORY_INTERVAL = 3.0, 0.1  # seconds for Redis to free the memory of the deleted messages
STORE_TIMEOUT = 5.0
DROP = "drop_waiting"  # the remote-control command
UNKNOWN = {f"KeyError({DROP!r})", NO_COMMAND.format(DROP)}  # the replies of nodes that lack the command
DROP_TIMEOUT = 30.0  # seconds for workers to delete the messages that they hold


@record
class PurgeLocation:
    """Where messages of ``queue`` were waiting: on the queue itself, unless ``where`` is set."""

    queue: str
    where: str = ""

    def __str__(self) -> str:
        return f"{self.queue}, {self.where}" if self.where else self.queue


class Purge:
    """A single purge, for one caller. All methods raise BrokerError, or StateFolderError for the embedded broker.

    ``waiting`` has the number of messages on each queue and side queue, or None if the queue does not exist. ``notes``
    says what could not be purged and why; it is complete when ``run`` returns. Setting ``interrupted``, as a signal
    handler may, makes ``run`` raise KeyboardInterrupt at the next point where that cannot duplicate a message.
    """

    def __init__(
        self,
        settings: Settings,
        queues: Sequence[QueueSpec],
        task: str | None = None,
        only: Callable[[SideQueue], bool] | None = None,
    ) -> None:
        """Connect and count the messages on the queues. With ``task``, only tasks that match it will be deleted.

        With ``only``, just the side queues that it selects are purged.
        """
        self._only = only
        self.interrupted = False
        self._task = task
        self._unique_ids: deque[str] = deque(maxlen=MAX_REMEMBERED)
        self.notes: list[str] = []
        self._settings = settings
        self._specs = queues
        self._queues = [queue.name for queue in queues]
        self._purger = driver_for(settings).purger(publisher_options(settings))
        try:
            names = self._side_queues()
            if only is None:
                names = [*self._queues, *names, *self._paused_queues()]
            self.waiting = dict(zip(names, self._purger.count(names), strict=True))
        except BaseException:
            self._purger.close()
            raise

    @property
    def order_notice(self) -> str:
        """What the operator must know about the messages that are not deleted, or an empty string."""
        if self._task is None or not self._purger.republishes:
            return ""
        return "on RabbitMQ, the other messages are republished with confirms, so their order may change"

    def run(self) -> Counter[PurgeLocation]:
        """Delete everything, and return the number of messages per location."""
        if self.order_notice and driver_for(self._settings).health().blocked:
            raise BrokerError(
                "nothing was deleted: RabbitMQ has an alarm, so the other messages cannot be republished. Free some "
                "memory or disk space, or purge the whole queue"
            )
        if is_postgresql(self._settings.broker.url[0]) and not driver_for(self._settings).health().schema_revision:
            return Counter()
        deleted = self.purge_broker()  # first: a Redis that is out of memory carries no replies
        if self._only is not None:
            return deleted
        connection = connect(self._settings)
        try:
            nodes = self._find_nodes(connection)
            if nodes is None:
                return deleted
            deleted += nodes.drop()
            for _ in range(1, MAX_ROUNDS if self._task is None else MAX_TASK_ROUNDS):
                if not (nodes.names and (found := self.purge_broker() + nodes.drop())):  # without workers, none moves
                    break
                deleted += found
            self.notes += nodes.notes
        finally:
            connection.release()
        return deleted

    def _find_nodes(self, connection: Any) -> _Nodes | None:
        """Return the workers, or None if the broker is still too full to ask them."""
        deadline = time.monotonic() + MEMORY_TIMEOUT
        only = {} if self._task is None else {"task_pattern": self._task}
        while time.monotonic() < deadline:
            try:
                if MEMORY not in (driver_for(self._settings).health().alarms or ()):
                    return _Nodes(connection, {"queues": self._queues, **only}, self._settings)
            except BrokerError as exc:
                if "maxmemory" not in str(exc):  # with an eviction policy, Redis can be full without an alarm
                    raise
            time.sleep(MEMORY_INTERVAL)
        self.notes.append(
            "the broker is still out of memory, so workers keep their prefetched messages; purge a longer queue (see "
            "greenworker queues), or give it more memory"
        )
        return None

    def close(self) -> None:
        """Disconnect."""
        self._purger.close()

    def purge_broker(self) -> Counter[PurgeLocation]:
        """Delete the messages on the broker, but not those that workers hold. Return the same as ``run``."""
        matches = None if self._task is None else self._matches
        whole_queues = self._queues if self._only is None else []
        # These come first, because they move to the queues.
        delayed = self._purger.purge_delayed(self._specs, matches) if whole_queues else Counter()
        deleted = Counter({PurgeLocation(queue, "delayed on the broker"): count for queue, count in delayed.items()})
        names = [name for name, count in self.waiting.items() if count is not None]
        if matches is not None:
            try:
                deleted.update({PurgeLocation(name): self._purger.purge_matching(name, matches) for name in names})
            finally:
                if self._unique_ids:
                    record_revoked(self._settings, list(self._unique_ids))
            return +deleted
        for name, count in zip(names, self._purger.purge(names), strict=True):
            deleted[PurgeLocation(name)] += count
        record_purged(self._settings, list(dict.fromkeys([*whole_queues, *(each.queue for each in +deleted)])))
        return +deleted

    def _matches(self, envelope: Envelope) -> bool:
        if self.interrupted:
            raise KeyboardInterrupt
        name = envelope.headers.get("task")
        if name is None:  # Celery's protocol 1 has it in the body
            try:
                name = decode_task(envelope, self._settings.broker.accept, Limits.of(self._settings.worker)).task
            except MalformedMessage:
                return False  # a worker will dead-letter it
        if not matches(str(name), self._task or ""):
            return False
        if (claim := claim_in(envelope)) is not None:
            self._unique_ids.append(claim.holder)
        return True

    def _paused_queues(self) -> list[str]:
        try:
            patterns = pause_patterns(stored_commands(self._settings, STORE_TIMEOUT))
        except (BrokerError, ValueError) as exc:
            self.notes.append(f"cannot list the paused tasks, so their messages were not purged: {exc}")
            return []
        return [paused_queue(queue, pattern).name for pattern in patterns for queue in self._queues]

    def _side_queues(self) -> list[str]:
        """Return the side queues in which limits have deferred messages of these queues."""
        store = limit_store(self._settings)
        if store is None:
            return []
        index = driver_for(self._settings).side_queue_index()
        sides = []
        try:
            sides += all_side_queues(store)
            sides += [] if index is None else index.read()
        except StateFolderError:
            pass  # no worker has created the file yet, so there are no side queues
        except (LimitStoreError, BrokerError) as exc:
            self.notes.append(f"cannot list the side queues of limits, so they may not have been purged: {exc}")
        finally:
            store.close()
        return [side.name for side in filter(self._only, dict.fromkeys(sides)) if side.origin in self._queues]


class _Nodes:
    """The workers that listen to remote control. ``names`` lists those that may still hold messages."""

    def __init__(self, connection: Any, arguments: Mapping[str, Any], settings: Settings) -> None:
        """Ping the workers. ``arguments`` are those of the command DROP."""
        self.names: list[str] = []
        self.notes: list[str] = []
        self._connection = connection
        self._arguments = arguments
        self._settings = settings
        count = self._count()
        if count != 0:
            pongs = list(ask(connection, Broadcast("ping"), settings, timeout=DEFAULT_TIMEOUT, limit=count))
            self.names = list(by_node(pongs))
            if count is not None and len(pongs) < count:
                self.notes.append(
                    f"{count - len(pongs)} of {count} worker(s) did not answer within {DEFAULT_TIMEOUT:g} s and may "
                    "still hold prefetched messages; purge again once they answer, or once the broker has requeued "
                    "the messages of those that have died"
                )

    def drop(self) -> Counter[PurgeLocation]:
        """Ask the workers to delete their waiting messages, and return how many each held."""
        if not self.names:
            return Counter()
        broadcast = Broadcast(DROP, self._arguments, self.names)
        replies = by_node(list(ask(self._connection, broadcast, self._settings, timeout=DROP_TIMEOUT)))
        deleted: Counter[PurgeLocation] = Counter()
        for name in self.names:
            reply = replies.get(name, {"error": f"no answer within {DROP_TIMEOUT:g} s"})
            counts = reply.get("ok") if isinstance(reply, dict) else None
            if isinstance(counts, dict):
                deleted.update(
                    {PurgeLocation(queue, f"waiting in {name}"): int(count) for queue, count in counts.items()}
                )
            else:
                reason = reply.get("error") if isinstance(reply, dict) else reply
                if reason in UNKNOWN:
                    reason = "it is a Celery worker"
                self.notes.append(f"{name} still holds its prefetched messages: {reason!s:.200}")
                self.names = [each for each in self.names if each != name]
        return deleted

    def _count(self) -> int | None:
        """Return the number of workers, or None if there are some but their number is unknown."""
        if not can_broadcast(self._connection.default_channel):
            return 0
        listening = connection_driver_class(self._connection).listening(self._connection)
        try:
            return listening.count_others(node_queue("nobody", self._settings))
        except listening.errors as exc:
            raise BrokerError(f"cannot determine whether any workers are listening: {exc}") from exc
