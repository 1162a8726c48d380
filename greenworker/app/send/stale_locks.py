"""Detects stale unique locks: locks whose task is neither waiting nor running.

greenworker's workers record a unique task's location in the limit store and release its lock when it finishes. But a
queue may be purged or deleted, a sender may be killed before it publishes, and Celery's workers release no locks. A
sender that finds a lock taken treats it as stale only if:

* the task was revoked and is not running, or
* greenworker purged the task's queue, and no worker holds the task, or
* the queue is empty or gone, no worker holds the task, and it is neither delayed nor still being published.

Any other lock stays until it expires. Queues are never searched for the task: RabbitMQ shows a message only by
delivering it, which would take messages away from the workers.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import cache
from typing import Protocol

from greenworker.app.remote.broadcast import Broadcast, ask, node_queue
from greenworker.app.services import connect, limit_store
from greenworker.base.records import record
from greenworker.broker.drivers import connection_driver_class
from greenworker.broker.limits.store import RUNNING, TAKEN, WAITING, ClaimResult, LimitStore, PermitClaim
from greenworker.broker.listener import can_broadcast
from greenworker.broker.publisher import Publisher
from greenworker.errors import BrokerError, GreenworkerError, StateFolderError
from greenworker.settings.model import Settings

logger = logging.getLogger(__name__)

SENDING_PREFIX = "sending:"  # followed by a task id: the name of the marker that its sender holds while publishing
MARKER_MARGIN = 5.0  # seconds that a marker outlasts the publish timeout, for the steps before publishing
IN_TRANSIT = 0.25  # seconds after an update of its lock during which a message may not have reached its queue yet
TRANSIT_POLLS = 10  # checks during that time
QUERY_TIMEOUT = 1.0  # seconds that nodes have to reply
NODE_COUNT_TTL = 10.0  # seconds to cache the number of nodes, which saves waiting for replies that will not come


class SendingApp(Protocol):
    """The part of an App that this module uses."""

    @property
    def publisher(self) -> Publisher: ...

    @property
    def limits(self) -> LimitStore: ...

    @property
    def settings(self) -> Settings: ...


@record
class LockConflict:
    """A ``claim`` on a unique lock, and the store's ``result`` that another task holds it."""

    claim: PermitClaim
    result: ClaimResult

    @property
    def queues(self) -> tuple[str, ...]:
        """The queues that the other task may be on; empty if they are unknown.

        This includes the new call's queue: a worker may have been killed while moving the task from there.
        """
        queues = {each.queue for each in (self.result.location, self.claim.location) if each is not None}
        return tuple(sorted(queues)) if all(queues) else ()


class StaleLocks:
    """Finds the stale locks among those that a sender could not take. Safe to use from any greenlet or thread."""

    def __init__(self, app: SendingApp) -> None:
        self._app = app
        self._node_count: tuple[int, float] | None = None  # the count, and the monotonic time when it expires

    def sending_markers(self, claims: Sequence[PermitClaim], timeout: float | None) -> list[PermitClaim]:
        """Return the markers to hold from taking these locks until their messages are published.

        A marker keeps a lock from looking stale while its sender waits out a broker outage for up to ``timeout``
        seconds (None: ``publish_timeout``). The marker of a killed sender expires shortly after that.
        """
        lease = (self._app.settings.broker.publish_timeout if timeout is None else timeout) + MARKER_MARGIN
        return [PermitClaim(SENDING_PREFIX + claim.holder, claim.holder, lease) for claim in claims]

    def find_stale(self, conflicts: Sequence[LockConflict]) -> list[LockConflict]:
        """Return the conflicts whose lock is stale. May take about a second if there are any."""
        discarded = [each for each in conflicts if _is_discarded(each.result)]
        suspect = [each for each in conflicts if not (_is_discarded(each.result) or self._is_live(each.result))]
        try:
            return discarded + self._missing(suspect) if suspect else discarded
        except GreenworkerError as exc:
            logger.warning("Cannot check for stale unique locks, so the calls are treated as duplicates: %s", exc)
            return discarded

    def note_revoked(self, ids: Iterable[str]) -> None:
        """Like ``record_revoked``, but for a worker: Celery's clients do not record the tasks that they revoke."""
        try:
            self._app.limits.record_revoked(list(ids))
        except GreenworkerError as exc:
            logger.warning("The locks of revoked unique tasks may stay taken until they expire: %s", exc)

    def _is_live(self, result: ClaimResult) -> bool:
        """Return True if the store alone shows that the task is running, delayed or held by a worker."""
        location = result.location
        if location is None:
            return False
        if location.state == RUNNING:
            return True
        if result.purged:
            return False
        # After lease_timeout, the worker that received the task may have been killed and its message requeued.
        return location.age < 0 or (location.state == TAKEN and location.age < self._app.settings.broker.lease_timeout)

    def _missing(self, suspect: Sequence[LockConflict]) -> list[LockConflict]:
        """Return the conflicts whose task is not with its sender, on a queue or with a worker."""
        missing = self._not_queued(self._not_being_sent(suspect))
        for _ in range(TRANSIT_POLLS):
            if not any(each.result.location and each.result.location.age < IN_TRANSIT for each in missing):
                break
            time.sleep(IN_TRANSIT / TRANSIT_POLLS)
            missing = self._not_queued(self._still_suspect(missing))
        if not missing:
            return []
        # Check the queues again, because a worker may have requeued the task just before it replied.
        return self._not_queued(self._still_suspect(self._unknown_to_nodes(missing)))

    def _not_being_sent(self, conflicts: Sequence[LockConflict]) -> list[LockConflict]:
        markers = self._read([SENDING_PREFIX + each.result.holder for each in conflicts])
        return [each for each, marker in zip(conflicts, markers, strict=True) if not marker.holder]

    def _not_queued(self, conflicts: Sequence[LockConflict]) -> list[LockConflict]:
        """Return the conflicts whose queues were purged, or are empty or gone."""
        is_empty = cache(self._app.publisher.is_empty)
        return [each for each in conflicts if each.result.purged or (each.queues and all(map(is_empty, each.queues)))]

    def _still_suspect(self, conflicts: Sequence[LockConflict]) -> list[LockConflict]:
        """Read the locks again, and return those that have the same holder and still do not look live."""
        results = self._read([each.claim.name for each in conflicts])
        return [
            LockConflict(each.claim, result)
            for each, result in zip(conflicts, results, strict=True)
            if result.holder == each.result.holder and not self._is_live(result)
        ]

    def _read(self, names: Sequence[str]) -> list[ClaimResult]:
        """Return who holds each name, without claiming it."""
        return self._app.limits.acquire([PermitClaim(name, "", 1.0, permits=0) for name in names]) if names else []

    def _unknown_to_nodes(self, conflicts: Sequence[LockConflict]) -> list[LockConflict]:
        """Return the conflicts whose task no node holds. Celery's nodes reply too."""
        wanted = {each.result.holder for each in conflicts}
        cached = self._node_count
        expected = cached[0] if cached and cached[1] > time.monotonic() else None
        found: set[str] = set()
        count = 0
        with closing(self._query_nodes(wanted, expected)) as replies:
            for reply in replies:
                count += 1
                found |= wanted & reply.keys()
                if found == wanted:
                    break
            else:
                self._node_count = count, time.monotonic() + NODE_COUNT_TTL
        self._refresh([each for each in conflicts if each.result.holder in found])
        return [each for each in conflicts if each.result.holder not in found]

    def _refresh(self, conflicts: Sequence[LockConflict]) -> None:
        """Record that a greenworker worker still holds these tasks, so that the next caller need not ask."""
        refreshed = [
            replace(each.claim, holder=each.result.holder, permits=0, location=replace(each.result.location, age=0.0))
            for each in conflicts
            if each.result.location is not None and each.result.location.state == TAKEN
        ]
        if refreshed:
            self._app.limits.acquire(refreshed)

    def _query_nodes(self, ids: set[str], limit: int | None) -> Generator[Mapping[str, object], None, None]:
        """Yield each node's reply to ``query_task``, keyed by task id. Stop after ``limit`` nodes."""
        connection = connect(self._app.settings, heartbeat=0.0)
        listening = connection_driver_class(connection).listening(connection)
        try:
            listeners = listening.count_others(node_queue("", self._app.settings))
            limit = limit if listeners is None else listeners
            if limit == 0 or not can_broadcast(connection.default_channel):
                return
            query = Broadcast("query_task", {"ids": sorted(ids)})
            for reply in ask(connection, query, self._app.settings, timeout=QUERY_TIMEOUT, limit=limit):
                yield from (tasks for tasks in reply.values() if isinstance(tasks, Mapping))
        except listening.errors as exc:
            raise BrokerError(f"cannot query the nodes: {exc}") from exc
        finally:
            connection.release()


def _is_discarded(result: ClaimResult) -> bool:
    """Return True if the store alone shows that the task will not run."""
    location = result.location
    if result.revoked and (location is None or location.state != RUNNING):
        return True
    return result.purged and location is not None and location.state == WAITING


def record_purged(settings: Settings, queues: Sequence[str]) -> None:
    """Record that ``queues`` were purged, which releases the locks of the unique tasks in them. Never raises."""
    _record(settings, lambda store: store.record_purged(queues))


def record_revoked(settings: Settings, ids: Sequence[str]) -> None:
    """Record that these tasks were revoked, which releases their unique locks. Never raises."""
    _record(settings, lambda store: store.record_revoked(ids))


def _record(settings: Settings, write: Callable[[LimitStore], None]) -> None:
    store = limit_store(settings)
    if store is None:
        return
    try:
        write(store)
    except StateFolderError:
        pass  # the store's file does not exist, so there are no locks
    except GreenworkerError as exc:
        logger.warning("The locks of any unique tasks among them may stay taken until they expire: %s", exc)
    finally:
        store.close()
