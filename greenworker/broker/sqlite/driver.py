"""The driver for the embedded broker. Only the first URL of a failover list is used."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Any

from greenworker.broker.connection import ConnectionOptions, open_kombu
from greenworker.broker.sql.driver import SqlDriver
from greenworker.settings.urls import database_path

if TYPE_CHECKING:
    from greenworker.broker.beat import BeatOptions, BeatStore
    from greenworker.broker.delivery import Delivery
    from greenworker.broker.failed_tasks import FailedStore
    from greenworker.broker.health import BrokerCounts, ServerHealth
    from greenworker.broker.history import HistoryStore
    from greenworker.broker.limits.store import LimitStore, LimitStoreOptions
    from greenworker.broker.publisher import Publisher, PublisherOptions
    from greenworker.broker.results.store import ResultsOptions, ResultStore
    from greenworker.broker.source import Source, SourceOptions
    from greenworker.broker.sql.store import SqlStore
    from greenworker.broker.task_stores import RevokeStore
    from greenworker.green.base import LoopWaiter

LIMITS_FILE = "limits.db"  # beside the queue file, like the next
HISTORY_FILE = "history.db"


class SqliteDriver(SqlDriver):
    """Implements Driver for a SQLite file."""

    is_file = True

    @staticmethod
    def open(url: str, connecting: ConnectionOptions) -> Any:
        return open_kombu(url, lambda: connecting.make_kombu(url, connect_timeout=connecting.connect_timeout))

    def open_store(self) -> SqlStore:
        from greenworker.broker.sqlite.queues import SqliteQueues

        return SqliteQueues(database_path(self.urls[0]))

    def source(self, on_delivery: Callable[[Delivery], None], waiter: LoopWaiter, options: SourceOptions) -> Source:
        from greenworker.broker.sqlite.source import SqliteSource

        return SqliteSource(database_path(self.urls[0]), on_delivery, waiter, options)

    def publisher(self, options: PublisherOptions) -> Publisher:
        from greenworker.broker.sqlite.publisher import SqlitePublisher

        return SqlitePublisher(database_path(self.urls[0]), options)

    def health(self) -> ServerHealth:
        from greenworker.broker.sqlite.health import read_health

        return read_health(database_path(self.urls[0]))

    def count_queues(self, queues: Sequence[str]) -> BrokerCounts:
        from greenworker.broker.sqlite.health import count_queues

        return count_queues(database_path(self.urls[0]), queues)

    def list_queues(self) -> list[str]:
        from greenworker.broker.sqlite.store import QueueStore

        with closing(QueueStore(database_path(self.urls[0]))) as store:
            return [name for (name,) in store.read("SELECT name FROM queues LIMIT 10000")]

    def sample_tasks(self, queue: str, size: int) -> list[str]:
        from greenworker.broker.sqlite.health import sample_tasks

        return sample_tasks(database_path(self.urls[0]), queue, size)

    def beat_store(self, publishing: PublisherOptions, options: BeatOptions) -> BeatStore:
        from greenworker.broker.sqlite.beat import SqliteBeatStore

        return SqliteBeatStore(database_path(self.urls[0]), publishing, options)

    def failed_store(self, options: PublisherOptions) -> FailedStore:
        from greenworker.broker.sqlite.failed_tasks import SqliteFailedStore

        return SqliteFailedStore(database_path(self.urls[0]), options.synchronous)

    def revoke_store(self, topic: str = "revoked") -> RevokeStore:
        from greenworker.broker.sqlite.task_stores import SqliteRevokes

        return SqliteRevokes(database_path(self.urls[0]), topic)

    def limit_store(self, options: LimitStoreOptions) -> LimitStore:
        from greenworker.broker.sqlite.limits import SqliteLimits

        return SqliteLimits(database_path(self.urls[0]).with_name(LIMITS_FILE), options)

    def history_store(self, options: LimitStoreOptions) -> HistoryStore:
        from greenworker.broker.sqlite.history import SqliteHistory

        return SqliteHistory(database_path(self.urls[0]).with_name(HISTORY_FILE), options)

    def result_store(self, options: ResultsOptions) -> ResultStore:
        from greenworker.broker.sqlite.results import SqliteResults

        return SqliteResults(database_path(self.urls[0]), options)


DRIVER = SqliteDriver
