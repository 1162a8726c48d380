"""The source on PostgreSQL. One call settles a batch and claims the next.

Its lease belongs to no connection. After a failed call it resumes its session by itself, so a restart of the server
redelivers nothing. However long the server is away, the consumer notices only if the session has ended.

A failover may undo claims, acks and results. ``_resume`` reconciles them before any other call settles or claims there.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import math
import os
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

from greenworker.base.clock import backoff
from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.delivery import Delivery, Envelope, QueueSpec, Settlement
from greenworker.broker.postgresql.connection import InvalidDataError
from greenworker.broker.postgresql.publishing import announce, declaration_of
from greenworker.broker.postgresql.server import PostgresDatabase
from greenworker.broker.postgresql.session import PostgresSession
from greenworker.broker.search import Search, SearchResult
from greenworker.broker.source import SourceOptions
from greenworker.broker.sql.source import RETURNING, Settled, SqlSource, tags_of, warn_of_late_acks
from greenworker.broker.sql.store import ClaimedMessage
from greenworker.errors import BrokerError
from greenworker.green.base import LoopWaiter

logger = logging.getLogger(__name__)

# A call costs the server as much as twenty messages in it. So a worker that holds many messages lets settlements
# gather for up to LINGER seconds, until they are this share of what it holds.
LINGER, LINGER_SHARE = 0.01, 0.25
RECONNECT_DELAYS = 0.05, 1.0  # seconds; well within the time that ``maintain`` gives an overdue session
LOG_INTERVAL = 30.0  # seconds between reports of an outage

_KINDS = {"ack": Settlement.ACK, "requeue": Settlement.REQUEUE, "release": Settlement.RELEASE}


class PostgresSource(SqlSource):
    """It closes ``database``."""

    batch_size = 200
    calls_yield = True

    def __init__(
        self,
        database: PostgresDatabase,
        on_delivery: Callable[[Delivery], None],
        waiter: LoopWaiter,
        options: SourceOptions,
        heartbeat: float,
    ) -> None:
        """Connect and begin a session. Raise BrokerError if that fails. For ``heartbeat``, see ConnectionOptions."""
        super().__init__((database.address.url, database.address.schema), on_delivery, waiter, options)
        self._database = database
        self._options = options
        self._called_at = 0.0  # monotonic time of the last call, like the next three
        self._down_since: float | None = None
        self._retry_at = 0.0
        self._logged_at = 0.0
        self._delays = backoff(*RECONNECT_DELAYS)
        self._maybe_settled: set[int | str] = set()  # the tags in failed calls
        self._claimed_again: set[str] = set()  # the tags of deliveries whose first claim was lost in a failover
        try:
            self._session = PostgresSession(database, options.lease_timeout, self._declare, self.wake)
        except BaseException:
            database.close()
            raise
        self._session.timeout = min(self._session.timeout, heartbeat or math.inf)
        self._idle_fd = os.eventfd(0)  # the waiter needs one, but the listener wakes it directly

    # --- called by the consumer's steps -------------------------------------------------------------------------

    @property
    def session(self) -> str:
        return str(self._session.id)

    @property
    def unavailable(self) -> bool:
        return self.closed or self._down_since is not None

    def release(self, session: str) -> None:
        if session.isdecimal():  # otherwise that process had another kind of broker
            with self._surviving_outages():
                self._session.end(int(session))

    def keep_alive(self) -> None:
        if not self.closed:
            self._session.keep_alive()

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None:
        if self._stopped or self.unavailable:
            return None
        claimed = None
        with self._surviving_outages():
            claimed, _ = self._session.settle_and_claim({}, {queue.name: count}, count)
        if claimed is None:
            return None
        self._deliver_all([dataclasses.replace(row, queue=origin) for row in claimed], queue.name)
        return len(claimed)

    def fetch_heads(self, origins: Mapping[str, str]) -> Collection[str]:
        claimed: list[ClaimedMessage] = []
        if not (self._stopped or self.unavailable):
            with self._surviving_outages():
                claimed = self._session.claim_heads(list(origins))
        return self._deliver_heads(claimed, origins)

    def search(self, search: Search) -> SearchResult | None:
        result = None
        if not self.unavailable:
            with self._surviving_outages():
                result = super().search(search)
        return result

    def _read_names(self, queue: str, start: int, depth: int) -> Sequence[tuple[int, bytes]]:
        return self._session.read_names(queue, start, depth)

    def _claim_rows(self, queue: str, ids: Sequence[int]) -> list[ClaimedMessage]:
        return self._session.claim_rows(queue, ids, self._counts.free_bytes)

    def _count_sessions(self) -> int:
        return self._session.count_sessions()

    def discard(self, queue: QueueSpec) -> bool:
        is_gone = False
        if not self.unavailable:
            with self._surviving_outages():
                is_gone = self._database.value("SELECT greenworker.drop_if_empty($1)", queue.name)
        return is_gone

    def flush(self) -> None:
        if not self.unavailable:
            with self._surviving_outages():
                self._write_outbox()

    def confirm_acks(self, deliveries: Sequence[Delivery]) -> bool:
        self._resume_if_due()  # with the solo pool, the loop itself waits here
        self.flush()
        return not self.unavailable

    def _declare(self, names: Sequence[str]) -> None:
        if self._down_since is not None:
            return  # after the reconnect, ``maintain`` finds them missing
        for name in self._specs.keys() & names:
            self._database.call(
                "SELECT greenworker.declare_queue($1)", declaration_of(self._specs[name], is_consumer=True)
            )

    def _end_session(self) -> None:
        self._session.end(self._session.id)

    def _disconnect(self) -> None:
        self._session.stop_listening()
        self._database.close()

    def close(self) -> None:
        if not self.closed:
            super().close()
            os.close(self._idle_fd)  # after the waiter, which watches it

    # --- the loop -----------------------------------------------------------------------------------------------

    def _maintain(self) -> None:
        self._resume_if_due()
        if not self.unavailable:
            with self._surviving_outages():
                self._session.run(self._order.names)

    def _transact(self) -> list[ClaimedMessage]:
        claimed: list[ClaimedMessage] = []
        self._poll_again = False
        if not self.unavailable and not self._lingers():
            with self._surviving_outages():
                claimed = super()._transact()
        return claimed

    def _accepts(self, row: ClaimedMessage, envelope: Envelope) -> bool:
        """Keep to one delivery for a tag. With two, settling either would take the message from the other."""
        if row.id not in self._tags or self._tags[row.id] != row.tag:
            return True
        self._claimed_again.add(row.tag)
        return False

    def _has_work(self) -> bool:
        return self._poll_again or bool(self._outbox and not self.unavailable and not self._lingers())

    def _lingers(self) -> bool:
        """Return whether a call now would carry little, and delay no message that could start."""
        few = len(self._tags) * LINGER_SHARE
        now = time.monotonic()
        if now >= self._called_at + LINGER or len(self._outbox) >= min(few, self.batch_size):
            return False
        capacities = self._capacities(Counter())
        return all(count < few or self._session.watch.next_at(name) > now for name, count in capacities.items())

    def _wait(self, timeout: float) -> None:
        now = time.monotonic()
        if self._down_since is not None:
            until = self._retry_at
        else:
            open_queues = [name for name, capacity in self._capacities(Counter()).items() if capacity]
            call_at = 0.0 if self._outbox else min(map(self._session.watch.next_at, open_queues), default=math.inf)
            if self._lingers():
                call_at = max(call_at, self._called_at + LINGER)
            until = min(call_at, self._session.run_at)
        self._waiter.wait(self._idle_fd, max(0.0, min(timeout, until - now)))

    def _settle_and_claim(
        self, settlements: Sequence[Settled], capacities: Mapping[str, int], timeout: float | None = None
    ) -> list[ClaimedMessage]:
        now, watch = time.monotonic(), self._session.watch
        ready = {name: count for name, count in capacities.items() if count and watch.next_at(name) <= now}
        picks: list[str] = []
        wanted: Mapping[str, int] = {}
        if ready and self._strict:
            wanted = {name: count for name, count in capacities.items() if count}
        elif ready:
            picks = self._order.plan(min(self.batch_size, *ready.values()), list(ready))
            wanted = Counter(picks)
        tags = {kind: tags_of(settlements, settlement) for kind, settlement in _KINDS.items()}
        if self._claimed_again:  # a replacement between the two claims has failed, and left the message to us
            self._claimed_again.intersection_update(self._tags.values())
            tags["release"] += self._claimed_again.intersection(tags_of(settlements, Settlement.REPLACED))
        if not wanted and not any(tags.values()):
            return []
        is_repeated = not self._maybe_settled.isdisjoint(tags["ack"])
        try:
            claimed, late = self._session.settle_and_claim(
                tags,
                wanted,
                self.batch_size,
                max_bytes=self._counts.free_bytes,
                flags=["is_strict"] if self._strict else [],
                timeout=timeout,
            )
        except BrokerError:
            self._maybe_settled.update(tags["ack"])
            raise
        self._called_at = time.monotonic()
        self._maybe_settled.difference_update(tags["ack"])
        warn_of_late_acks(0 if is_repeated else late)
        if any(settlement in RETURNING for _, settlement, _ in settlements):
            announce(self._database, None)
        if len(wanted) < 2 or self._strict:
            return claimed
        return self._in_order_of(picks, claimed)

    def _in_order_of(self, picks: Sequence[str], claimed: Sequence[ClaimedMessage]) -> list[ClaimedMessage]:
        rows: dict[str, deque[ClaimedMessage]] = {name: deque() for name in picks}
        for row in claimed:
            rows[row.queue].append(row)
        for name, count in Counter(picks).items():
            if len(rows[name]) < count:
                self._order.reset_credit(name)
        return [rows[name].popleft() for name in picks if rows[name]]

    # --- outages ------------------------------------------------------------------------------------------------

    def _resume_if_due(self) -> None:
        if self._down_since is None or self.closed or time.monotonic() < self._retry_at:
            return
        with self._surviving_outages():
            self._resume()
        if not self.unavailable:
            self._options.on_reconnect()

    def _resume(self) -> None:
        assert self._down_since is not None
        has_lost_results = self._session.accept_server()
        if has_lost_results:
            self._withdraw_acks()
        # A message that the failed call has returned may have been claimed again by the same call, and a
        # failover may have undone a replacement.
        given_up = {tag for tag, kind, _ in list(self._outbox) if kind in (*RETURNING, Settlement.REPLACED)}
        self._session.resume(tag for tag in self._tags.values() if tag not in given_up)
        self._write_outbox()
        logger.warning(
            "Reconnected to %s after %.1f s", self._database.address.name, time.monotonic() - self._down_since
        )
        self._down_since, self._delays = None, backoff(*RECONNECT_DELAYS)

    def _withdraw_acks(self) -> None:
        """Let tasks run again whose results may have been lost. With their acks, they would stay pending for ever."""
        logger.warning("The new primary lacks the latest commits: recent tasks may be lost, or run again")
        unsent = self._outbox.take(len(self._outbox))
        self._outbox.put_back(
            [(tag, Settlement.RELEASE if kind is Settlement.ACK else kind, queue) for tag, kind, queue in unsent]
        )

    @contextlib.contextmanager
    def _surviving_outages(self) -> Iterator[None]:
        """Swallow the error of a call, after which ``_maintain`` resumes the session. Raise ConnectionLostError."""
        began = time.monotonic()
        try:
            yield
        except ConnectionLostError:
            raise
        except InvalidDataError as exc:  # the same call would fail again
            raise ConnectionLostError(str(exc)) from exc
        except BrokerError as exc:
            now = time.monotonic()
            if self._down_since is None:
                logger.warning(
                    "Lost the connection to %s, reconnecting: %s", self._database.address.name, self._reason(exc)
                )
                self._down_since = self._logged_at = now
            elif now - self._logged_at > LOG_INTERVAL:
                logger.error("Cannot consume for %.0f s now, still trying: %s", now - self._down_since, exc)
                self._logged_at = now
            self._retry_at = began + next(self._delays)

    def _reason(self, exc: BrokerError) -> str:
        return str(exc).removeprefix(f"{self._database.address.name}: ")
