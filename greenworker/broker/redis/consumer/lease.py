"""A consumer's lease on its messages: starting, renewing and ending it, and the housekeeping that follows a renewal.

There is no central process to clean up, so all consumers share the job. The reply to a renewal says whether dead
consumers have left messages behind, and when the next parked message is due; the consumer then requeues the former and
promotes the latter. Renewals are more frequent while there are parked messages.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable, Mapping

from redis.exceptions import ResponseError

from greenworker.broker.connection import ConnectionLostError, ConnectionOptions
from greenworker.broker.redis.connection import CONNECTION_ERRORS, SILENCE_LIMIT, describe_error, open_redis_connection
from greenworker.broker.redis.consumer.connections import ConsumerConnection, KeyErrorLog
from greenworker.broker.redis.consumer.session import LeaseStatus, RedisSession, promote
from greenworker.broker.redis.keys import (
    HELD_PREFIX,
    SESSIONS,
    SWEEPER,
    TAG_PREFIX,
    UNACKED,
    UNACKED_INDEX,
    bindings_key,
    held_key,
    number_of,
)
from greenworker.broker.redis.message import UnackedEntry, read_entry
from greenworker.broker.redis.routing import matching_queues
from greenworker.broker.redis.scripts import FIND_ORPHANS, RESTORE, Argument
from greenworker.errors import BrokerError
from greenworker.settings.secrets import mask_url

logger = logging.getLogger(__name__)

RENEW_INTERVAL, RENEW_INTERVAL_MAX = 1.0, 5.0  # seconds; grows from the first value to the second
PARKED_INTERVAL = 1.0  # seconds between checks while there are parked messages
CHUNK = 200  # messages per script call
SWEEP_TIMEOUT = 10.0  # seconds until the sweeper lock expires, in case its holder dies
RETRY_DELAY = 10.0  # seconds until a dead session is retried whose target keys are not lists

OWN, DEAD, STALE = "own", "dead", "stale"  # whose messages are restored: see scripts.RESTORE


class SessionExpiredError(Exception):
    """The session no longer exists in Redis."""


def session_lost_error() -> ConnectionLostError:
    """Return the error that the consumer gets when its session has expired."""
    return ConnectionLostError(
        "this consumer's session in Redis has expired: the process or Redis was stalled for longer than "
        "[broker] lease_timeout, or Redis lost its data. Unfinished tasks may run a second time"
    )


class Lease:
    """Used only by the consumer's loop. Except for ``begin``, methods raise CONNECTION_ERRORS and ResponseError."""

    def __init__(self, connection: ConsumerConnection, session: RedisSession, restorer: Restorer) -> None:
        self._connection = connection
        self._session = session
        self._restorer = restorer
        self._due_at = 0.0  # monotonic
        self._interval = RENEW_INTERVAL
        self._key_errors = KeyErrorLog("A due message stays parked, because its queue's key in Redis is unusable: %s")

    def begin(self, url: str) -> None:
        """Start the session. If that fails, close the connections and raise BrokerError."""
        try:
            self._connection.execute(self._session.begin())
        except CONNECTION_ERRORS as exc:
            self._connection.close()
            raise BrokerError(f"broker {mask_url(url)}: {exc}") from exc
        except ResponseError as exc:
            self._connection.close()
            raise BrokerError(f"broker {mask_url(url)}: {describe_error(exc)}") from exc

    def resume(self, unsettled: Iterable[str]) -> None:
        """Resume the session on a new connection, and ``reclaim``. Raise SessionExpiredError if it no longer exists."""
        status = LeaseStatus.of(self._connection.execute(self._session.renew()))
        if not status.alive:
            raise SessionExpiredError
        self.reclaim(unsettled)

    def reclaim(self, unsettled: Iterable[str]) -> None:
        """Requeue all messages that the session holds, except ``unsettled``.

        This process never received them, because the reply to the call that took them was lost.
        """
        held = self._connection.execute(("ZRANGE", self._session.held, 0, -1))
        self._restorer.requeue({tag.decode() for tag in held} - set(unsettled))

    def end(self, unsettled: Iterable[str]) -> None:
        """Requeue all ``unsettled`` messages and end the session."""
        self._restorer.requeue(unsettled)
        self._connection.execute(self._session.end())

    def release(self, session: str) -> None:
        """End the session of a dead process. The next loop iteration requeues its messages."""
        self._connection.execute(self._session.end(session))
        self._due_at = min(self._due_at, time.monotonic())

    @property
    def due_in(self) -> float:
        """Seconds until the lease must be renewed."""
        return max(0.0, self._due_at - time.monotonic())

    @property
    def overdue(self) -> bool:
        """Whether the lease may have expired because this process was stalled."""
        return time.monotonic() > self._due_at + self._session.lease_timeout / 2

    def after_renewal(self, status: LeaseStatus, backoff: float) -> bool:
        """Do the housekeeping that a renewal's reply calls for. Return whether queues may have new messages.

        The housekeeping is left to other consumers for ``backoff`` seconds, so that not all of them wake up for it.
        """
        interval, self._interval = self._interval, min(self._interval * 1.5, RENEW_INTERVAL_MAX)
        moved = False
        if status.parked_due is not None:
            interval = min(interval, status.parked_due, PARKED_INTERVAL)
            moved = status.parked_due <= 0 and self._promote()
        interval = min(max(interval, backoff), self._session.lease_timeout / 4)
        if (status.dead_sessions or status.stale_messages) and self._restorer.sweep():
            moved = True
            interval = 0.0  # there may be more
        self._due_at = time.monotonic() + interval
        return moved

    def _promote(self) -> bool:
        moved, problem = self._connection.execute(promote())
        self._key_errors.report(problem)
        return bool(moved)


def renew_session(url: str, options: ConnectionOptions, session: RedisSession) -> None:
    """Renew the lease and the timestamps in ``unacked_index`` on a separate connection. Never raises.

    This is for the solo pool, whose tasks block the loop's thread for any length of time. If the loop's connection
    failed meanwhile, nothing would reconnect it. A native thread calls this, so the process must not be patched.
    """
    timeout = options.heartbeat or SILENCE_LIMIT
    try:
        conn = open_redis_connection(url, options)
        try:
            conn.execute(session.renew(), timeout)
            conn.call(session.touch(conn.execute(("ZCARD", session.held), timeout)), timeout)
        finally:
            conn.drop()
    except (*CONNECTION_ERRORS, BrokerError, ResponseError) as exc:
        logger.debug("Could not renew the lease, will retry: %s", exc)


class Restorer:
    """Requeues messages at the head of their queues: this consumer's own, and those of dead consumers.

    A message is first read from ``unacked`` and marked as redelivered. A script then moves it, after rechecking that
    this is still allowed: its consumer may have settled it or reconnected in the meantime. Only one consumer at a time
    sweeps for dead consumers' messages, and it moves a bounded number per call.

    Used only by the consumer's loop. All methods raise CONNECTION_ERRORS and ResponseError.
    """

    def __init__(self, connection: ConsumerConnection, session: RedisSession) -> None:
        self._connection = connection
        self._session = session
        self._key_errors = KeyErrorLog(
            "Cannot requeue messages, which stay in unacked, because a queue's key in Redis is unusable: %s"
        )

    def requeue(self, tags: Iterable[str], *, is_redelivery: bool = True) -> None:
        """Requeue messages of this session in their original order. Settled ones are skipped."""
        latest_first = sorted(tags, key=number_of, reverse=True)  # each is pushed in front of the previous one
        for start in range(0, len(latest_first), CHUNK):
            chunk = latest_first[start : start + CHUNK]
            entries = self._connection.execute(("HMGET", UNACKED, *chunk))
            self._restore(OWN, self._session.id, dict(zip(chunk, entries, strict=True)), is_redelivery=is_redelivery)

    def sweep(self) -> int:
        """Requeue one chunk of messages whose consumer is dead, and return their number.

        These belong to a greenworker session whose lease has expired or, if there is none, to Celery workers and are
        past their visibility timeout. Return 0 if another consumer is sweeping.
        """
        find = FIND_ORPHANS(
            [SESSIONS, UNACKED, UNACKED_INDEX, SWEEPER],
            self._session.layout.prefix + HELD_PREFIX,
            CHUNK,
            int(self._session.visibility_timeout),
            int(SWEEP_TIMEOUT * 1000),
            TAG_PREFIX,
        )
        found = self._connection.execute(find)
        if not found:
            return 0
        session, tags, entries = found[0].decode(), [tag.decode() for tag in found[1]], found[2]
        by_tag = dict(reversed(list(zip(tags, entries, strict=True))))
        restored = self._restore(DEAD if session else STALE, session, by_tag)
        if restored and session:
            logger.warning(
                "Requeued %d message(s) of a worker that died or was disconnected from Redis for too long", restored
            )
        elif restored:
            logger.warning(
                "Requeued %d message(s) that a Celery worker held for longer than [broker] visibility_timeout",
                restored,
            )
        return restored

    def _restore(
        self, which: str, session: str, entries: Mapping[str, bytes | None], *, is_redelivery: bool = True
    ) -> int:
        """Requeue the messages of ``entries`` (tag -> entry in unacked), and return how many were moved.

        ``which`` is OWN, DEAD or STALE. Each message is pushed in front of the previous one, so the last is consumed
        first.
        """
        lists: list[str] = []
        arguments: list[Argument] = []
        for tag, raw in entries.items():
            self._connection.expect_message(len(raw or b""))
            entry = _decode_entry(tag, raw, is_redelivery)
            targets = [entry.list_of(queue, self._session.layout) for queue in self._queues_of(entry)] if entry else []
            lists += targets
            arguments += [tag, entry.message if entry else "", len(targets)]
        keys = [SESSIONS, UNACKED, UNACKED_INDEX, SWEEPER, held_key(session), *lists]
        timeout, delay = int(self._session.visibility_timeout), int(RETRY_DELAY * 1000)
        call = RESTORE(keys, which, session, timeout, delay, *arguments)
        restored, problem = self._connection.execute(call)
        self._key_errors.report(problem)
        return int(restored)

    def _queues_of(self, entry: UnackedEntry) -> list[str]:
        if not entry.exchange:
            return [entry.routing_key]
        bindings = self._connection.execute(("SMEMBERS", bindings_key(entry.exchange)))
        queues = matching_queues(bindings, entry.routing_key, self._session.layout)
        if not queues:
            logger.warning(
                "No queue is bound to exchange %r with routing key %r any more: a dead worker's message goes to the "
                "queue named like the routing key",
                entry.exchange,
                entry.routing_key,
            )
        return queues or [entry.routing_key]


def _decode_entry(tag: str, raw: bytes | None, is_redelivery: bool) -> UnackedEntry | None:
    """Decode an entry of unacked. Return None if it is gone or unreadable; RESTORE then deletes it."""
    try:
        return None if raw is None else read_entry(raw, is_redelivery=is_redelivery)
    except ValueError as exc:
        logger.error("Dropping the unreadable entry in %s for tag %s: %s: %r", UNACKED, tag, exc, raw)
        return None
