"""One child process as the worker sees it.

Rules:

* The worker keeps the time limits, because a child that is in C code cannot. They start when the task's body does.
* A task that is told to stop has KILL_DELAY to clean up. Then its child is killed, along with its subprocesses.
  In a Celery project, a terminated task takes as long as it needs, as in prefork: see ``Handoff.allows_cleanup``.
* A child that dies before it has read its job is replaced, and the new one gets the job. A killed child with much
  memory seems alive for a while, so no check beforehand can rule that out.
* A child whose task was stopped is not reused: its connections may be in any state. After a soft time limit it goes
  on, as in prefork, and so do the threads that its tasks have started.
"""

from __future__ import annotations

import logging
import math
import pickle
import posix
import selectors
import signal
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from os import kill
from pathlib import Path
from typing import Any

from greenworker.base.clock import Timer, TimerEntry
from greenworker.base.observations import current_report
from greenworker.base.records import record
from greenworker.errors import StopTask, TerminateTask, WorkerLostError
from greenworker.execution.isolation.children.channel import (
    INTERRUPT_SIGNAL,
    FunctionCall,
    Job,
    JobResult,
    Receiver,
    ReportKind,
    Usage,
    frame,
    unflatten_steps,
)
from greenworker.execution.isolation.children.fork_server import ForkServer, kill_group
from greenworker.execution.isolation.children.handoff import Handoff, handoff_failure
from greenworker.execution.middleware.base import HookLists
from greenworker.execution.outcome import Outcome, Revoked, TimedOut
from greenworker.execution.request import Request
from greenworker.green.stacks import Location

logger = logging.getLogger(__name__)

# All in seconds
KILL_DELAY = 1.0
ALIVE_TIME = 0.001  # after its last result; about as long as a job takes from the check to the child
CLOSE_TIMEOUT = 1.0  # between the closing of a dying child's two sockets
JOB_TIMEOUT = 60.0  # for a child to read its job
EXIT_TIMEOUT = 10.0  # for worker_process_shutdown, except in a Celery project


@record
class ChildServices:
    """What children need from their worker."""

    server: ForkServer
    handoff: Handoff
    timer: Timer
    soft_limit_error: type[Exception]
    send_event: Callable[[str, Mapping[str, Any]], object]
    connect_child: Callable[[], socket.socket] | None = None  # to the limits of [host PATTERN]
    exit_timeout: float = EXIT_TIMEOUT


class UnreadJobError(EOFError):
    """A child has died without reading its job, so the task has not started."""


class ChildProcess:
    """One child. It implements ``execution.request.Child``. One slot uses it at a time; any thread may ``throw``.

    ``crashed`` and ``usage`` describe its last task. A ``retired`` child gets no more.
    """

    def __init__(self, services: ChildServices, index: int) -> None:
        """Start a child, and wait until it is ready. Raise OSError."""
        self.crashed = self.retired = False
        self.index = index
        self.usage: Usage | None = None
        self.stack: Sequence[Location] = ()  # of its running task, innermost first, if that has run for a few seconds
        self.thread_stacks: Sequence[Sequence[Location]] = ()  # likewise, of the threads that work for that task
        self.names: set[str] = set()  # of the tasks that it has run
        self._services = services
        self._number = 0  # of the current or next job
        self._done_at = -math.inf  # when its last result came (monotonic)
        self._stopped = False  # its task was told to stop
        self._is_interrupted = False  # its task was told to stop, or has had its soft time limit
        self._is_terminated = False  # its task was told to stop, and may clean up for as long as it needs
        self._request: Request | None = None  # while it runs
        self._exit_code: int | None = None
        self._entries: list[TimerEntry] = []
        self._kill_entry: TimerEntry | None = None  # the one that kills it after its task was told to stop
        self._fork()

    def _fork(self) -> None:
        services = self._services
        self._jobs, jobs = socket.socketpair()
        self._reports, reports = socket.socketpair()
        with ExitStack() as stack:
            theirs = [stack.enter_context(jobs), stack.enter_context(reports)]
            if services.connect_child is not None:
                theirs.append(stack.enter_context(services.connect_child()))
            self.pid = services.server.fork(self.index, *(each.fileno() for each in theirs))
        self._exit_code = None
        self.forked_at = time.monotonic()
        self._receiver = Receiver(self._reports.recv)
        self._jobs.settimeout(JOB_TIMEOUT)
        self._reports.settimeout(timeout := services.handoff.start_timeout())
        try:
            while (report := self._receiver.receive())[0] != ReportKind.READY:
                pass  # an event from a receiver of worker_process_init
        except EOFError:
            raise OSError(
                f"it ended with {_describe_exit(self._kill())} before it was ready. If no traceback precedes this "
                "line, check the receivers of worker_process_init"
            ) from None
        except TimeoutError:
            self._kill()
            raise OSError(
                f"worker_process_init did not finish within {timeout:g} s{services.handoff.start_advice}"
            ) from None
        self.serves_port: bool = report[1]
        self._reports.settimeout(None)  # a task may run for as long as its time limits allow

    def execute(self, request: Request, hooks: HookLists) -> Outcome:
        """Run the task in the child and return its outcome. Call the hooks that the child does not call itself."""
        for before_run in hooks.before_child:
            before_run(request)
        handoff, state, after = self._services.handoff, None, hooks.after_run
        self._request = request
        try:
            outcome, state, self.usage, retire, request.breakdown = self._run(request)
            request.queries = self.usage.queries
            self.retired, after = self.retired or retire, hooks.after_child
        except (EOFError, OSError):
            reason = f"Worker exited prematurely: {_describe_exit(self._kill())}."
            self.crashed = request.stopping is None
            if self.crashed:
                logger.error("Task %s crashed its child process %d. %s", request, self.pid, reason)
            outcome = request.stopping or handoff.crashed(request, reason)
        except Exception as exc:  # pickle runs the project's code
            self._kill()
            outcome = handoff_failure(request, exc)
        finally:
            self._request = None
            self.stack = ()
            self.thread_stacks = ()
            self._cancel_timers()
            self._is_interrupted = False
        outcome = handoff.conclude(request, outcome, state)
        for after_run in after:
            after_run(request, outcome)
        return outcome

    def _run(self, request: Request) -> JobResult:
        delivery, self.usage = request.delivery, None
        job = Job(
            self._number,
            delivery.pickled_envelope or delivery.envelope,
            request.message if request.task.Strategy else None,
            (delivery.queue, delivery.exchange, delivery.routing_key, delivery.redelivered, delivery.fetched_from),
            request.acks_late,
            bool(request.time_limit or request.soft_time_limit),
            self._services.handoff.export(request, self.pid),
            getattr(request.run, "may_report_late", False),
        )
        try:
            return self._run_job(request, job)
        except UnreadJobError:
            if request.stopping is None:
                self._replace()
            if request.stopping is not None:  # also if it was stopped just now, when there was no child to tell
                raise
        return self._run_job(request, job)

    def _replace(self) -> None:
        """Start another process in place of the dead one. Raise OSError."""
        reason = _describe_exit(self._kill())
        logger.warning("Child process %d ended with %s while it was idle; starting another", self.pid, reason)
        self.names.clear()
        self._fork()
        self.retired = self._stopped

    def _run_job(self, request: Request, job: Job) -> JobResult:
        is_paused = False
        self._send_job(frame(pickle.dumps(job.flatten())))
        while True:
            kind, value = self._receive()
            if kind == ReportKind.DONE:
                self._number += 1
                self._done_at = time.monotonic()
                return JobResult.unflatten(*value)
            if kind == ReportKind.BODY_STARTED:
                self._start_limits(request)
            elif kind == ReportKind.BODY_ENDED:
                self._cancel_timers()
                if value:
                    request.note_success()
            elif kind == ReportKind.PAUSED:
                if is_paused := not self._is_interrupted:  # otherwise the remaining timers stand
                    self._cancel_timers()
            elif kind == ReportKind.RESUMED:
                if is_paused:
                    self._start_limits(request, value)
            elif kind == ReportKind.HANDLING:
                self._leave_to_handler(request)
            elif kind == ReportKind.SUCCESSOR_SENT:
                self._services.handoff.note_successor(request)
            else:
                self._on_report(kind, value)

    def _send_job(self, data: bytes) -> None:
        """A socket with a timeout polls before it sends, but that of an idle child always has some room."""
        try:
            sent = posix.write(self._jobs.fileno(), data)
            if sent < len(data):
                self._jobs.sendall(memoryview(data)[sent:])
        except ConnectionError:
            raise UnreadJobError from None

    def _receive(self) -> Any:
        """Return the next report about a job that has been sent. Raise EOFError if the child has died."""
        try:
            return self._receiver.receive()
        except EOFError:
            if self._has_left_job_unread():
                raise UnreadJobError from None
            raise

    def _has_left_job_unread(self) -> bool:
        """The kernel resets a socket whose other end is closed with unread data."""
        try:
            with selectors.DefaultSelector() as selector:
                selector.register(self._jobs, selectors.EVENT_READ)
                selector.select(CLOSE_TIMEOUT)
            posix.read(self._jobs.fileno(), 1)  # eventlet's recv would hide the reset
        except OSError as exc:
            return isinstance(exc, ConnectionResetError)
        return False

    def call(self, function: Callable[[], Any], on_start: Callable[[int], object]) -> Any:
        """Return the result of ``function``, which must be picklable. Raise WorkerLostError if the child dies."""
        job = frame(pickle.dumps(FunctionCall(self._number, function)))
        on_start(self.pid)
        try:
            with suppress(UnreadJobError):
                return self._call(job)
            self._replace()
            return self._call(job)
        except (EOFError, OSError):
            raise WorkerLostError(f"Worker exited prematurely: {_describe_exit(self._kill())}.") from None

    def _call(self, job: bytes) -> Any:
        self._send_job(job)
        while (report := self._receive())[0] != ReportKind.DONE:
            self._on_report(*report)
        self._number += 1
        value, self.retired = report[1]
        return value

    def _on_report(self, kind: ReportKind, value: Any) -> None:
        if kind == ReportKind.EVENT:
            self._services.send_event(*value)
        elif value[0] != self._number:  # from a thread that has outlived its task
            return
        elif kind == ReportKind.STACK:
            _, self.stack, self.thread_stacks = value
        elif (report := current_report()) is not None:
            _, seen = value
            if kind == ReportKind.HELD_STEPS:
                seen = unflatten_steps(seen)
            report(seen)

    def _start_limits(self, request: Request, used: float = 0.0) -> None:
        soft, hard = request.soft_time_limit, request.time_limit
        if soft is not None:
            self._set_limit(soft - used, partial(self._soft_limit, request, soft))
        if hard is not None:
            self._set_limit(hard - used, partial(self._hard_limit, request, hard))

    def _set_limit(self, delay: float, enforce: Callable[[], None]) -> None:
        on_due = partial(self._on_limit_due, self._number, enforce)
        self._entries.append(self._services.timer.call_later(delay, on_due))

    def _on_limit_due(self, number: int, enforce: Callable[[], None]) -> None:
        if number == self._number:  # with native threads, that job may have ended just as its limit fell due
            enforce()

    def _soft_limit(self, request: Request, limit: float) -> None:
        logger.info("Task %s has reached its soft time limit of %g s", request, limit)
        self.throw(self._services.soft_limit_error(limit))

    def _hard_limit(self, request: Request, limit: float) -> None:
        request.stopping = TimedOut(limit)
        self.throw(TerminateTask(request.stopping))

    def _cancel_timers(self) -> None:
        while self._entries:
            self._entries.pop().cancel()

    def throw(self, exc: BaseException) -> bool:
        """Raise ``exc`` in the task's body. After StopTask, kill the child unless the body exits in time."""
        self._is_interrupted = True
        handoff = self._services.handoff
        request = self._request
        if request is not None and isinstance(exc, TerminateTask) and handoff.allows_cleanup(exc.args[0]):
            if self._is_terminated:  # a second exception would cut the cleanup off
                return True
            self._is_terminated = self._stopped = self.retired = True
            handoff.report_terminated(request, exc.args[0])
        elif isinstance(exc, StopTask) and self._kill_entry is None:
            self._stopped = self.retired = True
            self._kill_entry = self._services.timer.call_later(KILL_DELAY, self._kill_group)
            self._entries.append(self._kill_entry)
        with suppress(OSError):  # it has died, which its slot notices
            if self._exit_code is None:
                self._reports.send(frame(pickle.dumps((self._number, exc))))
                kill(self.pid, INTERRUPT_SIGNAL)
        return True

    def _leave_to_handler(self, request: Request) -> None:
        """Do not kill the child, unless its task has been stopped for another reason meanwhile."""
        if not (isinstance(request.stopping, Revoked) and request.stopping.by_sigterm):
            return
        self._stopped = False
        if self._kill_entry is not None:
            self._kill_entry.cancel()
            self._kill_entry = None

    def is_alive(self) -> bool:
        """Return whether an idle child is still there. It never writes to this socket, so a read means its end."""
        if time.monotonic() < self._done_at + ALIVE_TIME:  # the read would hand the GIL to another thread
            return True
        try:
            return bool(posix.read(self._jobs.fileno(), 1))
        except OSError as exc:
            return isinstance(exc, BlockingIOError)

    def is_computing(self) -> bool:
        """Return whether it is using or waiting for a CPU right now."""
        with suppress(OSError):  # it has exited
            return Path(f"/proc/{self.pid}/stat").read_bytes().rpartition(b") ")[2].startswith(b"R")
        return False

    def stop(self) -> None:
        """Let an idle child exit, and kill it if it does not. Idempotent."""
        with suppress(OSError, EOFError):  # it is gone, or takes too long
            self._jobs.shutdown(socket.SHUT_WR)
            self._reports.settimeout(EXIT_TIMEOUT if self._stopped else self._services.exit_timeout)
            while True:
                self._receiver.receive()
        # As in prefork, programs that a finished task has left running are none of the worker's business.
        self._kill(group=self._stopped)

    def _kill_group(self) -> None:
        if self._exit_code is None:
            kill_group(self.pid)

    def _kill(self, *, group: bool = True) -> int:
        """Kill the child if it is still running, and return its exit code. Idempotent."""
        self.retired = True
        if self._exit_code is None:
            if group:
                self._kill_group()
            self._exit_code = -signal.SIGKILL
            self._jobs.close()
            self._reports.close()
            with suppress(OSError):  # it died with the fork server
                kill(self.pid, signal.SIGKILL)
                self._exit_code = self._services.server.reap(self.pid)
        return self._exit_code


def _describe_exit(exit_code: int) -> str:
    """Describe an exit code in the words of Celery's prefork pool."""
    if exit_code >= 0:
        return f"exitcode {exit_code}"
    names = {each.value: f" ({each.name})" for each in signal.Signals}
    return f"signal {-exit_code}{names.get(-exit_code, '')}"
