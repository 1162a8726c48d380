"""Deletes the waiting tasks of some queues, wherever they are.

They may be on the queues themselves, in the side queues of ``max_running``, delayed on the broker, or in a worker
waiting for a slot, an ETA or a rate limit.

Messages move between these locations during a purge: a worker prefetches some, or parks them on the broker. So the
purge repeats until a round finds nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from greenworker.app.remote.broadcast import Broadcast, ask, by_node, node_queue
from greenworker.app.remote.commands import DEFAULT_TIMEOUT, NO_COMMAND
from greenworker.app.send.stale_locks import record_purged
from greenworker.app.services import connect, driver_for, limit_store, publisher_options
from greenworker.base.records import record
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.drivers import connection_driver_class
from greenworker.broker.listener import can_broadcast
from greenworker.errors import BrokerError, LimitStoreError, StateFolderError
from greenworker.limits.store import all_side_queues
from greenworker.settings import Settings

MAX_ROUNDS = 10  # a continuous sender would otherwise keep the purge going forever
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
    says what could not be purged and why; it is complete when ``run`` returns.
    """

    def __init__(self, settings: Settings, queues: Sequence[QueueSpec]) -> None:
        """Connect to the broker and count the messages on the queues."""
        self.notes: list[str] = []
        self._settings = settings
        self._specs = queues
        self._queues = [queue.name for queue in queues]
        self._purger = driver_for(settings).purger(publisher_options(settings))
        try:
            names = [*self._queues, *self._side_queues()]
            self.waiting = dict(zip(names, self._purger.count(names), strict=True))
        except BaseException:
            self._purger.close()
            raise

    def run(self) -> Counter[PurgeLocation]:
        """Delete everything, and return the number of messages per location."""
        deleted: Counter[PurgeLocation] = Counter()
        connection = connect(self._settings)
        try:
            nodes = _Nodes(connection, self._queues, self._settings.broker.accept)
            for _ in range(MAX_ROUNDS):
                found = self.purge_broker() + nodes.drop()
                deleted += found
                if not (found and nodes.names):  # without workers, nothing moves
                    break
            self.notes += nodes.notes
        finally:
            connection.release()
        return deleted

    def close(self) -> None:
        """Disconnect."""
        self._purger.close()

    def purge_broker(self) -> Counter[PurgeLocation]:
        """Delete the messages on the broker, but not those that workers hold. Return the same as ``run``."""
        delayed = self._purger.purge_delayed(self._specs)  # first, because these move to the queues
        deleted = Counter({PurgeLocation(queue, "delayed on the broker"): count for queue, count in delayed.items()})
        names = [name for name, count in self.waiting.items() if count is not None]
        for name, count in zip(names, self._purger.purge(names), strict=True):
            deleted[PurgeLocation(name)] += count
        record_purged(self._settings, list(dict.fromkeys([*self._queues, *(each.queue for each in +deleted)])))
        return +deleted

    def _side_queues(self) -> list[str]:
        """Return the side queues in which limits have deferred messages of these queues."""
        store = limit_store(self._settings)
        if store is None:
            return []
        try:
            return [side.name for side in all_side_queues(store) if side.origin in self._queues]
        except StateFolderError:
            return []  # no worker has created the file yet, so there are no side queues
        except LimitStoreError as exc:
            self.notes.append(f"cannot list the side queues of limits, so they were not purged: {exc}")
            return []
        finally:
            store.close()


class _Nodes:
    """The workers that listen to remote control. ``names`` lists those that may still hold messages."""

    def __init__(self, connection: Any, queues: Sequence[str], accept: Sequence[str]) -> None:
        """Ping the workers."""
        self.names: list[str] = []
        self.notes: list[str] = []
        self._connection = connection
        self._queues = queues
        self._accept = accept
        count = self._count()
        if count != 0:
            pongs = ask(connection, Broadcast("ping"), timeout=DEFAULT_TIMEOUT, limit=count, accept=accept)
            self.names = list(by_node(list(pongs)))

    def drop(self) -> Counter[PurgeLocation]:
        """Ask the workers to delete their waiting messages, and return how many each held."""
        if not self.names:
            return Counter()
        broadcast = Broadcast(DROP, {"queues": list(self._queues)}, self.names)
        replies = by_node(list(ask(self._connection, broadcast, timeout=DROP_TIMEOUT, accept=self._accept)))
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
                    reason = "it is a Celery worker or an older version"
                self.notes.append(f"{name} still holds its prefetched messages: {reason!s:.200}")
                self.names = [each for each in self.names if each != name]
        return deleted

    def _count(self) -> int | None:
        """Return the number of workers, or None if there are some but their number is unknown."""
        if not can_broadcast(self._connection.default_channel):
            return 0
        listening = connection_driver_class(self._connection).listening(self._connection)
        try:
            return listening.count_others(node_queue("nobody"))
        except listening.errors as exc:
            raise BrokerError(f"cannot determine whether any workers are listening: {exc}") from exc
