"""Puts messages back on their queues, at the end from which they are taken next: our own, and those of dead consumers.

A message is first read from ``unacked`` and marked as redelivered. Then a script moves it, after checking once more
that it may: the message's consumer may have settled it, or come back, in the meantime. Only one consumer at a time
looks for messages of dead consumers, and it moves a bounded number at once.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping

from greenworker.broker.redis.consumer.connections import Line, Problem
from greenworker.broker.redis.consumer.session import Session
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
from greenworker.broker.redis.message import Entry, read_entry
from greenworker.broker.redis.routing import matching_queues
from greenworker.broker.redis.scripts import LOOK, RESTORE, Argument

logger = logging.getLogger(__name__)

CHUNK = 200  # messages moved at once
SWEEP_TIMEOUT = 10.0  # seconds after which another consumer may sweep, if one died while sweeping
RETRY_DELAY = 10.0  # seconds until a dead session is tried again whose messages' queues have keys that are not lists

OWN, DEAD, STALE = "own", "dead", "stale"  # whose messages are restored: see scripts.RESTORE


class Restorer:
    """Used by the consumer's loop alone. All methods raise LINK_ERRORS and ResponseError."""

    def __init__(self, line: Line, session: Session) -> None:
        self._line = line
        self._session = session
        self._problem = Problem(
            "Messages are not put back, and stay in unacked, for a queue's key in Redis takes none: %s"
        )

    def give_back(self, tags: Iterable[str]) -> None:
        """Put messages of this session back on their queues, in their old order. Settled ones are skipped."""
        latest_first = sorted(tags, key=number_of, reverse=True)  # each is put in front of those put back before it
        for start in range(0, len(latest_first), CHUNK):
            chunk = latest_first[start : start + CHUNK]
            entries = self._line.ask(("HMGET", UNACKED, *chunk))
            self._restore(OWN, self._session.id, dict(zip(chunk, entries, strict=True)))

    def sweep(self) -> int:
        """Put back a chunk of messages whose consumer is dead.

        These are the messages of a greenworker session whose lease ran out or, if there is none, messages of Celery
        workers whose visibility timeout is over. Returns how many were put back; 0 also if another consumer is
        sweeping.
        """
        look = LOOK(
            [SESSIONS, UNACKED, UNACKED_INDEX, SWEEPER],
            self._session.layout.prefix + HELD_PREFIX,
            CHUNK,
            int(self._session.visibility_timeout),
            int(SWEEP_TIMEOUT * 1000),
            TAG_PREFIX,
        )
        found = self._line.ask(look)
        if not found:
            return 0
        session, tags, entries = found[0].decode(), [tag.decode() for tag in found[1]], found[2]
        by_tag = dict(reversed(list(zip(tags, entries, strict=True))))
        restored = self._restore(DEAD if session else STALE, session, by_tag)
        if restored and session:
            logger.warning(
                "%d messages whose worker died, or lost Redis for too long, are back on their queues", restored
            )
        elif restored:
            logger.warning(
                "%d messages that a Celery worker took are back on their queues: [broker] visibility_timeout is over",
                restored,
            )
        return restored

    def _restore(self, which: str, session: str, entries: Mapping[str, bytes | None]) -> int:
        """Put the messages of ``entries`` (tag -> entry of unacked) back; returns how many were.

        ``which`` is OWN, DEAD or STALE. Each message is put in front of those before it, so the last is taken first.
        """
        lists: list[str] = []
        arguments: list[Argument] = []
        for tag, raw in entries.items():
            entry = _readable(tag, raw)
            targets = [entry.list_of(queue, self._session.layout) for queue in self._queues_of(entry)] if entry else []
            lists += targets
            arguments += [tag, entry.message if entry else "", len(targets)]
        keys = [SESSIONS, UNACKED, UNACKED_INDEX, SWEEPER, held_key(session), *lists]
        timeout, delay = int(self._session.visibility_timeout), int(RETRY_DELAY * 1000)
        call = RESTORE(keys, which, session, timeout, delay, *arguments)
        restored, problem = self._line.ask(call)
        self._problem.now(problem)
        return int(restored)

    def _queues_of(self, entry: Entry) -> list[str]:
        if not entry.exchange:
            return [entry.routing_key]
        bindings = self._line.ask(("SMEMBERS", bindings_key(entry.exchange)))
        queues = matching_queues(bindings, entry.routing_key, self._session.layout)
        if not queues:
            logger.warning(
                "No queue is bound to exchange %r with routing key %r any more: a message of a worker that died goes "
                "to the queue of that name",
                entry.exchange,
                entry.routing_key,
            )
        return queues or [entry.routing_key]


def _readable(tag: str, raw: bytes | None) -> Entry | None:
    """Decode an entry of unacked. None if it is gone or unreadable; an unreadable one is then removed from unacked."""
    try:
        return None if raw is None else read_entry(raw)
    except ValueError as exc:
        logger.error("What stands in %s for tag %s cannot be read, and is dropped: %s: %r", UNACKED, tag, exc, raw)
        return None
