"""The driver for PostgreSQL. For failover, its one URL lists several hosts."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Any

from greenworker.broker.connection import ConnectionOptions, LoginRefusedError, kombu_url, open_kombu
from greenworker.broker.driver import KombuAddress
from greenworker.broker.postgresql.address import parse_address, with_tls
from greenworker.broker.sql.driver import SqlDriver
from greenworker.errors import LimitStoreError, ResultsError, SettingsError

if TYPE_CHECKING:
    from greenworker.broker.beat import BeatOptions, BeatStore
    from greenworker.broker.delivery import Delivery
    from greenworker.broker.failed_tasks import FailedStore
    from greenworker.broker.health import BrokerCounts, ServerHealth
    from greenworker.broker.history import HistoryStore
    from greenworker.broker.limits.store import LimitStore, LimitStoreOptions
    from greenworker.broker.postgresql.queues import PostgresQueues
    from greenworker.broker.postgresql.server import PostgresDatabase
    from greenworker.broker.publisher import Publisher, PublisherOptions
    from greenworker.broker.results.store import ResultsOptions, ResultStore
    from greenworker.broker.source import Source, SourceOptions
    from greenworker.broker.task_stores import RevokeStore, StartLog
    from greenworker.green.base import LoopWaiter


class PostgresDriver(SqlDriver):
    """See Driver."""

    has_reply_queues = True

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions) -> None:
        super().__init__(urls, connecting)
        self.address = parse_address(with_tls(urls[0], connecting), connecting.section)
        if importlib.util.find_spec("psycopg") is None:
            needs = "needs a package that is not installed: psycopg (pip install 'greenworker[postgresql]')"
            if connecting.section != "broker":
                raise SettingsError([f"[{connecting.section}]: a store in PostgreSQL {needs}"])
            raise LoginRefusedError(f"{self.address.name}: its transport {needs}")

    def database(self, error: type[Exception] | None = None) -> PostgresDatabase:
        """Return a handle, for the caller to close, whose calls raise ``error`` instead of BrokerError."""
        from greenworker.broker.postgresql.server import PostgresDatabase

        return PostgresDatabase(self.address, self.connecting.connect_timeout, error)

    @staticmethod
    def open(url: str, connecting: ConnectionOptions) -> Any:
        driver = PostgresDriver([url], connecting)
        [full_url] = driver.for_kombu().urls
        with closing(driver.database()) as database:
            database.connect()  # here, its errors keep their advice
            return open_kombu(url, lambda: connecting.make_kombu(full_url, connect_timeout=connecting.connect_timeout))

    def for_kombu(self) -> KombuAddress:
        return KombuAddress([kombu_url(with_tls(self.urls[0], self.connecting))])

    def open_store(self) -> PostgresQueues:
        from greenworker.broker.postgresql.queues import PostgresQueues

        return PostgresQueues(self.database())

    def source(self, on_delivery: Callable[[Delivery], None], waiter: LoopWaiter, options: SourceOptions) -> Source:
        from greenworker.broker.postgresql.source import PostgresSource

        return PostgresSource(self.database(), on_delivery, waiter, options, self.connecting.heartbeat)

    def publisher(self, options: PublisherOptions) -> Publisher:
        from greenworker.broker.postgresql.publisher import PostgresPublisher

        return PostgresPublisher(self.database(), options)

    def health(self) -> ServerHealth:
        from greenworker.broker.postgresql.health import read_health

        with closing(self.database()) as database:
            return read_health(database)

    def count_queues(self, queues: Sequence[str]) -> BrokerCounts:
        from greenworker.broker.postgresql.health import count_queues

        with closing(self.database()) as database:
            return count_queues(database, queues)

    def list_queues(self) -> list[str]:
        with closing(self.database()) as database:
            return [name for (name,) in database.call("SELECT name FROM greenworker.queues LIMIT 10000")]

    def sample_tasks(self, queue: str, size: int) -> list[str]:
        from greenworker.broker.postgresql.health import sample_tasks

        with closing(self.database()) as database:
            return sample_tasks(database, queue, size)

    def beat_store(self, publishing: PublisherOptions, options: BeatOptions) -> BeatStore:
        from greenworker.broker.postgresql.beat import PostgresBeatStore

        return PostgresBeatStore(self.database(), options)

    def failed_store(self, options: PublisherOptions) -> FailedStore:
        from greenworker.broker.postgresql.queues import PostgresFailedStore

        return PostgresFailedStore(self.open_store)

    def revoke_store(self, topic: str = "revoked") -> RevokeStore:
        from greenworker.broker.postgresql.task_stores import PostgresRevokes

        return PostgresRevokes(self.database, topic)

    def start_log(self) -> StartLog:
        from greenworker.broker.postgresql.task_stores import PostgresStarts

        return PostgresStarts(self.database())

    def limit_store(self, options: LimitStoreOptions) -> LimitStore:
        from greenworker.broker.postgresql.limits import PostgresLimits, Scope

        return PostgresLimits(self.database(LimitStoreError), Scope(options.broker), joins=options.joins_transactions)

    def history_store(self, options: LimitStoreOptions) -> HistoryStore:
        from greenworker.broker.postgresql.history import PostgresHistory
        from greenworker.broker.postgresql.limits import Scope

        return PostgresHistory(self.database(), Scope(options.broker))

    def result_store(self, options: ResultsOptions) -> ResultStore:
        from greenworker.broker.postgresql.results import PostgresResults

        return PostgresResults(self.database(ResultsError), options)


DRIVER = PostgresDriver
