"""The supervisor: starts worker processes, restarts those that exit, recycles them, and shuts them down.

The rules of this file:

* A worker is stopped only after its replacement is consuming and its own tasks have finished, so no task notices a
  reload.
* If a replacement fails to start, nothing changes: the old workers keep running.
* Nothing here waits for a worker, so the supervisor stays responsive whatever tasks do.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import math
import os
import select
import signal
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

from greenworker.base.units import format_duration, format_size
from greenworker.errors import EXIT_OK, EXIT_PUT_BACK, SettingsError
from greenworker.service.early_signals import (
    HARMLESS_SIGNALS,
    SHUTDOWN_SIGNALS,
    EarlySignals,
    on_terminal,
    term_means_quit,
)
from greenworker.service.handover import handover_environ
from greenworker.service.ipc import FAMILY_VARIABLE, MIN_RELOAD_TIME, REPLACED, REPORT_INTERVAL, WORKER_EXITED, Report
from greenworker.service.systemd import SystemdNotifier
from greenworker.settings import Settings
from greenworker.supervisor.child import Child, Spawn
from greenworker.supervisor.template import Template, TemplateError

logger = logging.getLogger(__name__)

POLL_INTERVAL = 0.5  # seconds
START_TIMEOUT = 120.0  # seconds for a replacement to start consuming
STABLE_AFTER = 60.0  # seconds; a worker that exits sooner may be in a crash loop
MAX_RESTART_DELAY = 30.0  # seconds of backoff in a crash loop
HANG_MARGIN = 30.0  # seconds for a worker to detect by itself that it, or its shutdown, is hung
STACK_DUMP_DELAY = 5.0  # seconds between asking a hung worker for its stacks and killing it
MEMORY_HEADROOM = 4 * 1024 * 1024  # bytes by which a fresh worker may grow even while it is idle
FORWARDED_SIGNALS = (signal.SIGTSTP, signal.SIGCONT, signal.SIGUSR1)


@dataclass
class WorkerRecord:
    """The state kept for one worker index, across the processes that have had it.

    ``successor`` is the process that is starting to replace ``child``. ``failures`` counts consecutive short-lived
    processes. ``exits`` counts all that have exited, and ``last_exit`` describes the latest exit.
    """

    child: Child | None = None
    successor: Child | None = None
    failures: int = 0
    start_at: float = 0.0
    exits: int = 0
    last_exit: str = ""


@dataclass
class Supervisor:
    """The supervisor's loop and state.

    ``spawn`` starts a worker process. ``read_settings`` reloads the settings, or raises SettingsError.
    ``later_environ`` is added to the environment of every worker except the very first. ``can_preload`` says that
    the processes of ``spawn`` answer a request for a template.
    """

    settings: Settings
    spawn: Spawn
    read_settings: Callable[[], Settings]
    on_ready: Callable[[], None]
    later_environ: dict[str, str]
    service: SystemdNotifier
    on_metrics: Callable[[Mapping[str, Any]], None] = lambda metrics: None  # see Child
    can_preload: bool = False
    last_report: Report = field(default_factory=Report)  # this and the next two may be read by any thread
    last_iteration_at: float = 0.0
    exits: int = 0  # worker processes that have exited
    _reload_requested: bool = False
    _single_worker: bool = field(init=False)
    _template: Template = field(init=False)
    _family: str = field(default_factory=lambda: uuid4().hex)
    _records: list[WorkerRecord] = field(init=False)
    _children: list[Child] = field(default_factory=list)  # all that have not exited yet
    _recycle_queue: deque[int] = field(default_factory=deque)  # indexes of the workers to recycle
    _ready: bool = False  # every worker has started consuming at least once
    _stopping: bool = False
    _paused: bool = False  # consuming is paused by SIGTSTP
    _exit_code: int = EXIT_OK
    _started_by_exited: int = 0  # tasks started by workers that have exited
    _started: int = 0  # tasks started by all workers
    _report_at: float = 0.0  # monotonic, like all times here
    _reload_at: float = -math.inf  # when the last reload was requested
    _outdated: tuple[Child, ...] = ()  # workers started before that reload
    _stop_on_hangup: bool = False  # SIGHUP means that the terminal was closed
    _stopping_since: float = 0.0  # when the shutdown began
    _postponed: bool = False  # the next recycle waits for a draining worker, and this was logged
    _ignored_max_memory: int | None = None  # the limit that was logged as too low

    def __post_init__(self) -> None:
        # Without [worker] processes, the supervisor exists only to serve HTTP, and its single worker behaves as if it
        # were unsupervised: it keeps its name, restarts in its own process, and its exit code becomes ours. It is still
        # replaced if it dies. A reload does not change this mode.
        self._single_worker = self.settings.worker.processes is None
        self._records = [WorkerRecord() for _ in range(self._count)]
        self._template = Template(self.spawn)

    def run(self) -> int:
        """Run until shutdown, and return the exit code."""
        self._stop_on_hangup = on_terminal()  # check now: the terminal may be gone later
        self._renew_template()
        with _signals() as signal_fd:
            while self._children or not self._stopping:
                self.run_once(signal_fd)
        return self._exit_code

    def run_once(self, signal_fd: int) -> None:
        """Run one loop iteration, waiting at most POLL_INTERVAL. Signal numbers are read from ``signal_fd``."""
        self.last_iteration_at = time.monotonic()
        self._maintain(self.last_iteration_at)
        self._notify_systemd()
        if self._reload_requested:
            self._reload_requested = False
            self._reload()
        readers: list[Any] = [signal_fd, *(child.socket for child in self._children)]
        if self._template.socket is not None:
            readers.append(self._template.socket)
        if signal_fd in select.select(readers, [], [], POLL_INTERVAL)[0]:
            for signum in os.read(signal_fd, 64):
                self.handle_signal(signal.Signals(signum))
        self._template.read()
        for child in tuple(self._children):
            was_ready = child.report.ready
            was_reloading = child.report.reloading
            child.read()
            if child.report.reloading and not was_reloading:  # its replacement must not go back to older code
                self._template.discard()
            if self._paused and child.report.ready and not was_ready:
                child.send_signal(signal.SIGTSTP)
            if child.exit_code is not None:
                self._on_exit(child, child.exit_code)
        if os.getpid() == 1 or self._template.adopts_orphans:
            self._reap_orphans()

    def _renew_template(self) -> None:
        if self.can_preload and not self._single_worker:
            self._template.configure(self.settings)

    def _reap_orphans(self) -> None:
        """Reap the processes that tasks have left behind. We adopt them as a container's init, or to preload."""
        with contextlib.suppress(ChildProcessError):  # there are no children
            while exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                if any(child.pid == exited.si_pid for child in self._children):
                    return  # the next iteration needs this worker's exit code
                os.waitpid(exited.si_pid, 0)

    @property
    def _count(self) -> int:
        return 1 if self._single_worker else self.settings.worker.processes or 1

    def _notify_systemd(self) -> None:
        now = time.monotonic()
        if now >= self._report_at:
            self._report_at = now + REPORT_INTERVAL
            self.last_report = self.report()
            self.service.notify(self.last_report)

    @property
    def _reloading(self) -> bool:
        """Whether a requested reload is in progress. Recycling because of a limit does not count."""
        since = time.monotonic() - self._reload_at
        return since < MIN_RELOAD_TIME or any(record.child in self._outdated for record in self._records)

    def report(self) -> Report:
        """Return the combined report of all workers."""
        reports = [child.report for child in self._children]
        self._started = max(self._started, self._started_by_exited + sum(each.started for each in reports))
        ready = self._ready and any(each.ready for each in reports)
        return Report(
            ready=ready,
            ending=self._stopping,
            reloading=self._reloading or (self._single_worker and self._ready and (not ready or reports[0].reloading)),
            running=sum(each.running for each in reports),
            started=self._started,
            late=max((each.late for each in reports), default=0.0),
        )

    @property
    def workers(self) -> tuple[Child, ...]:
        """The workers that have not exited. Thread-safe, like the next two methods."""
        return tuple(self._children)

    def history(self, child: Child) -> tuple[int, str]:
        """Return how many processes with this worker's index have exited, and how the last one did."""
        record = next(
            (record for record in tuple(self._records) if child in (record.child, record.successor)), WorkerRecord()
        )
        return record.exits, record.last_exit

    def request_reload(self) -> None:
        """Schedule a reload, as SIGHUP does."""
        self._reload_requested = True

    # --- signals --------------------------------------------------------------------------------------------------

    def handle_signal(self, signum: signal.Signals) -> None:
        if signum in FORWARDED_SIGNALS:
            self._signal_all(signum)
            self._paused = signum is signal.SIGTSTP or (self._paused and signum is not signal.SIGCONT)
        elif signum is signal.SIGHUP and not self._stop_on_hangup:
            self._reload()
        elif signum in (*SHUTDOWN_SIGNALS, signal.SIGHUP):
            if not self._single_worker:  # a single worker logs this itself
                logger.info("Received %s: stopping the workers", signum.name)
            if signum is signal.SIGTERM and term_means_quit():
                signum = signal.SIGQUIT
            self._stop(signal.SIGTERM if signum is signal.SIGHUP else signum)

    def _signal_all(self, signum: signal.Signals) -> None:
        for child in self._children:
            if signum is not signal.SIGCONT or not child.stopping:  # a retired worker must not resume consuming
                child.send_signal(signum)

    def _stop(self, signum: signal.Signals) -> None:
        self._stopping = True
        self._template.discard()
        self._stopping_since = self._stopping_since or time.monotonic()
        self._signal_all(signum)

    def _reload(self) -> None:
        self._reload_at = time.monotonic()
        try:
            settings = self.read_settings()
        except SettingsError as exc:
            logger.error("Reload cancelled, because the new settings are invalid:\n%s", exc)
            return
        if self._single_worker and settings.worker.processes is not None:
            logger.warning("[worker] processes was added, but takes effect only after a restart")
        self.settings = settings
        if self._single_worker:
            self._signal_all(signal.SIGHUP)
            return
        logger.warning("Reloading: replacing the workers one at a time")
        self._renew_template()
        self._records += [WorkerRecord() for _ in range(self._count - len(self._records))]
        self._recycle_queue = deque(index for index, record in enumerate(self._records) if record.child is not None)
        self._outdated = tuple(self._children)

    # --- worker exits ---------------------------------------------------------------------------------------------

    def _on_exit(self, child: Child, code: int) -> None:
        child.close()
        self._children.remove(child)
        for other in self._children:
            with contextlib.suppress(OSError):  # it has exited too, or is hung; each new worker checks at start-up
                other.ask(WORKER_EXITED)
        if not child.has_consumed:  # the template may be at fault
            self._template.discard()
        self.exits += 1
        self._started_by_exited += child.report.started
        record = self._records[child.index] if child.index < len(self._records) else WorkerRecord()
        record.exits += 1
        record.last_exit = f"{_describe_exit(code)}, {datetime.now(UTC):%Y-%m-%d %H:%M:%S} UTC"
        if child is record.successor and not self._stopping:
            record.successor = None
            record.failures += 1
            record.start_at = time.monotonic() + _backoff(record.failures)  # delays the next attempt, if any
            self._recycle_queue.clear()
            self._outdated = ()
            logger.error("The new %s exited during start-up (%s); keeping the old workers", child, _describe_exit(code))
        elif self._stopping or child.stopping:
            if code == EXIT_PUT_BACK or (self._single_worker and code > 0):
                self._exit_code = code
        elif child.report.remote_shutdown and code in (EXIT_OK, EXIT_PUT_BACK):
            if not self._single_worker:
                logger.warning("The %s was shut down by remote control; stopping the others", child)
            self._exit_code = code
            self._stop(signal.SIGTERM)
        elif not self._ready and not child.report.ready and code > 0:
            if not self._single_worker:
                logger.error("The %s failed to start (%s); stopping all workers", child, _describe_exit(code))
            self._exit_code = code
            self._stop(signal.SIGTERM)
        else:
            self._replace(record, child, code)

    def _replace(self, record: WorkerRecord, child: Child, code: int) -> None:
        now = time.monotonic()
        record.child, record.successor = record.successor, None
        record.failures = 0 if now - child.started_at > STABLE_AFTER else record.failures + 1
        delay = 0.0 if record.failures < 2 else _backoff(record.failures - 2)
        record.start_at = now + delay
        when = f"in {format_duration(delay)} ({record.failures} consecutive crashes)" if delay else "now"
        logger.error("The %s exited (%s). Restarting %s", child, _describe_exit(code), when)

    # --- starting and recycling workers ---------------------------------------------------------------------------

    def _maintain(self, now: float) -> None:
        for child in self._children:
            self._check_for_hang(child, now)
        if self._stopping:
            return
        for child in self._children:
            if child.drained:
                child.stop()
        for index, record in enumerate(self._records):
            if record.child is None and now >= record.start_at:
                record.child = self._start(index, record)
            elif record.successor is not None:
                self._promote_if_ready(record, record.successor, now)
            elif (
                record.child is not None
                and index not in self._recycle_queue
                and now >= record.start_at
                and (reason := self._recycle_reason(record.child, now))
            ):
                logger.info("The %s %s; recycling it", record.child, reason)
                self._recycle_queue.append(index)
        if not self._ready and all(record.child is not None and record.child.report.ready for record in self._records):
            self._ready = True
            self._report_at = now  # systemd may be waiting for readiness
            self.on_ready()
        if (
            self._recycle_queue
            and self._ready
            and not any(record.successor for record in self._records)
            and not self._template.is_loading
            and self._may_recycle()
        ):
            self._recycle(self._recycle_queue.popleft())

    def _may_recycle(self) -> bool:
        """Return whether the next worker may be replaced now. Draining workers are limited, as they use memory."""
        draining = [child for child in self._children if child.draining]
        if len(draining) < self._count or self._recycle_queue[0] >= self._count:  # removing a worker starts no process
            self._postponed = False
            return True
        if not self._postponed:
            self._postponed = True
            logger.log(
                logging.WARNING if self._reloading else logging.INFO,
                "Replacing the next worker process is postponed until an older one has finished its tasks: %s",
                ", ".join(f"{child} ({child.report.running} running)" for child in draining),
            )
        return False

    def _start(self, index: int, record: WorkerRecord) -> Child | None:
        if self._template.is_loading:
            return None
        older = [child for child in self._children if child.index == index]
        number = next(number for number in itertools.count() if all(child.number != number for child in older))
        try:
            environ = self.later_environ if self._children or self._ready else {}
            if older:
                environ = environ | handover_environ(number, (child.pid for child in older), older[-1].report.name)
            count = 0 if self._single_worker else self._count
            environ = {FAMILY_VARIABLE: self._family, **environ}
            child = Child(index, count, self._template.start_worker, environ, self.on_metrics)
        except TemplateError as exc:
            logger.warning("%s; the next worker imports the project", exc)
            return self._start(index, record)
        except OSError as exc:
            record.failures += 1
            record.start_at = time.monotonic() + MAX_RESTART_DELAY
            logger.error("Cannot start a worker process: %s. Retrying in %s", exc, format_duration(MAX_RESTART_DELAY))
            return None
        child.number = number
        self._children.append(child)
        return child

    def _recycle(self, index: int) -> None:
        record = self._records[index]
        if index < self._count:
            record.successor = self._start(index, record)
            return
        for surplus in self._records[self._count :]:  # the reload lowered the number of processes
            if surplus.child is not None:
                surplus.child.retire()
        del self._records[self._count :]
        self._recycle_queue.clear()  # the surplus indexes were last in the queue

    def _promote_if_ready(self, record: WorkerRecord, successor: Child, now: float) -> None:
        if successor.report.ready:
            if record.child is not None:
                logger.info("The %s has replaced %s, which will exit when its tasks finish", successor, record.child)
                if successor.report.name and successor.report.name == record.child.report.name:
                    with contextlib.suppress(OSError):  # it has just exited, or is hung
                        record.child.ask(REPLACED)
                record.child.retire()
            record.child, record.successor, record.failures = successor, None, 0
        elif now - successor.started_at > START_TIMEOUT:
            logger.error(
                "The new %s is still not consuming after %s; killing it", successor, format_duration(START_TIMEOUT)
            )
            successor.send_signal(signal.SIGKILL)

    def _recycle_reason(self, child: Child, now: float) -> str:
        """Return why the worker must be recycled, or an empty string."""
        worker, age = self.settings.worker, now - child.started_at
        if self._single_worker:
            return ""
        if worker.max_tasks is not None and child.report.started >= worker.max_tasks:
            return f"has run {child.report.started:,} tasks"
        if worker.max_age is not None and age >= worker.max_age:
            return f"is {format_duration(round(age))} old"
        if worker.max_memory is not None and child.report.ready and self._exceeds_memory(child, worker.max_memory):
            return f"uses more than {format_size(worker.max_memory)}"
        return ""

    def _exceeds_memory(self, child: Child, max_memory: int) -> bool:
        """Return whether the worker exceeds ``max_memory`` and a fresh process would not."""
        fresh = child.report.fresh_memory
        if fresh + MEMORY_HEADROOM <= max_memory:
            return child.memory() > max_memory
        if self._ignored_max_memory != max_memory:
            self._ignored_max_memory = max_memory
            logger.warning(
                "[worker] max_memory is %s, but a fresh worker process uses %.0f MiB already, so it is ignored. "
                "Set it well above that",
                format_size(max_memory),
                fresh / 2**20,
            )
        return False

    def _check_for_hang(self, child: Child, now: float) -> None:
        """Kill a worker that is so hung that its own watchdog cannot react."""
        silent = child.silent_for(now)
        limit = self.settings.guardian.hang_after + HANG_MARGIN
        if self._stopping:
            limit = min(
                limit,
                max(HANG_MARGIN, self.settings.worker.shutdown_timeout + HANG_MARGIN - (now - self._stopping_since)),
            )
        if silent > limit + STACK_DUMP_DELAY:
            blocked = child.blocked or {}
            because = f" because of task {blocked['name']}[{blocked['id']}]" if blocked.get("id") else ""
            logger.error("The %s is hung%s; killing it. Its late-acked tasks will be redelivered", child, because)
            child.send_signal(signal.SIGKILL)
        elif silent <= limit:
            child.suspected = False
        elif not child.suspected:
            child.suspected = True
            logger.error(
                "The %s has neither reported nor used the CPU for %s. Asking it to dump its stacks; it will be killed "
                "unless it recovers",
                child,
                format_duration(round(silent)),
            )
            child.send_signal(signal.SIGUSR1)


def _backoff(exponent: int) -> float:
    """Return the restart delay in seconds. The power is an integer, because a float overflows in a long crash loop."""
    return float(min(MAX_RESTART_DELAY, 2**exponent))


def _describe_exit(code: int) -> str:
    if code >= 0:
        return f"exit code {code}"
    with contextlib.suppress(ValueError):
        return f"by {signal.Signals(-code).name}"
    return f"by signal {-code}"


@contextlib.contextmanager
def _signals() -> Iterator[int]:
    """Install signal handlers, and yield a file descriptor from which the signal numbers can be read."""
    reader, writer = os.pipe()
    for end in reader, writer:
        os.set_blocking(end, False)
    previous_fd = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    pending: set[int] = set()
    for signum in (*SHUTDOWN_SIGNALS, *FORWARDED_SIGNALS, signal.SIGHUP, signal.SIGCHLD, *HARMLESS_SIGNALS):
        old = signal.getsignal(signum)
        if old is signal.SIG_IGN and signum not in SHUTDOWN_SIGNALS:  # a script's ``&`` ignores SIGINT and SIGQUIT
            continue  # for example under ``nohup``
        pending |= old.received & {signum} if isinstance(old, EarlySignals) else set()
        signal.signal(signum, _ignore)
    os.write(writer, bytes(pending))
    try:
        yield reader
    finally:
        signal.set_wakeup_fd(previous_fd)


def _ignore(signum: int, frame: object) -> None:
    """Do nothing: the interpreter has already written the signal number to the wakeup descriptor."""
