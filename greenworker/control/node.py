"""The worker interface that remote-control commands can use. ``consumer/control`` implements it."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, NamedTuple, Protocol

from kombu.clocks import LamportClock

from greenworker.app.app import App
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.events import EventDispatcher
from greenworker.control.cluster import Cluster
from greenworker.control.diagnosis.facts import TaskFacts
from greenworker.execution.isolation.modes import Modes
from greenworker.execution.ledger import Ledger
from greenworker.execution.limit_overrides import TaskLimits
from greenworker.execution.middleware.costs import TaskCosts
from greenworker.execution.middleware.history import TaskHistory
from greenworker.execution.middleware.task_keys import KeyCounts
from greenworker.execution.request import Request
from greenworker.execution.revocations import Revocations
from greenworker.execution.scheduling.dispatch import Dispatcher
from greenworker.execution.scheduling.gates.task_controls import TaskControls
from greenworker.execution.scheduling.scheduler import Scheduler
from greenworker.execution.watchdog.loop_monitor import LoopWatch
from greenworker.pool.base import Pool
from greenworker.pool.size import PoolSize
from greenworker.protocol.control_state import PersistedCommand
from greenworker.service.handover import Handover
from greenworker.settings import Settings


class Worker(Protocol):
    """The worker as a whole. Stopping and restarting do not block; running tasks finish as after SIGTERM."""

    is_shutdown_broadcast: bool  # its supervisor then also stops the processes that have missed the command

    def info(self) -> Mapping[str, Any]:
        """Return the ``info`` of each boot step, by step name."""

    def arguments_of(self, request: Request) -> str:
        """Return a task's arguments as a short text, without their secrets."""

    def end(self) -> None: ...

    def restart(self) -> None: ...

    def request_reload(self) -> None: ...


class QueuesView(Protocol):
    """The queues being consumed. ``paused`` maps each paused queue to the time it was paused."""

    @property
    def specs(self) -> Sequence[QueueSpec]: ...

    @property
    def paused(self) -> Mapping[str, str]: ...


class ControlStateView(Protocol):
    """The persisted cluster-wide commands about queues and limits (see ControlState in consumer/consumer)."""

    @property
    def known(self) -> Sequence[PersistedCommand]: ...

    def remember(self, command: PersistedCommand, /) -> None: ...


class ConsumerView(Protocol):
    """The consumer (see consumer/consumer)."""

    @property
    def queues(self) -> QueuesView: ...

    @property
    def control_state(self) -> ControlStateView: ...

    def revoke(self, ids: Collection[str], stamps: Collection[str] = ()) -> None:
        """Revoke tasks on this worker and for workers that start later."""

    def add_queue(self, queue: QueueSpec) -> Future[None]: ...

    def cancel_queue(self, name: str) -> None: ...

    def drop_waiting(self, queues: Collection[str], pattern: str = "*") -> Future[list[Request]]: ...

    def pause_queue(self, name: str) -> None: ...

    def resume_queue(self, name: str) -> None: ...


class Children(NamedTuple):
    """The child processes. ``waiting`` counts the tasks that wait for one, and ``fitting`` those that memory allows."""

    pids: Sequence[int]
    busy: int
    waiting: int
    fitting: int | None


class IsolationView(Protocol):
    """Where tasks run (see worker/isolation)."""

    modes: Modes
    has_default_children: bool  # no setting has chosen their number
    children_follow_slots: bool  # a higher concurrency would also start more of them

    def children(self) -> Children: ...

    def tasks(self, names: Sequence[str]) -> dict[str, TaskFacts]:
        """Return where these task names run, and the typical run of those in children."""


class Node(Protocol):
    """This worker, as seen by remote-control commands."""

    app: App
    settings: Settings
    logical_clock: LamportClock  # shared by all nodes
    events: EventDispatcher
    ledger: Ledger
    history: TaskHistory
    costs: TaskCosts
    key_counts: KeyCounts
    dispatcher: Dispatcher
    scheduler: Scheduler
    pool: Pool
    pool_size: PoolSize
    revocations: Revocations
    task_limits: TaskLimits
    task_controls: TaskControls
    loop_watch: LoopWatch
    worker: Worker
    handover: Handover
    cluster: Cluster
    vitals: Any  # control/vitals.Vitals, which reads this node
    started_at: float  # monotonic
    memory_samples: deque[int]  # bytes; written by memsample

    @property
    def hostname(self) -> str: ...

    @property
    def replaced(self) -> bool:
        """Whether another process is the node, while this one finishes its tasks or is on standby."""

    @property
    def consumer(self) -> ConsumerView: ...

    def beat(self) -> None:
        """Send a heartbeat event now."""
