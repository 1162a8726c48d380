"""What remote-control commands can use of their worker. ``consumer/control`` implements it."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Protocol

from kombu.clocks import LamportClock

from greenworker.app.app import App
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.events import EventDispatcher
from greenworker.control.cluster import Cluster
from greenworker.execution.dispatch import Dispatcher
from greenworker.execution.ledger import Ledger
from greenworker.execution.limit_overrides import TaskLimits
from greenworker.execution.request import Request
from greenworker.execution.revocations import Revocations
from greenworker.pool.base import Pool
from greenworker.pool.size import PoolSize
from greenworker.protocol.control_state import Order
from greenworker.settings import Settings
from greenworker.watchdog.loop_monitor import LoopWatch


class Worker(Protocol):
    """The whole worker. ``end`` and ``restart`` do not wait; running tasks are finished as after a SIGTERM."""

    def info(self) -> Mapping[str, Any]:
        """The ``info`` of each boot step, by the step's name."""

    def end(self) -> None: ...

    def restart(self) -> None: ...

    def renew(self) -> None: ...


class Queues(Protocol):
    """The queues that tasks are taken from. ``paused``: since when, for those of them that are paused."""

    @property
    def specs(self) -> Sequence[QueueSpec]: ...

    @property
    def paused(self) -> Mapping[str, str]: ...


class Orders(Protocol):
    """What all nodes were told about queues and limits; see consumer/control_state."""

    @property
    def known(self) -> Sequence[Order]: ...

    def note(self, order: Order) -> None: ...


class Consumer(Protocol):
    """The consumer; see consumer/consumer."""

    @property
    def queues(self) -> Queues: ...

    @property
    def orders(self) -> Orders: ...

    def revoke(self, ids: Collection[str], stamps: Collection[str] = ()) -> None:
        """Revoke tasks here and for workers that start later."""

    def add_queue(self, queue: QueueSpec) -> Future[None]: ...

    def cancel_queue(self, name: str) -> None: ...

    def drop_waiting(self, queues: Collection[str]) -> Future[list[Request]]: ...

    def pause_queue(self, name: str) -> None: ...

    def resume_queue(self, name: str) -> None: ...


class Node(Protocol):
    """This worker, as its commands see it."""

    hostname: str
    app: App
    settings: Settings
    logical_clock: LamportClock  # which all nodes share
    events: EventDispatcher
    ledger: Ledger
    dispatcher: Dispatcher
    pool: Pool
    pool_size: PoolSize
    revocations: Revocations
    task_limits: TaskLimits
    loop_watch: LoopWatch
    worker: Worker
    cluster: Cluster
    started_at: float  # monotonic
    memory_samples: deque[int]  # bytes; written by memsample

    @property
    def consumer(self) -> Consumer: ...

    def beat(self) -> None:
        """Send a heartbeat event now."""
