"""What greenworker asks of a kind of broker: the facts in which brokers differ, and the objects that each has its own
classes for.

Every kind of broker has a folder here, whose ``driver.py`` has its Driver. ``settings/urls.py`` has the table of them,
by the schemes of URLs. A driver imports the rest of its folder where it is needed and not before, so that a worker
never loads the code for other brokers.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import field
from typing import TYPE_CHECKING, Any, ClassVar

from greenworker.base.records import record
from greenworker.broker.connection import ConnectionOptions, kombu_url, open_first
from greenworker.errors import BrokerError, SettingsError, UsageError
from greenworker.settings.secrets import mask_url
from greenworker.settings.urls import scheme_of

if TYPE_CHECKING:
    from greenworker.broker.beat import BeatOptions, BeatStore
    from greenworker.broker.dead_letters import DeadQueue
    from greenworker.broker.delivery import Delivery, QueueSpec
    from greenworker.broker.listening import ListeningConnection
    from greenworker.broker.publisher import Publisher, PublisherOptions
    from greenworker.broker.purger import Purger
    from greenworker.broker.source import Source, SourceOptions
    from greenworker.broker.task_stores import RevokeStore, StartLog
    from greenworker.green.base import LoopWaiter
    from greenworker.limits.store import LimitStore, LimitStoreOptions
    from greenworker.results.store import ResultsOptions, ResultStore


@record
class KombuAddress:
    """What kombu is to be told of brokers. ``ssl``: its TLS options, or False."""

    urls: Sequence[str]
    ssl: dict[str, Any] | bool = False
    transport_options: Mapping[str, Any] = field(default_factory=dict)


class Driver:
    """A broker, or several of one kind to fail over to.

    Each kind must have ``open``, ``source`` and ``publisher`` of its own. All else that stands here is right for a
    broker that has nothing of the sort: it does without, or raises an error that says so.

    Whatever connects raises BrokerError (LoginRefusedError if trying again is no use), or StateFolderError for the
    embedded broker.
    """

    has_hub: ClassVar[bool] = False  # whether kombu's Hub can be used with it
    takes_login: ClassVar[bool] = False  # whether it logs in by its URL and [broker] tls_*, not by options of kombu's
    has_dead_letter_exchanges: ClassVar[bool] = False
    has_delay_exchanges: ClassVar[bool] = False  # whether Celery's clients send tasks with an ETA through such
    is_file: ClassVar[bool] = False  # whether it is a file, which only the processes of one machine reach
    has_reply_queues: ClassVar[bool] = True  # whether results can be sent over it
    events_exchange: ClassVar[str] = "topic"  # the type of the exchange for events, as Celery has it

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions) -> None:
        self.urls = urls
        self.connecting = connecting

    # --- over kombu -------------------------------------------------------------------------------------------------

    @staticmethod
    def open(url: str, connecting: ConnectionOptions) -> Any:
        """Connect; returns a ``kombu.Connection`` (untyped, as kombu is), for all that goes through kombu: remote
        control, events, purging.
        """
        raise NotImplementedError

    def connect(self, deadline: float = math.inf) -> Any:
        """As ``open``, to the first broker that answers, by the monotonic ``deadline``."""
        return open_first(self.urls, self.connecting, deadline, self.open)

    @staticmethod
    def listening(connection: Any) -> ListeningConnection:
        """What is needed to listen for broadcasts on a kombu connection to this kind of broker."""
        from greenworker.broker.listening import ListeningConnection

        return ListeningConnection(connection)

    def for_kombu(self) -> KombuAddress:
        """How kombu's own client, such as that of a Celery project, reaches these brokers."""
        return KombuAddress([kombu_url(url) for url in self.urls])

    def identity(self, deadline: float) -> str:
        """What tells this broker, as its clients see it, from others that they may use the same results store with.

        It may connect, by the monotonic ``deadline``.
        """
        return self.urls[0].partition("://")[2].rpartition("@")[2].partition("?")[0]

    # --- messages ---------------------------------------------------------------------------------------------------

    def source(self, on_delivery: Callable[[Delivery], None], waiter: LoopWaiter, options: SourceOptions) -> Source:
        """Connect to the first URL, to receive messages. The source closes ``waiter`` when it is closed."""
        raise NotImplementedError

    def publisher(self, options: PublisherOptions) -> Publisher:
        """The publisher, which connects when it is first used."""
        raise NotImplementedError

    @staticmethod
    def reply_queue(name: str, expires: float) -> QueueSpec | None:
        """The ``Outgoing.queue`` for replies to the queue ``name``, with which the broker deletes that queue if it is
        not used for ``expires`` seconds; None if it needs nothing of the kind.
        """
        return None

    def purger(self, options: PublisherOptions) -> Purger:
        """Connect, to delete what waits on the broker."""
        from greenworker.broker.purger import KombuPurger

        return KombuPurger(self.connect())

    def dead_queue(self, name: str, options: PublisherOptions) -> DeadQueue:
        """Connect to the dead-letter queue called ``name``."""
        raise UsageError(
            f"dead letters can be read on RabbitMQ, Redis and the embedded broker; {mask_url(self.urls[0])} is none "
            "of them"
        )

    # --- what else it keeps -----------------------------------------------------------------------------------------

    def beat_store(self, publishing: PublisherOptions, options: BeatOptions) -> BeatStore:
        """Where beat keeps its lease and its progress."""
        scheme = scheme_of(self.urls[0])
        raise BrokerError(f"beat needs RabbitMQ, Redis or the embedded broker; [broker] url is {scheme}://")

    def revoke_store(self, topic: str = "revoked") -> RevokeStore:
        """Where revoked tasks are kept for workers that start later; or what else ``topic`` says, as their ids."""
        from greenworker.broker.task_stores import NoStore

        return NoStore()

    def start_log(self) -> StartLog | None:
        """Where the starts of redelivered tasks are recorded for all nodes; None if it cannot keep them."""
        return None

    def limit_store(self, options: LimitStoreOptions) -> LimitStore | None:
        """Where the limits are kept that processes share; None if it cannot keep them."""
        return None

    def result_store(self, options: ResultsOptions) -> ResultStore:
        """The store of results for a ``[results] url`` of this kind. Raises SettingsError if there is none."""
        raise SettingsError(
            [
                "[results] url: expected redis://host:6379/0, rpc://, sqlite:////path/to/results.db or none, "
                f"got a URL of scheme {scheme_of(self.urls[0])!r}"
            ]
        )
