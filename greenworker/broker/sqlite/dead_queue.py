"""A dead-letter queue in the queue file. Reading changes nothing; letters are moved or deleted in one transaction."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from greenworker.broker.dead_letters import Letter
from greenworker.broker.delivery import Envelope
from greenworker.broker.publisher import Outgoing
from greenworker.broker.sqlite.content import pack_envelope, priority_of
from greenworker.broker.sqlite.store import Claimed, QueueStore, Row, StoreOptions, Transaction, declare
from greenworker.broker.sqlite.wakeup import Ringer
from greenworker.broker.virtual import decode_message, envelope_of
from greenworker.settings.state_files import wake_folder


class SqliteDeadQueue:
    """Implements broker/dead_letters.DeadQueue for the embedded broker."""

    def __init__(self, path: Path, name: str) -> None:
        self._name = name
        self._store = QueueStore(path, StoreOptions())

    def letters(self) -> Iterator[Letter]:
        for row in self._store.browse(self._store.ready(self._name)):
            yield Letter(_envelope(row), row.tag)

    def put_back(self) -> None:
        """Nothing to do: reading takes no letter away."""

    def find_again(self, letters: Sequence[Letter]) -> Sequence[Letter]:
        return letters  # whoever is gone is noticed when it is moved

    def move(self, letters: Sequence[Letter], successors: Sequence[Outgoing]) -> int:
        heads = [pack_envelope(successor.envelope, "", successor.routing_key) for successor in successors]

        def move_all(tx: Transaction) -> int:
            moved = 0
            for letter, successor, head in zip(letters, successors, heads, strict=True):
                if not self._store.remove(tx, [letter.handle]):
                    continue
                if successor.queue is not None and not self._store.route(tx, "", successor.routing_key):
                    declare(self._store, tx, successor.queue)
                envelope = successor.envelope
                self._store.put(tx, [Row(successor.routing_key, priority_of(envelope.properties), head, envelope.body)])
                moved += 1
            return moved

        moved = self._store.write(move_all, _size(letters))
        self._ring()
        return moved

    def drop(self, letters: Sequence[Letter]) -> int:
        tags = [letter.handle for letter in letters]
        return self._store.write(lambda tx: self._store.remove(tx, tags), _size(letters))

    def close(self) -> None:
        self._store.close()

    def _ring(self) -> None:
        ringer = Ringer(wake_folder(self._store.path))
        ringer.ring()
        ringer.close()


def _size(letters: Sequence[Letter]) -> int:
    return sum(len(letter.envelope.body) for letter in letters)


def _envelope(row: Claimed) -> Envelope:
    try:
        return envelope_of(decode_message(row.head), row.body)
    except (ValueError, KeyError, TypeError, AttributeError):  # not written by greenworker; the body can still be shown
        return Envelope(row.body, None, None, {}, {})
