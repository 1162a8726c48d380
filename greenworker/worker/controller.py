"""The WorkController: puts one worker process together, runs its consumer, and ends it."""

from __future__ import annotations

import ctypes
import functools
import gc
import logging
import math
import signal
import socket
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from kombu.clocks import LamportClock

from greenworker.app.app import App
from greenworker.base.clock import Clock, SystemClock, Timer
from greenworker.base.memory import bytes_left, resident_bytes
from greenworker.bootsteps import Blueprint, Step
from greenworker.bootsteps.order import user_steps
from greenworker.broker.delivery import QueueSpec
from greenworker.consumer.consumer import Consumer
from greenworker.errors import EXIT_OK, EXIT_PUT_BACK, EXIT_SOFTWARE
from greenworker.execution.dispatch import Dispatcher
from greenworker.execution.ledger import FORGOTTEN_ACKS, UNPROVEN_AGE, Ledger
from greenworker.execution.request import Request, Stage
from greenworker.execution.revocations import Revocations
from greenworker.execution.running import RunningTasks
from greenworker.execution.state_table import StateTable
from greenworker.green.backends import library
from greenworker.green.base import Library
from greenworker.middleware.metrics import Measures
from greenworker.pool.base import CAPABILITIES, Pool
from greenworker.pool.size import PoolSize
from greenworker.service.early_signals import END_SIGNALS
from greenworker.service.ipc import REPORT_INTERVAL, Report
from greenworker.settings import Settings
from greenworker.signals import worker_init, worker_ready, worker_shutdown, worker_shutting_down
from greenworker.watchdog.guardian import Guardian
from greenworker.watchdog.loop_monitor import LoopWatch
from greenworker.watchdog.preemption import Occupant, preemption
from greenworker.worker.engine import Engine
from greenworker.worker.process.restart import Restarts, Try
from greenworker.worker.process.signals import WORK_SIGNALS, End, EndSignals, Hangup, SignalListener
from greenworker.worker.shutdown import Shutdown

logger = logging.getLogger(__name__)

# The default of [worker] prefetch_bytes, as a share of the memory that is left. A message is here as it came, and
# decoded: that takes three times its size if it has long texts, and ten times if it has many numbers.
SHARE, LEAST_BYTES = 12, 1024 * 1024
SETTLE_TIMEOUT = 1.0  # seconds to connect again and settle what has ended here, or other workers would run it again
EXIT_TIMEOUT = 5.0  # seconds for the interpreter to exit once all is stopped: it waits for threads that tasks left


class WorkController:
    """Builds the parts of a worker and runs its consumer in the calling thread.

    Fixed from the start: app, settings, engine, hostname, family, library, capabilities, clock, prefetch_bytes, ledger,
    measures (None: nobody asks for them). Set by the step of the same name, in its ``create``: timer, hub, queues,
    pool, consumer. Also set by steps: pool_size and
    loop_watch (Pool); revocations, paused_queues, changed_limits and logical_clock (StateDB); dispatcher,
    running, blame and recover (Consumer). Anybody may read them.
    """

    timer: Timer
    queues: dict[str, QueueSpec]
    pool: Pool
    pool_size: PoolSize
    loop_watch: LoopWatch
    revocations: Revocations
    paused_queues: StateTable
    told: StateTable  # see consumer/control_state
    changed_limits: StateTable
    logical_clock: LamportClock
    consumer: Consumer
    running: RunningTasks
    dispatcher: Dispatcher
    blame: Callable[[str], None]
    recover: Callable[[], None]

    def __init__(
        self,
        app: App,
        settings: Settings,
        steps: Sequence[type[Step[WorkController]]],
        *,
        on_ready: Callable[[str], None] | None = None,
        try_anew: Try | None = None,
        family: str | None = None,
    ) -> None:
        """``family``: what this worker and others have in common that count as one for limits of scope "worker".

        ``steps``: as in worker/steps. ``on_ready`` is called once, with the node's name, when the worker begins to
        consume. ``try_anew`` as for ``Trial``.
        """
        app.import_tasks()  # does nothing where a command has loaded the app by its name
        app.set_current()
        self.app = app
        self.settings = settings
        self.engine: Engine = app.engine or Engine()
        self.hostname = node_name(settings.worker.name, socket.gethostname())
        self.family = family or self.hostname
        self.library: Library = library(settings.worker.pool)
        self.capabilities = CAPABILITIES[settings.worker.pool]
        self.clock: Clock = SystemClock()
        prefetch_bytes = settings.worker.prefetch_bytes or max(LEAST_BYTES, bytes_left() // SHARE)
        self.prefetch_bytes = prefetch_bytes // (settings.worker.processes or 1)
        prefetched = math.ceil(settings.worker.slots.maximum * settings.worker.prefetch_multiplier)
        self.ledger = Ledger(
            unproven_limit=max(FORGOTTEN_ACKS, prefetched + settings.worker.deferred_limit),
            unproven_age=max(UNPROVEN_AGE, 3 * settings.broker.heartbeat),
        )
        self.hub: Any = None
        self.consumer_steps = user_steps("consumer", (*settings.consumer.steps, *app.steps["consumer"]))
        self._announce = on_ready
        self._was_ready = False  # written by the consumer's loop
        self._fresh_memory = 0  # resident bytes when the worker began to consume
        self._remote_shutdown = False
        self._gave_way = False  # ended because C code had held the interpreter for too long
        self.restart_wanted = False  # whether another worker is to be started when this one has ended
        self.try_anew = try_anew
        self._restarts = Restarts(try_anew, self.restart)
        self._hangup = Hangup.now()
        self._heard = EndSignals(self._hangup)  # of the guardian
        self._acted_on = EndSignals(self._hangup)  # of the signal listener
        self.blueprint: Blueprint[WorkController] = Blueprint(
            "Worker", steps, user_steps("worker", (*settings.worker.steps, *app.steps["worker"]))
        )
        self.occupant = Occupant()
        self.on_block: Callable[[int, float, float], None] = lambda thread, now, due: None  # see BlockPolicy.on_look
        self.report_now: Callable[[], None] = lambda: None  # to the supervisor, if there is one
        http = settings.http
        self.measures = None if http.listen is None else Measures(texts=http.token is not None)
        worker_init.send(self)
        self.blueprint.apply(self)
        self.guardian = Guardian(self.library, self._patience)
        self.shutdown = Shutdown(
            self.consumer,
            self.running,
            self.ledger,
            timeout=settings.worker.shutdown_timeout,
            acked_timeout=self._acked_timeout(),
            end_within=self.guardian.end_within,
            close_steps=functools.partial(self.blueprint.close, self),
        )

    def run(self) -> int:
        """Work until a signal ends the worker; returns the exit code. Raises BrokerError if our login is refused."""
        settle_memory()
        hangup = () if self._hangup is Hangup.IGNORED else (signal.SIGHUP,)
        signals = (*END_SIGNALS, *WORK_SIGNALS, *hangup)
        with preemption(self.is_ending, self.occupant), SignalListener(signals, self._act, self.guardian):
            exit_code = self.work()
            if not self.restart_wanted:  # with 0, systemd would not replace a process that hangs before its restart
                self.guardian.exit_code = exit_code
        return exit_code

    def work(self) -> int:
        """As ``run``, in any thread and without listening for signals: work until ``shutdown`` is asked to end it."""
        self.blueprint.start(self)
        try:
            self.consumer.run()
        finally:
            self._stop()
        return self._exit_code()

    def restart(self) -> None:
        """Begin a warm shutdown, and set ``restart_wanted``, so that the caller of ``run`` starts another worker."""
        if not self.shutdown.begun:
            self.restart_wanted = True
            self._shut_down(End.WARM)

    def renew(self) -> None:
        """As ``restart``, unless a worker with the present code and settings could not start. Does not wait."""
        self._restarts.ask()

    def end(self) -> None:
        """Shut down as after a SIGTERM, together with the supervisor and its other workers, if any. Does not wait."""
        self._remote_shutdown = True
        self._act(signal.SIGTERM)

    @property
    def active_requests(self) -> Sequence[Request]:
        """What runs now."""
        return tuple(self.ledger.at(Stage.RUNNING))

    def report(self) -> Report:
        """What a supervisor, or systemd, wants to know. Any thread may ask."""
        lag = self.loop_watch.lag
        late = max(0.0, self.clock.monotonic() - lag.due, *lag.late(REPORT_INTERVAL))
        running = len(self.ledger.at(Stage.RUNNING))
        return Report(
            ready=self._was_ready and not self.shutdown.begun,
            ending=self.shutdown.begun and not self.restart_wanted,
            reloading=self.restart_wanted or self._restarts.goes_on,
            running=running,
            started=sum(self.dispatcher.started.values()),
            late=late,
            remote_shutdown=self._remote_shutdown,
            fresh_memory=self._fresh_memory,
        )

    def info(self) -> Mapping[str, Any]:
        """The ``info`` of each boot step, by the step's name."""
        return self.blueprint.info(self)

    def _stop(self) -> None:
        """Stop all steps. Does not wait for tasks whose messages were put back."""
        self._restarts.stop()
        if self.shutdown.put_back:
            self.blueprint.terminate(self)
            logger.warning("Stopped; %d running tasks were put back", self.shutdown.put_back)
        else:
            self.blueprint.stop(self)
            if self.shutdown.begun:
                logger.info("Stopped; every running task has ended")
        worker_shutdown.send(self)
        if self.guardian.counting:
            self.guardian.end_within(EXIT_TIMEOUT)

    def _exit_code(self) -> int:
        if self.shutdown.put_back or self._gave_way:
            return EXIT_PUT_BACK
        return EXIT_OK if self.shutdown.begun else EXIT_SOFTWARE

    def _act(self, signum: signal.Signals) -> None:
        if signum is signal.SIGTSTP:
            self.consumer.quiet()
        elif signum is signal.SIGCONT:
            self.consumer.go_on()
        elif signum is signal.SIGUSR1:
            self.loop_watch.log_stacks()
        elif signum is signal.SIGHUP and self._hangup is Hangup.RESTARTS:
            self.renew()
        end = self._acted_on.asks_for(signum)
        if end is not None:
            self.restart_wanted = False
            self._shut_down(end, signum)

    def _shut_down(self, end: End, signum: signal.Signals = signal.SIGTERM) -> None:
        """Begin to shut down, and send ``worker_shutting_down``. Waits for neither.

        Its receivers may wait, so they have a thread of their own: the signal listener must hear the next signal.
        """
        self.shutdown.ask(end)
        if not worker_shutting_down.receivers:
            return
        exit_code = EXIT_PUT_BACK if end is End.COLD or self._gave_way else EXIT_OK
        fields = {"sig": signum.name, "how": end.value.title(), "exitcode": exit_code}
        threading.Thread(
            target=worker_shutting_down.send, args=(self.hostname,), kwargs=fields, name="shutting-down", daemon=True
        ).start()

    def _patience(self, signum: signal.Signals) -> float | None:
        """How many seconds the guardian gives the process after a signal; None if the signal does not end it.

        The guardian counts signals by itself, because a task may keep the signal listener from running.
        """
        end = self._heard.asks_for(signum)
        return None if end is None else self.shutdown.patience(end)

    def on_ready(self, consumer: Consumer) -> None:
        """Called by the consumer whenever it begins to consume, for the first time or after a reconnect."""
        if self._was_ready:
            logger.info("Connected again, consuming")
            return
        self._fresh_memory = resident_bytes()
        self._was_ready = True
        self.report_now()  # before a task can end the process, which the supervisor would take for a failed start
        worker_ready.send(consumer)
        if self._announce is not None:
            self._announce(self.hostname)

    def end_because_of(self, task_id: str) -> None:
        """Record that this process ends because one task keeps it from running. Called by a native thread."""
        self.blame(task_id)

    def _acked_timeout(self) -> float:
        """How long a warm shutdown waits for tasks that are lost if they do not end."""
        timeout = self.settings.worker.shutdown_timeout
        is_set = not self.settings.origin("worker", "shutdown_timeout").is_default
        return timeout if is_set else max(timeout, self.engine.acked_timeout)

    def is_ending(self) -> bool:
        """Whether the process was told to end, by a signal or by remote control."""
        return self.guardian.counting

    def keep_alive(self) -> None:
        """Send the broker a sign of life. Called by a native thread while the loop is blocked."""
        self.consumer.keep_alive()

    def interpreter_was_held(self, seconds: float) -> None:
        """C code has kept every thread from running, for longer than the broker waits for a heartbeat."""
        self.timer.call_later(SETTLE_TIMEOUT, functools.partial(self._give_way, seconds))

    def _give_way(self, seconds: float) -> None:
        """End the process, so that a new one takes its place."""
        if self.shutdown.begun:
            return
        logger.error(
            "C code held the interpreter for %.0f s, in which nothing else could run: its stack is above. This process "
            "finishes its tasks and ends with exit code %d, to be replaced.",
            *(seconds, EXIT_PUT_BACK),
        )
        self._gave_way = True
        self._shut_down(End.WARM)

    def wake(self) -> None:
        """End the wait of the consumer's loop."""
        self.consumer.wake()

    def call_soon(self, call: Callable[[], None]) -> None:
        """Run ``call`` in the consumer's loop."""
        self.consumer.call_soon(call)


def settle_memory() -> None:
    """Make what the imports have left cheap, once everything is imported.

    * Objects that exist now stay for good, so full collections skip them. That halves the time of a full collection, in
      which no task can run.
    * Memory that only the imports needed is given back to the system, if the C library can do so.
    """
    gc.collect()
    gc.freeze()
    give_back = getattr(ctypes.CDLL(None), "malloc_trim", None)  # glibc's
    if give_back is not None:
        give_back(0)


def node_name(template: str, host: str) -> str:
    """The node's name: in ``template`` ``%h`` is the host's name, ``%n`` its first part, ``%d`` the rest.

    If there is no ``@`` in it, ``@`` and the host's name are added.
    """
    first, _, rest = host.partition(".")
    name = template.replace("%h", host).replace("%n", first).replace("%d", rest).replace("%%", "%")
    return name if "@" in name else f"{name}@{host}"
