"""The processes of one worker: starts them, restarts those that exit, and replaces them in a recycle or a reload.

The rules of this file:

* A process is stopped only after its replacement is consuming and its own tasks have finished, so no task notices a
  reload.
* If a replacement fails to start, nothing changes: the old processes keep running, and their settings and templates
  stay in use.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import signal
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

from greenworker.base.units import format_duration, format_size
from greenworker.service.handover import handover_environ
from greenworker.service.ipc import FAMILY_VARIABLE, REPLACED
from greenworker.settings import Settings
from greenworker.settings.early import WORKER_NAME_VARIABLE
from greenworker.supervisor.child import Child, Spawn
from greenworker.supervisor.template import Template, TemplateError

logger = logging.getLogger(__name__)

START_TIMEOUT = 120.0  # seconds for a replacement to start consuming
STABLE_AFTER = 60.0  # seconds; a worker that exits sooner may be in a crash loop
MAX_RESTART_DELAY = 30.0  # seconds of backoff in a crash loop
MEMORY_HEADROOM = 4 * 1024 * 1024  # bytes by which a fresh worker may grow even while it is idle


@dataclass(frozen=True, eq=False)
class Generation:
    """One reading of a worker's settings. ``spawn`` starts a process for them, through the ``templates``."""

    settings: Settings
    spawn: Spawn
    templates: tuple[Template, ...] = ()

    @property
    def is_loading(self) -> bool:
        return any(each.is_loading for each in self.templates)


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


class WorkerGroup:
    """A named worker, or the service's only one. Only the supervisor's loop may call this. Times are monotonic.

    ``is_alone`` means that the supervisor exists only to serve HTTP. ``later_environ`` is added to the environment of
    every process except the very first. ``on_metrics`` is for Child.
    """

    def __init__(
        self,
        generation: Generation,
        later_environ: Mapping[str, str],
        on_metrics: Callable[[Mapping[str, Any]], None],
        *,
        is_alone: bool,
    ) -> None:
        self.name = generation.settings.worker_name
        self.is_alone = is_alone
        self.is_ready = False  # every process has started consuming at least once
        self.is_closed = False  # it starts no more processes
        self.children: dict[Child, Generation] = {}  # all that have not exited yet; replaced whole, for other threads
        self.template_pids: set[int] = set()  # of its own templates, including discarded ones that have not exited
        self._current = generation
        self._next: Generation | None = None  # during a reload, until one of its processes consumes
        self._later_environ = later_environ
        self._on_metrics = on_metrics
        self._family = uuid4().hex
        self._records = [WorkerRecord() for _ in range(self.count)]
        self._recycle_queue: deque[int] = deque()  # indexes of the workers to recycle
        self._outdated: tuple[Child, ...] = ()  # started before the last reload
        self._postponed = False  # the next recycle waits for a draining worker, and this was logged
        self._ignored_max_memory: int | None = None  # the limit that was logged as too low

    @property
    def settings(self) -> Settings:
        return self._current.settings

    @property
    def count(self) -> int:
        """The number of processes that it should have."""
        return 1 if self.is_alone else self.settings.worker.processes or 1

    @property
    def is_reloading(self) -> bool:
        """Whether a reload is in progress. Recycling because of a limit does not count."""
        has_outdated = any(record.child in self._outdated for record in self._records)
        return not self.is_closed and (self._next is not None or has_outdated)

    def templates(self) -> Iterator[Template]:
        """Yield the templates that it may still use."""
        if not self.is_closed:
            yield from self._current.templates
            yield from self._next.templates if self._next is not None else ()

    def record_of(self, child: Child) -> WorkerRecord:
        """Return the record that has this process, or an empty one. Thread-safe."""
        return next((each for each in tuple(self._records) if child in (each.child, each.successor)), WorkerRecord())

    # --- orders from the supervisor ---------------------------------------------------------------------------------

    def reload(self, generation: Generation) -> None:
        """Replace the processes one at a time."""
        self._next = generation
        self._recycle_queue = deque(index for index, record in enumerate(self._records) if record.child is not None)
        self._outdated = tuple(self.children)
        for record in self._records:
            if record.child is None:
                record.start_at = 0.0  # the reload may be the cure for a crash loop

    def cancel_reload(self) -> None:
        """Keep the processes that have not been replaced yet."""
        self._next = None
        self._recycle_queue.clear()
        self._outdated = ()

    def close(self, signum: signal.Signals | None = None) -> None:
        """Stop all processes with this signal, or else let them finish their tasks, however long that takes."""
        self.is_closed = True
        for child in self.children:
            if signum is not None:
                child.send_signal(signum)
            elif not child.stopping:
                child.retire()

    def on_template_ready(self, pid: int) -> None:
        """Start again the process that has become a template, if it is one of these."""
        for child in [each for each in self.children if each.pid == pid]:
            self._remove(child)
            record = self.record_of(child)
            if record.successor is child:
                record.successor = None
                self._recycle_queue.appendleft(child.index)
            else:
                record.child = None

    # --- exits ------------------------------------------------------------------------------------------------------

    def _remove(self, child: Child) -> None:
        child.close()
        self.children = {each: generation for each, generation in self.children.items() if each is not child}

    def on_exit(self, child: Child, code: int) -> bool:
        """Count an exit. Return whether it was a replacement that has failed to start."""
        is_from_reload = self.children[child] is self._next
        self._remove(child)
        record = self._records[child.index] if child.index < len(self._records) else WorkerRecord()
        record.exits += 1
        record.last_exit = f"{describe_exit(code)}, {datetime.now(UTC):%Y-%m-%d %H:%M:%S} UTC"
        if self.is_closed or not (is_from_reload or child is record.successor):
            return False
        if child is record.successor:
            record.successor = None
        else:
            record.child = None
        record.failures += 1
        record.start_at = time.monotonic() + _backoff(record.failures)  # delays the next attempt, if any
        self.cancel_reload()
        logger.error("The new %s exited during start-up (%s); keeping the old workers", child, describe_exit(code))
        return True

    def replace(self, child: Child, code: int) -> None:
        """Schedule a new process for one that has exited unasked."""
        now = time.monotonic()
        record = self.record_of(child)
        record.child, record.successor = record.successor, None
        record.failures = 0 if now - child.started_at > STABLE_AFTER else record.failures + 1
        delay = 0.0 if record.failures < 2 else _backoff(record.failures - 2)
        record.start_at = now + delay
        when = f"in {format_duration(delay)} ({record.failures} consecutive crashes)" if delay else "now"
        logger.error("The %s exited (%s). Restarting %s", child, describe_exit(code), when)

    # --- starting and recycling -------------------------------------------------------------------------------------

    def maintain(self, now: float) -> None:
        """Start, promote and stop processes as needed, and note which ones to recycle."""
        for child in self.children:
            if child.drained:
                child.stop()
        if self.is_closed:
            return
        if any(child.report.ready and generation is self._next for child, generation in self.children.items()):
            assert self._next is not None
            self._current, self._next = self._next, None
            self._records += [WorkerRecord() for _ in range(self.count - len(self._records))]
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
        self.is_ready |= all(record.child is not None and record.child.report.ready for record in self._records)

    def recycle_next(self) -> None:
        """Begin to replace the next process that is due, unless one is being replaced."""
        if (
            self._recycle_queue
            and self.is_ready
            and not any(record.successor for record in self._records)
            and not self._newest.is_loading
            and self._may_recycle()
        ):
            self._recycle(self._recycle_queue.popleft())

    @property
    def _newest(self) -> Generation:
        return self._next or self._current

    def _may_recycle(self) -> bool:
        """Return whether the next worker may be replaced now. Draining workers are limited, as they use memory."""
        draining = [child for child in self.children if child.draining]
        if len(draining) < self.count or self._recycle_queue[0] >= self.count:  # removing a worker starts no process
            self._postponed = False
            return True
        if not self._postponed:
            self._postponed = True
            logger.log(
                logging.WARNING if self.is_reloading else logging.INFO,
                "Replacing the next worker process is postponed until an older one has finished its tasks: %s",
                ", ".join(f"{child} ({child.report.running} running)" for child in draining),
            )
        return False

    def _start(self, index: int, record: WorkerRecord) -> Child | None:
        generation = self._newest
        if generation.is_loading:
            return None
        older = [child for child in self.children if child.index == index]
        number = next(number for number in itertools.count() if all(child.number != number for child in older))
        environ = {FAMILY_VARIABLE: self._family, WORKER_NAME_VARIABLE: self.name}
        if self.children or self.is_ready:
            environ |= self._later_environ
        if older:
            environ |= handover_environ(number, (child.pid for child in older), older[-1].report.name)
        count = 0 if self.is_alone else generation.settings.worker.processes or 1
        try:
            child = Child(index, count, generation.spawn, environ, self._on_metrics, worker_name=self.name)
        except TemplateError as exc:
            logger.warning("%s; the next worker imports the project", exc)
            return self._start(index, record)
        except OSError as exc:
            record.failures += 1
            record.start_at = time.monotonic() + MAX_RESTART_DELAY
            logger.error("Cannot start a worker process: %s. Retrying in %s", exc, format_duration(MAX_RESTART_DELAY))
            self.cancel_reload()
            return None
        child.number = number
        self.children = {**self.children, child: generation}
        return child

    def _recycle(self, index: int) -> None:
        record = self._records[index]
        if index < self.count:
            record.successor = self._start(index, record)
            return
        for surplus in self._records[self.count :]:  # the reload lowered the number of processes
            if surplus.child is not None:
                surplus.child.retire()
        del self._records[self.count :]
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
        if self.is_alone:
            return ""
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
        if self._ignored_max_memory != max_memory:
            self._ignored_max_memory = max_memory
            logger.warning(
                "[worker] max_memory is %s, but a fresh worker process uses %.0f MiB already, so it is ignored. "
                "Set it well above that",
                format_size(max_memory),
                fresh / 2**20,
            )
        return False


def _backoff(exponent: int) -> float:
    """Return the restart delay in seconds. The power is an integer, because a float overflows in a long crash loop."""
    return float(min(MAX_RESTART_DELAY, 2**exponent))


def describe_exit(code: int) -> str:
    """Describe the exit code of a process, which is negative for a signal."""
    if code >= 0:
        return f"exit code {code}"
    with contextlib.suppress(ValueError):
        return f"by {signal.Signals(-code).name}"
    return f"by signal {-code}"
