"""The base of the drivers for SQL databases."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Any

from greenworker.broker.driver import Driver, KombuAddress

if TYPE_CHECKING:
    from greenworker.broker.dead_letters import DeadQueue
    from greenworker.broker.delivery import Envelope
    from greenworker.broker.listening import ListeningConnection
    from greenworker.broker.publisher import PublisherOptions
    from greenworker.broker.purger import Purger
    from greenworker.broker.sql.store import SqlStore


class SqlDriver(Driver):
    """Implements the parts of Driver that only need a SqlStore."""

    can_release = True
    has_reply_queues = False

    def open_store(self) -> SqlStore:
        """Return a store for the caller to close."""
        raise NotImplementedError

    def for_kombu(self) -> KombuAddress:
        return KombuAddress(self.urls)

    @staticmethod
    def listening(connection: Any) -> ListeningConnection:
        from greenworker.broker.sql.transport import SqlListening

        return SqlListening(connection)

    def purger(self, options: PublisherOptions) -> Purger:
        from greenworker.broker.sql.admin import SqlPurger

        return SqlPurger(self.open_store())

    def read_parked(self, queues: Sequence[str], options: PublisherOptions) -> Generator[tuple[str, Envelope]]:
        from greenworker.broker.sql.admin import SqlPurger

        with closing(SqlPurger(self.open_store())) as purger:
            yield from purger.read_parked(queues)

    def dead_queue(self, name: str, options: PublisherOptions) -> DeadQueue:
        from greenworker.broker.sql.admin import SqlDeadQueue

        return SqlDeadQueue(self.open_store(), name)
