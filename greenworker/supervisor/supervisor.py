"""The supervisor's loop: it reads signals and reports, checks the workers' health, and lets the ``reconciler`` act.

Nothing here waits for a worker, so the supervisor stays responsive whatever tasks do.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import math
import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from uuid import uuid4

from greenworker.base.readable import wait_readable
from greenworker.base.units import format_duration, format_size
from greenworker.errors import SettingsError, UsageError
from greenworker.service.early_signals import (
    HARMLESS_SIGNALS,
    SHUTDOWN_SIGNALS,
    EarlySignals,
    on_terminal,
    term_means_quit,
)
from greenworker.service.ipc import (
    FAMILY_VARIABLE,
    MIN_RELOAD_TIME,
    REPORT_INTERVAL,
    TEMPLATE_EXIT_TIMEOUT,
    UNATTENDED_VARIABLE,
    Report,
)
from greenworker.service.systemd import SystemdNotifier
from greenworker.settings import Settings
from greenworker.settings.shutdown import shutdown_timeout, unattended_timeout
from greenworker.supervisor import orphans
from greenworker.supervisor.child import Child
from greenworker.supervisor.launcher import Spawn, become_subreaper, fork, launch
from greenworker.supervisor.plan import postponers
from greenworker.supervisor.reconciler import STABLE_AFTER, Reconciler, describe_postponement
from greenworker.supervisor.table import Generation, Role, State

logger = logging.getLogger(__name__)

POLL_INTERVAL = 0.5  # seconds
HANG_MARGIN = 30.0  # seconds for a worker to detect by itself that it, or its shutdown, is hung
STACK_DUMP_DELAY = 5.0  # seconds between asking a hung worker for its stacks and killing it
MEMORY_HEADROOM = 4 * 1024 * 1024  # bytes by which a fresh worker may grow even while it is idle
FORWARDED_SIGNALS = (signal.SIGTSTP, signal.SIGCONT, signal.SIGUSR1)


@dataclass
class Supervisor:
    """The supervisor's loop and state.

    ``spawn`` starts a worker process. ``read_settings`` reloads the settings, or raises SettingsError.
    ``later_environ`` is added to the environment of every process except the very first of each worker. ``can_preload``
    says that the processes of ``spawn`` answer a request for a template.
    """

    settings: Settings
    spawn: Spawn
    read_settings: Callable[[], Settings]
    on_ready: Callable[[], None]
    later_environ: dict[str, str]
    service: SystemdNotifier
    on_metrics: Callable[[Mapping[str, Any]], None] = lambda metrics: None  # see Child
    can_preload: bool = False
    last_report: Report = field(default_factory=Report)  # this and the next one may be read by any thread
    last_iteration_at: float = 0.0
    _reload_requested: bool = False
    _adopts_orphans: bool = False  # this process is the parent of its orphaned descendants, and has to reap them
    _ready: bool = False  # every worker has started consuming at least once
    _paused: bool = False  # consuming is paused by SIGTSTP
    _started_by_exited: int = 0  # tasks started by workers that have exited
    _started: int = 0  # tasks started by all workers
    _report_at: float = 0.0  # monotonic, like all times here
    _reload_at: float = -math.inf  # when the last reload was requested
    _is_reload_cancelled: bool = False  # this and the next one describe that reload
    _exits_before_reload: int = 0
    _is_hastened: bool = False  # a cold shutdown was requested
    _stop_on_hangup: bool = False  # SIGHUP means that the terminal was closed

    def __post_init__(self) -> None:
        # Without [worker] processes or named workers, the supervisor exists only to serve HTTP, and its single worker
        # behaves as if it were unsupervised: it keeps its name, restarts in its own process, and its exit code becomes
        # ours. It is still replaced if it dies. A reload does not change this mode.
        self._single_worker = self.settings.worker.processes is None and not self.settings.by_worker
        self._numbers = itertools.count(1)
        self._families: dict[str, str] = {}  # by worker
        self._ignored_max_memory: set[int] = set()  # the limits that were logged as too low
        self._reconciler = Reconciler(self._generation(self.settings), self._launch, is_alone=self._single_worker)
        self._table = self._reconciler.table

    def run(self) -> int:
        """Run until shutdown, and return the exit code."""
        self._stop_on_hangup = on_terminal()  # check now: the terminal may be gone later
        for orphan in orphans.find_orphans(self.settings, time.monotonic()):
            self._table.entries += (orphan,)
            if orphan.role is Role.WORKER:
                logger.warning("The %s of an earlier supervisor is still finishing its tasks", orphan)
        with _signals() as signal_fd:
            while self.workers or not self._stopping:
                self.run_once(signal_fd)
            self._wait_for_templates(signal_fd)
        if self._reconciler.exit_code and not self._ready:
            self.service.notify_failure()
        return self._reconciler.exit_code

    def _wait_for_templates(self, signal_fd: int) -> None:
        """Wait while the templates run the project's exit handlers. Each ends itself if that takes too long."""
        began = time.monotonic()
        longest = max(map(unattended_timeout, [self.settings, *self.settings.by_worker.values()]))
        while self._table.entries:
            patience = 0.0 if self._is_hastened else longest
            if time.monotonic() > began + patience + TEMPLATE_EXIT_TIMEOUT + STACK_DUMP_DELAY:
                break
            self.run_once(signal_fd)
        for template in self._table.entries:
            logger.error("The %s has not exited in time; killing it", template)
            template.send_signal(signal.SIGKILL)

    def run_once(self, signal_fd: int) -> None:
        """Run one loop iteration, waiting at most POLL_INTERVAL. Signal numbers are read from ``signal_fd``."""
        self.last_iteration_at = time.monotonic()
        if self._reload_requested:
            self._reload_requested = False
            self._reload()
        self._maintain(self.last_iteration_at)
        self._notify_systemd()
        readers: list[Any] = [signal_fd, *(each for child in self._table.entries for each in child.sockets)]
        if signal_fd in wait_readable(readers, POLL_INTERVAL):
            for signum in os.read(signal_fd, 64):
                self.handle_signal(signal.Signals(signum))
        for child in self._table.entries:
            self._read(child)
        if os.getpid() == 1 or self._adopts_orphans:
            self._reap_orphans()

    def _read(self, child: Child) -> None:
        before, could_fork = child.report, child.can_fork
        code = child.exit_code  # first, so that none of its reports is missed
        child.read()
        self._reconciler.observe(child, time.monotonic())
        if child.report.name != before.name or child.can_fork != could_fork:
            orphans.remember(child)
        if child.report.reload_requests > before.reload_requests:
            self.request_reload()
        if self._paused and child.report.ready and not before.ready:
            child.send_signal(signal.SIGTSTP)
        if code is not None:
            child.close()
            orphans.forget(child)
            self._started_by_exited += child.report.started
            self._reconciler.on_exit(child, code, time.monotonic())

    def _reap_orphans(self) -> None:
        """Reap the processes that tasks have left behind. We adopt them as a container's init, or to preload."""
        with contextlib.suppress(ChildProcessError):  # there are no children
            while exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                if any(child.pid == exited.si_pid for child in self._table.entries):
                    return  # the next iteration needs this worker's exit code
                os.waitpid(exited.si_pid, 0)

    def _notify_systemd(self) -> None:
        now = time.monotonic()
        if now >= self._report_at:
            self._report_at = now + REPORT_INTERVAL
            self.last_report = self.report()
            is_loaded = any(child.report.name for child in self.workers)
            note = "" if self._single_worker else self._describe_generations()
            self.service.notify(self.last_report, is_loaded=is_loaded, note=note, is_crashing=self._is_crashing(now))

    def _is_crashing(self, now: float) -> bool:
        """Return whether no worker is ready or has lived for long, after several crashes in a row."""
        if self._stopping or any(each.report.ready or now - each.started_at > STABLE_AFTER for each in self.workers):
            return False
        return any(backoff.failures > 1 for backoff in self._table.current.restarts.values())

    def _describe_generations(self) -> str:
        failed = self._reconciler.failed
        return f", generation {self._table.current.number}" + (f" ({failed.number} failed to start)" if failed else "")

    @property
    def _stopping(self) -> bool:
        return self._table.stop_signal is not None

    @property
    def _reloading(self) -> bool:
        """Whether a requested reload is in progress. Recycling because of a limit does not count."""
        if time.monotonic() - self._reload_at < MIN_RELOAD_TIME:
            return True
        if self._single_worker:  # it cannot react while a task blocks it
            return any(each.reported_at < self._reload_at + REPORT_INTERVAL for each in self.workers)
        current = self._table.current
        has_old_consumers = any(each.generation is not current and not each.stopping for each in self.workers)
        return has_old_consumers or self._table.wanted is not current

    @property
    def _reload_failed(self) -> bool:
        if self._is_reload_cancelled:
            return True
        if self._single_worker:
            return self.exits > self._exits_before_reload or any(each.report.reload_failed for each in self.workers)
        return self._reconciler.failed is not None

    def report(self) -> Report:
        """Return the combined report of all workers."""
        reports = [child.report for child in self.workers]
        self._started = max(self._started, self._started_by_exited + sum(each.started for each in reports))
        ready = self._ready and any(each.ready for each in reports)
        reloading = self._reloading
        return Report(
            ready=ready,
            ending=self._stopping,
            reloading=reloading or (self._single_worker and self._ready and (not ready or reports[0].reloading)),
            reload_failed=not reloading and self._reload_failed,
            is_disconnected=bool(reports) and all(each.is_disconnected for each in reports),
            running=sum(each.running for each in reports),
            started=self._started,
            late=max((each.late for each in reports), default=0.0),
        )

    @property
    def workers(self) -> tuple[Child, ...]:
        """The worker processes that have not exited. Thread-safe, like the rest of this section."""
        return tuple(child for child in self._table.entries if child.holds_position and not child.is_orphan)

    @property
    def worker_names(self) -> list[str]:
        """The named workers that should be running."""
        return list(filter(None, self._table.current.workers))

    @property
    def exits(self) -> int:
        """The number of worker processes that have exited."""
        return sum(count for count, _ in self._reconciler.exits.copy().values())

    def history(self, child: Child) -> tuple[int, str]:
        """Return how many processes in this one's position have exited, and how the last one did."""
        return self._reconciler.exits.get(child.position, (0, ""))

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
            is_second_ctrl_c = signum is signal.SIGINT and self._stopping
            self._is_hastened |= signum is signal.SIGQUIT or is_second_ctrl_c
            self._reconciler.stop(signal.SIGTERM if signum is signal.SIGHUP else signum, time.monotonic())

    def _signal_all(self, signum: signal.Signals) -> None:
        for child in self.workers:
            if signum is not signal.SIGCONT or not child.stopping:  # a retired worker must not resume consuming
                child.send_signal(signum)

    def _reload(self) -> None:
        self._reload_at = time.monotonic()
        self._exits_before_reload = self.exits
        self._is_reload_cancelled = True  # until the settings are accepted
        if self._stopping:
            return
        try:
            settings = self.read_settings()
        except (SettingsError, UsageError) as exc:
            logger.error("Reload cancelled, because the new settings are invalid:\n%s", exc)
            return
        if bool(settings.by_worker) != bool(self.settings.by_worker):
            logger.error("Reload cancelled: to add the first section [worker NAME] or remove the last, restart instead")
            return
        self._is_reload_cancelled = False
        if self._single_worker and settings.worker.processes is not None:
            logger.warning("[worker] processes was added, but takes effect only after a restart")
        if settings.http.listen != self.settings.http.listen:
            logger.warning("[http] listen has changed, which takes effect only after a restart")
        if self._single_worker:
            self.settings = settings
            self._signal_all(signal.SIGHUP)
        else:
            self._reconciler.reload(self._generation(settings))

    # --- processes ------------------------------------------------------------------------------------------------

    def _generation(self, settings: Settings) -> Generation:
        generation = Generation(next(self._numbers), settings, can_preload=self.can_preload)
        if any(generation.templates.values()) and not self._adopts_orphans:
            self.can_preload = self._adopts_orphans = become_subreaper()
        return Generation(generation.number, settings, can_preload=self.can_preload)

    def _launch(self, child: Child, template: Child | None) -> None:
        name = child.worker_name
        environ = {FAMILY_VARIABLE: self._families.setdefault(name, uuid4().hex)}
        environ[UNATTENDED_VARIABLE] = "yes" if self.service.address else ""
        earlier = [*self._reconciler.started, *(each.position for each in self.workers)]
        if self._ready or any(position.worker == name for position in earlier):
            environ |= self.later_environ
        child.on_metrics = self.on_metrics
        spawn = self.spawn if template is None else partial(fork, template)
        launch(child, self._table, spawn, environ, is_alone=self._single_worker)

    def _maintain(self, now: float) -> None:
        serving = self._table.current
        self._reconciler.reconcile(now)
        if self._table.current is not serving:
            self.settings = self._table.current.settings
        if not self._ready and self._table.is_ready(self._table.current):
            self._ready = True
            self._report_at = now  # systemd may be waiting for readiness
            self.on_ready()
        for child in self.workers:
            self._check_for_hang(child, now)
            if self._ready and child.state is State.ACTIVE and not (child.needs_recycle or self._single_worker):
                self._check_limits(child, now)

    def _check_limits(self, child: Child, now: float) -> None:
        if reason := self._recycle_reason(child, now):
            child.needs_recycle = True
            draining = postponers(self._table, child.worker_name)
            delay = f" {describe_postponement(draining)}" if draining else ""
            logger.info("The %s %s; recycling it%s", child, reason, delay)
            self._reconciler.reconcile(now)

    def _recycle_reason(self, child: Child, now: float) -> str:
        """Return why the worker must be recycled, or an empty string."""
        worker, age = child.generation.settings_of(child.worker_name).worker, now - child.started_at
        if child.report.wants_recycle:
            return "has asked for a restart"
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
        if max_memory not in self._ignored_max_memory:
            self._ignored_max_memory.add(max_memory)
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
        limit = math.inf if child.report.may_block else self.settings.guardian.hang_after + HANG_MARGIN
        if self._stopping:
            timeout_of = unattended_timeout if self.service.address else shutdown_timeout
            timeout = timeout_of(child.generation.settings_of(child.worker_name))
            limit = min(limit, HANG_MARGIN + max(0.0, child.changed_at + timeout - now))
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
