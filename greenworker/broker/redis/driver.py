"""The Redis driver. It requires the optional package redis."""

from __future__ import annotations

import importlib.util
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Any

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.driver import Driver, KombuAddress
from greenworker.errors import BrokerError, SettingsError
from greenworker.settings.secrets import mask_url

if TYPE_CHECKING:
    from greenworker.broker.beat import BeatOptions, BeatStore
    from greenworker.broker.dead_letters import DeadQueue
    from greenworker.broker.delivery import Delivery, Envelope
    from greenworker.broker.failed_tasks import FailedStore
    from greenworker.broker.health import BrokerCounts, ServerHealth, StrayQueue
    from greenworker.broker.history import HistoryStore
    from greenworker.broker.limits.store import LimitStore, LimitStoreOptions
    from greenworker.broker.listening import ListeningConnection
    from greenworker.broker.publisher import Publisher, PublisherOptions
    from greenworker.broker.purger import Purger
    from greenworker.broker.results.store import ResultsOptions, ResultStore
    from greenworker.broker.source import Source, SourceOptions
    from greenworker.broker.task_stores import RevokeStore, StartLog
    from greenworker.green.base import LoopWaiter

PACKAGES = ("redis", "packaging")  # kombu's transport imports the second, and does not require it


class RedisDriver(Driver):
    """See Driver."""

    has_hub = True
    uses_url_login = True
    can_release = True
    events_exchange = "fanout"

    @staticmethod
    def has_priority_lists(url: str) -> bool:
        return True

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions) -> None:
        super().__init__(urls, connecting)
        _check_package(urls[0], connecting.section)

    @staticmethod
    def open(url: str, connecting: ConnectionOptions) -> Any:
        _check_package(url, connecting.section)
        from greenworker.broker.redis.kombu import open_kombu

        return open_kombu(url, connecting)

    def for_kombu(self) -> KombuAddress:
        from greenworker.broker.redis.kombu import address_for_kombu

        return address_for_kombu(self.urls, self.connecting)

    @staticmethod
    def listening(connection: Any) -> ListeningConnection:
        from greenworker.broker.redis.kombu import RedisListening

        return RedisListening(connection)

    def source(self, on_delivery: Callable[[Delivery], None], waiter: LoopWaiter, options: SourceOptions) -> Source:
        from greenworker.broker.redis.consumer.source import RedisSource

        return RedisSource(self.urls[0], self.connecting, on_delivery, waiter, options)

    def publisher(self, options: PublisherOptions) -> Publisher:
        from greenworker.broker.redis.publisher import RedisPublisher

        return RedisPublisher(self.urls, self.connecting, options)

    @staticmethod
    def reply_queue(name: str, expires: float) -> QueueSpec | None:
        """Return a queue that expires: a push creates the list even if the caller no longer waits for the reply."""
        return QueueSpec(name, declare=False, arguments={"x-expires": int(expires * 1_000)})

    def purger(self, options: PublisherOptions) -> Purger:
        from greenworker.broker.redis.admin import RedisPurger

        return RedisPurger(self.urls, self.connecting, options.timeout)

    def read_parked(self, queues: Sequence[str], options: PublisherOptions) -> Generator[tuple[str, Envelope]]:
        from greenworker.broker.redis.admin import RedisPurger

        with closing(RedisPurger(self.urls, self.connecting, options.timeout)) as purger:
            yield from purger.read_parked(queues)

    def return_parked(self, options: PublisherOptions, deadline: float) -> int:
        from greenworker.broker.redis.admin import RedisPurger

        timeout = min(options.timeout, deadline - time.monotonic())
        with closing(RedisPurger(self.urls, self.connecting, timeout, deadline)) as purger:
            return purger.unpark_while_alone(deadline)

    def dead_queue(self, name: str, options: PublisherOptions) -> DeadQueue:
        from greenworker.broker.redis.admin import RedisDeadQueue

        return RedisDeadQueue(self.urls, name, self.connecting, options.timeout)

    def health(self) -> ServerHealth:
        from greenworker.broker.redis.health import read_health

        return read_health(self.urls, self.connecting)

    def count_queues(self, queues: Sequence[str]) -> BrokerCounts:
        from greenworker.broker.redis.health import count_queues

        return count_queues(self.urls, self.connecting, queues)

    def sample_tasks(self, queue: str, size: int) -> list[str]:
        from greenworker.broker.redis.health import sample_tasks

        return sample_tasks(self.urls, self.connecting, queue, size)

    def list_queues(self) -> list[str]:
        from greenworker.broker.redis.health import connected
        from greenworker.broker.redis.strays import list_queues

        with connected(self.urls, self.connecting) as connection:
            return list_queues(connection, self.connecting.reply_timeout)

    def find_strays(self, queues: Sequence[str]) -> list[StrayQueue]:
        from greenworker.broker.redis.health import connected
        from greenworker.broker.redis.strays import find_strays

        with connected(self.urls, self.connecting) as connection:
            return list(find_strays(connection, queues, self.connecting.reply_timeout))

    def beat_store(self, publishing: PublisherOptions, options: BeatOptions) -> BeatStore:
        from greenworker.broker.redis.beat import RedisBeatStore

        return RedisBeatStore(self.urls, self.connecting, publishing, options)

    def failed_store(self, options: PublisherOptions) -> FailedStore:
        from greenworker.broker.redis.failed_tasks import RedisFailedStore

        return RedisFailedStore(self.urls, self.connecting, options.timeout)

    def revoke_store(self, topic: str = "revoked") -> RevokeStore:
        from greenworker.broker.redis.task_stores import RedisRevokes

        return RedisRevokes(self.urls, self.connecting, topic)

    def start_log(self) -> StartLog:
        from greenworker.broker.redis.task_stores import RedisStarts

        return RedisStarts(self.urls, self.connecting)

    def limit_store(self, options: LimitStoreOptions) -> LimitStore:
        from greenworker.broker.redis.limits import RedisLimits

        return RedisLimits(self.urls[0], self.connecting, options.broker)

    def history_store(self, options: LimitStoreOptions) -> HistoryStore:
        from greenworker.broker.redis.history import RedisHistory

        return RedisHistory(self.urls, self.connecting, options.broker)

    def result_store(self, options: ResultsOptions) -> ResultStore:
        from greenworker.broker.redis.results import RedisResults

        return RedisResults(self.urls[0], self.connecting, options)


def _check_package(url: str, section: str) -> None:
    """Raise an error if a package is missing. ``section`` is the settings section that ``url`` comes from."""
    missing = [name for name in PACKAGES if importlib.util.find_spec(name) is None]
    if not missing:
        return
    needs = f"needs a package that is not installed: {missing[0]} (pip install 'redis>=5' packaging)"
    if section == "results":
        raise SettingsError([f"[results] url: a store in Redis {needs}"])
    raise BrokerError(f"{section} {mask_url(url)}: its transport {needs}")


DRIVER = RedisDriver
