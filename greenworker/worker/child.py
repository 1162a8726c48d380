"""The main loop of a child process, which runs one task at a time in its main thread. It is not monkey-patched.

The child has the same executor as the worker, and the middleware that runs the project's code. The worker keeps the
delivery, the time limits and all settlement (``execution/isolation/children/process``).
"""

from __future__ import annotations

import _socket
import _thread
import logging
import operator
import os
import pickle
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import copy_context
from functools import partial
from itertools import takewhile
from types import FrameType
from typing import Any

from greenworker.base.current import CURRENT
from greenworker.base.observations import CallObservation, Observation, is_routine
from greenworker.base.resources import is_listening, own_sockets, resident_bytes
from greenworker.base.stopwatch import Stopwatch
from greenworker.broker.delivery import Delivery
from greenworker.consumer.strategy import resolve
from greenworker.errors import StopTask
from greenworker.execution.coroutines import MainThreadRunner
from greenworker.execution.executor import BODY_CALLER_FILES
from greenworker.execution.isolation.children.channel import (
    INTERRUPT_SIGNAL,
    FlatStep,
    FunctionCall,
    Job,
    JobResult,
    Packed,
    Receiver,
    ReportKind,
    Usage,
    dumps_with_errors,
    flatten_step,
    frame,
)
from greenworker.execution.isolation.children.fork_server import ForkServer, flush_streams
from greenworker.execution.ledger import Ledger
from greenworker.execution.middleware.base import Middleware, MiddlewareStack
from greenworker.execution.middleware.hooks import HookRunner
from greenworker.execution.middleware.release import worker_releases
from greenworker.execution.middleware.start_context import StartContext
from greenworker.execution.outcome import Requeued, Revoked, Succeeded
from greenworker.execution.request import Move, Request
from greenworker.green import native
from greenworker.green.backends import is_patched
from greenworker.green.cpu_wait import CoreWait, OwnCpuWait
from greenworker.green.forking import MainInterrupter
from greenworker.green.patching import call_when_imported
from greenworker.green.stacks import thread_stack, with_coroutine
from greenworker.green.thread_jobs import attribute_jobs_to_submitters, other_thread_stacks
from greenworker.integrations.django.limited_connections import retry_refused_connections
from greenworker.integrations.django.release import uses_django
from greenworker.integrations.forking import close_django_connections, flush_libraries
from greenworker.integrations.registry import registry
from greenworker.integrations.sqlalchemy.refusals import refusal_guard
from greenworker.protocol.message import Limits, decode_task
from greenworker.settings.baseline import has_native_pool
from greenworker.signals import worker_process_init, worker_process_shutdown
from greenworker.worker.controller import WorkController, freeze_and_trim_memory
from greenworker.worker.execution import ordered_middleware, timing_budget
from greenworker.worker.process.signals import exit_forked_process
from greenworker.worker.recovery import DeadChannel
from greenworker.worker.timer import HeapTimer

logger = logging.getLogger(__name__)

SHORT_RUN = 0.01  # seconds
STACK_INTERVAL = 2.0  # seconds
MAX_HELD_STEPS = 200  # of calls, which are reported together


def make_fork_server(worker: WorkController, close: Iterable[int], serve: Callable[..., None]) -> ForkServer:
    """Create the server that forks the children of ``worker``, which close the descriptors ``close``."""
    worker.app.close()  # or the children would keep its connections open. They reopen on demand
    return ForkServer(worker.backend, _before_fork, partial(_run_child, serve, worker), close)


def _before_fork() -> None:
    registry.import_hooks()
    close_django_connections()  # all children would share them
    freeze_and_trim_memory()  # or each process would keep a copy of what only the imports needed


def _run_child(serve: Callable[..., None], worker: WorkController, *arguments: int) -> None:
    if uses_django():
        for connection in sys.modules["django.db"].connections.all(initialized_only=True):
            if hasattr(connection, "_thread_ident"):
                connection._thread_ident = threading.get_ident()  # it has recorded the id of the main greenlet
            else:
                connection.inc_thread_sharing()
    serve(worker, *arguments)


def serve_child(worker: WorkController, index: int, jobs: int, reports: int, *calls: int) -> None:
    """Run the jobs that arrive on the descriptor ``jobs``, until the worker closes it."""
    job_socket = socket.socket(fileno=jobs)
    job_socket.settimeout(None)
    inherited_sockets = own_sockets()
    child = ChildWorker(worker, index, reports, *calls)
    # A process that a task forks must not keep the sockets open, or the worker would not notice a crash.
    os.register_at_fork(after_in_child=partial(_detach, [jobs, reports, *calls]))
    receiver = Receiver(job_socket.recv)
    with suppress(EOFError):
        child.send(ReportKind.READY, is_listening(own_sockets() - inherited_sockets))
        while True:
            child.coroutines.run_until_readable(jobs)
            job = receiver.receive()
            if type(job) is FunctionCall:
                child.call(job)
            else:
                child.run_in_context(Job.unflatten(*job))
            del job  # or it would still take memory while the next one arrives
    child.stop()
    job_socket.close()


def _detach(descriptors: list[int]) -> None:
    """Replace the descriptors with /dev/null, once. Closing them would let their socket objects close other files."""
    while descriptors:
        null = os.open(os.devnull, os.O_RDWR)
        os.dup2(null, descriptors.pop(), inheritable=False)
        os.close(null)


class ChildWorker:
    """The services of a child process."""

    def __init__(self, worker: WorkController, index: int, reports: int, calls: int | None = None) -> None:
        """Create the services, and send ``worker_process_init``.

        See ChildPool for ``index``. The descriptor ``calls`` leads to the limits of ``[host PATTERN]``, if any.
        """
        app, engine, hostname, backend = worker.app, worker.engine, worker.hostname, worker.backend
        settings, clock = app.settings, worker.clock
        self._app = app
        self._hostname = hostname
        # Not green even if the project patches: a write must not yield halfway, and a signal handler reads from it.
        self._reports = _socket.socket(fileno=reports)
        self._reports.setblocking(True)
        self._send_lock = _thread.RLock()
        self._interrupts = Receiver(lambda size: self._reports.recv(size, socket.MSG_DONTWAIT))
        self._pending: list[tuple[int, BaseException]] = []  # job number, and an exception to raise in that job
        self._interrupter = MainInterrupter(backend)  # a task may use gevent or eventlet itself
        self._main_thread = threading.get_native_id()  # a task goes on while another of its threads waits
        self._current: ChildRun | None = None
        self._held_steps: list[FlatStep] = []  # of calls; guarded by ``_send_lock``
        self._held_for = 0  # the number of their job
        self._is_paused = self._has_long_jobs = False
        self._read_cpu_wait = OwnCpuWait().read
        self._cpu_wait = 0.0  # at the end of the last job that was not short
        self._cpu_at_start = 0.0  # of the current job
        self._budget = timing_budget(settings, is_child=True)
        signal.signal(INTERRUPT_SIGNAL, self._on_signal)

        if not (has_native_pool(settings) or is_patched()):  # as in green threads
            native.inherit_context()
            attribute_jobs_to_submitters()
        self._timer = timer = HeapTimer(clock)
        self._handoff = engine.handoff(app)
        self._handoff.announce_successor = partial(self.send, ReportKind.SUCCESSOR_SENT)
        releases = worker_releases(settings, timer, limits=True, keep_connections=self._handoff.closes_connections)
        self.coroutines = MainThreadRunner(native.BACKEND, None, around=releases.for_coroutines)
        app.use_worker(self.coroutines.run, self._send_event, operator.call)
        self._wait_for_full_databases(worker)
        self._handoff.start_child(worker.process_index(index))
        worker_process_init.send(hostname)
        self._sigterm_handler_at_start = signal.getsignal(signal.SIGTERM)  # prefork replaces such a handler

        own_middleware = self._install_hooks(calls)
        start_context = StartContext()
        self._keeps_context = self._handoff.keeps_context or settings.worker.keep_context
        if not self._keeps_context:
            start_context.capture(alone=True)
        self._middleware = MiddlewareStack()
        runner = HookRunner(timer, self.coroutines, limits=True)
        self._middleware.use(ordered_middleware(worker, start_context, runner, releases, own_middleware))
        unused: Any = None  # only ``perform`` needs these, and the worker calls that
        self._executor = engine.executor(
            **dict.fromkeys(("settler", "revocations", "on_overdue", "on_stuck"), unused),
            hostname=hostname,
            timer=timer,
            clock=clock,
            coroutines=self.coroutines,
            middleware=self._middleware,
            ledger=Ledger(),
            limits=True,
            start_limits=lambda request, run: run.start_body(),
        )
        timer.call_later(STACK_INTERVAL, partial(self._report_stack, _thread.get_ident()))
        timer.start()

    def _install_hooks(self, calls: int | None) -> list[Middleware]:
        """Return the middleware that the hooks need."""
        settings = self._app.settings.worker
        if uses_django():
            registry.install("django_cache")
        if settings.observe_calls:
            registry.observe_calls()
        if settings.time_breakdown:
            registry.time_queries()
        if calls is None:
            return []
        from greenworker.worker.host_limits import limit_child  # the worker has imported it before the fork

        return [limit_child(self._app.settings, calls)]

    def _wait_for_full_databases(self, worker: WorkController) -> None:
        """Let refused tasks wait, if the worker's green tasks may have taken the connections."""
        isolation = worker.isolation
        if not isolation.modes.has_green_tasks:
            return
        if uses_django() and not registry.is_off("django"):
            retry_refused_connections(self.pause, isolation.pool_has_sessions)
        if worker.baseline.is_prefork and not registry.is_off("sqlalchemy"):
            start_guard = partial(refusal_guard.start_in_child, isolation.database_times, self._timer, self.pause)
            call_when_imported("sqlalchemy.engine", start_guard)

    def run_in_context(self, job: Job) -> None:
        """Run a job with the context variables of the process, as prefork does, or else with a copy of them."""
        if self._keeps_context:
            self.run(job)
            CURRENT.set(None)
        else:
            copy_context().run(self.run, job)

    def call(self, job: FunctionCall) -> None:
        """Call a strategy's function, and report its result. No middleware sees it."""
        value = job.function()
        flush_streams()
        self.send(ReportKind.DONE, (Packed(value), self._is_worn_out(job.number + 1)))

    def run(self, job: Job) -> None:
        """Run a job, and report its result."""
        request = self._make_request(job)
        result = self._execute(job, request)
        outcome = result.outcome
        if type(outcome) is not Succeeded and (self._app.settings.limits or request.task.own_section.pause_after):
            from greenworker.execution.middleware.breakers import with_verdict  # imported lazily, as in worker/limits

            outcome = with_verdict(request, outcome)
        outcome, state = self._handoff.report(request, outcome)
        flush_streams()
        result = result._replace(outcome=outcome, state=state)
        self.send(ReportKind.DONE, result.flatten(), plain=type(outcome) is Succeeded)
        request.run = None  # with this cycle, the arguments of a dozen tasks would wait for a garbage collection

    def _execute(self, job: Job, request: Request) -> JobResult:
        run = request.run = self._current = ChildRun(self, job, request)
        hooks = self._middleware.new
        if self._has_long_jobs:  # the wait for a CPU between two jobs is part of neither
            self._cpu_wait = self._read_cpu_wait()
        request.started_at = time.monotonic()
        self._cpu_at_start = time.process_time()
        self._on_signal(INTERRUPT_SIGNAL, None)  # the worker may have stopped the task before it arrived
        if self._app.settings.worker.time_breakdown and self._budget.admit(request.message.task, request.started_at):
            request.stopwatch = Stopwatch(self._cpu_time, CoreWait(self._read_cpu_wait).take)
        outcome = self._executor.execute(request, run, hooks)
        breakdown = None
        if request.stopwatch is not None:
            breakdown = request.stopwatch.stop()
            self._budget.settle(request.stopwatch.cost())
        queries = request.queries  # like the parts, without those of the releases
        for on_release in hooks.on_release:
            on_release(request)
        self._current = None
        run.ended = True
        seconds = time.monotonic() - request.started_at
        core_wait = 0.0
        self._has_long_jobs = seconds > SHORT_RUN
        if self._has_long_jobs:  # on a busy machine, a task that computes would otherwise seem to wait
            before, self._cpu_wait = self._cpu_wait, self._read_cpu_wait()
            core_wait = self._cpu_wait - before
        usage = Usage(seconds, self._cpu_time(), core_wait, queries)
        retire = not isinstance(run.interrupted, self._executor.soft_limit_error | None)
        retire = retire or self._is_worn_out(job.number + 1)
        return JobResult(outcome, None, usage, retire, breakdown)

    def _cpu_time(self) -> float:
        return time.process_time() - self._cpu_at_start

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Leave a wait, as for a full database server, out of the run's time limits and figures."""
        run = self._current
        if run is None or self._is_paused or threading.get_native_id() != self._main_thread:
            yield
            return
        began, cpu, core_wait = time.monotonic(), time.process_time(), self._read_cpu_wait()
        if run.limits_started_at is not None:
            self.send(ReportKind.PAUSED)
        try:
            self._is_paused = True
            yield
        finally:
            self._is_paused = False
            seconds = time.monotonic() - began
            run.subject.started_at += seconds
            self._cpu_at_start += time.process_time() - cpu
            self._cpu_wait += self._read_cpu_wait() - core_wait
            if run.subject.stopwatch is not None:
                run.subject.stopwatch.leave_out(seconds)
            if run.limits_started_at is not None:
                self.send(ReportKind.RESUMED, began - run.limits_started_at)
                run.limits_started_at += seconds

    def _report_stack(self, thread: int) -> None:
        """Tell the worker of a long task's calls, and where it is.

        A signal would cut its system calls short, and wait for C code.
        """
        self._timer.call_later(STACK_INTERVAL, partial(self._report_stack, thread))
        self._write(b"")
        run = self._current
        if run is not None and run.interruptible and time.monotonic() - run.subject.started_at >= STACK_INTERVAL / 2:
            frames = with_coroutine([(each, each.f_lineno) for each in thread_stack(thread)])
            stack = [(each.f_code.co_filename, line, each.f_code.co_name) for each, line in frames]
            body = list(takewhile(lambda location: location[0] not in BODY_CALLER_FILES, stack))
            if len(body) < len(stack):  # otherwise the project has patched this process, and that is the timer's own
                with suppress(OSError):  # the worker has died
                    self.send(ReportKind.STACK, (run.number, body, other_thread_stacks(thread)))

    def _make_request(self, job: Job) -> Request:
        settings = self._app.settings
        message = job.message or decode_task(job.envelope, settings.broker.accept, Limits.of(settings.worker))
        task = self._app.tasks[message.task]
        queue, exchange, routing_key, redelivered, fetched_from = job.route
        delivery = Delivery("", queue, job.envelope, exchange, routing_key, redelivered, DeadChannel())
        delivery.fetched_from = fetched_from
        request_class = resolve(task.Request, task, "Request") if task.Request else Request
        request: Request = request_class(message, task, delivery, time.monotonic(), job.acks_late)
        request.move(Move.SUBMIT)
        request.move(Move.START)
        self._handoff.restore(request, job.state)
        return request

    def _is_worn_out(self, runs: int) -> bool:
        """Return whether the child has reached ``max_tasks_per_child`` or ``max_memory_per_child``."""
        worker = self._app.settings.worker
        if worker.max_memory_per_child and (used := resident_bytes() // 1024) > worker.max_memory_per_child:
            logger.info("Replacing child process %d: it uses %d KiB, more than max_memory_per_child", os.getpid(), used)
            return True
        return 0 < (worker.max_tasks_per_child or 0) <= runs

    def send(self, kind: ReportKind, value: Any = None, *, plain: bool = True) -> None:
        """Send a report to the worker. ``plain`` means that it has no exceptions in it."""
        message, data = (int(kind), value), None
        if plain:
            with suppress(TypeError):  # a RemoteValue
                data = pickle.dumps(message)
        self._write(frame(data or dumps_with_errors(message)))

    def hold_back(self, number: int, step: CallObservation) -> None:
        """Keep a step of a call in job ``number`` for the next report, or that of the timer."""
        with self._send_lock:
            if number != self._held_for or len(self._held_steps) >= MAX_HELD_STEPS:
                self._write(b"")
            self._held_for = number
            self._held_steps.append(flatten_step(step, time.monotonic()))

    def _write(self, data: bytes) -> None:
        """Write the steps that are held back, and then ``data``."""
        # If the worker has died, this process is about to be killed. Until then, an error here would fail its task.
        with self._send_lock, suppress(ConnectionError):
            if self._held_steps:
                report = int(ReportKind.HELD_STEPS), (self._held_for, self._held_steps)
                self._held_steps = []
                data = frame(pickle.dumps(report)) + data
            if data:
                self._reports.sendall(data)

    def _send_event(self, kind: str, fields: Mapping[str, Any]) -> None:
        self.send(ReportKind.EVENT, (kind, dict(fields)))

    def interrupt(self, number: int, exc: BaseException) -> None:
        """Raise ``exc`` in job ``number``, from any thread."""
        self._pending.append((number, exc))
        os.kill(os.getpid(), INTERRUPT_SIGNAL)

    def _on_signal(self, signum: int, stack: FrameType | None) -> None:
        run = self._current
        if stack is not None:
            with suppress(BlockingIOError, EOFError):
                while True:
                    self._pending.append(self._interrupts.receive())
        while run is not None and self._pending:
            number, exc = self._pending.pop()  # the newest first: a hard limit overrides a soft one
            if number == run.number and not self._is_left_to_handler(run, exc, stack):
                if isinstance(exc, StopTask):
                    run.subject.stopping = exc.args[0]
                    if run.subject.has_succeeded and run.subject.stopping == Requeued():  # a shutdown has to know
                        self.send(ReportKind.BODY_ENDED, True)
                self._interrupter.throw(exc, partial(run.admit, exc))

    def _is_left_to_handler(self, run: ChildRun, exc: BaseException, stack: FrameType | None) -> bool:
        """Call the task's handler for SIGTERM if prefork would. Return whether it lets the task go on."""
        outcome = exc.args[0] if isinstance(exc, StopTask) else None
        if not (isinstance(outcome, Revoked) and outcome.by_sigterm and run.interruptible):
            return False
        handler = signal.getsignal(signal.SIGTERM)
        if handler == signal.SIG_IGN:
            self.send(ReportKind.HANDLING)
            return True
        if not callable(handler) or handler is self._sigterm_handler_at_start:
            return False
        self.send(ReportKind.HANDLING)
        try:
            handler(signal.SIGTERM, stack)
        except SystemExit:
            return False
        return True

    def stop(self) -> None:
        """Send ``worker_process_shutdown``, and flush what the process has buffered."""
        worker_process_shutdown.send(self._hostname, pid=os.getpid(), exitcode=0)
        self.coroutines.stop()
        self._app.close()
        flush_libraries()


class ChildRun:
    """The running job of a child. It serves as the task's ``pool.base.Run``, and as its ``RunningLimits``."""

    due_at = float("inf")
    state: Any = None
    ended = False

    def __init__(self, child: ChildWorker, job: Job, request: Request) -> None:
        self.subject = request
        self.number = job.number
        self.interrupted: BaseException | None = None
        self._child = child
        self._has_limits = job.has_limits
        self._may_report_late = job.may_report_late  # until something goes wrong
        self.limits_started_at: float | None = None  # while the worker keeps time limits for it
        self._interruptible = False
        self._pid = os.getpid()

    @property
    def interruptible(self) -> bool:
        return self._interruptible

    @interruptible.setter
    def interruptible(self, value: bool) -> None:
        self._interruptible = value
        if os.getpid() != self._pid:
            exit_forked_process(self, value)

    def throw(self, exc: BaseException, before: Callable[[], None] | None = None) -> bool:
        self._child.interrupt(self.number, exc)
        return True

    def admit(self, exc: BaseException) -> bool:
        """Return whether ``exc`` may be raised right now, and record it if so."""
        if self._interruptible:
            self.interrupted = exc
        return self._interruptible

    def raise_here(self, exc: BaseException) -> None:
        self.interrupted = exc
        raise exc

    def frame(self) -> FrameType | None:
        return None

    def cancel(self) -> bool:
        return False

    def observe(self, seen: Observation) -> None:
        """Pass on what a hook has seen the task do."""
        if os.getpid() != self._pid:
            return
        if self._may_report_late and is_routine(seen):
            self._child.hold_back(self.number, seen)
        else:
            self._may_report_late = False
            self._child.send(ReportKind.OBSERVED, (self.number, seen))

    def start_body(self) -> ChildRun:
        """Have the worker start the time limits."""
        if self._has_limits:
            self._child.send(ReportKind.BODY_STARTED)
            self.limits_started_at = time.monotonic()
        return self

    def end(self) -> None:
        """Have the worker cancel the time limits, and not kill this process."""
        self.limits_started_at = None
        request = self.subject
        sends_links = request.has_succeeded and request.message.linked
        if self._has_limits or request.stopping is not None or sends_links:
            self._child.send(ReportKind.BODY_ENDED, request.has_succeeded)

    def paused(self) -> AbstractContextManager[None]:
        return self._child.pause()

    def raise_due(self, *, locking: bool = False) -> None:
        """Do nothing: there is no watchdog here."""
