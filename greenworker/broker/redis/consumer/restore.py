"""Requeues messages at the head of their queues: this consumer's own, and those of dead consumers.

A message is first read from ``unacked`` and marked as redelivered. A script then moves it, after rechecking that this
is still allowed: its consumer may have settled it or reconnected in the meantime. Only one consumer at a time sweeps
for dead consumers' messages, and it moves a bounded number per call.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping

from greenworker.broker.redis.consumer.connections import ConsumerConnection, KeyErrorLog
from greenworker.broker.redis.consumer.session import RedisSession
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

logger = logging.getLogger(__name__)

CHUNK = 200  # messages per script call
SWEEP_TIMEOUT = 10.0  # seconds until the sweeper lock expires, in case its holder dies
RETRY_DELAY = 10.0  # seconds until a dead session is retried whose target keys are not lists

OWN, DEAD, STALE = "own", "dead", "stale"  # whose messages are restored: see scripts.RESTORE


class Restorer:
    """Used only by the consumer's loop. All methods raise CONNECTION_ERRORS and ResponseError."""

    def __init__(self, connection: ConsumerConnection, session: RedisSession) -> None:
        self._connection = connection
        self._session = session
        self._key_errors = KeyErrorLog(
            "Cannot requeue messages, which stay in unacked, because a queue's key in Redis is unusable: %s"
        )

    def requeue(self, tags: Iterable[str]) -> None:
        """Requeue messages of this session in their original order. Settled ones are skipped."""
        latest_first = sorted(tags, key=number_of, reverse=True)  # each is pushed in front of the previous one
        for start in range(0, len(latest_first), CHUNK):
            chunk = latest_first[start : start + CHUNK]
            entries = self._connection.execute(("HMGET", UNACKED, *chunk))
            self._restore(OWN, self._session.id, dict(zip(chunk, entries, strict=True)))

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

    def _restore(self, which: str, session: str, entries: Mapping[str, bytes | None]) -> int:
        """Requeue the messages of ``entries`` (tag -> entry in unacked), and return how many were moved.

        ``which`` is OWN, DEAD or STALE. Each message is pushed in front of the previous one, so the last is consumed
        first.
        """
        lists: list[str] = []
        arguments: list[Argument] = []
        for tag, raw in entries.items():
            entry = _decode_entry(tag, raw)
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


def _decode_entry(tag: str, raw: bytes | None) -> UnackedEntry | None:
    """Decode an entry of unacked. Return None if it is gone or unreadable; RESTORE then deletes it."""
    try:
        return None if raw is None else read_entry(raw)
    except ValueError as exc:
        logger.error("Dropping the unreadable entry in %s for tag %s: %s: %r", UNACKED, tag, exc, raw)
        return None
