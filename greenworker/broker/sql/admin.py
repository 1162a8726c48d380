"""Administration of the queues in a SQL database: dead letters and purging."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator, Sequence

from greenworker.base.threads import yield_to_hub
from greenworker.broker.dead_letters import DeadLetter
from greenworker.broker.delivery import Envelope, QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.broker.purger import Matches
from greenworker.broker.sql.content import pack_envelope, priority_of
from greenworker.broker.sql.store import ClaimedMessage, Publication, SqlStore
from greenworker.broker.virtual import decode_message, envelope_of

CHUNK = 200  # messages per transaction


class SqlDeadQueue:
    """Implements broker/dead_letters.DeadQueue. Browsing changes nothing; a move or a delete is one transaction."""

    def __init__(self, store: SqlStore, name: str) -> None:
        self._name = name
        self._store = store

    def browse(self) -> Iterator[DeadLetter]:
        for row in self._store.browse(self._name):
            yield DeadLetter(_envelope(row), row.tag)

    def release(self) -> None:
        """Do nothing: browsing does not take messages off the queue."""

    def reacquire(self, letters: Sequence[DeadLetter]) -> Sequence[DeadLetter]:
        return letters  # ``move`` detects messages that are gone

    def move(self, letters: Sequence[DeadLetter], successors: Sequence[Outgoing]) -> int:
        publications = [_successor(letter, successor) for letter, successor in zip(letters, successors, strict=True)]
        return sum(queues is not None for queues in self._store.publish(publications))

    def drop(self, letters: Sequence[DeadLetter]) -> int:
        return self._store.remove([letter.handle for letter in letters])

    def close(self) -> None:
        self._store.close()


def _successor(letter: DeadLetter, successor: Outgoing) -> Publication:
    envelope, name = successor.envelope, successor.routing_key
    return Publication(
        pack_envelope(envelope, "", name),
        envelope.body,
        name,
        queue=successor.queue or QueueSpec(name),
        priority=priority_of(envelope.properties),
        replaces=letter.handle,
    )


def _envelope(row: ClaimedMessage) -> Envelope:
    try:
        return envelope_of(decode_message(row.head), row.body)
    except (ValueError, KeyError, TypeError, AttributeError):  # not written by greenworker; the body can still be shown
        return Envelope(row.body, None, None, {}, {})


class SqlPurger:
    """Implements broker/purger.Purger. It closes ``store``."""

    republishes = False

    def __init__(self, store: SqlStore) -> None:
        self._store = store

    def count(self, queues: Sequence[str]) -> list[int | None]:
        return [self._store.size(queue) if self._store.has_queue(queue) else None for queue in queues]

    def purge(self, queues: Sequence[str]) -> list[int]:
        return [self._store.purge(queue) for queue in queues]

    def purge_matching(self, queue: str, matches: Matches, *, parked: bool = False) -> int:
        rows, deleted = self._store.browse(queue, parked=parked), 0
        while batch := list(itertools.islice(rows, CHUNK)):
            if tags := [row.tag for row in batch if matches(_envelope(row))]:
                deleted += self._store.remove(tags)
            yield_to_hub()
        return deleted

    def move(self, side: str, origin: QueueSpec) -> Iterator[int]:
        queue = SqlDeadQueue(self._store, side)
        waiting = queue.browse()
        while batch := list(itertools.islice(waiting, CHUNK)):
            yield queue.move(batch, [Outgoing(each.envelope, origin.name, queue=origin) for each in batch])
            yield_to_hub()

    def purge_delayed(self, queues: Sequence[QueueSpec], matches: Matches | None = None) -> Counter[str]:
        if matches is not None:
            return +Counter({queue.name: self.purge_matching(queue.name, matches, parked=True) for queue in queues})
        return +Counter({queue.name: self._store.purge(queue.name, parked=True) for queue in queues})

    def count_delayed(self) -> int:
        return self._store.count_parked()

    def read_parked(self, queues: Sequence[str]) -> Iterator[tuple[str, Envelope]]:
        """See Driver.read_parked."""
        return ((queue, _envelope(row)) for queue in queues for row in self._store.browse(queue, parked=True))

    def close(self) -> None:
        self._store.close()
