"""The supervisor: runs the workers of a service and their templates, reloads them, and shuts them down.

``group`` manages the processes of each worker. The rules of this file:

* Nothing here waits for a worker, so the supervisor stays responsive whatever tasks do.
* A template is kept for as long as a worker may start processes from it.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import select
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from greenworker.base.units import format_duration
from greenworker.errors import EXIT_OK, EXIT_PUT_BACK, SettingsError, UsageError
from greenworker.service.early_signals import (
    HARMLESS_SIGNALS,
    SHUTDOWN_SIGNALS,
    EarlySignals,
    on_terminal,
    term_means_quit,
)
from greenworker.service.handover import process_exists
from greenworker.service.ipc import (
    IMPORT_TEMPLATE_VARIABLE,
    MIN_RELOAD_TIME,
    REPORT_INTERVAL,
    TEMPLATE_EXIT_TIMEOUT,
    WORKER_EXITED,
    WORKER_TEMPLATE_VARIABLE,
    Report,
)
from greenworker.service.systemd import SystemdNotifier
from greenworker.settings import Settings
from greenworker.supervisor.child import Child, Spawn
from greenworker.supervisor.group import Generation, WorkerGroup, describe_exit
from greenworker.supervisor.template import Template, become_subreaper, may_preload

logger = logging.getLogger(__name__)

POLL_INTERVAL = 0.5  # seconds
HANG_MARGIN = 30.0  # seconds for a worker to detect by itself that it, or its shutdown, is hung
STACK_DUMP_DELAY = 5.0  # seconds between asking a hung worker for its stacks and killing it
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
    last_report: Report = field(default_factory=Report)  # this and the next three may be read by any thread
    last_iteration_at: float = 0.0
    exits: int = 0  # worker processes that have exited
    groups: tuple[WorkerGroup, ...] = ()
    _reload_requested: bool = False
    _single_worker: bool = field(init=False)
    _templates: list[Template] = field(default_factory=list)  # those in use
    _template_pids: set[int] = field(default_factory=set)  # of all that have not exited
    _adopts_orphans: bool = False  # this process is the parent of its orphaned descendants, and has to reap them
    _removed: tuple[WorkerGroup, ...] = ()  # by the reload in progress; they stop once it has succeeded
    _ready: bool = False  # every worker has started consuming at least once
    _stopping: bool = False
    _paused: bool = False  # consuming is paused by SIGTSTP
    _exit_code: int = EXIT_OK
    _started_by_exited: int = 0  # tasks started by workers that have exited
    _started: int = 0  # tasks started by all workers
    _report_at: float = 0.0  # monotonic, like all times here
    _reload_at: float = -math.inf  # when the last reload was requested
    _stop_on_hangup: bool = False  # SIGHUP means that the terminal was closed
    _stopping_since: float = 0.0  # when the shutdown began

    def __post_init__(self) -> None:
        # Without [worker] processes or named workers, the supervisor exists only to serve HTTP, and its single worker
        # behaves as if it were unsupervised: it keeps its name, restarts in its own process, and its exit code becomes
        # ours. It is still replaced if it dies. A reload does not change this mode.
        self._single_worker = self.settings.worker.processes is None and not self.settings.by_worker
        self.groups = tuple(map(self._new_group, self._generations(self.settings)))

    def run(self) -> int:
        """Run until shutdown, and return the exit code."""
        self._stop_on_hangup = on_terminal()  # check now: the terminal may be gone later
        with _signals() as signal_fd:
            while self.workers or not self._stopping:
                self.run_once(signal_fd)
            deadline = time.monotonic() + TEMPLATE_EXIT_TIMEOUT + STACK_DUMP_DELAY
            while self._template_pids and time.monotonic() < deadline:  # they run the project's exit handlers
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
        readers: list[Any] = [signal_fd, *(child.socket for child in self.workers)]
        readers += [each.socket for each in self._templates if each.socket is not None]
        if signal_fd in select.select(readers, [], [], POLL_INTERVAL)[0]:
            for signum in os.read(signal_fd, 64):
                self.handle_signal(signal.Signals(signum))
        for template in self._templates:
            if template.read():
                self._on_template_ready(template)
        for group in self.groups:
            for child in group.children:
                self._read(group, child)
        if os.getpid() == 1 or self._adopts_orphans:
            self._reap_orphans()
        self._template_pids = set(filter(process_exists, self._template_pids))

    def _read(self, group: WorkerGroup, child: Child) -> None:
        before = child.report
        child.read()
        if child.report.reload_requests > before.reload_requests:
            self.request_reload()
        if self._paused and child.report.ready and not before.ready:
            child.send_signal(signal.SIGTSTP)
        if child.exit_code is not None:
            self._on_exit(group, child, child.exit_code)

    def _reap_orphans(self) -> None:
        """Reap the processes that tasks have left behind. We adopt them as a container's init, or to preload."""
        with contextlib.suppress(ChildProcessError):  # there are no children
            while exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                if any(child.pid == exited.si_pid for child in self.workers):
                    return  # the next iteration needs this worker's exit code
                os.waitpid(exited.si_pid, 0)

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
        return since < MIN_RELOAD_TIME or any(group.is_reloading for group in self.groups)

    def report(self) -> Report:
        """Return the combined report of all workers."""
        reports = [child.report for child in self.workers]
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
        """The worker processes that have not exited. Thread-safe, like the next two methods."""
        return tuple(child for group in self.groups for child in group.children)

    def history(self, child: Child) -> tuple[int, str]:
        """Return how many processes with this one's worker and index have exited, and how the last one did."""
        for group in self.groups:
            if child in group.children:
                record = group.record_of(child)
                return record.exits, record.last_exit
        return 0, ""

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
        for child in self.workers:
            if signum is not signal.SIGCONT or not child.stopping:  # a retired worker must not resume consuming
                child.send_signal(signum)

    def _stop(self, signum: signal.Signals) -> None:
        self._stopping = True
        self._stopping_since = self._stopping_since or time.monotonic()
        for group in self.groups:
            group.close(signum)

    def _reload(self) -> None:
        self._reload_at = time.monotonic()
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
        if self._single_worker and settings.worker.processes is not None:
            logger.warning("[worker] processes was added, but takes effect only after a restart")
        self.settings = settings
        if self._single_worker:
            self._signal_all(signal.SIGHUP)
            return
        logger.warning("Reloading: replacing the workers one at a time")
        running = {group.name: group for group in self.groups if not group.is_closed}
        for generation in self._generations(settings):
            if (group := running.pop(generation.settings.worker_name, None)) is not None:
                group.reload(generation)
            else:
                self.groups += (self._new_group(generation),)
        self._removed = tuple(running.values())

    def _cancel_reload(self) -> None:
        """Leave all workers as they are, because one has failed with the new code or settings."""
        self._removed = ()
        for group in self.groups:
            if not group.is_ready:
                group.close(signal.SIGTERM)
            elif group.is_reloading:
                group.cancel_reload()

    # --- workers and their templates --------------------------------------------------------------------------------

    def _new_group(self, generation: Generation) -> WorkerGroup:
        def on_metrics(metrics: Mapping[str, Any]) -> None:
            self.on_metrics(metrics)  # which the HTTP server sets later

        return WorkerGroup(generation, self.later_environ, on_metrics, is_alone=self._single_worker)

    def _generations(self, settings: Settings) -> Iterator[Generation]:
        """Yield what starts the processes of each worker. Workers with the same pool share one import."""
        workers = list(settings.by_worker.values()) or [settings]
        pools = Counter(each.worker.pool for each in workers if may_preload(each))
        imports = {pool: Template(self.spawn, IMPORT_TEMPLATE_VARIABLE) for pool, count in pools.items() if count > 1}
        for own in workers:
            spawn = self.spawn
            templates: list[Template] = []
            has_siblings = (own.worker.processes or 1) > 1
            if may_preload(own) and (own.worker.pool in imports or has_siblings) and self._can_adopt():
                if own.worker.pool in imports:
                    templates.append(imports[own.worker.pool])
                    spawn = templates[-1].start_worker
                if has_siblings:
                    templates.append(Template(spawn, WORKER_TEMPLATE_VARIABLE, partial(self._pids_of, own.worker_name)))
                    spawn = templates[-1].start_worker
            yield Generation(own, spawn, tuple(templates))

    def _can_adopt(self) -> bool:
        if self.can_preload and not self._adopts_orphans:
            self.can_preload = self._adopts_orphans = become_subreaper()
        return self.can_preload

    def _pids_of(self, name: str) -> Iterator[int]:
        """Yield the processes of a worker, with its own templates."""
        for group in self.groups:
            if group.name == name:
                group.template_pids &= self._template_pids
                yield from group.template_pids
                yield from (child.pid for child in group.children)

    def _on_template_ready(self, template: Template) -> None:
        self._template_pids.add(template.pid)
        name = ""
        for group in self.groups:
            if template.variable == WORKER_TEMPLATE_VARIABLE and template in group.templates():
                group.template_pids.add(template.pid)
                name = group.name
            group.on_template_ready(template.pid)
        whose = f"the processes of worker {name}" if name else "worker processes"
        logger.info("Preloaded the project; %s are forked from template process %d", whose, template.pid)

    def _maintain(self, now: float) -> None:
        for group in self.groups:
            for child in group.children:
                self._check_for_hang(child, group.settings.worker.shutdown_timeout, now)
            if not self._stopping:
                group.maintain(now)
        self.groups = tuple(group for group in self.groups if group.children or not group.is_closed)
        used = list(dict.fromkeys(template for group in self.groups for template in group.templates()))
        for template in self._templates:
            if template not in used:
                template.close()
        self._templates = used
        running = [group for group in self.groups if not group.is_closed]
        are_all_ready = bool(running) and all(group.is_ready for group in running)
        if are_all_ready and not self._ready:
            self._ready = True
            self._report_at = now  # systemd may be waiting for readiness
            self.on_ready()
        for group in running if self._ready else ():
            group.recycle_next()
        if are_all_ready and not any(group.is_reloading for group in running):
            for group in self._removed:
                logger.info("Worker %s is no longer configured, and will exit when its tasks finish", group.name)
                group.close()
            self._removed = ()

    def _on_exit(self, group: WorkerGroup, child: Child, code: int) -> None:
        has_failed_to_replace = group.on_exit(child, code)
        for other in self.workers:
            with contextlib.suppress(OSError):  # it has exited too, or is hung; each new worker checks at start-up
                other.ask(WORKER_EXITED)
        self.exits += 1
        self._started_by_exited += child.report.started
        if has_failed_to_replace:
            if self._ready:
                self._cancel_reload()
        elif group.is_closed or child.stopping:
            if code == EXIT_PUT_BACK or (self._single_worker and code > 0):
                self._exit_code = code
        elif child.report.remote_shutdown and code in (EXIT_OK, EXIT_PUT_BACK):
            self._on_remote_shutdown(group, child, code)
        elif not group.is_ready and not child.report.ready and code > 0:
            self._on_failed_start(child, code)
        else:
            group.replace(child, code)

    def _on_remote_shutdown(self, group: WorkerGroup, child: Child, code: int) -> None:
        if any(each is not group and not each.is_closed for each in self.groups):
            logger.warning("Worker %s was shut down by remote control; a reload starts it again", group.name)
            group.close(signal.SIGTERM)
            return
        if not self._single_worker:
            logger.warning("The %s was shut down by remote control; stopping the others", child)
        self._exit_code = code
        self._stop(signal.SIGTERM)

    def _on_failed_start(self, child: Child, code: int) -> None:
        if self._ready:  # a reload has added its worker
            logger.error("The new %s failed to start (%s); keeping the old workers", child, describe_exit(code))
            self._cancel_reload()
            return
        if not self._single_worker:
            logger.error("The %s failed to start (%s); stopping all workers", child, describe_exit(code))
        self._exit_code = code
        self._stop(signal.SIGTERM)

    def _check_for_hang(self, child: Child, shutdown_timeout: float, now: float) -> None:
        """Kill a worker that is so hung that its own watchdog cannot react."""
        silent = child.silent_for(now)
        limit = self.settings.guardian.hang_after + HANG_MARGIN
        if self._stopping:
            limit = min(
                limit,
                max(HANG_MARGIN, shutdown_timeout + HANG_MARGIN - (now - self._stopping_since)),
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
