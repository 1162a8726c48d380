"""The interface of gates, and their answers."""

from __future__ import annotations

from collections.abc import Callable, Container

from greenworker.base.records import record
from greenworker.broker.limits.store import SideQueue
from greenworker.execution.request import Request
from greenworker.execution.scheduling.pacer import Batch
from greenworker.execution.scheduling.stats import TaskStats
from greenworker.execution.scheduling.waits import Wait


@record
class Suspend:
    """This request alone waits, until its gate calls ``Scheduler.resume``. The consumer loop first calls ``then``.

    If the wait ``is_brief``, as for the answer of a store, the request keeps its claim to a slot meanwhile.
    """

    wait: Wait
    then: Callable[[Request], None]
    is_brief: bool = False


@record
class Divert:
    """The message moves to a side queue. For ``on_put``, see SideQueues.put."""

    side: SideQueue
    on_put: Callable[[], None] | None = None


type Answer = Wait | Suspend | Divert | None  # None lets it pass. With a Wait, the later tasks of its name wait too


class Gate:
    """One condition. A gate that holds something during the run is also middleware, and frees it in ``on_release``.

    Except for ``check``, these methods may run in the hub. So they must not block, yield or log.
    """

    names: Container[str] | None = None  # the task names that it is asked about, which may change in place; None: all
    redeliveries_only = False  # as in Middleware

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        """Answer whether the request may start now. This is asked again and again while it waits, for any gate."""
        raise NotImplementedError

    def on_start(self, request: Request, stats: TaskStats, batch: Batch) -> None:
        """Count the start of a request that has passed all gates."""

    def on_wait(self, request: Request) -> None:
        """Note that some gate has answered with a Wait."""

    def check(self, now: float) -> None:
        """Do periodic work. The timer calls this many times a second while any request waits."""
