"""The WorkController, which assembles a worker process, runs its consumer and shuts it down."""

from __future__ import annotations

import functools
import gc
import logging
import math
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import FileFinder
from typing import Any, Protocol

from greenworker.app.app import App
from greenworker.app.masking import MaskedCall
from greenworker.base.clock import Clock, SystemClock, Timer
from greenworker.base.node_names import node_name
from greenworker.base.resources import resident_bytes
from greenworker.base.shared_flag import SharedFlag
from greenworker.base.tree_memory import trim_memory
from greenworker.bootsteps import Blueprint, Step
from greenworker.bootsteps.order import load_user_steps
from greenworker.broker.delivery import QueueSpec
from greenworker.consumer.consumer import Consumer
from greenworker.errors import EXIT_OK, EXIT_PUT_BACK, EXIT_SOFTWARE
from greenworker.execution.isolation.children.fork_server import ForkServer
from greenworker.execution.ledger import MAX_LOST_ACKS, UNCONFIRMED_AGE, Ledger
from greenworker.execution.middleware.metrics import TaskMetrics
from greenworker.execution.middleware.start_context import StartContext
from greenworker.execution.request import Request, Stage
from greenworker.execution.running import RunningTasks
from greenworker.execution.scheduling.gates.database import DatabaseGate
from greenworker.execution.watchdog.guardian import Guardian
from greenworker.execution.watchdog.loop_monitor import LoopWatch
from greenworker.execution.watchdog.preemption import Blocker, preemption
from greenworker.green.backends import get_backend
from greenworker.green.base import Backend
from greenworker.pool.base import CAPABILITIES, Pool
from greenworker.pool.size import PoolSize
from greenworker.protocol.display import bounded_text
from greenworker.service.early_signals import SHUTDOWN_SIGNALS, term_means_quit
from greenworker.service.handover import Handover
from greenworker.service.ipc import REPORT_INTERVAL, Report
from greenworker.settings import Settings
from greenworker.settings.baseline import baseline_of, has_one_slot
from greenworker.settings.shutdown import quit_interrupts, shutdown_timeout, unattended_timeout
from greenworker.signals import (
    worker_init,
    worker_process_init,
    worker_process_shutdown,
    worker_ready,
    worker_shutdown,
    worker_shutting_down,
)
from greenworker.worker.engine import Engine
from greenworker.worker.isolation import Isolation
from greenworker.worker.process.last_threads import warn_of_last_threads
from greenworker.worker.process.restart import Restarter, SpawnPreflight
from greenworker.worker.process.signals import (
    PAUSE_SIGNALS,
    HangupAction,
    ShutdownMode,
    ShutdownSignals,
    SignalListener,
)
from greenworker.worker.shutdown import Shutdown

logger = logging.getLogger(__name__)

MAX_ARGUMENT_CHARS = 500  # characters of a task's arguments to show


# Seconds to reconnect and settle finished tasks, so that other workers do not rerun them. With quorum queues, a
# reconnect first declares all the delay queues.
SETTLE_TIMEOUT = 10.0
EXIT_TIMEOUT = 5.0  # seconds for the threads that tasks have left, unless the shutdown ``is_patient``


class TaskExecution(Protocol):
    """What the controller and the pool step use of ``worker/execution``, which imports this module."""

    running: RunningTasks
    database_gate: DatabaseGate | None  # None unless the pool is green
    start_context: StartContext

    def start_observing(self) -> None: ...

    def prepare_project(self) -> None: ...

    def activate(self) -> None: ...

    def recover(self) -> None: ...

    def blame(self, task_id: str) -> None: ...

    def excuse_death(self) -> None: ...


class FromStep[T]:
    """An attribute of the worker that the boot step ``step`` owns, under the same name."""

    def __init__(self, step: str) -> None:
        self._step = step

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, worker: WorkController | None, owner: type) -> T:
        if worker is None or all(step.name != self._step for step in worker.blueprint.steps):
            raise AttributeError(f"the worker has no {self._name} until its boot step {self._step} is created")
        value: T = getattr(worker.blueprint.step(self._step), self._name)
        vars(worker)[self._name] = value  # so that the message path reads an ordinary attribute
        return value


class WorkController:
    """Builds the parts of a worker and runs its consumer in the calling thread.

    Each boot step keeps its own state, and sets nothing here. Other steps, users' included, find what it provides
    through ``hub`` and the attributes below.
    """

    timer = FromStep[Timer]("timer")
    queues = FromStep[dict[str, QueueSpec]]("queues")
    pool = FromStep[Pool]("pool")
    pool_size = FromStep[PoolSize]("pool")
    loop_watch = FromStep[LoopWatch]("pool")
    consumer = FromStep[Consumer]("consumer")
    execution = FromStep[TaskExecution]("consumer")
    is_shutdown_broadcast = False  # set by the mailbox
    is_told_to_pause = False  # written by the guardian, so even while the loop is blocked
    _acks_expire_at = 0.0  # monotonic; after that, the broker takes back the messages of its last tasks anyway
    _has_stopped = False  # only the project's threads and exit handlers are left
    _shutdown_mode: ShutdownMode | None = None  # as last requested

    def __init__(
        self,
        app: App,
        settings: Settings,
        steps: Sequence[type[Step[WorkController]]],
        *,
        on_ready: Callable[[str], None] | None = None,
        spawn_preflight: SpawnPreflight | None = None,
        family: str | None = None,
        handover: Handover | None = None,
        make_fork_server: Callable[[WorkController], ForkServer] | None = None,
        engine: Engine | None = None,
        index: int = 0,
        is_fork: bool = False,
    ) -> None:
        """Build the worker from ``steps`` (see worker/steps).

        ``on_ready`` is called once, with the node name, when the worker starts consuming. ``spawn_preflight`` is passed
        to ``Preflight``. Workers with the same ``family`` count as one for limits of scope "worker". ``index``
        is its position among them. A fork of a template leaves restarts to its supervisor.

        Without ``make_fork_server`` all tasks are green, as they must be in a worker embedded in another program.
        """
        app.import_tasks()  # a no-op if a command has already loaded the app by name
        app.set_current()
        self.app = app
        self.settings = settings
        self.engine: Engine = engine or app.engine or Engine()
        shutting_down = SharedFlag()  # tasks read it at their checkpoints, in child processes too
        app.is_shutting_down = shutting_down.is_set
        self.hostname = node_name(settings.worker.name, socket.gethostname())
        self.family = family or self.hostname
        self.handover = handover or Handover({})
        self.backend: Backend = get_backend(settings.worker.pool)
        self.capabilities = CAPABILITIES[settings.worker.pool]
        self.clock: Clock = SystemClock()
        self.ledger = _make_ledger(settings)
        self.consumer_steps = load_user_steps("consumer", (*settings.consumer.steps, *app.steps["consumer"]))
        self._announce = on_ready
        self._index = index
        self._is_fork = is_fork
        self._wants_recycle = False
        self._announcements: list[threading.Event] = []  # each is set when ``worker_shutting_down`` has been sent
        self._reload_requests = 0
        self._is_paused = False  # by TSTP
        self._was_ready = False  # written by the consumer loop
        self._fresh_memory = 0  # resident bytes when the worker started consuming
        self._remote_shutdown = False
        self._reports_standby = self.handover.is_standby  # until it consumes
        self._stalled = False  # shutting down because C code held the GIL for too long
        self.restart_wanted = False  # whether to start another worker once this one has stopped
        self.spawn_preflight = spawn_preflight
        self._restarter = Restarter(spawn_preflight, self.restart)
        self._hangup = HangupAction.detect()
        # A supervisor translates TERM itself, because it also uses it to retire a worker.
        self.term_is_cold = family is None and term_means_quit()
        # Each counts the signals for itself: see ``_grace_period``.
        self._guardian_signals = self._make_shutdown_signals()
        self._listener_signals = self._make_shutdown_signals()
        user_steps = load_user_steps("worker", (*settings.worker.steps, *app.steps["worker"]))
        self.blueprint: Blueprint[WorkController] = Blueprint("Worker", steps, user_steps)
        self.blocker = Blocker()
        self.report_now: Callable[[], None] = lambda: None  # reports to the supervisor, if there is one
        self.measures = _make_metrics(settings)

        worker_init.send(self)
        self.baseline = baseline_of(settings)
        may_fork = make_fork_server is not None
        self.isolation = Isolation(app, settings, self.baseline, self.restart, may_fork=may_fork)
        self.settings = self.isolation.settings
        if make_fork_server is not None and self.isolation.modes.has_children:
            self.isolation.server = make_fork_server(self)
        self._build()

        self.guardian = Guardian(self.backend, self._grace_period)
        self.shutdown = Shutdown(
            self.consumer,
            self.execution.running,
            self.ledger,
            timeout=shutdown_timeout(settings),
            waits_for_project=settings.celery_pool is not None,
            cold_delay=self.engine.cold_delay,
            exit_within=self.guardian.exit_within,
            close_steps=functools.partial(self.blueprint.close, self),
            on_request=shutting_down.set,
        )

    def _make_shutdown_signals(self) -> ShutdownSignals:
        quit_is_cold = quit_interrupts(self.settings)
        return ShutdownSignals(self._hangup, term_is_cold=self.term_is_cold, quit_is_cold=quit_is_cold)

    @property
    def hub(self) -> Any:
        """kombu's event loop, or None if the worker has none: see worker/hub."""
        for step in self.blueprint.steps:
            if step.name == "hub":
                return vars(step)["hub"]
        return None

    @property
    def exits_if_hung(self) -> bool:
        """On Celery's green pools, a task that blocks the loop gets to finish, and so do all the others."""
        has_own_limit = not self.settings.origin("guardian", "hang_after").is_default
        return has_own_limit or not self.baseline.is_patched

    def _build(self) -> None:
        """Create the steps, start the fork server, and prepare this process for tasks."""
        if self.isolation.server is None:
            worker_process_init.send(self.hostname)
            self.blueprint.apply(self)
        else:  # as in Celery, children see what steps do when they are created, but no other process's initialization
            self.blueprint.apply(self)
            tasks = [getattr(task, "celery", task) for task in self.app.tasks.values()]
            self.execution.start_context.survey_modules([task.__module__ for task in tasks])
            self.app.before_children()
            self.isolation.server.start()
            if self.isolation.modes.has_green_tasks:
                worker_process_init.send(self.hostname)
        self.execution.start_observing()
        if self.isolation.modes.has_green_tasks:
            self.execution.prepare_project()

    def run(self) -> int:
        """Run until a signal stops the worker, and return the exit code. Raise BrokerError if the login is refused."""
        freeze_and_trim_memory()
        signals = [*SHUTDOWN_SIGNALS, *PAUSE_SIGNALS]
        if self._hangup is not HangupAction.IGNORED:
            signals.append(signal.SIGHUP)
        listener = SignalListener(signals, self._handle_signal, self.guardian)
        with preemption(lambda: self.guardian.has_deadline, self.blocker), listener:
            exit_code = self.work()
            if not self.restart_wanted:  # after exit code 0, systemd would not replace a hung restart
                self.guardian.exit_code = exit_code
        return exit_code

    def work(self) -> int:
        """Like ``run``, but in any thread and without signal handling: run until ``shutdown`` is requested."""
        if self._must_wait:
            self.consumer.queues.quiet = True
        if not self.handover.is_standby:
            self._consume_when_allowed()
        self.blueprint.start(self)
        try:
            self.consumer.run()
        finally:
            self._stop()
        return self._exit_code()

    @property
    def _must_wait(self) -> bool:
        return self.handover.is_standby or (self.handover.pending and has_one_slot(self.settings))

    def _consume_when_allowed(self) -> None:
        if self._must_wait:
            logger.info("This worker has one slot, so it takes no task until its previous process has exited")
            self.handover.when_done(self._consume_when_allowed)
        elif not self._is_paused:
            self.consumer.queues.quiet = False
            self.consumer.wake()

    def process_index(self, position: int) -> int:
        """Return a number for this process or one of its children that no other of the same worker has."""
        worker = self.settings.worker
        if worker.preload is False:  # each process is a whole worker
            return position
        return position * (worker.processes or 1) + self._index

    def restart(self) -> None:
        """Start a warm shutdown and set ``restart_wanted``, so that the caller of ``run`` starts another worker."""
        if self._is_fork:
            self._wants_recycle = True
        elif not self.shutdown.begun:
            self.restart_wanted = True
            self.limit_shutdown()
            self._shut_down(ShutdownMode.WARM)

    def arguments_of(self, request: Request) -> str:
        """Return a task's arguments as a short text, without their secrets."""
        texts = MaskedCall(request.task.app, request.message).texts(MAX_ARGUMENT_CHARS)
        return bounded_text(" ".join(texts), MAX_ARGUMENT_CHARS)

    def request_reload(self) -> None:
        """Like ``restart``, but only if the current code and settings pass the preflight check. Does not wait."""
        if self._is_fork or (self.handover.generation and not self.settings.worker.reload):
            self._reload_requests += 1
        else:
            self._restarter.request()

    def end(self) -> None:
        """Start a warm shutdown, along with the supervisor and its other workers, if any. Does not wait."""
        self._remote_shutdown = True
        self.restart_wanted = False
        self._shut_down(ShutdownMode.WARM)
        self.report_now()

    @property
    def active_requests(self) -> Sequence[Request]:
        """The requests that are currently running."""
        return tuple(self.ledger.at(Stage.RUNNING))

    def report(self) -> Report:
        """Return the status for a supervisor or systemd. Thread-safe."""
        lag = self.loop_watch.lag
        late = max(0.0, self.clock.monotonic() - lag.due, *lag.delays(REPORT_INTERVAL))
        running = len(self.ledger.at(Stage.RUNNING))
        if len(self.ledger):
            self._acks_expire_at = self.clock.monotonic() + self.settings.broker.lease_timeout
        source = self.consumer.source
        may_owe_acks = self.clock.monotonic() < self._acks_expire_at
        return Report(
            awaits_broker=source is not None and source.unavailable and may_owe_acks,
            is_disconnected=source is None or source.unavailable,
            ready=self._was_ready and not self.shutdown.begun,
            ending=self.shutdown.begun and not self.restart_wanted,
            reloading=self._restarter.in_progress or self.restart_wanted,
            reload_failed=self._restarter.has_failed,
            running=running,
            started=sum(self.consumer.parts.services.dispatcher.started.values()),
            late=late,
            remote_shutdown=self._remote_shutdown,
            fresh_memory=self._fresh_memory,
            name=self.hostname,
            wants_recycle=self._wants_recycle,
            reload_requests=self._reload_requests,
            standby=self._reports_standby,
            broadcast_shutdown=self.is_shutdown_broadcast,
            may_block=not self.exits_if_hung,
        )

    def info(self) -> Mapping[str, Any]:
        """Return the ``info`` of each boot step, by step name."""
        return self.blueprint.info(self)

    def _stop(self) -> None:
        """Stop all steps, without waiting for tasks whose messages were requeued."""
        self._restarter.stop()
        deadline = self.clock.monotonic() + EXIT_TIMEOUT  # one for all, since each signal has its own announcement
        for announced in tuple(self._announcements):
            if self.shutdown.is_patient:
                announced.wait()  # the guardian's deadline also ends this wait
            else:
                announced.wait(max(0.0, deadline - self.clock.monotonic()))
        if self.shutdown.requeued:
            self.blueprint.terminate(self)
            logger.warning("Stopped; %s", self.shutdown.summary())
        else:
            self.blueprint.stop(self)
            if self.shutdown.begun:
                logger.info("Stopped; all running tasks finished")
        if self.isolation.modes.has_green_tasks:
            worker_process_shutdown.send(self.hostname, pid=os.getpid(), exitcode=0)
        worker_shutdown.send(self)
        self._has_stopped = True
        if not self.guardian.has_deadline:  # embedded in another program
            return
        if self.shutdown.is_patient:
            warn_of_last_threads()
        else:
            self.guardian.exit_within(EXIT_TIMEOUT)

    def _exit_code(self) -> int:
        if self.shutdown.requeued or self._stalled:
            return EXIT_PUT_BACK
        if self.shutdown.begun:
            return EXIT_OK
        return EXIT_SOFTWARE  # the consumer has ended, although nobody asked it to

    def _handle_signal(self, signum: signal.Signals) -> None:
        if signum is signal.SIGTSTP:
            self._is_paused = True
            self.consumer.quiet()
        elif signum is signal.SIGCONT:
            self._is_paused = False
            if not self._must_wait:
                self.consumer.resume_consuming()
        elif signum is signal.SIGUSR1:
            self.loop_watch.log_stacks()
        elif signum is signal.SIGHUP and self._hangup is HangupAction.RESTARTS:
            self.request_reload()
        mode = self._listener_signals.mode_for(signum)
        if mode is not None:
            self.restart_wanted = False
            self._shut_down(mode, signum)

    def _shut_down(self, mode: ShutdownMode, signum: signal.Signals = signal.SIGTERM) -> None:
        """Start the shutdown and send ``worker_shutting_down``, without waiting for either.

        Receivers may block, so they run in their own thread: the signal listener must stay free for the next signal.
        """
        announced = threading.Event()
        self._announcements.append(announced)  # first, or an idle worker could stop without waiting for it
        self.shutdown.request(mode)
        # A remote shutdown comes twice, because the supervisor passes it on to all processes.
        is_echo = self._remote_shutdown and mode is self._shutdown_mode
        self._shutdown_mode = mode
        if is_echo or not worker_shutting_down.receivers:
            announced.set()
            return
        exit_code = EXIT_OK
        if mode is ShutdownMode.COLD or self._stalled:
            exit_code = EXIT_PUT_BACK
        fields = {"sig": signum.name, "how": mode.value.title(), "exitcode": exit_code}

        def announce() -> None:
            try:
                worker_shutting_down.send(self.hostname, **fields)
            finally:
                announced.set()

        threading.Thread(target=announce, name="shutting-down", daemon=True).start()

    def _grace_period(self, signum: signal.Signals) -> float | None:
        """Return the seconds that the process has left after ``signum``, or None if that is not a shutdown signal.

        The guardian counts signals itself, because a task may be blocking the signal listener.
        """
        if signum in PAUSE_SIGNALS:
            self.is_told_to_pause = signum is signal.SIGTSTP
        mode = self._guardian_signals.mode_for(signum)
        if mode is None:
            return None
        if mode is ShutdownMode.COLD and self._has_stopped:
            return EXIT_TIMEOUT
        self.execution.excuse_death()
        return self.shutdown.start_deadline(mode)

    def on_ready(self, consumer: Consumer) -> None:
        """Handle the consumer starting to consume, for the first time or after a reconnect."""
        if self._was_ready:
            logger.info("Reconnected; consuming again")
            return
        self._fresh_memory = resident_bytes()
        self._was_ready = True
        self.report_now()  # before a task can crash the process, which would look like a failed start
        worker_ready.send(consumer)
        if self._announce is not None:
            self._announce(self.hostname)

    def on_worker_exit(self) -> None:
        """Handle the exit of another worker process of this supervisor."""
        self.handover.check()
        self.call_soon(self.execution.recover)

    def on_activate(self, predecessors: list[int]) -> None:
        """End the standby, because the whole generation is ready."""
        self.handover.activate(predecessors)
        self.execution.activate()
        self._consume_when_allowed()
        self.call_soon(self._report_active)
        if self.settings.beat.enabled and not self.shutdown.begun:
            self.blueprint.step("beat").start(self)

    def _report_active(self) -> None:
        """Consume before the predecessor is retired, or RabbitMQ would delete its auto-delete queues."""
        try:
            self.consumer.apply_queues()
        finally:
            self._reports_standby = False
            self.report_now()

    def on_supervisor_lost(self) -> None:
        """Shut down, and leave this node's name to the next supervisor's process."""
        self.handover.is_orphan = True
        self.limit_shutdown()
        self.end()

    def on_replaced(self) -> None:
        """Leave this node's name and its place in the cluster to the successor."""
        self.handover.replaced = True
        self.consumer.cluster.stop()
        if self.settings.beat.enabled:  # the successor may have another schedule
            self.blueprint.step("beat").close(self)

    def limit_shutdown(self) -> None:
        """Give the shutdown, now or later, a deadline, because nobody else would end its wait for running tasks."""
        self.shutdown.limit(unattended_timeout(self.settings))

    def keep_alive(self) -> None:
        """Send the broker a heartbeat. Called from a native thread while the loop is blocked."""
        self.consumer.keep_alive()

    def on_gil_held(self, seconds: float) -> None:
        """Schedule a recycle, because C code held the GIL for longer than the broker's heartbeat timeout."""
        if self.exits_if_hung:
            self.timer.call_later(SETTLE_TIMEOUT, functools.partial(self._recycle_after_stall, seconds))

    def _recycle_after_stall(self, seconds: float) -> None:
        """Shut down, so that a new process replaces this one."""
        if self.shutdown.begun:
            return
        logger.error(
            "C code held the GIL for %.0f s, blocking everything else (its stack is above). This process will finish "
            "its tasks and exit with code %d so that it is replaced.",
            seconds,
            EXIT_PUT_BACK,
        )
        self._stalled = True
        self.limit_shutdown()
        self._shut_down(ShutdownMode.WARM)

    def wake(self) -> None:
        """Wake the consumer loop."""
        self.consumer.wake()

    def call_soon(self, call: Callable[[], None]) -> None:
        """Schedule ``call`` in the consumer loop."""
        self.consumer.call_soon(call)


def _make_ledger(settings: Settings) -> Ledger:
    # A lost connection may take with it the acks of all the messages that the worker can hold.
    prefetched = math.ceil(settings.worker.slots.maximum * settings.worker.prefetch_multiplier)
    return Ledger(
        unconfirmed_limit=max(MAX_LOST_ACKS, prefetched + settings.worker.deferred_limit),
        unconfirmed_age=max(UNCONFIRMED_AGE, 3 * settings.broker.heartbeat),
    )


def _make_metrics(settings: Settings) -> TaskMetrics | None:
    if settings.http.listen is None:
        return None  # nobody could read them
    return TaskMetrics(texts=settings.http.token is not None)


def freeze_and_trim_memory() -> None:
    """Reduce the cost of everything that the imports left in memory. Call once all imports are done.

    * Existing objects are permanent, so they are frozen and full collections skip them. That halves the duration of a
      full collection, during which no task can run.
    * Memory that only the imports needed is returned to the OS, if the C library supports it. That includes their
      listings of all package folders, which a later import reads again.
    """
    for path, finder in list(sys.path_importer_cache.items()):
        if type(finder) is FileFinder:
            sys.path_importer_cache.pop(path, None)
    gc.collect()
    gc.freeze()
    trim_memory()
