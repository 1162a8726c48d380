"""Middleware that learns where the tasks of each name should run: in the worker or in a child process."""

from __future__ import annotations

import enum
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable
from functools import partial

from greenworker.app.context import CURRENT
from greenworker.base.clock import Timer
from greenworker.base.records import record
from greenworker.execution.middleware import Hook, Middleware
from greenworker.execution.outcome import Outcome
from greenworker.execution.request import Request, current_request
from greenworker.green.base import Backend
from greenworker.green.block_timer import block_timer
from greenworker.green.fork_watch import watch_forks
from greenworker.isolation.children import ChildProcess
from greenworker.isolation.profiles import Profile, ProfileFile
from greenworker.settings.named import AUTO

logger = logging.getLogger(__name__)

# A task that fetches before it computes looks light at first. So only TRIAL_RUNS tasks of a new name start until one
# has finished or blocked, or TRIAL_TIMEOUT has passed. Otherwise a whole backlog would have started in the worker.
TRIAL_RUNS = 3
TRIAL_TIMEOUT = 1.0  # seconds
SAVE_DELAY = 0.5  # seconds


class Place(enum.Enum):
    """Where a task should run."""

    WORKER = enum.auto()
    CHILD_IF_FREE = enum.auto()  # and otherwise in the worker
    CHILD = enum.auto()  # even if it has to wait for one
    UNDECIDED = enum.auto()  # it waits until more is known


WORKER = Place.WORKER


@record
class ChildLimits:
    """``children`` returns how many may run at once, and ``cpus`` is how many of those may compute (None: all).

    ``may_spread`` means that the worker has more than one CPU.
    """

    children: Callable[[], int]
    cpus: int | None
    may_spread: bool


class Placement(Middleware):
    """Keeps the ``profiles`` up to date. Hooks run in slots, and ``_on_block`` anywhere."""

    def __init__(
        self,
        *,
        limits: ChildLimits,
        profiles: dict[str, Profile],
        file: ProfileFile,
        backend: Backend,
        timer: Timer,
        on_change: Callable[[], None],
    ) -> None:
        """``on_change`` is called when ``place`` may have a new answer for tasks that wait."""
        self.limits = limits
        self.profiles = profiles
        self.block_timer = block_timer(backend, CURRENT, self._on_block, partial(self._on_block, waits=True))
        self._file = file
        self._timer = timer
        self._on_change = on_change
        self._started: Counter[str] = Counter()
        self._lock = threading.Lock()  # guards ``_unsaved``
        self._unsaved: dict[str, Profile] = {}

    def start(self) -> None:
        """Start measuring, and log what is remembered. Call in the thread of the hub."""
        if any(profile.mode == AUTO for profile in self.profiles.values()):
            self.block_timer.start()
            watch_forks(self._on_fork)
        for profile in self.profiles.values():
            self._announce(profile, "" if profile.uses else " (remembered from an earlier run)")

    def stop(self) -> None:
        """Stop measuring, and save the profiles."""
        self.block_timer.stop()
        self._unsaved |= {name: each for name, each in self.profiles.items() if each.moved and each.mode == AUTO}
        self._save()

    def place(self, profile: Profile) -> Place:
        """Return where the next task of a name should run.

        This is asked many times for a task that waits, also in the hub. So it is cheap, changes nothing, and does not
        log, lock or wait.
        """
        if profile.moved:
            return Place.CHILD if profile.needs_child(self.limits.children()) else Place.CHILD_IF_FREE
        if profile.known or self._started[profile.name] < TRIAL_RUNS:
            return WORKER
        return Place.UNDECIDED

    def on_placed(self, profile: Profile, *, in_child: bool) -> None:
        """Note that a task is about to start. Does not log, lock or wait. Rarely, the task does not run after all."""
        self._started[profile.name] += 1
        if not profile.known and self._started[profile.name] == TRIAL_RUNS:
            self._timer.call_later(TRIAL_TIMEOUT, partial(self.review, profile))

    # --- hooks --------------------------------------------------------------------------------------------------

    def uses_hook(self, hook: Hook) -> bool:
        return super().uses_hook(hook) and (hook is not Middleware.before_run or self.block_timer.needs_reset)

    def before_run(self, request: Request) -> None:
        self.block_timer.reset()

    def after_run(self, request: Request, outcome: Outcome) -> None:
        self.block_timer.lap()  # now, while the request is still the current one
        profile = self.profiles.get(request.message.task)
        if profile is None:
            return
        child = request.child
        if profile.known and not profile.moved and (child is not None or not profile.blocked):
            return
        if not isinstance(child, ChildProcess):
            seconds = time.monotonic() - request.started_at
            profile.add_green_run(seconds, seconds - self.block_timer.blocked_since(request.started_at))
        elif (usage := child.usage) is not None:
            profile.load = (profile.load + min(1.0, usage.cpu / usage.total)) / 2
            if request.name in child.names or not profile.seconds:  # a child's first run also imports and connects
                profile.add_child_run(usage.total, usage.cpu, usage.blocked)
            child.names.add(request.name)
        self.review(profile)

    # --- learning -----------------------------------------------------------------------------------------------

    def _on_block(self, request: object, seconds: float, *, waits: bool = False) -> None:
        """Called in the middle of a greenlet switch, so it must not log, lock or wait."""
        if isinstance(request, Request) and request.child is None:
            profile = self.profiles.get(request.message.task)
            if profile is not None:
                profile.add_block(seconds, self._started[profile.name], waits=waits)

    def _on_fork(self, cause: str) -> None:
        if (request := current_request()) is not None:
            self.pin(request, cause)

    def pin(self, request: Request, cause: str) -> None:
        """Move the request's name to children, if it is ``auto``. This may run inside a fork, so it takes no lock."""
        profile = self.profiles.get(request.name)
        if profile is not None and profile.mode == AUTO:
            profile.pin(cause)

    def review(self, profile: Profile) -> None:
        """End the name's trial, and act on a change of where it runs."""
        if profile.known and profile.is_announced:
            return
        self._announce(profile)
        with self._lock:
            profile.known = True
            if not self._unsaved:
                self._timer.call_later(SAVE_DELAY, self._save)
            self._unsaved[profile.name] = profile
        self._on_change()

    def _announce(self, profile: Profile, note: str = "") -> None:
        if profile.is_announced:
            return
        profile.announced = profile.moved, profile.pinned
        if profile.moved:
            logger.info("Task %s moves to child processes: %s%s", profile.name, profile.reason(), note)
        else:
            logger.info("Task %s moves back from child processes: it no longer blocks other tasks", profile.name)

    def _save(self) -> None:
        with self._lock:
            unsaved, self._unsaved = self._unsaved, {}
        if unsaved:
            self._file.save(unsaved)
