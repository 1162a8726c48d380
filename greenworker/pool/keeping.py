"""A green pool whose slots keep their context from one job to the next, with the clients that are cached in it.

Rules:

* As many slots as Celery would use (the baseline) serve any task. A further slot serves only one task name. Otherwise
  a rare task would in time leave its connection in each of the thousand slots that a frequent one needs.
* A further slot starts afresh if its run has opened a database connection and left it open. The server was sized for
  the baseline. The connection is dropped rather than closed, because it may belong to a pool or a global.
* Any slot starts afresh after ``max_tasks_per_child`` tasks, as a prefork child does.
* Idle slots exit after a while, apart from as many as Celery would have processes.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from greenworker.green.base import SlotHandle, SlotRunner
from greenworker.green.shared import discard_thread_locals
from greenworker.pool.base import Capabilities
from greenworker.pool.slots import JobRun, SlotPool
from greenworker.settings.baseline import Baseline

IDLE_INTERVAL = 40.0  # seconds between two calls of ``stop_idle``; a slot is idle for one to two of them


class KeepingLimits(NamedTuple):
    """What slots may keep, and for how long."""

    baseline: Baseline
    keeps_connections: bool = False  # even in further slots
    max_tasks: int | None = None


class KeepingPool(SlotPool):
    """A job with a subject is a task, and the subject has its ``name``."""

    def __init__(self, runner: SlotRunner, size: int, capabilities: Capabilities, limits: KeepingLimits) -> None:
        super().__init__(runner, size, capabilities)
        self._baseline = limits.baseline
        self._limits = limits
        self._task_counts: dict[SlotHandle, int] = {}
        self._has_dropped_connections = False  # since the last ``stop_idle``
        self._names: dict[SlotHandle, str | None] = {}  # of the further slots
        self._idle: set[SlotHandle] = set()  # those that have had no task since the last ``stop_idle``

    def submit_run(self, run: JobRun) -> None:
        parked = self._parked
        if not parked or run.subject is None:
            super().submit_run(run)
            return
        index: int | None = -1  # without further slots, any will do
        if self._names:
            index = self._find_parked(run.subject.name)
        if index is None:  # all parked slots serve other names, so one may have to make room for a new one
            self._stop_parked(len(self._slots) + 1 - self._size)
            self._spawn(run)
            return
        slot = parked.pop(index)
        self._idle.discard(slot)
        slot.run = run
        slot.wake()

    def stop_idle(self) -> bool:
        """Stop the slots that have had no task since the last call. Return whether there is garbage to collect."""
        idle = [slot for slot in self._parked if slot in self._idle]
        further = [slot for slot in idle if slot in self._names]
        general = [slot for slot in idle if slot not in self._names]
        spare = max(0, self._count_general() - self._baseline.tasks_at_once)
        stopping = {*further, *general[:spare]}
        self._parked.sort(key=lambda slot: slot not in stopping)  # to the front, where ``_stop_parked`` takes them
        self._stop_parked(len(stopping))

        self._idle = set(self._parked)
        has_garbage = bool(stopping) or self._has_dropped_connections
        self._has_dropped_connections = False
        return has_garbage

    def _finish(self, slot: SlotHandle, run: JobRun) -> bool:
        may_keep_connections = self._limits.keeps_connections or slot not in self._names
        if run.connections and not may_keep_connections and any(_is_open(each) for each in run.connections):
            self._has_dropped_connections = True
            discard_thread_locals()
        if self._limits.max_tasks and slot in self._slots:
            self._task_counts[slot] = self._task_counts.get(slot, 0) + 1
            if self._task_counts[slot] >= self._limits.max_tasks:
                discard_thread_locals()
        return super()._finish(slot, run)

    def _find_parked(self, name: str) -> int | None:
        """Return the position of the most recently used slot that may serve this task name."""
        for index in reversed(range(len(self._parked))):
            slot = self._parked[index]
            if slot not in self._names or self._names[slot] == name:
                return index
        return None

    def _spawn(self, run: JobRun) -> None:
        slot = self._runner.spawn(SlotPool.serve, self, run)
        is_further = self._count_general() >= self._baseline.tasks_at_once
        if is_further:
            self._names[slot] = None  # a job that is no task has no name
            if run.subject is not None:
                self._names[slot] = run.subject.name
        self._slots.add(slot)

    def _count_general(self) -> int:
        """Return the number of slots that serve any task name."""
        return len(self._slots) - len(self._names)

    def _remove(self, slot: SlotHandle) -> None:
        super()._remove(slot)
        self._names.pop(slot, None)
        self._idle.discard(slot)
        self._task_counts.pop(slot, None)


def _is_open(connection: Any) -> bool:
    if getattr(connection, "closed", False):  # psycopg
        return False
    return bool(getattr(connection, "open", True))  # mysqlclient
