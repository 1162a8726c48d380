"""The components that the worker passes to its consumer: everything that outlives a connection."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kombu.clocks import LamportClock

from greenworker.app.app import App
from greenworker.base.clock import Timer
from greenworker.base.records import record
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.events import EventDispatcher
from greenworker.broker.publisher import Publisher
from greenworker.broker.results.store import PendingResults
from greenworker.consumer.queues import QueueChanges
from greenworker.consumer.strategy import TaskServices
from greenworker.control.node import Worker
from greenworker.execution.limit_overrides import TaskLimits
from greenworker.execution.middleware.costs import TaskCosts
from greenworker.execution.middleware.history import TaskHistory
from greenworker.execution.middleware.task_keys import KeyCounts
from greenworker.execution.revocations import Revocations
from greenworker.execution.scheduling.gates.task_controls import TaskControls
from greenworker.execution.state_table import StateTable
from greenworker.execution.watchdog.loop_monitor import LoopWatch
from greenworker.green.base import LoopWaiter
from greenworker.pool.base import Pool
from greenworker.pool.size import PoolSize
from greenworker.service.handover import Handover
from greenworker.settings import Settings


@record
class WorkerParts:
    """``consumer.parts``, used by steps, agents and remote control."""

    # The process
    app: App
    settings: Settings
    hostname: str
    handover: Handover
    worker: Worker
    timer: Timer

    # The event loop and the task pool
    hub: Any  # kombu's Hub; None if the pool is green or the broker has no asynchronous transport
    make_waiter: Callable[[], LoopWaiter]
    pool: Pool
    pool_size: PoolSize
    loop_watch: LoopWatch

    # The message path
    prefetch_bytes: int  # limit on the total size of prefetched messages
    queues: dict[str, QueueSpec]  # every queue consumed so far; written by the loop
    services: TaskServices
    results: PendingResults
    history: TaskHistory
    costs: TaskCosts
    dropped_from_history: Callable[[], int]
    key_counts: KeyCounts

    # State that operators change by remote control
    revocations: Revocations
    paused_queues: StateTable
    changed_at: StateTable  # see ControlState in consumer/consumer
    queue_changes: QueueChanges
    task_limits: TaskLimits
    task_controls: TaskControls

    # Other nodes and clients
    logical_clock: LamportClock
    broadcasts: Publisher  # separate from the task publisher, so that task messages never hold it up
    events: EventDispatcher
