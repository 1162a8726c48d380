"""Builds the services that take a task from receipt to settlement, and the middleware around them.

They outlive the broker connection. The consumer step starts and stops them through a blueprint of their own, whose
steps are in ``worker/services``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from typing import TYPE_CHECKING

from kombu.clocks import LamportClock

from greenworker.app.limits import limits_of
from greenworker.app.services import failed_store, open_broadcasts, start_log
from greenworker.app.task_sections import fixed_time_limits, has_history, prepare_tasks
from greenworker.base.resources import available_bytes, resident_bytes
from greenworker.broker.dead_letters import DeadLetters
from greenworker.broker.delivery import Delivery
from greenworker.broker.events import EventBuffer, EventDispatcher
from greenworker.broker.replacer import Replacer
from greenworker.consumer.strategy import TaskServices
from greenworker.errors import BrokerError, StateFolderError
from greenworker.execution.early_acks import EarlyAcks
from greenworker.execution.executor import TaskExecutor
from greenworker.execution.interruption import TimedCalls
from greenworker.execution.isolation.repairs.run_output import RunOutput
from greenworker.execution.isolation.repairs.task_attributes import TaskAttributes
from greenworker.execution.limit_overrides import TaskLimits
from greenworker.execution.links import ERRBACK_TIMEOUT
from greenworker.execution.middleware.base import Middleware, MiddlewareStack
from greenworker.execution.middleware.costs import TaskCosts
from greenworker.execution.middleware.history import TaskHistory
from greenworker.execution.middleware.hooks import HookRunner, Hooks
from greenworker.execution.middleware.project import ProjectMiddleware, project_middleware
from greenworker.execution.middleware.release import Releases, worker_releases
from greenworker.execution.middleware.reporting import StartedResults, TaskEvents
from greenworker.execution.middleware.signals import Signals
from greenworker.execution.middleware.start_context import StartContext
from greenworker.execution.middleware.task_keys import KeyCounts, KeysInLog
from greenworker.execution.middleware.time_limits import FixedTimeLimits
from greenworker.execution.middleware.timing_budget import TimingBudget
from greenworker.execution.middleware.unique import UniqueLocks
from greenworker.execution.request import Request, Stage
from greenworker.execution.scheduling.dispatch import Dispatcher
from greenworker.execution.scheduling.gates.base import Divert, Gate
from greenworker.execution.scheduling.gates.database import DatabaseGate
from greenworker.execution.scheduling.gates.limiter import LastCheck
from greenworker.execution.scheduling.gates.one_at_a_time import OneAtATimeGate
from greenworker.execution.scheduling.gates.quarantine import PoisonDetector
from greenworker.execution.scheduling.gates.rate import RateGate
from greenworker.execution.scheduling.gates.task_controls import TaskControls
from greenworker.execution.scheduling.scheduler import Scheduler
from greenworker.execution.settlement import Settler
from greenworker.execution.subprocesses import track_subprocesses
from greenworker.green.aio.hub_calls import HubCalls
from greenworker.green.stacks import log_without_locks
from greenworker.green.switch_timer import SwitchTimer
from greenworker.green.thread_jobs import attribute_jobs_to_submitters
from greenworker.integrations.django.release import uses_django
from greenworker.integrations.registry import registry
from greenworker.pool.base import PoolClosedError
from greenworker.settings import Settings
from greenworker.settings.baseline import switches_as_in_celery
from greenworker.settings.state import state_directory
from greenworker.worker.failure_keeper import FailureKeeper
from greenworker.worker.limits import WorkerLimits
from greenworker.worker.parked_tasks import ParkedTasks
from greenworker.worker.recovery import Recovery, inflight_key
from greenworker.worker.scheduling import make_pacer, make_statistics, queue_order
from greenworker.worker.state_db import StateDB

if TYPE_CHECKING:
    from greenworker.broker.publisher import Publisher
    from greenworker.execution.scheduling.stats import Statistics
    from greenworker.worker.controller import WorkController
    from greenworker.worker.history_writer import HistoryWriter
    from greenworker.worker.host_limits import HostLimits

logger = logging.getLogger(__name__)

# By default, [worker] prefetch_bytes is the available memory divided by this. A message is held both raw and decoded,
# which takes three times its size if it contains long strings, and ten times if it contains many numbers.
PREFETCH_MEMORY_DIVISOR = 12
MIN_PREFETCH_BYTES = 1024 * 1024


class Execution:
    """Owns the services. ``tasks`` holds those for incoming messages; boot steps use the other public ones."""

    def __init__(self, worker: WorkController, state: StateDB) -> None:
        """Raise the errors of ``prepare_tasks``, or SettingsError if ``release`` or ``middleware`` is invalid."""
        self._worker = worker
        self.app = app = worker.app
        self._revocations = state.revocations
        self.prefetch_bytes = _prefetch_bytes(worker.settings)
        prepare_tasks(app)
        self.start_context = StartContext(keep=worker.settings.worker.keep_context)
        self._releases = worker_releases(worker.settings, worker.timer, limits=worker.capabilities.limits)
        self.coroutines = worker.engine.coroutines(
            worker.backend, worker.timer, worker.settings.guardian.block_after, self._releases.for_coroutines
        )
        self.hub_calls = HubCalls(worker.backend)
        self.host_limits = self._make_host_limits()
        self.replacer = Replacer(app.publisher)
        self.results = worker.engine.results(app)
        self.broadcasts = open_broadcasts(worker.settings)
        self.events = _event_dispatcher(worker, self.broadcasts, state.logical_clock)
        app.use_worker(
            self.coroutines.run,
            lambda kind, fields: self.hub_calls.call(lambda: self.events.send(kind, fields)),
            self.hub_calls.proxy,
        )

        self._has_max_running: dict[str, bool] = {}  # by task name, without remote control
        self.history = TaskHistory(app.tasks.values())
        self.costs = _task_costs(worker)
        self.history_writer = self._make_history_writer()
        self.key_counts = KeyCounts(app, worker.clock)
        is_celery = app.engine is not None
        self.parked_tasks = ParkedTasks(worker.settings, lambda: worker.restart_wanted) if is_celery else None
        self._middleware = MiddlewareStack()
        dead_letters = DeadLetters(self.replacer, worker.ledger, worker.queues, worker.clock, worker.hostname)
        self._settler = self._make_settler(dead_letters)
        store = failed_store(worker.settings)
        self.failure_keeper = None if store is None else FailureKeeper(app, store, worker.clock, worker.hostname)
        if self.failure_keeper is not None:
            self._settler.keep_failed = self.failure_keeper.keep
        self.running = worker.engine.running(worker.ledger, worker.pool, self._settler)
        self.limits = WorkerLimits(worker, self._settler, lambda: self.tasks.scheduler, self._revocations)
        self.fair = self.limits.make_fair(self._divert, self.prefetch_bytes // 2)
        self._rate_parking = self.limits.make_rate_parking(self._divert, self.prefetch_bytes // 2)
        self.task_controls = TaskControls(
            app,
            side_queues=self.limits.side_queues,
            dispatcher=lambda: self.tasks.dispatcher,
            limits=self.limits,
            call_soon=worker.call_soon,
            changes=state.changed_tasks,
            changed_at=state.changed_at,
        )
        self.poison_detector = PoisonDetector(
            start_log(worker.settings),
            worker.timer,
            worker.settings.task.max_crashes,
            self._resume,
            run_in_slot=self._run_in_slot,
            on_deaths=self._refresh_prefetch,
        )
        self._statistics = self._make_statistics()
        self.database_gate = self._make_database_gate()
        self.children = worker.isolation.make_gate(
            engine=worker.engine,
            pool=worker.pool,
            statistics=self._statistics,
            timer=worker.timer,
            send_event=self.events.send,
            connect_child=None if self.host_limits is None else self.host_limits.arbiter.connect_child,
        )
        runner = HookRunner(worker.timer, self.coroutines, limits=worker.capabilities.limits)
        self._middleware.use(
            ordered_middleware(worker, self.start_context, runner, self._releases, self._worker_middleware())
        )

        self.early_acks = EarlyAcks(
            state_directory(worker.settings),
            inflight_key(worker),
            worker.timer,
            worker.call_soon,
            lambda: worker.consumer.source,
            on_acked=self._on_acked,
        )
        executor = self._make_executor()
        self._recovery = Recovery(worker, executor, self._settler, self.replacer)
        scheduler = self._make_scheduler(executor)
        dispatcher = self._make_dispatcher(executor, scheduler)
        self.task_limits = TaskLimits(app.tasks, self.limits.rates, state.changed_limits, state.changed_at)
        if self.limits.breakers is not None:
            self.task_limits.close_breakers = self.limits.breakers.close
        self.tasks = TaskServices(
            ledger=worker.ledger,
            dispatcher=dispatcher,
            scheduler=scheduler,
            settler=self._settler,
            dead_letters=dead_letters,
            middleware=self._middleware,
            clock=worker.clock,
            set_aside=self._make_set_aside(),
            crash_count=lambda: self.poison_detector.deaths,
            paused=self.task_controls.paused,
            set_aside_paused=self.task_controls.set_aside,
            fair=self.fair,
            children=self.children,
        )

    def start_observing(self) -> None:
        """Install the hooks, also if only children run tasks: they tell which parts of a run's time are known."""
        settings = self._worker.settings.worker
        if settings.observe_calls:
            registry.observe_calls()
        if settings.time_breakdown:
            registry.time_queries()

    def prepare_project(self) -> None:
        """Adapt code that expects a process to itself. Call in the main thread, after the project's startup signals."""
        _prepare_project(self._worker, self.start_context)
        self._middleware.refresh()

    def activate(self) -> None:
        """Note that the worker is connected, and is not on standby."""
        if self.history_writer is not None:
            self.history_writer.activate()

    def recover(self) -> None:
        """Clean up after dead worker processes. Call from the consumer loop."""
        consumer = self._worker.consumer
        if consumer.source is not None and not consumer.closing.is_set():
            self._recovery.run(consumer.source)

    @property
    def has_unfinished_tasks(self) -> bool:
        """Whether a shutdown has stopped waiting for any task."""
        return self._worker.shutdown.requeued > 0

    def connected(self) -> None:
        """Prepare for a new connection, just before the consumer loop runs on it."""
        self.early_acks.record_session()
        self.recover()
        if not self._worker.handover.is_standby:
            self.activate()

    def blame(self, task_id: str) -> None:
        """Record that this task is why the process exits: see PoisonDetector.blame. Called from a native thread."""
        self.poison_detector.blame(task_id, self._worker.ledger.at(Stage.RUNNING), start_log(self._worker.settings))

    def excuse_death(self) -> None:
        """Keep a kill from now on from counting against the running tasks. Takes no lock, and does not wait."""
        detector, max_memory = self.poison_detector, self._worker.settings.worker.max_memory
        # The supervisor also sends SIGTERM for max_memory, and a task that goes on growing is to blame then.
        if detector.is_excused or (max_memory is not None and resident_bytes() > max_memory):
            return
        detector.is_excused = True
        if detector.running:
            self._worker.backend.original("_thread", "start_new_thread")(self._write_excuses, ())

    def _write_excuses(self) -> None:
        try:
            with closing(start_log(self._worker.settings)) as log:
                self.poison_detector.excuse(log)
        except (BrokerError, StateFolderError) as exc:
            text = "If this worker is killed, that will count as a crash of its running tasks: %s"
            log_without_locks(self._worker.backend.original("select", "poll"), logger, logging.WARNING, text, exc)

    def _is_limited(self, name: str) -> bool:
        """Return whether a task has a ``max_running``, from its code, the settings or remote control."""
        if name not in self._has_max_running:
            tasks = self.app.tasks
            self._has_max_running[name] = name in tasks and limits_of(tasks[name]).max_running is not None
        return self._has_max_running[name] or name in self.task_controls.max_running

    def _gates(self) -> Iterator[Gate]:
        """Yield the conditions for starting a task, in the order in which they are asked. Add new ones here."""
        yield self.task_controls
        yield self.poison_detector  # a quarantined task may wait long, and must hold nothing
        if names := {task.name for task in self.app.tasks.values() if task.runs_one_at_a_time}:
            yield OneAtATimeGate(names, self._is_limited)
        if self.host_limits is not None:
            yield self._make_host_gate(self.host_limits)
        if self.database_gate is not None:
            yield self.database_gate
        yield from self.limits.limiters
        if self.children is not None:
            yield self.children  # after the permits, or one tenant's backlog would never be set aside
        yield RateGate(self.limits.rates)
        yield from map(LastCheck, self.limits.limiters)
        if self.fair is not None:
            yield self.fair

    def _worker_middleware(self) -> Iterator[Middleware]:
        """Yield the middleware that stays in the worker, outermost first. Add new middleware here.

        Middleware that holds a contended resource comes before the user code that needs it: a permit is released only
        after the task's connections are.
        """
        worker, app = self._worker, self.app
        yield FixedTimeLimits(dict(fixed_time_limits(app)))
        log = worker.settings.log
        yield worker.engine.task_log(logging.getLevelName(log.tasks), shows_values=log.level is not None)  # outermost
        yield self.poison_detector
        if self.fair is not None:
            yield self.fair
        if self._rate_parking is not None:
            yield self._rate_parking
        yield from self.limits.limiters
        if self.host_limits is not None:
            yield self.host_limits.middleware
        if self.children is not None:
            yield self.children
            yield self.children.measures
        if self.limits.calls is not None:
            yield UniqueLocks(self.limits.calls, worker.clock)  # unlocks before anything reports the task as done
        yield self._statistics
        yield TaskEvents(self.events)
        yield self.history
        if self.history_writer is not None:
            yield self.history_writer
        yield self.costs  # inside the writer, so that it has stopped the stopwatch by then
        yield self.key_counts
        if self.parked_tasks is not None:
            yield self.parked_tasks
        if worker.measures is not None:
            yield worker.measures
        yield StartedResults(app.tasks, app.result_store, worker.hostname)

    def _make_database_gate(self) -> DatabaseGate | None:
        worker = self._worker
        if not worker.capabilities.green:
            return None
        is_as_in_celery = worker.baseline.is_prefork_sized or worker.baseline.is_threaded
        # Without sharing, a run counts as in the database until it ends, which says nothing about the load there.
        takes_turns = bool(worker.settings.worker.share_database_connections) and not is_as_in_celery
        return DatabaseGate(self._statistics, worker.clock, self._wake_scheduler, takes_turns=takes_turns)

    def _make_host_gate(self, host_limits: HostLimits) -> Gate:
        from greenworker.execution.scheduling.gates.hosts import HostGate  # most workers have no such limits

        calls = host_limits.arbiter.backlog
        return HostGate(calls, host_limits.count_sharers, self._count_places, self._statistics, self._wake_scheduler)

    def _count_places(self, task_name: str) -> int:
        slots = self._worker.pool.size
        if self.children is not None and task_name in self.children.names:
            return min(slots, self.children.allowance.children())
        return slots

    def _make_statistics(self) -> Statistics:
        statistics = make_statistics(self._worker, self.limits.scheduler_lock)
        if self.host_limits is not None:
            statistics.host_waits = self.host_limits.arbiter.waits
            statistics.host_status = self.host_limits.arbiter.status
        return statistics

    def _make_host_limits(self) -> HostLimits | None:
        if not self._worker.settings.hosts:
            return None
        from greenworker.worker.host_limits import HostLimits  # most workers have none

        return HostLimits(self._worker, self.hub_calls)

    def _make_history_writer(self) -> HistoryWriter | None:
        if not has_history(self._worker.settings):
            return None
        from greenworker.worker.history_writer import HistoryWriter  # it is off by default

        return HistoryWriter(self.app, self.history, self.costs, self._worker.hostname, self._worker.handover)

    def _make_settler(self, dead_letters: DeadLetters) -> Settler:
        worker, engine = self._worker, self._worker.engine
        errbacks = TimedCalls(worker.timer, ERRBACK_TIMEOUT, limits=worker.capabilities.limits)
        links = engine.links(self.app, self.app.result_store, clock=worker.clock, errbacks=errbacks)
        links.is_job_revoked = self._revocations.is_job_revoked
        return engine.settler(
            app=self.app,
            results=self.app.result_store,
            replacer=self.replacer,
            links=links,
            dead_letters=dead_letters,
            ledger=worker.ledger,
            clock=worker.clock,
            timer=worker.timer,
            middleware=self._middleware,
        )

    def _make_executor(self) -> TaskExecutor:
        worker = self._worker
        return worker.engine.executor(
            hostname=worker.hostname,
            timer=worker.timer,
            clock=worker.clock,
            coroutines=self.coroutines,
            middleware=self._middleware,
            settler=self._settler,
            ledger=worker.ledger,
            revocations=self._revocations,
            on_overdue=self.running.settle_overdue,
            on_stuck=self._release_permit,
            limits=worker.capabilities.limits,
            ack_early=self.early_acks.ack,
            postpone=self._postpone,
        )

    def _make_scheduler(self, executor: TaskExecutor) -> Scheduler:
        worker = self._worker
        return Scheduler(
            pool=worker.pool,
            perform=executor.perform,
            gates=tuple(self._gates()),
            statistics=self._statistics,
            order=queue_order(worker),
            queue=None if self.fair is None else self.fair.queue,
            make_pacer=partial(make_pacer, worker, self.early_acks.pending),
            reason_to_skip=executor.reason_to_skip,
            divert=self._divert,
            timer=worker.timer,
            clock=worker.clock,
            call_soon=worker.call_soon,
            lock=self.limits.scheduler_lock,
        )

    def _make_dispatcher(self, executor: TaskExecutor, scheduler: Scheduler) -> Dispatcher:
        worker = self._worker
        make: Callable[..., Dispatcher] = Dispatcher
        if self.app.debounced:
            from greenworker.execution.scheduling.debounce import DebouncingDispatcher  # most workers never need it

            assert self.limits.calls is not None
            rules = {task.name: rule for task in self.app.tasks.values() if (rule := limits_of(task).debounce)}
            make = partial(DebouncingDispatcher, rules, self.limits.calls)
        return make(
            pool=worker.pool,
            scheduler=scheduler,
            executor=executor,
            running=self.running,
            side_queues=self.limits.side_queues,
            ledger=worker.ledger,
            revocations=self._revocations,
            rates=self.limits.rates,
            middleware=self._middleware,
            timer=worker.timer,
            clock=worker.clock,
            call_soon=worker.call_soon,
            deferred_limit=worker.settings.worker.deferred_limit,
            deferred_bytes=self.prefetch_bytes // 2,  # leave room for the other messages
            can_park=self.app.publisher.can_park,
            park_for_turn=None if self.fair is None else self.fair.park,
            rate_parking=self._rate_parking,
        )

    def _make_set_aside(self) -> Callable[[Delivery], bool] | None:
        set_aside = self.limits.set_aside
        if set_aside is None or not self.app.debounced:
            return set_aside
        from greenworker.execution.scheduling.debounce import unless_debounced

        return partial(unless_debounced, self.app.debounced, set_aside)

    def _resume(self, request: Request) -> None:
        self.tasks.scheduler.resume(request)

    def _postpone(self, request: Request) -> None:
        self.tasks.dispatcher.postpone(request)

    def _divert(self, request: Request, answer: Divert) -> None:
        self.tasks.dispatcher.divert(request, answer)

    def _run_in_slot(self, job: Callable[[], None]) -> None:
        with suppress(PoolClosedError):  # the shutdown requeues the request that the job was for
            self._worker.pool.submit(lambda run: job())

    def _wake_scheduler(self) -> None:
        self.tasks.scheduler.wake()

    def _on_acked(self) -> None:
        self.tasks.scheduler.on_acked()

    def _refresh_prefetch(self) -> None:
        self.tasks.dispatcher.refresh_prefetch()

    def _release_permit(self, request: Request) -> None:
        """Release the permit of a task whose body is suspended for good and will never leave its slot."""
        for limiter in self.limits.limiters:
            limiter.on_release(request)
        if self.fair is not None:
            self.fair.on_release(request)


def ordered_middleware(
    worker: WorkController,
    context: StartContext,
    runner: HookRunner,
    releases: Releases,
    own: Iterable[Middleware] = (),
) -> Iterator[Middleware]:
    """Yield all middleware of a worker or a child process, outermost first. ``own`` is what only that one has."""
    yield context  # all other middleware may call the project's code
    yield KeysInLog(worker.app)  # before anything logs
    yield from own
    for each in project_middleware(worker.app):  # around the signals, which Celery's tracer sends itself
        yield ProjectMiddleware(each, runner)
    yield Signals(worker.clock, lambda: worker.consumer)  # around the hooks, as in Celery
    yield Hooks(worker.app.tasks, runner)
    yield releases


def _prepare_project(worker: WorkController, context: StartContext) -> None:
    tasks = [getattr(task, "celery", task) for task in worker.app.tasks.values()]
    if worker.capabilities.green:  # elsewhere, a thread does not know which run has started it
        if not switches_as_in_celery(worker.settings):  # there, tasks may count on seeing each other's writes
            TaskAttributes(worker.baseline.concurrency).intercept(tasks)
        RunOutput().intercept()
        attribute_jobs_to_submitters()
    if worker.capabilities.terminate:
        track_subprocesses()
    if uses_django():
        registry.install("django_cache")
    if worker.baseline.is_threaded and not _wants_startup_values(worker.settings):
        return  # Celery's threads start without the values from startup, such as a decimal context or a language.
    withheld = context.capture([task.__module__ for task in tasks], alone=worker.settings.worker.pool == "solo")
    if withheld:
        logger.warning(
            "Tasks will not see %s, set at startup: only plain data is copied to each task, because concurrent tasks "
            "cannot share a connection or session. Create it in the task, or set isolation = process",
            ", ".join(withheld),
        )


def _wants_startup_values(settings: Settings) -> bool:
    """Return whether the operator has asked for more of a process's state than Celery's pools of threads give."""
    keeps_context = settings.worker.keep_context and settings.origin("worker", "keep_context").is_set_by_operator
    return bool(settings.task.thread_safe or settings.worker.process_signals or keeps_context)


def _task_costs(worker: WorkController) -> TaskCosts:
    switch_timer = SwitchTimer(worker.backend) if worker.settings.worker.time_breakdown else None
    return TaskCosts(switch_timer, worker.timer, timing_budget(worker.settings))


def timing_budget(settings: Settings, *, is_child: bool = False) -> TimingBudget:
    """Return the budget of one process. The history shows the parts of each run, so with it all are timed."""
    return TimingBudget(is_unlimited=has_history(settings), is_child=is_child)


def _prefetch_bytes(settings: Settings) -> int:
    total = settings.worker.prefetch_bytes or max(MIN_PREFETCH_BYTES, available_bytes() // PREFETCH_MEMORY_DIVISOR)
    return total // (settings.worker.processes or 1)


def _event_dispatcher(worker: WorkController, broadcasts: Publisher, logical_clock: LamportClock) -> EventDispatcher:
    settings = worker.settings.events
    # A native lock costs a tenth of a green one. It is safe here because no greenlet switches while it holds the lock.
    make_lock = worker.backend.original("_thread", "allocate_lock")
    return EventDispatcher(
        broadcasts,
        worker.settings.broker.url[0],
        worker.hostname,
        logical_clock,
        exchange=settings.exchange,
        task_events=settings.tasks,
        buffer=EventBuffer(settings.buffer_limit, settings.buffer_bytes, make_lock),
    )
