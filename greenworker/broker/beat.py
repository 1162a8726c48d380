"""What beat stores on the broker: the lease, which one node has and sends the periodic tasks; and each task's progress.

All nodes of an app share them. Where these have different periodic tasks, there are several leases (beat/leases.py). On
every broker, to publish a task's messages and to store its progress is one atomic step, so that no task is left out or
sent twice when a node dies. There is one exception: if RabbitMQ itself dies during that step, a message may be sent
twice. Then both have the same id, and the second one says so in a header.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from greenworker.base.records import record
from greenworker.broker.publisher import Outgoing
from greenworker.errors import BrokerError


@record
class Progress:
    """The progress of a periodic task. Times are in Unix seconds.

    ``done``: all due times up to this one are dealt with. ``sent``: the last due time for which a message was sent; 0
    if there was none. ``schedule``: the schedule, as text, that both belong to; for another one they mean nothing.
    """

    done: int
    sent: int
    schedule: str

    def __str__(self) -> str:
        return f"{self.done} {self.sent} {self.schedule}"

    @classmethod
    def parse(cls, text: str) -> Progress:
        """The Progress whose ``str()`` is ``text``."""
        done, sent, schedule = text.split(" ", 2)
        return cls(int(done), int(sent), schedule)


@record
class Tick:
    """The messages to send now for the periodic task ``name``, and its progress after that."""

    name: str
    progress: Progress
    messages: Sequence[Outgoing] = ()


class BeatStore(Protocol):
    """Used by one thread. It connects when it is first used, and again if it is used after ``close``.

    All methods except ``close`` may raise BrokerError or StateFolderError. Then it is not known whether the call has
    had its effect.
    """

    def lead(self) -> bool:
        """Take the lease if nobody has it, or renew it if we do; returns whether it is ours.

        Raises BrokerError if we had it but renewed it too late: another node may have had it for a while.
        """

    def progress(self) -> dict[str, Progress]:
        """The progress of each periodic task, by its name. This does not need the lease."""

    def begin(self, progress: Mapping[str, Progress]) -> bool:
        """Store ``progress`` in place of everything that was stored. Returns False, without doing so, if the lease is
        lost.
        """

    def send(self, ticks: Sequence[Tick]) -> bool:
        """Publish the messages of several periodic tasks and store the progress of these tasks, in one step.

        Returns False, and does neither, if the lease is lost. Raises PublishError if messages cannot be published; its
        ``unpublished`` has all messages of the ticks that were not done, although only one may be the cause.
        """

    def close(self) -> None:
        """Give up the lease, so that another node can take it at once. Harmless twice, never raises."""


class LeaseOverError(BrokerError):
    """This node had the lease, and did not renew it in time."""

    def __init__(self) -> None:
        super().__init__("this node stood still for longer than [beat] lease_timeout; another may have sent them")


@record
class BeatOptions:
    """``app``: the name of the app whose periodic tasks these are. ``lease_timeout``: how many seconds a lease lasts
    without being renewed. ``create``: whether to create the embedded broker's file if it is missing.
    """

    app: str
    lease_timeout: float = 10.0
    create: bool = False
