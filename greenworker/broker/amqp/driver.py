"""The RabbitMQ driver."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Any

from greenworker.broker.connection import ConnectionOptions, kombu_url
from greenworker.broker.driver import Driver, KombuAddress

if TYPE_CHECKING:
    from greenworker.broker.beat import BeatOptions, BeatStore
    from greenworker.broker.dead_letters import DeadQueue
    from greenworker.broker.delivery import Delivery, Envelope, QueueSpec
    from greenworker.broker.failed_tasks import FailedStore
    from greenworker.broker.health import BrokerCounts, ServerHealth
    from greenworker.broker.limits.store import SideQueueIndex
    from greenworker.broker.listening import ListeningConnection
    from greenworker.broker.publisher import Outgoing, Publisher, PublisherOptions
    from greenworker.broker.purger import Purger
    from greenworker.broker.source import Source, SourceOptions
    from greenworker.broker.task_stores import RevokeStore
    from greenworker.green.base import LoopWaiter


class AmqpDriver(Driver):
    """The driver for ``amqp://`` and ``amqps://`` URLs."""

    has_hub = True
    uses_url_login = True
    has_dead_letter_exchanges = True
    has_alarms = True
    has_delay_exchanges = True

    @staticmethod
    def open(url: str, connecting: ConnectionOptions) -> Any:
        from greenworker.broker.amqp.kombu import open_amqp

        return open_amqp(url, connecting)

    @staticmethod
    def listening(connection: Any) -> ListeningConnection:
        from greenworker.broker.amqp.kombu import AmqpListening

        return AmqpListening(connection)

    def for_kombu(self) -> KombuAddress:
        from greenworker.broker.amqp.kombu import tls_parameters

        tls = tls_parameters(self.urls[0], self.connecting)
        if isinstance(tls, dict) and len(self.urls) > 1:
            tls.pop("server_hostname", None)  # kombu would expect the first host's name from every host
        return KombuAddress([kombu_url(url) for url in self.urls], tls)

    def identity(self, deadline: float) -> str:
        """Return the cluster name and virtual host. A host name would not do: a cluster has several, plus aliases."""
        connection = self.connect(deadline)
        try:
            opened = connection.connection
            cluster = opened.server_properties.get("cluster_name") or super().identity(deadline)
            return f"{cluster} {opened.virtual_host}"
        finally:
            connection.release()

    def source(self, on_delivery: Callable[[Delivery], None], waiter: LoopWaiter, options: SourceOptions) -> Source:
        from greenworker.broker.amqp.source import AmqpSource

        return AmqpSource(self.urls[0], self.connecting, on_delivery, waiter, options)

    def publisher(self, options: PublisherOptions) -> Publisher:
        from greenworker.broker.amqp.publisher import AmqpPublisher

        return AmqpPublisher(self.urls, self.connecting, options)

    def purger(self, options: PublisherOptions) -> Purger:
        from greenworker.broker.amqp.admin import AmqpPurger

        return AmqpPurger(self.urls, self.connecting, options)

    def keep_paused(self, queues: Sequence[QueueSpec], topic: str, options: PublisherOptions) -> None:
        from greenworker.broker.amqp.admin import AmqpPurger
        from greenworker.broker.amqp.task_stores import topic_queue

        if any(queue.type == "quorum" for queue in queues) and self.health().blocked:
            queues = [queue for queue in queues if queue.type != "quorum"]  # each attempt to publish would leave a copy
        with closing(AmqpPurger(self.urls, self.connecting, options)) as purger:
            for queue in (*queues, topic_queue(topic)):
                purger.keep(queue)

    def list_as_parked(self, parked: Sequence[Outgoing], timeout: float) -> None:
        from greenworker.broker.amqp.parked_copies import add_copies

        add_copies(self.urls, self.connecting, parked, timeout)

    def read_parked(self, queues: Sequence[str], options: PublisherOptions) -> Generator[tuple[str, Envelope]]:
        from greenworker.broker.amqp.parked_copies import read_copies

        yield from read_copies(self.urls, self.connecting, queues)

    def side_queue_index(self) -> SideQueueIndex:
        from greenworker.broker.amqp.side_queues import AmqpSideQueueIndex

        return AmqpSideQueueIndex(self.urls, self.connecting)

    def dead_queue(self, name: str, options: PublisherOptions) -> DeadQueue:
        from greenworker.broker.amqp.admin import AmqpDeadQueue

        return AmqpDeadQueue(self.urls, name, self.connecting, options)

    def peek(self, queues: Sequence[str], options: PublisherOptions) -> dict[str, Envelope]:
        from greenworker.broker.amqp.admin import peek

        return peek(self.urls, self.connecting, queues)

    def health(self) -> ServerHealth:
        from greenworker.broker.amqp.health import read_health

        return read_health(self.urls, self.connecting)

    def count_queues(self, queues: Sequence[str]) -> BrokerCounts:
        from greenworker.broker.amqp.health import count_queues

        return count_queues(self.urls, self.connecting, queues)

    def beat_store(self, publishing: PublisherOptions, options: BeatOptions) -> BeatStore:
        from greenworker.broker.amqp.beat import AmqpBeatStore

        return AmqpBeatStore(self.urls, self.connecting, options)

    def failed_store(self, options: PublisherOptions) -> FailedStore:
        from greenworker.broker.amqp.failed_tasks import AmqpFailedStore

        return AmqpFailedStore(self.urls, self.connecting, options)

    def revoke_store(self, topic: str = "revoked") -> RevokeStore:
        from greenworker.broker.amqp.task_stores import AmqpRevokes

        return AmqpRevokes(self.urls, self.connecting, topic)


DRIVER = AmqpDriver
