"""Beat's state on the broker: the leader lease, whose holder sends the periodic tasks, and each task's progress.

All nodes of an app share this state. Nodes with different periodic tasks use different leases (worker/beat/leases.py).

With native drivers, publishing a task's messages and storing its progress is one atomic step, so no run is skipped or
duplicated when a node dies. The one exception: if RabbitMQ itself dies during that step, a message may be sent twice.
Both copies then have the same id, and a header marks the second one.

kombu's other transports have neither a lease nor that guarantee: see broker/kombu/beat.py.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Protocol

from greenworker.base.records import record
from greenworker.broker.publisher import Outgoing
from greenworker.errors import BrokerError
from greenworker.settings.state import NO_DIRECTORY


@record
class Progress:
    """The progress of a periodic task. Times are Unix timestamps.

    * ``done``: all due times up to this one have been handled.
    * ``sent``: the last due time for which a message was sent, or 0.
    * ``schedule``: the text of the schedule that both refer to. They are meaningless for any other schedule.
    """

    done: int
    sent: int
    schedule: str

    def __str__(self) -> str:
        return f"{self.done} {self.sent} {self.schedule}"

    @classmethod
    def parse(cls, text: str) -> Progress:
        """Parse the result of ``str(progress)``."""
        done, sent, schedule = text.split(" ", 2)
        return cls(int(done), int(sent), schedule)


@record
class Tick:
    """The messages that are due for the periodic task ``name``, and its progress once they are sent."""

    name: str
    progress: Progress
    messages: Sequence[Outgoing] = ()


class BeatStore(Protocol):
    """Beat's lease and progress on one broker. Not thread-safe. Connects on first use, and again after ``close``.

    Every method except ``close`` may raise BrokerError or StateFolderError, in which case the call may or may not have
    taken effect.
    """

    def lead(self) -> bool:
        """Acquire the lease if it is free, or renew it if we hold it. Return whether we hold it.

        Raise BrokerError if we renewed it too late, because another node may have held it in the meantime.
        """

    def has_leader(self) -> bool:
        """Return whether any node holds the lease, without asking for it."""

    def progress(self) -> dict[str, Progress]:
        """Return the progress of each periodic task by name. Does not require the lease."""

    def begin(self, progress: Mapping[str, Progress]) -> bool:
        """Replace all stored progress with ``progress``. Return False and do nothing if the lease is lost."""

    def send(self, ticks: Sequence[Tick]) -> bool:
        """Atomically publish the messages of several periodic tasks and store their progress.

        Return False and do nothing if the lease is lost. Raise PublishError if publishing fails; its ``unpublished``
        lists the messages of all incomplete ticks, even if only one message caused the failure.
        """

    def close(self) -> None:
        """Release the lease so that another node can take over immediately. Idempotent; never raises."""


class LeaseExpiredError(BrokerError):
    """This node held the lease but did not renew it in time."""

    def __init__(self) -> None:
        super().__init__("this node stalled for longer than [beat] lease_timeout; another node may have sent them")


@record
class BeatOptions:
    """Options for a BeatStore.

    * ``app``: the name of the app that owns the periodic tasks.
    * ``lease_timeout``: seconds until a lease expires unless it is renewed.
    * ``create``: whether to create the embedded broker's file if it is missing.
    * ``state_directory``: where to keep the progress if the broker cannot.
    """

    app: str
    lease_timeout: float = 10.0
    create: bool = False
    state_directory: Path = NO_DIRECTORY
