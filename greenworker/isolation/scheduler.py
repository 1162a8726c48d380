"""Middleware that decides whether a task runs in the worker or in a child process, and queues it for a child.

Rules:

* A task that waits for a child has not started: it has no slot, is not acked, and its time limits are not running. The
  exception is a task whose name moved while it was being acked early (``after_early_ack``).
* Waiting tasks do not use up the prefetch of green tasks. The prefetch grows by their number, and those that would wait
  for long are parked on the broker, where other workers can take them too. Neither applies to the short tasks
  of a spread name (``isolation/spreading``), which would hold up the others no less in the worker.
* By default no more children compute than there are CPUs. Otherwise tasks would hit time limits that they used to meet.
"""

from __future__ import annotations

import logging
import math
import random
import threading
import time
from collections.abc import Callable
from functools import cache
from typing import Any

from greenworker.base.clock import Timer
from greenworker.execution.dispatch import Dispatcher
from greenworker.execution.middleware import Middleware
from greenworker.execution.outcome import Outcome
from greenworker.execution.request import Request
from greenworker.green.base import Backend
from greenworker.isolation.children import ChildPool, ChildProcess
from greenworker.isolation.placement import Place, Placement
from greenworker.isolation.profiles import Profile
from greenworker.isolation.spreading import Spreader
from greenworker.isolation.waiting import WaitingRequests
from greenworker.pool.held import QueueOrder
from greenworker.settings.named import AUTO, PROCESS

logger = logging.getLogger(__name__)

SAMPLE_WEIGHT = 0.3  # in a running task's load; one short wait must not give its CPU away
# All in seconds
CHECK_INTERVAL = 0.1  # between checks of the queue, while tasks are waiting
MAX_WAIT = 20.0  # a task that would wait longer for a child is parked, once the backlog has lasted that long
MAX_PARK_DELAY = 300.0
START_RETRY_DELAY = 10.0  # after a child could not be started


class ChildScheduler(Middleware):
    """Gives tasks their child processes. Hooks run in slots, ``_check`` in the timer, and ``_on_block`` anywhere."""

    dispatcher: Dispatcher  # set once it exists

    def __init__(
        self,
        *,
        pool: ChildPool,
        placement: Placement,
        order: QueueOrder,
        shared: bool,
        waiting_bytes: int,
        backend: Backend,
        timer: Timer,
        restart: Callable[[], None],
        on_cpu_sample: Callable[[object, float], int],
    ) -> None:
        """``restart`` restarts the worker, which is the only way to get a new fork server.

        ``on_cpu_sample`` is the pool's method.
        """
        self._pool = pool
        self.placement = placement
        self._limits = limits = placement.limits
        self._profiles = profiles = placement.profiles
        self._shared = shared
        self._waiting_bytes = waiting_bytes
        self._timer = timer
        self._restart = restart
        self._spreader: Spreader | None = None
        if limits.may_spread and backend.green:
            self._spreader = Spreader(profiles, time.monotonic())
        self._on_cpu_sample = on_cpu_sample
        placement.block_timer.on_sample = self._on_sample
        self._lock = threading.Lock()  # guards everything below
        self._waiting = WaitingRequests(order)
        self._spread_waiting: set[Request] = set()  # those of them whose names are only spread
        self._loads: dict[Request, float] = {}  # requests that have a child or may take one -> their share of a CPU
        self._undecided: list[Request] = []
        self._checking = False
        self._retry_at = self._parked_until = self._backlog_since = 0.0  # monotonic

    def start(self) -> None:
        """Start measuring, and log what is remembered. Call in the thread of the hub."""
        self.placement.start()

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
            "waiting": len(self._waiting),
            "tasks": {name: profile.reason() for name, profile in moved.items()},
            "cpu_seconds": {name: round(each.seconds - each.waited, 4) for name, each in moved.items() if each.seconds},
        }

    def child_count(self) -> int:
        """Return the number of child processes."""
        return len(self._pool)

    def extra_prefetch(self) -> int:
        """Return the number of waiting tasks for which the prefetch must grow."""
        return len(self._waiting) - len(self._spread_waiting) if self._shared else 0

    def spread_waiting(self) -> int:
        """Return the number of the other waiting tasks, which are like those that wait for a slot."""
        return len(self._spread_waiting)

    # --- hooks --------------------------------------------------------------------------------------------------

    def may_start(self, request: Request) -> bool:
        profile = self._profiles.get(request.message.task)
        if profile is None or request.stopping is not None:
            return True
        place = self.placement.place(profile)
        if place is Place.UNDECIDED and request not in self._loads:
            self._undecided.append(request)
            return False
        if place is Place.WORKER and not profile.spread and request not in self._loads:
            self.placement.on_placed(profile, in_child=False)
            return True
        self.placement.review(profile)
        with self._lock:
            if request not in self._loads:
                needs_child = self._needs_child(profile)
                # A task that can do without a child leaves half of them to those that cannot.
                if self._waiting or not self._has_room(profile, 1 if needs_child else 2):
                    if needs_child:
                        self._enqueue(request)
                    else:
                        self.placement.on_placed(profile, in_child=False)
                    return not needs_child
                self._loads[request] = profile.load
                self.placement.on_placed(profile, in_child=True)
        return self._take_child(request, profile)

    def after_early_ack(self, request: Request) -> None:
        """Wait for a child if the name has moved since ``may_start``. A backlog passes that hook before any runs."""
        profile = self._profiles.get(request.message.task)
        if profile is None or not profile.moved or request.child is not None or not self._needs_child(profile):
            return
        woken = threading.Event()
        with self._lock:
            self._enqueue(request, woken)
            self._grant()
        while request.stopping is None and not woken.wait(CHECK_INTERVAL):
            pass
        if request.stopping is None and request in self._loads:
            self._take_child(request, profile)

    def on_placement_changed(self) -> None:
        while self._undecided:
            self.dispatcher.resume(self._undecided.pop(0))

    def after_run(self, request: Request, outcome: Outcome) -> None:
        profile = self._profiles.get(request.message.task)
        if profile is None:
            return
        child, spreader = request.child, self._spreader
        if spreader is not None and (profile.spread or profile.name in spreader.sampled):
            now = time.monotonic()
            if child is None:
                spreader.add_green_run(profile.name, now - request.started_at)
            elif isinstance(child, ChildProcess) and child.usage is not None:
                spreader.add_child_run(profile.name, child.usage.total, child.usage.cpu)
            if profile.spread or now >= spreader.review_at:
                spreader.review(now, has_backlog=bool(self._spread_waiting))

    def on_release(self, request: Request) -> None:
        if request not in self._loads and not (self._checking and request in self._waiting):
            return
        child, request.child = request.child, None
        if isinstance(child, ChildProcess):
            self._pool.release(child)
        with self._lock:
            self._waiting.remove(request)
            self._spread_waiting.discard(request)
            self._loads.pop(request, None)
            self._grant()

    def _on_sample(self, request: object, seconds: float) -> None:
        """Called in the middle of a greenlet switch, too."""
        if isinstance(request, Request) and request.child is None:
            running = self._on_cpu_sample(request.run, seconds)
            if self._spreader is not None and request.name in self._profiles:
                self._spreader.add_sample(request.name, seconds, running)

    # --- the queue for children ---------------------------------------------------------------------------------

    def _needs_child(self, profile: Profile) -> bool:
        can_do_without = profile.mode == AUTO and time.monotonic() < self._retry_at
        if profile.spread and not profile.moved:  # it must not wait behind tasks that may take minutes
            return not can_do_without and not any(self._profiles[each.name].moved for each in self._loads)
        return self.placement.place(profile) is Place.CHILD and not can_do_without

    def _has_room(self, profile: Profile, divisor: int = 1) -> bool:
        if len(self._loads) >= self._limits.children() // divisor or time.monotonic() < self._retry_at:
            return False
        cpus = self._limits.cpus
        if cpus is not None and profile.spread and not profile.moved:
            return len(self._loads) <= cpus  # one more than there are CPUs fills the gaps between its short runs
        return cpus is None or sum(self._loads.values()) + profile.load <= cpus + 0.5

    def _take_child(self, request: Request, profile: Profile) -> bool:
        try:
            request.child = request.child or self._pool.acquire()
        except OSError as exc:
            self._start_failed(exc, profile)
            with self._lock:
                self._loads.pop(request, None)
                if profile.mode == PROCESS:
                    self._enqueue(request)
                    return False
        return True

    def _start_failed(self, exc: OSError, profile: Profile) -> None:
        now = time.monotonic()
        if now >= self._retry_at:
            logger.error(
                "Cannot start a child process: %s. For the next %g s, tasks with isolation = auto run in the worker "
                "itself, and those with isolation = process wait",
                exc,
                START_RETRY_DELAY,
            )
        self._retry_at = now + START_RETRY_DELAY
        if profile.mode == PROCESS and self._pool.server.failure is not None:
            logger.error("Restarting the worker, because task %s cannot run without child processes", profile.name)
            self._timer.call_later(CHECK_INTERVAL, self._restart)

    def _enqueue(self, request: Request, woken: threading.Event | None = None) -> None:
        if not self._waiting:
            self._backlog_since = time.monotonic()
        self._waiting.add(request, woken)
        if not self._profiles[request.name].moved:
            self._spread_waiting.add(request)
        elif self._shared:
            self.dispatcher.refresh_prefetch()
        if not self._checking:
            self._checking = True
            self._timer.call_later(CHECK_INTERVAL, self._check)

    def _dequeue(self, request: Request, park_delay: float | None = None) -> None:
        woken = self._waiting.remove(request)
        self._spread_waiting.discard(request)
        if woken is None:
            self.dispatcher.resume(request, park_delay)
        else:
            woken.set()

    def _grant(self) -> None:
        """Resume as many waiting requests as there is room for."""
        while self._waiting:
            request = self._waiting.first()
            profile = self._profiles[request.name]
            if not self._has_room(profile):
                return
            self._loads[request] = profile.load
            self.placement.on_placed(profile, in_child=True)
            self._waiting.end_turn(request)
            self._dequeue(request)

    def _check(self) -> None:
        if self._spreader is not None and self._spread_waiting:  # the runs in children may all hang
            self._spreader.review(time.monotonic(), has_backlog=True)
        with self._lock:
            # A task that has stopped computing leaves its CPU to the next one, which may be what it is waiting for.
            for request, load in self._loads.items():
                child = request.child
                if isinstance(child, ChildProcess) and child.has_job and self._limits.cpus is not None:
                    self._loads[request] = load + SAMPLE_WEIGHT * (child.is_computing() - load)
            self._grant()
            if self._shared:
                self._shorten_queue()
            self._checking = bool(self._waiting)
            if self._checking:
                self._timer.call_later(CHECK_INTERVAL, self._check)

    def _shorten_queue(self) -> None:
        """Resume the requests that no longer need a child, and park those that would wait too long for one."""
        now, parallel = time.monotonic(), max(1, len(self._loads))
        # Until a name has finished a run, the oldest running task gives an estimate.
        elapsed = max((now - each.started_at for each in self._loads if each.started_at), default=CHECK_INTERVAL)
        room, free_bytes = self.dispatcher.deferral_room(), self._waiting_bytes
        # An estimate from the first runs of a backlog can be wrong by any factor.
        max_wait = MAX_WAIT if now - self._backlog_since >= MAX_WAIT else math.inf
        wait, kept = 0.0, 0
        needs_child = cache(self._needs_child)
        for request, in_slot in self._waiting:
            profile = self._profiles[request.name]
            seconds = (profile.seconds or elapsed) / parallel
            free_bytes -= request.delivery.size
            if not needs_child(profile):
                self._dequeue(request)
            elif not profile.moved:
                continue
            elif in_slot or room is None or kept < parallel or (wait < max_wait and kept < room and free_bytes > 0):
                wait, kept = wait + seconds, kept + 1
            else:
                self._dequeue(request, self._park_delay(now, wait, seconds))

    def _park_delay(self, now: float, wait: float, seconds: float) -> float:
        """Return a delay that brings parked tasks back twice as fast as they can run, so that no child stays idle.

        In case they turn out faster, it is no longer than the backlog has lasted.
        """
        longest = min(max(now - self._backlog_since, MAX_WAIT / 2), MAX_PARK_DELAY)
        self._parked_until = max(self._parked_until, now + wait / 2) + seconds / 2
        if self._parked_until <= now + longest:
            return self._parked_until - now
        self._parked_until = now + longest
        return longest * random.uniform(0.5, 1.0)
