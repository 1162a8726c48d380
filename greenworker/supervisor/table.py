"""All of the supervisor's state: a table of processes, the generation that serves, and the one that is wanted.

``plan`` reads it, and ``reconciler`` writes it. Times are monotonic.
"""

from __future__ import annotations

import enum
import signal
from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from greenworker.service.ipc import Report
from greenworker.settings import Settings


class Role(enum.Enum):
    """What a process is for. ``worker/process/template`` describes the two kinds of template."""

    IMPORT_TEMPLATE = enum.auto()
    WORKER_TEMPLATE = enum.auto()
    WORKER = enum.auto()


class State(enum.Enum):
    """Where a process is in its life."""

    STARTING = enum.auto()
    STANDBY = enum.auto()  # it has connected to the broker, but takes no task until its generation is committed
    ACTIVATING = enum.auto()  # it has been told to consume
    ACTIVE = enum.auto()
    DRAINING = enum.auto()  # it finishes its tasks, however long they take
    STOPPING = enum.auto()
    KILLED = enum.auto()  # for a fault, so its exit counts as a failure


class Position(NamedTuple):
    """One of the processes that a worker should have. ``worker`` is the NAME of ``[worker NAME]``, or empty."""

    worker: str
    number: int


class Backoff(NamedTuple):
    """The number of consecutive failures, and the time of the next attempt."""

    failures: int = 0
    until: float = 0.0


class Generation:
    """One reading of the settings, with the code that its processes import. Each reload makes the next one."""

    def __init__(self, number: int, settings: Settings, *, can_preload: bool) -> None:
        self.number = number
        self.settings = settings
        self.workers = dict(settings.by_worker) or {"": settings}  # a shutdown removes them
        self.templates: dict[str, list[Role]] = {name: [] for name in self.workers}  # each forks the next
        self.restarts = dict.fromkeys(self.positions(), Backoff())
        self.recycles = dict.fromkeys(self.positions(), Backoff())
        preloaded = {name: own for name, own in self.workers.items() if can_preload and _may_preload(own)}
        imports = Counter(map(_kind_of_import, preloaded.values()))
        for name, own in preloaded.items():
            if imports[_kind_of_import(own)] > 1:
                self.templates[name].append(Role.IMPORT_TEMPLATE)
            if self.count(name) > 1:
                self.templates[name].append(Role.WORKER_TEMPLATE)

    def settings_of(self, worker: str) -> Settings:
        return self.settings.by_worker.get(worker, self.settings)

    def count(self, worker: str) -> int:
        """Return how many processes a worker should have."""
        if worker not in self.workers:
            return 0
        return self.settings_of(worker).worker.processes or 1

    def queues(self) -> set[str]:
        return {queue for own in self.workers.values() for queue in own.worker.consumed_queues}

    def positions(self) -> list[Position]:
        return [Position(worker, number) for worker in self.workers for number in range(self.count(worker))]


def _kind_of_import(settings: Settings) -> tuple[str, str]:
    """Return what decides whether a worker is monkey-patched: see ``cli/pool_choice``."""
    if not settings.origin("worker", "pool").is_default:
        return settings.worker.pool, ""
    return "", settings.task.isolation if settings.origin("task", "isolation").is_set_by_operator else ""


def _may_preload(settings: Settings) -> bool:
    """Return whether to ask a worker for a template. The project has the last word."""
    if settings.worker.reload:
        return False
    if settings.worker.preload is None:
        return settings.origin("worker", "pool").is_default
    return settings.worker.preload


@dataclass(eq=False)
class Entry:
    """A process that has not exited.

    Only the import shows whether a project can be forked. So a template is started for a position, and if it declines,
    it fills that position as a worker, which saves an import. No role changes after that.
    """

    role: Role
    generation: Generation
    position: Position
    started_at: float
    inherited_name: str = ""  # the node name of the position's other processes, when this one was started
    mailbox: int = 0  # tells it apart from those
    pid: int = 0
    state: State = State.STARTING
    changed_at: float = 0.0  # when it was last started, retired or stopped
    report: Report = field(default_factory=Report)
    reported_at: float = 0.0
    has_started: bool = False  # it has been ready
    needs_recycle: bool = False

    def __str__(self) -> str:
        kind = "worker" if self.role is Role.WORKER else "template"
        is_named = self.position.worker and self.role is not Role.IMPORT_TEMPLATE
        return f"{kind} process {self.pid} ({self.position.worker})" if is_named else f"{kind} process {self.pid}"

    @property
    def stopping(self) -> bool:
        return self.state in (State.DRAINING, State.STOPPING)

    @property
    def holds_position(self) -> bool:
        """Whether it is a worker, or may yet turn out to be one."""
        return self.role is Role.WORKER or not self.has_started

    def serves(self, worker: str) -> bool:
        """Return whether it is a process of this worker. Workers that are patched alike share one import."""
        if self.role is not Role.IMPORT_TEMPLATE:
            return worker == self.position.worker
        settings_of = self.generation.settings_of
        return _kind_of_import(settings_of(worker)) == _kind_of_import(settings_of(self.position.worker))


@dataclass
class Table[EntryT: Entry]:
    """``wanted`` differs from ``current`` only during a reload. ``entries`` is replaced whole, for other threads."""

    current: Generation
    wanted: Generation
    entries: tuple[EntryT, ...] = ()  # oldest first
    stop_signal: signal.Signals | None = None  # set once the service is stopping

    def at(self, position: Position) -> list[EntryT]:
        """Return the processes of all generations that hold this position."""
        return [each for each in self.entries if each.position == position and each.holds_position]

    def is_wanted(self, entry: Entry) -> bool:
        generation = entry.generation
        if self.stop_signal is not None or generation not in (self.current, self.wanted):
            return False
        return any(map(entry.serves, generation.workers))

    def is_ready(self, generation: Generation) -> bool:
        """Return whether each position of a generation has a process that has connected."""
        own = [each for each in self.entries if each.generation is generation and not each.stopping]
        return {each.position for each in own if each.report.ready} >= set(generation.positions())
