"""The worker's boot steps, in order. Each starts once. The larger ones have a file of their own."""

from __future__ import annotations

import gc
import math
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, cast

from greenworker.app.app import App
from greenworker.app.task_sections import prepare_tasks
from greenworker.base.clock import Ticker
from greenworker.base.tree_memory import trim_memory
from greenworker.bootsteps import Blueprint, StartStopStep, Step
from greenworker.bootsteps.order import load_user_steps, order_steps
from greenworker.broker.task_stores import this_process
from greenworker.consumer.consumer import Consumer
from greenworker.consumer.control import ConsumerNode
from greenworker.consumer.parts import WorkerParts
from greenworker.consumer.queues import QueueChanges
from greenworker.consumer.stand_in import StandIn
from greenworker.consumer.steps import STEPS as CONSUMER_STEPS
from greenworker.errors import SettingsError, StopTask
from greenworker.execution.middleware.project import find_middleware
from greenworker.execution.request import Request
from greenworker.execution.watchdog.blocking import BlockPolicy
from greenworker.execution.watchdog.hangs import HangWatch
from greenworker.execution.watchdog.loop_monitor import LoopWatch
from greenworker.green.base import Backend
from greenworker.pool.base import CAPABILITIES, Pool, Run
from greenworker.pool.keeping import IDLE_INTERVAL, KeepingLimits, KeepingPool
from greenworker.pool.size import PoolSize
from greenworker.pool.slots import SlotPool, ThreadPool
from greenworker.pool.solo import SoloPool
from greenworker.settings import Settings
from greenworker.worker.autoreload import Autoreload
from greenworker.worker.autoscale import Autoscale
from greenworker.worker.controller import WorkController
from greenworker.worker.execution import Execution
from greenworker.worker.hub import HubStep, waiter_factory
from greenworker.worker.services import SERVICE_STEPS
from greenworker.worker.state_db import StateDB
from greenworker.worker.timer import TimerStep

if TYPE_CHECKING:
    from greenworker.worker.beat.process import BeatProcess
    from greenworker.worker.beat.scheduler import Scheduler

BEAT_INDEX = 1 << 40  # in place of a child's index, for the fork server
SLOT_EXIT_DELAY = 0.2  # seconds for stopped slots to exit
DEFAULT_HEARTBEAT = 30.0  # seconds; assumed when heartbeats are disabled


class QueuesStep(Step[WorkController]):
    """Provides ``worker.queues``: ``[worker] queues`` minus the excluded ones, in order."""

    name: ClassVar[str] = "queues"

    def create(self, parent: WorkController) -> None:
        worker = parent.settings.worker
        if not worker.consumed_queues:
            got = f"{', '.join(worker.queues) or 'none'} excluding {', '.join(worker.exclude_queues) or 'nothing'}"
            raise SettingsError([f"[worker] queues: expected at least one queue, got {got}"])
        self.queues = {name: parent.app.queue_spec(name) for name in worker.consumed_queues}

    def info(self, parent: WorkController) -> Mapping[str, Any]:
        return {name: queue.type for name, queue in self.queues.items()}


def make_pool(
    name: str,
    backend: Backend,
    size: int,
    *,
    reuse: bool = True,
    keeps_context: KeepingLimits | None = None,
    wake: Callable[[], None],
    keep_alive: Callable[[], None] = lambda: None,
) -> Pool:
    """Create the pool ``name`` (gevent, eventlet, threads, solo) with ``size`` slots, in the calling thread's hub.

    With ``reuse``, a greenlet runs one job after another. Without it each job gets a new greenlet, for code that relies
    on ``threading.local``. If slots keep their context, ``keeps_context`` has the limits: see KeepingPool. The last
    two arguments are for the solo pool only: ``wake`` makes the loop call ``run_waiting`` soon, and ``keep_alive``
    sends the broker a heartbeat.
    """
    capabilities = CAPABILITIES[name]
    if name == "solo":
        return SoloPool(capabilities, wake, keep_alive)
    if capabilities.green and reuse and keeps_context is not None:
        return KeepingPool(backend.make_runner(), size, capabilities, keeps_context)
    pool_class = SlotPool if capabilities.green else ThreadPool
    return pool_class(backend.make_runner(), size, capabilities, reuse=reuse)


class PoolStep(Step[WorkController]):
    """Provides the slots that tasks run in: ``worker.pool``, ``worker.pool_size`` and ``worker.loop_watch``."""

    name: ClassVar[str] = "pool"
    requires: ClassVar[tuple[str, ...]] = ("timer",)
    on_sample: Callable[[int, float, float], None] | None = None  # set if a supervisor is listening: see BlockPolicy
    _idle_check: Ticker | None = None

    def create(self, parent: WorkController) -> None:
        worker = parent.settings.worker
        parent.backend.install_context_inheritance()
        parent.backend.track_timeouts()
        origin = parent.settings.origin("worker", "keep_context")
        is_explicit = origin.is_set_by_operator or parent.baseline.pool is None  # only Celery projects default to it
        limits = KeepingLimits(parent.baseline, is_explicit, worker.max_tasks_per_child)
        self.pool = make_pool(
            worker.pool,
            parent.backend,
            worker.slots.minimum,
            reuse=worker.reuse_greenlets,
            keeps_context=limits if worker.keep_context else None,
            wake=parent.wake,
            keep_alive=parent.keep_alive,
        )
        self.pool_size = PoolSize(self.pool, worker.autoscale, parent.wake)
        hang_after = parent.settings.guardian.hang_after if parent.exits_if_hung else math.inf

        def blame(task_id: str) -> None:
            parent.execution.blame(task_id)  # the consumer step creates that later

        hangs = HangWatch(parent.backend, hang_after, parent.blocker, blame)
        stand_in = StandIn(parent.backend)

        def on_sample(thread: int, now: float, due: float) -> None:
            if self.on_sample is not None:
                self.on_sample(thread, now, due)
            hangs.check(thread, now, due)  # may terminate the process
            stand_in.on_block(parent.consumer, now, due)

        def expire(request: Request | None) -> bool:
            expired = parent.shutdown.expire(request)
            parent.blocker.expired = expired and request is None
            return expired

        block_policy = BlockPolicy(
            block_after=parent.settings.guardian.block_after,
            expire=expire,
            keep_alive=parent.keep_alive,
            # After two missed heartbeats, the broker has closed the connection.
            held_limit=2 * (parent.settings.broker.heartbeat or DEFAULT_HEARTBEAT),
            on_held=parent.on_gil_held,
            on_sample=on_sample,
            advice=parent.isolation.advice,
        )
        self.loop_watch = LoopWatch(parent.backend, parent.ledger, parent.timer, parent.clock, block_policy)

    def start(self, parent: WorkController) -> None:
        self.pool.start()
        self.loop_watch.start()
        if isinstance(self.pool, KeepingPool):
            self._idle_check = Ticker(parent.timer, IDLE_INTERVAL, partial(_stop_idle_slots, self.pool))

    def close(self, parent: WorkController) -> None:
        self.pool.close()
        if self._idle_check is not None:
            self._idle_check.stop()

    def stop(self, parent: WorkController) -> None:
        self.close(parent)
        self.pool.stop()
        self.loop_watch.stop()

    def terminate(self, parent: WorkController) -> None:
        self.loop_watch.stop()
        self.close(parent)
        self.pool.terminate(StopTask())

    def info(self, parent: WorkController) -> Mapping[str, Any]:
        pool = self.pool
        return {
            "size": pool.size,
            "busy": pool.busy,
            "waiting": pool.waiting,
            "loop": self.loop_watch.snapshot(),
            "isolation": parent.isolation.info(),
        }


def _stop_idle_slots(pool: KeepingPool) -> None:
    if pool.stop_idle():
        pool.submit(_free_memory)  # in a slot, because finalizers may wait


def _free_memory(run: Run) -> None:
    time.sleep(SLOT_EXIT_DELAY)
    gc.collect()  # clients are full of cycles, and an idle worker allocates too little to start a collection
    trim_memory()


class Beat(StartStopStep[WorkController]):
    """Sends periodic tasks when ``-B`` or ``[beat] enabled`` is set."""

    name: ClassVar[str] = "beat"
    service: Scheduler | BeatProcess

    def include_if(self, parent: WorkController) -> bool:
        return parent.settings.beat.enabled

    def make(self, parent: WorkController) -> Scheduler | BeatProcess:
        from greenworker.worker.beat.process import BeatProcess, make_scheduler  # lazy: few workers run beat

        if parent.isolation.server is None:
            return make_scheduler(parent)
        return BeatProcess(parent, parent.isolation.server, BEAT_INDEX)

    def start(self, parent: WorkController) -> None:
        if not parent.handover.is_standby:  # the controller calls this again
            super().start(parent)

    def info(self, parent: WorkController) -> Mapping[str, Any]:
        return {"sends": bool(self.service.leads), "tasks": len(self.service.tasks)}


class ConsumerBootStep(Step[WorkController]):
    """Provides ``worker.consumer``, which owns the Consumer blueprint and runs once all worker steps have started."""

    name: ClassVar[str] = "consumer"
    requires: ClassVar[tuple[str, ...]] = ("timer", "hub", "queues", "pool", "state_db")

    def create(self, parent: WorkController) -> None:
        state = cast(StateDB, parent.blueprint.step(StateDB.name))
        self.execution = Execution(parent, state)
        self._services = Blueprint("Execution", SERVICE_STEPS).apply(self.execution)

        def on_ready(consumer: Consumer) -> None:
            self.execution.connected()
            parent.on_ready(consumer)

        self.consumer = Consumer(
            _worker_parts(parent, state, self.execution),
            CONSUMER_STEPS,
            make_node=ConsumerNode,
            user_steps=parent.consumer_steps,
            on_ready=on_ready,
        )

    def start(self, parent: WorkController) -> None:
        self._services.start(self.execution)
        if parent.handover.is_standby:
            parent.isolation.check_children()
        self.consumer.node.vitals.start(parent.isolation, self.execution.limits)

    def close(self, parent: WorkController) -> None:
        self.consumer.close()

    def stop(self, parent: WorkController) -> None:
        self.consumer.stop()
        self.consumer.shared_revokes.finish()
        if parent.isolation.server is not None and parent.settings.beat.enabled:
            parent.blueprint.step(Beat.name).stop(parent)  # its process, before the fork server kills it
        self._services.stop(self.execution)

    def info(self, parent: WorkController) -> Mapping[str, Any]:
        return self.consumer.blueprint.info(self.consumer)


def _worker_parts(worker: WorkController, state: StateDB, execution: Execution) -> WorkerParts:
    """Return the parts of the worker that the consumer may use."""
    return WorkerParts(
        app=worker.app,
        settings=worker.settings,
        hostname=worker.hostname,
        handover=worker.handover,
        worker=worker,
        timer=worker.timer,
        hub=worker.hub,
        make_waiter=waiter_factory(worker.backend, worker.hub),
        pool=worker.pool,
        pool_size=worker.pool_size,
        loop_watch=worker.loop_watch,
        prefetch_bytes=execution.prefetch_bytes,
        queues=worker.queues,
        services=execution.tasks,
        results=execution.results,
        history=execution.history,
        costs=execution.costs,
        dropped_from_history=lambda: execution.history_writer.dropped if execution.history_writer else 0,
        key_counts=execution.key_counts,
        revocations=state.revocations,
        paused_queues=state.paused_queues,
        changed_at=state.changed_at,
        # The supervisor, or else this process, outlives reloads and recycling but not a restart of the service.
        queue_changes=QueueChanges(
            state.changed_queues, this_process() if worker.family == worker.hostname else worker.family
        ),
        task_limits=execution.task_limits,
        task_controls=execution.task_controls,
        logical_clock=state.logical_clock,
        broadcasts=execution.broadcasts,
        events=execution.events,
    )


def check_steps(settings: Settings, app: App | None = None, more: Mapping[str, Iterable[Any]] | None = None) -> None:
    """Validate the user-defined steps and middleware without instantiating them, and the tasks' sections.

    Raise SettingsError listing every problem, or the AppError of ``prepare_tasks``.

    ``more`` maps a blueprint's section name to the steps that ``app`` has in addition to its ``steps``.
    """
    problems: list[str] = []
    blueprints = (("worker", settings.worker.steps, STEPS), ("consumer", settings.consumer.steps, CONSUMER_STEPS))
    for section, named, builtin in blueprints:
        in_code = () if app is None else app.steps[section]
        try:
            order_steps(
                section.title(), builtin, load_user_steps(section, (*named, *in_code, *(more or {}).get(section, ())))
            )
        except SettingsError as exc:
            problems += exc.problems
    try:
        find_middleware(settings.worker.middleware, has_app=app is not None)
    except SettingsError as exc:
        problems += exc.problems
    try:
        if app is not None:
            prepare_tasks(app)
    except SettingsError as exc:
        problems += exc.problems
    if problems:
        raise SettingsError(problems)


# Each step uses what the earlier ones created. The consumer starts last and therefore stops first, so everything that
# tasks need outlives them.
STEPS = (TimerStep, HubStep, QueuesStep, PoolStep, StateDB, Autoreload, Beat, Autoscale, ConsumerBootStep)
