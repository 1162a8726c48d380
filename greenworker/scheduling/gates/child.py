"""The gate that sends a task to a child process if ``isolation/placement`` says so, and holds it until one is free.

Rules:

* The gate only reserves a child. Forking may block, so the task takes it in its slot.
* A task whose name has moved to children since it passed the gate goes back to the scheduler. If it has been acked
  early by then, it cannot, and waits in its slot.
* Beyond the baseline, no more children compute than there are CPUs, by default. Otherwise tasks would hit time limits
  that they used to meet.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from greenworker.base.clock import Timer
from greenworker.base.resources import cpu_count
from greenworker.execution.middleware import Middleware
from greenworker.execution.outcome import Outcome
from greenworker.execution.request import Request
from greenworker.isolation.children import ChildPool, ChildProcess
from greenworker.isolation.placement import WORKER, Place, Placement
from greenworker.isolation.profiles import Profile
from greenworker.isolation.sizes import WARM_UP_DELAY
from greenworker.isolation.spreading import Spreader
from greenworker.scheduling.gates.base import Answer, Gate
from greenworker.scheduling.pacer import Batch
from greenworker.scheduling.stats import Statistics, TaskStats
from greenworker.scheduling.waits import CHILD, LOOP, SLOT, SPARE_CORE, Wait
from greenworker.settings.named import AUTO, PROCESS

logger = logging.getLogger(__name__)

SAMPLE_WEIGHT = 0.3  # the weight of one sample in a running task's load; one short wait must not give its CPU away
SAMPLE_INTERVAL = 0.1  # seconds between looks at the children, while tasks are waiting
STALLED_LOAD = 0.001  # what is left of a load after two seconds without computing
SAMPLE_CHILDREN = 2  # that one name takes for Place.SAMPLE
START_RETRY_DELAY = 10.0  # seconds until the next attempt, after a child could not be started


class ChildGate(Gate, Middleware):
    """Gives tasks their child processes. It changes its collections by single operations, and needs no lock."""

    def __init__(
        self,
        *,
        pool: ChildPool,
        placement: Placement,
        statistics: Statistics,
        may_spread: bool,
        timer: Timer,
        restart: Callable[[], None],
    ) -> None:
        """``restart`` restarts the worker, which is the only way to get a new fork server."""
        self.placement = placement
        self._pool = pool
        self._limits = placement.limits
        self._profiles = placement.profiles
        self.names = placement.profiles
        self._statistics = statistics
        self._timer = timer
        self._restart = restart
        self._spreader: Spreader | None = None
        if may_spread:
            children = self._count_spread_children(extra=True)
            self._spreader = Spreader(placement.profiles, children, self._limits.cpus or cpu_count(), time.monotonic())
        placement.block_timer.on_sample = self._on_sample
        self._loads: dict[Request, float] = {}  # requests that have a child or may take one -> their share of a CPU
        self._acked: deque[threading.Event] = deque()  # wake the tasks that wait in their slots
        self._retry_at = 0.0  # no child is started before this time (monotonic)
        self._awaits_restart = False  # for a new fork server
        self._sample_at = 0.0  # when the children's loads are next sampled (monotonic)

    def start(self) -> None:
        """Start measuring, and log what is remembered. Call in the thread of the hub."""
        self.placement.start()
        if self._pool.starts_one:  # as in prefork, worker_process_init does not wait for the first task
            try:
                self.start_child()
            except OSError as exc:
                logger.error("Cannot start a child process: %s. The first task tries again", exc)

    def start_child(self) -> None:
        """Start a child, unless one is idle. Raise OSError on failure."""
        self._pool.release(self._pool.acquire())

    def stop(self) -> None:
        """Stop the children, and save the profiles."""
        self._pool.stop()
        self.placement.stop()

    def info(self) -> dict[str, Any]:
        """Return the children, the names that use them, and the average CPU time of those, as JSON-compatible data."""
        moved = {name: profile for name, profile in self._profiles.items() if profile.moved or profile.spread}
        return {
            "children": self._pool.pids,
            "max_children": self._limits.children(),
            "busy": len(self._loads),
            "waiting": self._count_waiting(CHILD) + self._count_waiting(SPARE_CORE) + len(self._acked),
            "tasks": {name: profile.reason() for name, profile in moved.items()},
            "cpu_seconds": {name: round(each.computed, 4) for name, each in moved.items() if each.computed is not None},
            "wait_seconds": {name: round(each.waited, 4) for name, each in moved.items() if each.seconds},
            # Of the names that also run in the worker
            "child_runs": {name: each.child_runs for name, each in moved.items() if not each.needs_own_process},
            "hangs": {name: each.hang.line for name, each in self._profiles.items() if each.hang is not None},
            "use_gevent": [name for name, each in self._profiles.items() if each.uses_gevent],
        }

    def child_count(self) -> int:
        """Return the number of child processes."""
        return len(self._pool)

    def _count_waiting(self, wait: Wait) -> int:
        now = time.monotonic()
        names = list(self._statistics.by_name.values())
        return sum(stats.waiting for stats in names if stats.waiting and stats.held_by(now) is wait)

    def _count_spread_children(self, *, extra: bool) -> int:
        """Return how many children spread tasks may have: as many as prefork, and at least one for each CPU."""
        baseline = self._limits.baseline
        return max(baseline, (self._limits.cpus or baseline) + extra)

    def _has_backlog(self, spreader: Spreader, now: float) -> bool:
        """Return whether spread tasks wait for a child. If each slot has one, they wait for a slot instead."""
        names = [self._statistics.by_name[name] for name in spreader.spread]
        return any(stats.waiting and stats.held_by(now) in (SPARE_CORE, SLOT) for stats in names)

    # --- the gate ---------------------------------------------------------------------------------------------------

    def acquire(self, request: Request, stats: TaskStats, batch: Batch) -> Answer:
        profile = self._profiles[request.message.task]
        place = self.placement.place(profile)
        stays_in_worker = place is WORKER and not profile.spread
        if stays_in_worker or request in self._loads:
            return None
        if place is Place.UNDECIDED:
            return LOOP
        needs_child = self._needs_child(profile)
        is_next = not (batch.lacks_child or self._acked)
        has_room = self._has_room(profile) if needs_child else self._has_spare_child(profile, place)
        if is_next and has_room:
            self._loads[request] = profile.load
            return None
        if not needs_child:
            return None
        batch.lacks_child = True
        is_only_spread = profile.spread and not profile.moved
        return SPARE_CORE if is_only_spread else CHILD

    def room(self, stats: TaskStats, now: float) -> int:
        profile = self._profiles[stats.task.name]
        if not profile.moved:
            return super().room(stats, now)
        return int(self._has_room(profile))

    def on_start(self, request: Request, stats: TaskStats, batch: Batch) -> None:
        self.placement.on_placed(request, self._profiles[request.message.task], in_child=request in self._loads)

    def on_wait(self, request: Request) -> None:
        self._loads.pop(request, None)

    def check(self, now: float) -> None:
        if now < self._sample_at:
            return
        self._sample_at = now + SAMPLE_INTERVAL
        if self._spreader is not None and self._has_backlog(self._spreader, now):  # the runs in children may all hang
            self._spreader.review(now, has_backlog=True)
        if self._limits.cpus is None:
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
        can_do_without = profile.mode == AUTO and time.monotonic() < self._retry_at
        is_only_spread = profile.spread and not profile.moved
        if is_only_spread:
            if can_do_without:
                return False
            # It must not wait behind moved tasks, which may take minutes.
            return not any(self._profiles[each.name].moved for each in list(self._loads))
        return self.placement.place(profile) is Place.CHILD and (self._awaits_restart or not can_do_without)

    def _has_spare_child(self, profile: Profile, place: Place) -> bool:
        """A task that can do without a child leaves half of them to those that cannot."""
        spare = self._limits.children() // 2
        if place is Place.SAMPLE:
            if self._count_children_of(profile) >= SAMPLE_CHILDREN:
                return False
            spare = max(1, spare)
        return len(self._loads) < spare and self._has_room(profile, needs_child=False)

    def _count_children_of(self, profile: Profile) -> int:
        return sum(each.name == profile.name for each in list(self._loads))

    def _has_used_baseline(self, profile: Profile) -> bool:
        """See ``ChildLimits.keeps_to_baseline``. A task that has stalled does not count: it may wait for the next."""
        if not (self._limits.keeps_to_baseline and profile.moved and profile.only_computes):
            return False
        active = [request for request, load in list(self._loads.items()) if load > STALLED_LOAD]
        return sum(self._profiles[request.name].only_computes for request in active) >= self._limits.baseline

    def _has_room(self, profile: Profile, *, needs_child: bool = True) -> bool:
        busy = len(self._loads)
        if busy >= self._limits.children() or time.monotonic() < self._retry_at or self._has_used_baseline(profile):
            return False
        sizes = self._limits.sizes
        if sizes is not None and not sizes.admits(profile.name, busy=busy, own=self._count_children_of(profile)):
            return False
        cpus = self._limits.cpus
        if cpus is None:
            return True
        is_only_spread = profile.spread and not profile.moved
        if is_only_spread:
            has_extra_child = self._spreader is not None and self._spreader.needs_extra_child
            return busy < self._count_spread_children(extra=has_extra_child)
        if needs_child and busy < self._limits.baseline:
            return True
        return sum(self._loads.values()) + profile.load <= cpus + 0.5

    # --- in the task's slot -----------------------------------------------------------------------------------------

    def may_start(self, request: Request) -> bool:
        profile = self._profiles.get(request.message.task)
        if profile is None or request.stopping is not None:
            return True
        if profile.uses_gevent:  # which may have been seen since it passed the gate
            self._loads.pop(request, None)
        if request in self._loads:
            self.placement.review(profile)
            return self._take_child(request, profile)
        if profile.moved:
            self.placement.review(profile)
            return not self._needs_child(profile)
        return True

    def after_early_ack(self, request: Request) -> None:
        """Wait for a child if the task name has moved to children since ``may_start``.

        That can happen because all tasks of a batch pass ``may_start`` before the first of them runs.
        """
        profile = self._profiles.get(request.message.task)
        if profile is None or not profile.moved or request.child is not None:
            return
        turn = threading.Event()
        self._acked.append(turn)
        try:
            while request.stopping is None and self._needs_child(profile):
                if self._acked[0] is turn and self._has_room(profile):
                    self._loads[request] = profile.load
                    self.placement.on_placed(request, profile, in_child=True)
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
            request.child = self._pool.acquire()
        except OSError as exc:
            self._start_failed(exc, profile)
            self._loads.pop(request, None)
            return not self._needs_child(profile)
        self.placement.start_checking()  # while the child started, the worker may have seemed idle
        return True

    def _start_failed(self, exc: OSError, profile: Profile) -> None:
        now = time.monotonic()
        server = self._pool.server
        if server.has_died or (server.failure is not None and profile.mode == PROCESS):
            logger.error("Restarting the worker, because task %s needs a child process: %s", profile.name, exc)
            self._awaits_restart = True
            self._timer.call_later(SAMPLE_INTERVAL, self._restart)
        elif now >= self._retry_at:
            logger.error(
                "Cannot start a child process: %s. For the next %g s, tasks with isolation = auto run in the worker "
                "itself, and those with isolation = process wait",
                exc,
                START_RETRY_DELAY,
            )
        self._retry_at = now + START_RETRY_DELAY

    def after_run(self, request: Request, outcome: Outcome) -> None:
        profile = self._profiles.get(request.message.task)
        spreader = self._spreader
        if profile is None or spreader is None:
            return
        is_measured = profile.spread or profile.needs_sample or profile.name in spreader.sampled
        if not is_measured:
            return
        now = time.monotonic()
        child = request.child
        if child is None:
            spreader.add_green_run(profile.name, now - request.started_at)
        elif isinstance(child, ChildProcess) and child.usage is not None:
            spreader.add_child_run(profile.name, child.usage.total, child.usage.cpu)
        if profile.spread or now >= spreader.review_at:
            spreader.review(now, has_backlog=self._has_backlog(spreader, now))

    def on_release(self, request: Request) -> None:
        if request not in self._loads:
            return
        child = request.child
        request.child = None
        if isinstance(child, ChildProcess):
            if self._limits.sizes is not None and child.usage is not None:
                self._limits.sizes.measure(request.name, child, time.monotonic())
            self._pool.release(child)
        self._loads.pop(request, None)
        self._wake_acked()

    def _on_sample(self, request: object, seconds: float) -> None:
        """Record the CPU time that a task has used in the worker. This may run in the middle of a greenlet switch."""
        if isinstance(request, Request) and request.child is None:
            running = self._statistics.on_cpu_sample(request.run, seconds)
            if self._spreader is not None and request.name in self._profiles:
                self._spreader.add_sample(request.name, seconds, running)
