"""The Driver interface: a broker's capabilities, and factories for its source, publisher and stores.

Each kind of broker has a subpackage whose ``driver.py`` defines its Driver. ``settings/urls.py`` maps URL schemes to
them. A native driver imports the rest of its subpackage lazily, so a process loads only the code that it uses.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing
from dataclasses import field
from typing import TYPE_CHECKING, Any, ClassVar

from greenworker.base.records import record
from greenworker.broker.connection import ConnectionOptions, kombu_url, open_first, queue_depth
from greenworker.broker.health import BrokerCounts, QueueCounts, ServerHealth, StrayQueue
from greenworker.errors import BrokerError, SettingsError, UsageError
from greenworker.settings.secrets import mask_url
from greenworker.settings.urls import scheme_of

if TYPE_CHECKING:
    from greenworker.broker.beat import BeatOptions, BeatStore
    from greenworker.broker.dead_letters import DeadQueue
    from greenworker.broker.delivery import Delivery, Envelope, QueueSpec
    from greenworker.broker.failed_tasks import FailedStore
    from greenworker.broker.history import HistoryStore
    from greenworker.broker.limits.store import LimitStore, LimitStoreOptions, SideQueueIndex
    from greenworker.broker.listening import ListeningConnection
    from greenworker.broker.publisher import Outgoing, Publisher, PublisherOptions
    from greenworker.broker.purger import Purger
    from greenworker.broker.results.store import ResultsOptions, ResultStore
    from greenworker.broker.source import Source, SourceOptions
    from greenworker.broker.task_stores import RevokeStore, StartLog
    from greenworker.green.base import LoopWaiter


@record
class KombuAddress:
    """The arguments that kombu needs to reach the brokers. ``ssl`` holds the TLS options, or False."""

    urls: Sequence[str]
    ssl: dict[str, Any] | bool = False
    transport_options: Mapping[str, Any] = field(default_factory=dict)


class Driver:
    """A broker, or a failover list of brokers of the same kind.

    Subclasses must implement ``open``, ``source`` and ``publisher``. The other defaults suit a broker that lacks the
    feature: they either do without it or raise an error that says so.

    Methods that connect raise BrokerError (LoginRefusedError if retrying is pointless), or StateFolderError for the
    embedded broker.
    """

    has_hub: ClassVar[bool] = False  # whether it works with kombu's Hub
    uses_url_login: ClassVar[bool] = False  # whether login uses the URL and [broker] tls_*, not kombu options
    has_dead_letter_exchanges: ClassVar[bool] = False
    has_alarms: ClassVar[bool] = False  # whether it may stop reading from publishers, and publish their messages later
    has_delay_exchanges: ClassVar[bool] = False  # whether Celery's clients use them for tasks with an ETA
    is_file: ClassVar[bool] = False  # whether it is a file, and so reachable from one machine only
    has_reply_queues: ClassVar[bool] = True  # whether it can carry rpc:// results
    can_release: ClassVar[bool] = False  # whether it takes a message back without counting it as delivered
    can_browse: ClassVar[bool] = True  # whether its queues can be read without consuming them
    stores_beat_lease: ClassVar[bool] = True  # whether nodes on different machines agree on who runs beat
    events_exchange: ClassVar[str] = "topic"  # the exchange type that Celery uses for events

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions) -> None:
        self.urls = urls
        self.connecting = connecting

    @staticmethod
    def has_priority_lists(url: str) -> bool:
        """Return whether it keeps a list for each priority, as Redis does, where 0 is the highest."""
        return False

    # --- kombu connections --------------------------------------------------------------------------------------------

    @staticmethod
    def open(url: str, connecting: ConnectionOptions) -> Any:
        """Return an open ``kombu.Connection`` (kombu is untyped), for remote control, events and purging."""
        raise NotImplementedError

    def connect(self, deadline: float = math.inf) -> Any:
        """Like ``open``, but connect to the first broker that responds before the monotonic ``deadline``."""
        return open_first(self.urls, self.connecting, deadline, self.open)

    @staticmethod
    def listening(connection: Any) -> ListeningConnection:
        """Wrap a kombu connection to this kind of broker, to listen for broadcasts on it."""
        from greenworker.broker.listening import ListeningConnection

        return ListeningConnection(connection)

    def for_kombu(self) -> KombuAddress:
        """Return the address at which a plain kombu client, such as a Celery project's, reaches these brokers."""
        return KombuAddress([kombu_url(url) for url in self.urls])

    def identity(self, deadline: float) -> str:
        """Return a string that distinguishes this broker from others whose clients share the same result store.

        May connect to the broker, until the monotonic ``deadline``.
        """
        return self.urls[0].partition("://")[2].rpartition("@")[2].partition("?")[0]

    # --- messages ---------------------------------------------------------------------------------------------------

    def source(self, on_delivery: Callable[[Delivery], None], waiter: LoopWaiter, options: SourceOptions) -> Source:
        """Connect to the first URL and return a source. Closing the source also closes ``waiter``."""
        raise NotImplementedError

    def publisher(self, options: PublisherOptions) -> Publisher:
        """Return a publisher, which connects on first use."""
        raise NotImplementedError

    @staticmethod
    def reply_queue(name: str, expires: float) -> QueueSpec | None:
        """Return the ``Outgoing.queue`` that makes the reply queue ``name`` expire after ``expires`` idle seconds.

        Return None if this broker does not need one.
        """
        return None

    def purger(self, options: PublisherOptions) -> Purger:
        """Connect and return a Purger."""
        from greenworker.broker.purger import KombuPurger

        return KombuPurger(self.connect())

    def keep_paused(self, queues: Sequence[QueueSpec], topic: str, options: PublisherOptions) -> None:
        """Use the side queues of paused tasks and the commands in ``topic``, if the broker may delete unused queues."""

    def read_parked(self, queues: Sequence[str], options: PublisherOptions) -> Generator[tuple[str, Envelope]]:
        """Yield the parked messages of ``queues`` with their queue, if the broker can list them.

        The earliest come first. RabbitMQ yields those of ``list_as_parked``, in that order and perhaps twice.
        """
        yield from ()

    def list_as_parked(self, parked: Sequence[Outgoing], timeout: float) -> None:
        """Let ``read_parked`` find these messages until they are due, if it cannot read the parked ones themselves."""

    def return_parked(self, options: PublisherOptions, deadline: float) -> int:
        """Move the parked messages to their queues if nothing else is left to deliver them, and return their number.

        Raise BrokerError if some remain at the monotonic ``deadline``.
        """
        return 0

    def dead_queue(self, name: str, options: PublisherOptions) -> DeadQueue:
        """Connect and return the dead-letter queue ``name``."""
        raise UsageError(
            "dead letters can only be read from RabbitMQ, Redis, PostgreSQL or the embedded broker, "
            f"not from {mask_url(self.urls[0])}"
        )

    # --- diagnosis ----------------------------------------------------------------------------------------------------

    def health(self) -> ServerHealth:
        """Connect and return what the server tells about itself."""
        self.connect().release()
        return ServerHealth(scheme_of(self.urls[0]))

    def count_queues(self, queues: Sequence[str]) -> BrokerCounts:
        """Connect and count the messages of ``queues``, without reading through them."""
        connection = self.connect()
        try:
            return BrokerCounts({name: QueueCounts(queue_depth(connection, name), delayed=0) for name in queues}, 0)
        finally:
            connection.release()

    def peek(self, queues: Sequence[str], options: PublisherOptions) -> dict[str, Envelope]:
        """Return the first message of each queue that has any, and leave it there. Requires ``can_browse``."""
        found = {}
        for name in queues if self.can_browse else ():
            with closing(self.dead_queue(name, options)) as queue:
                first = next(queue.browse(), None)
            if first is not None:
                found[name] = first.envelope
        return found

    def sample_tasks(self, queue: str, size: int) -> list[str]:
        """Return the task names of up to ``size`` random messages, or none if reading would count as a delivery."""
        return []

    def list_queues(self) -> list[str]:
        """Return the names that the broker can list cheaply. Some queues may be missing, and not all are for tasks."""
        return []

    def find_strays(self, queues: Sequence[str]) -> list[StrayQueue]:
        """Return the queues of these names that have messages but no worker in other namespaces of this server."""
        return []

    # --- stores -------------------------------------------------------------------------------------------------------

    def beat_store(self, publishing: PublisherOptions, options: BeatOptions) -> BeatStore:
        """Return the store for beat's lease and progress."""
        scheme = scheme_of(self.urls[0])
        raise BrokerError(f"beat needs RabbitMQ, Redis, PostgreSQL or the embedded broker; [broker] url is {scheme}://")

    def revoke_store(self, topic: str = "revoked") -> RevokeStore:
        """Return the store in which revokes persist for workers that start later.

        With another ``topic``, the store holds that topic's entries in the same way as task ids.
        """
        from greenworker.broker.task_stores import NullRevokeStore

        return NullRevokeStore()

    def failed_store(self, options: PublisherOptions) -> FailedStore | None:
        """Return the store of failed tasks, which connects on first use, or None if this broker cannot keep them."""
        return None

    def start_log(self) -> StartLog | None:
        """Return the cluster-wide log of started redelivered tasks, or None if this broker cannot store it."""
        return None

    def limit_store(self, options: LimitStoreOptions) -> LimitStore | None:
        """Return the store for limits shared between processes, or None if this broker cannot store them."""
        return None

    def history_store(self, options: LimitStoreOptions) -> HistoryStore | None:
        """Return the store of the task history, which connects on first use, or None if this broker cannot keep it."""
        return None

    def side_queue_index(self) -> SideQueueIndex | None:
        """Return the broker's own list of side queues, or None if it is the limit store or cannot hold a list."""
        return None

    def result_store(self, options: ResultsOptions) -> ResultStore:
        """Return the result store for a ``[results] url`` of this kind. Raise SettingsError if there is none."""
        raise SettingsError(
            [
                "[results] url: expected redis://host:6379/0, rpc://, sqlite:////path/to/results.db or none, "
                f"got a URL of scheme {scheme_of(self.urls[0])!r}"
            ]
        )
