"""The gate that sends a task to a child process if its name is not green, and holds it until one is free.

Rules:

* The gate only reserves a child. Forking may block, so the task takes it in its slot.
* A task whose name has moved to children since it passed the gate goes back to the scheduler. If it has been acked
  early by then, it cannot, and waits in its slot.
* Beyond the baseline, no more children compute than there are CPUs, by default. Otherwise tasks would hit time limits
  that they used to meet.
* A name with nothing in a child may take an *extra* child, which does not count against the other names. So long tasks
  do not hold up a rare one, and tasks that wait for their subtasks do not keep those from running.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from greenworker.base.clock import Timer
from greenworker.execution.middleware import Middleware
from greenworker.execution.request import Request
from greenworker.isolation.children.pool import ChildPool
from greenworker.isolation.children.process import ChildProcess
from greenworker.isolation.children.sizes import WARM_UP_DELAY, describe_holding
from greenworker.isolation.placement.evidence import Placement
from greenworker.isolation.placement.examiners import Examiners
from greenworker.isolation.placement.profiles import BRIEF_RUN, Profile
from greenworker.isolation.placement.verdicts import SENT_BACK, Cause
from greenworker.scheduling.gates.base import Answer, Gate
from greenworker.scheduling.pacer import Batch
from greenworker.scheduling.stats import Statistics, TaskRun, TaskStats
from greenworker.scheduling.waits import CHILD, HEAD_START, LIMIT, SLOT, SPARE_CORE, Wait

logger = logging.getLogger(__name__)

SAMPLE_WEIGHT = 0.3  # the weight of one sample in a running task's load; one short wait must not give its CPU away
SAMPLE_INTERVAL = 0.1  # seconds between looks at the children, while tasks are waiting
MAX_EXTRA_CHILDREN = 6
FIRST_CHILDREN_TIMEOUT = 5.0  # seconds of the worker's start; the other children start when tasks need them
SLOW_START = 1.0  # seconds in worker_process_init; tasks start such children sooner, since they do so in parallel
START_RETRY_DELAY = 10.0  # seconds until the next attempt, after a child could not be started


class ChildGate(Gate, Middleware):
    """Gives tasks their child processes. It changes its collections by single operations, and needs no lock."""

    def __init__(
        self,
        *,
        pool: ChildPool,
        placement: Placement,
        statistics: Statistics,
        timer: Timer,
        restart: Callable[[], None],
        first_children: Callable[[], int] = int,
    ) -> None:
        """``restart`` restarts the worker, which is the only way to get a new fork server.

        ``first_children`` returns how many start with the worker.
        """
        self.placement = placement
        self.init_holds: str | None = None  # what makes a new child large, or ""; None until one has started
        self.allows_extra = True  # whether children may have indexes that prefork would not use
        self._pool = pool
        self._limits = placement.limits
        self._candidates = placement.candidates
        self.examiners = Examiners(pool, placement.candidates, placement.table, self._most_with_examiners)
        self._head_starts = placement.head_starts
        self._profiles = placement.table.profiles
        self.names = placement.table.profiles
        self._first_children = first_children
        self._statistics = statistics
        self._timer = timer
        self._restart = restart
        placement.block_timer.on_sample = self._on_sample
        self._loads: dict[Request, float] = {}  # requests that have a child or may take one -> their share of a CPU
        self._extras: set[Request] = set()  # those of them whose child is an extra one
        self._acked: deque[threading.Event] = deque()  # wake the tasks that wait in their slots
        self._retry_at = 0.0  # no child is started before this time (monotonic)
        self._sample_at = 0.0  # when the children's loads are next sampled (monotonic)

    def start(self) -> None:
        """Start measuring, and log what is remembered. Call in the thread of the hub."""
        self.placement.start()
        try:  # as in prefork, worker_process_init does not wait for the first task
            self.start_children(self._first_children())
        except OSError as exc:
            logger.error("Cannot start a child process: %s. The first task tries again", exc)

    def start_children(self, count: int) -> None:
        """Have up to ``count`` children ready, but only one if they are large or slow. Raise OSError on failure."""
        children: list[ChildProcess] = []
        deadline = time.monotonic() + FIRST_CHILDREN_TIMEOUT
        try:
            while len(children) < min(count, self._limits.children()) and time.monotonic() < deadline:
                children.append(child := self._pool.acquire())
                if self._limits.allowance is not None:
                    self._limits.allowance.update(time.monotonic())
                self.init_holds = describe_holding(child.pid, child.server_pid)
                if self.init_holds or time.monotonic() > child.forked_at + SLOW_START:
                    return
        finally:
            for child in reversed(children):
                self._pool.release(child)

    def stop(self) -> None:
        """Stop the children, and save the verdicts."""
        self._pool.stop()
        self.placement.stop()

    def info(self) -> dict[str, Any]:
        """Return the children, and how many tasks use them or wait for them, as JSON-compatible data."""
        return {
            "children": self._pool.pids,
            "busy": len(self._loads),
            "waiting": self._count_waiting(CHILD) + self._count_waiting(SPARE_CORE) + len(self._acked),
        }

    @property
    def extra_children(self) -> int:
        """How many children there may be beyond the baseline, for the names that have none."""
        return MAX_EXTRA_CHILDREN if self.allows_extra else 0

    def child_count(self) -> int:
        """Return the number of child processes."""
        return len(self._pool)

    def _count_waiting(self, wait: Wait) -> int:
        now = time.monotonic()
        names = list(self._statistics.by_name.values())
        return sum(stats.waiting for stats in names if stats.waiting and stats.held_by(now) is wait)

    # --- the gate ---------------------------------------------------------------------------------------------------

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        profile = self._profiles[request.message.task]
        if request in self._loads:
            return None
        if self._needs_child(profile):
            return self._reserve_child(request, profile, stats, batch)
        if self._candidates.needs_examination(profile) and self._can_examine_green(profile, batch):
            self._loads[request] = profile.in_children.load
            return None
        if profile not in self._head_starts.cold:
            return None
        return HEAD_START if self._head_starts.holds(profile, request.message.parent_id, batch.now) else None

    def _reserve_child(self, request: Request, profile: Profile, stats: TaskStats, batch: Batch) -> Answer:
        if stats.waiting == 1 and self._candidates.expects_examiner(profile):
            return CHILD
        if self._would_displace_examination(profile):
            return CHILD
        if self._is_next(batch) and self._has_room(profile):
            self._loads[request] = profile.in_children.load
            return None
        if self._may_take_extra(profile):
            self._loads[request] = profile.in_children.load
            self._extras.add(request)
            return None
        batch.lacks_child = True
        return SPARE_CORE if profile.verdict.cause is Cause.SATURATES else CHILD

    def room(self, stats: TaskStats, now: float) -> int:
        profile = self._profiles[stats.task.name]
        if profile.is_green:
            return super().room(stats, now)
        return int(self._has_room(profile))

    def on_start(self, request: Request, stats: TaskStats, batch: Batch) -> None:
        profile = self._profiles[request.message.task]
        in_child = request in self._loads
        has_queued = not profile.has_been_busy and stats.held_by(batch.now) in (CHILD, LIMIT, SLOT)
        self.placement.on_placed(profile, stats.waiting - 1, in_child=in_child, has_queued=has_queued)
        if not in_child and profile in self._head_starts.cold:
            self._head_starts.on_start(profile, request.id, batch.now)

    def on_wait(self, request: Request) -> None:
        self._cancel_reservation(request)

    def _cancel_reservation(self, request: Request) -> None:
        self._loads.pop(request, None)
        self._extras.discard(request)

    def check(self, now: float) -> None:
        if now < self._sample_at:
            return
        self._sample_at = now + SAMPLE_INTERVAL
        if self._limits.cpus is None or self._limits.baseline >= self._limits.children():
            return
        # A task that has stopped computing leaves its CPU to the next one, which may be what it is waiting for.
        for request, load in list(self._loads.items()):
            child = request.child
            if isinstance(child, ChildProcess) and child.has_job:
                self._loads[request] = load + SAMPLE_WEIGHT * (child.is_computing() - load)
                if request.child is None:  # its thread has released it meanwhile
                    self._loads.pop(request, None)
                elif self._limits.sizes is not None and now >= child.job_started_at + WARM_UP_DELAY:
                    self._limits.sizes.measure(request.name, child, now)

    def _needs_child(self, profile: Profile) -> bool:
        if not self.placement.needs_child(profile):
            return False
        can_do_without = profile.verdict.cause in SENT_BACK and not self.placement.table.setup.is_prefork
        return not (can_do_without and time.monotonic() < self._retry_at and not self._pool.server.has_died)

    def _is_next(self, batch: Batch) -> bool:
        """Return whether no more urgent task waits for a child."""
        return not (batch.lacks_child or self._acked)

    def _would_displace_examination(self, profile: Profile) -> bool:
        if not self._limits.keeps_to_baseline:  # with -c, a more urgent task would lose its slot to the examination
            return False
        return self.examiners.would_displace(profile, len(self._loads), self._waits_for_child)

    def _waits_for_child(self, name: str) -> bool:
        stats = self._statistics.by_name[name]
        return stats.waiting > 0 and stats.held_by(time.monotonic()) is CHILD

    def _most_with_examiners(self) -> int:
        """Return how many children there may be, including idle examiners."""
        limits = self._limits
        most = limits.baseline
        if limits.keeps_to_baseline:
            most += self.extra_children
        return min(most, limits.children())

    def _can_examine_green(self, profile: Profile, batch: Batch) -> bool:
        """Green names take turns, so that a deploy starts only one child for all of them. None of them waits for it."""
        if any(self._profiles[each.name].is_green for each in list(self._loads)):
            return False
        examiner = self._candidates.examiner(profile)
        if examiner is not None and not self._pool.is_idle(examiner):
            return False
        return self._is_next(batch) and self._has_room(profile)

    def _has_room(self, profile: Profile) -> bool:
        """Return whether a task may take a child that is not an extra one."""
        limits = self._limits
        if len(self._loads) >= limits.children() or time.monotonic() < self._retry_at:
            return False
        if len(self._loads) - len(self._extras) < limits.baseline or limits.cpus is None:
            return True
        running = [self._profiles[each.name] for each in list(self._loads) if each not in self._extras]
        if limits.keeps_to_baseline and profile.verdict.cause is not Cause.SETTING:
            automatic = sum(each.verdict.cause is not Cause.SETTING for each in running)
            if automatic >= limits.baseline:
                return False
        sizes = limits.sizes
        if sizes is not None and not sizes.admits(profile.name, busy=len(running), own=running.count(profile)):
            return False
        return self._has_cpu_for(profile.in_children.load)

    def _has_cpu_for(self, load: float) -> bool:
        cpus = self._limits.cpus
        return cpus is None or sum(self._loads.values()) + load <= cpus + 0.5

    def _may_take_extra(self, profile: Profile) -> bool:
        limits = self._limits
        running = [each.name for each in list(self._loads)]
        if not running or profile.name in running:
            return False
        if len(running) < min(limits.baseline, limits.children()):  # the free child is for a more urgent task
            return False
        if len(self._extras) >= MAX_EXTRA_CHILDREN or time.monotonic() < self._retry_at:
            return False
        if all(self._statistics.by_name[name].awaits_results for name in running):
            return profile.verdict.cause is not Cause.SETTING  # keeping to a limit would be a deadlock
        return self._has_room_for_extra(profile, running)

    def _has_room_for_extra(self, profile: Profile, running: list[str]) -> bool:
        limits = self._limits
        if len(running) >= limits.children() or not self.allows_extra:
            return False
        if limits.sizes is not None and not limits.sizes.admits_extra(profile.name, running):
            return False
        return self._has_cpu_for(_lasting_load(profile))

    # --- in the task's slot -----------------------------------------------------------------------------------------

    def may_start(self, request: Request) -> bool:
        profile = self._profiles.get(request.message.task)
        if profile is None or request.stopping is not None:
            return True
        if request in self._loads:
            return self._take_child(request, profile)
        return profile.is_green or not self._needs_child(profile)

    def after_early_ack(self, request: Request) -> None:
        """Wait for a child if the task name has moved to children since ``may_start``.

        That can happen because all tasks of a batch pass ``may_start`` before the first of them runs.
        """
        profile = self._profiles.get(request.message.task)
        if profile is None or profile.is_green or request.child is not None:
            return
        turn = threading.Event()
        self._acked.append(turn)
        try:
            while request.stopping is None and self._needs_child(profile):
                if self._acked[0] is turn and self._has_room(profile):
                    self._loads[request] = profile.in_children.load
                    self.placement.on_placed(profile, 0, in_child=True)
                    break
                turn.wait(SAMPLE_INTERVAL)
                turn.clear()
                self.check(time.monotonic())
        finally:
            self._acked.remove(turn)
            self._wake_acked()
        if request in self._loads:
            self._take_child(request, profile)

    def _wake_acked(self) -> None:
        for turn in list(self._acked)[:1]:
            turn.set()

    def _take_child(self, request: Request, profile: Profile) -> bool:
        try:
            child = self.examiners.acquire(profile)
        except OSError as exc:
            self._start_failed(exc, profile)
            self._cancel_reservation(request)
            return not self._needs_child(profile)
        request.child = child
        if isinstance(request.run, TaskRun):
            request.run.in_child = True
        self.placement.start_checking()  # while the child started, the worker may have seemed idle
        return True

    def _start_failed(self, exc: OSError, profile: Profile) -> None:
        now = time.monotonic()
        is_news = now >= self._retry_at
        self._retry_at = now + START_RETRY_DELAY
        if self._pool.server.failure is not None and self._needs_child(profile):
            logger.error("Restarting the worker, because task %s needs a child process: %s", profile.name, exc)
            self._timer.call_later(SAMPLE_INTERVAL, self._restart)
        elif is_news:
            logger.error(
                "Cannot start a child process: %s. Tasks that need one wait for the next attempt, in %g s",
                exc,
                START_RETRY_DELAY,
            )

    def on_release(self, request: Request) -> None:
        if request not in self._loads:
            return
        child = request.child
        request.child = None
        if isinstance(child, ChildProcess):
            if self._limits.sizes is not None and child.usage is not None:
                self._limits.sizes.measure(request.name, child, time.monotonic())
            child.retired |= self._limits.allowance is not None and self._limits.allowance.is_exceeded
            if child.is_enlarged:
                self.examiners.on_release(child)
            self._pool.release(child)
        self._cancel_reservation(request)
        self._wake_acked()

    def _on_sample(self, request: object, seconds: float) -> None:
        """Record the CPU time that a task has used in the worker. This may run in the middle of a greenlet switch."""
        if isinstance(request, Request) and request.child is None:
            running = self._statistics.on_cpu_sample(request.run, seconds)
            if self.placement.saturation is not None and request.name in self._profiles:
                self.placement.saturation.add_sample(request.name, seconds, running)


def _lasting_load(profile: Profile) -> float:
    """Return the share of a CPU that a name would take from the other children for longer than a moment."""
    runs = profile.in_children
    if not runs.cpu:  # its first run will show that
        return 0.0
    return runs.load if profile.has_been_busy or runs.cpu >= BRIEF_RUN else 0.0
