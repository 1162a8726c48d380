"""Administration of the embedded broker's queues: dead letters and purging."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

from greenworker.base.threads import yield_to_hub
from greenworker.broker.dead_letters import DeadLetter
from greenworker.broker.delivery import Envelope, QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.broker.purger import Matches
from greenworker.broker.sqlite.content import pack_envelope, priority_of
from greenworker.broker.sqlite.store import PARKED, ClaimedMessage, MessageRow, QueueStore, declare
from greenworker.broker.sqlite.wakeup import open_notifier
from greenworker.broker.virtual import decode_message, envelope_of

CHUNK = 200  # messages per transaction


class SqliteDeadQueue:
    """Implements broker/dead_letters.DeadQueue. Browsing changes nothing; a move or a delete is one transaction."""

    def __init__(self, path: Path, name: str) -> None:
        self._name = name
        self._store = QueueStore(path)

    def browse(self) -> Iterator[DeadLetter]:
        for row in self._store.browse(self._name):
            yield DeadLetter(_envelope(row), row.tag)

    def release(self) -> None:
        """Do nothing: browsing does not take messages off the queue."""

    def reacquire(self, letters: Sequence[DeadLetter]) -> Sequence[DeadLetter]:
        return letters  # ``move`` detects messages that are gone

    def move(self, letters: Sequence[DeadLetter], successors: Sequence[Outgoing]) -> int:
        heads = [pack_envelope(successor.envelope, "", successor.routing_key) for successor in successors]
        moved = 0
        with self._store.transaction() as tx:
            for letter, successor, head in zip(letters, successors, heads, strict=True):
                if not self._store.remove(tx, [letter.handle]):
                    continue
                if successor.queue is not None and not self._store.route(tx, "", successor.routing_key):
                    declare(self._store, tx, successor.queue)
                envelope = successor.envelope
                self._store.put(
                    tx, [MessageRow(successor.routing_key, priority_of(envelope.properties), head, envelope.body)]
                )
                moved += 1
        self._wake_consumers()
        return moved

    def drop(self, letters: Sequence[DeadLetter]) -> int:
        with self._store.transaction() as tx:
            return self._store.remove(tx, [letter.handle for letter in letters])

    def close(self) -> None:
        self._store.close()

    def _wake_consumers(self) -> None:
        notifier = open_notifier(self._store)
        notifier.notify()
        notifier.close()


def _envelope(row: ClaimedMessage) -> Envelope:
    try:
        return envelope_of(decode_message(row.head), row.body)
    except (ValueError, KeyError, TypeError, AttributeError):  # not written by greenworker; the body can still be shown
        return Envelope(row.body, None, None, {}, {})


class SqlitePurger:
    """Implements broker/purger.Purger for the embedded broker."""

    republishes = False

    def __init__(self, path: Path) -> None:
        self._store = QueueStore(path)

    def count(self, queues: Sequence[str]) -> list[int | None]:
        return [self._store.size(queue) if self._store.has_queue(queue) else None for queue in queues]

    def purge(self, queues: Sequence[str]) -> list[int]:
        return [self._store.purge_ready(queue) for queue in queues]

    def purge_matching(self, queue: str, matches: Matches, *, parked: bool = False) -> int:
        rows, deleted = self._store.browse(queue, parked=parked), 0
        while batch := list(itertools.islice(rows, CHUNK)):
            if tags := [row.tag for row in batch if matches(_envelope(row))]:
                with self._store.transaction() as tx:
                    deleted += self._store.remove(tx, tags)
            yield_to_hub()
        return deleted

    def move(self, side: str, origin: QueueSpec) -> Iterator[int]:
        with closing(SqliteDeadQueue(self._store.path, side)) as queue:
            waiting = queue.browse()
            while batch := list(itertools.islice(waiting, CHUNK)):
                yield queue.move(batch, [Outgoing(each.envelope, origin.name, queue=origin) for each in batch])
                yield_to_hub()

    def purge_delayed(self, queues: Sequence[QueueSpec], matches: Matches | None = None) -> Counter[str]:
        if matches is not None:
            return +Counter({queue.name: self.purge_matching(queue.name, matches, parked=True) for queue in queues})
        return Counter({queue.name: deleted for queue in queues if (deleted := self._store.purge_parked(queue.name))})

    def count_delayed(self) -> int:
        return int(self._store.read(f"SELECT count(*) FROM messages WHERE {PARKED}")[0][0])

    def read_parked(self, queues: Sequence[str]) -> Iterator[tuple[str, Envelope]]:
        """See Driver.read_parked."""
        return ((queue, _envelope(row)) for queue in queues for row in self._store.browse(queue, parked=True))

    def close(self) -> None:
        self._store.close()
