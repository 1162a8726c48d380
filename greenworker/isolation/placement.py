"""Middleware that learns where the tasks of each name should run: in the worker or in a child process."""

from __future__ import annotations

import enum
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

from greenworker.app.context import CURRENT
from greenworker.base.clock import Timer
from greenworker.base.records import record
from greenworker.execution.middleware import Hook, Middleware
from greenworker.execution.outcome import Outcome, Succeeded
from greenworker.execution.request import Request, current_request
from greenworker.green.base import Backend
from greenworker.green.block_timer import block_timer
from greenworker.green.fork_watch import watch_forks
from greenworker.isolation.children import ChildProcess
from greenworker.isolation.leaks import LeakGuard
from greenworker.isolation.profiles import (
    FAILURES,
    OVERRULE,
    OVERRULE_IF_SAFE,
    SHARED_STATE,
    Hang,
    Profile,
    ProfileFile,
)
from greenworker.isolation.sizes import ChildSizes
from greenworker.isolation.symptoms import symptom_of
from greenworker.isolation.trial import HANG, SAMPLE_WAIT, ChildTrial, Symptom
from greenworker.settings.named import AUTO
from greenworker.sharing.hazards import Hazard

logger = logging.getLogger(__name__)

# A task that fetches before it computes looks light at first. So only FIRST_RUNS tasks of a new name start until it is
# clear whether they block, or FIRST_RUNS_TIMEOUT has passed. Otherwise a whole backlog would start in the worker.
FIRST_RUNS = 3
FIRST_RUNS_TIMEOUT = 1.0  # seconds
CHECK_INTERVAL = 0.5  # seconds, while tasks are running
SCAN_INTERVAL = 5.0  # seconds between looks at all running tasks
SAVE_DELAY = 0.5  # seconds
GEVENT_SAVE_INTERVAL = 3600.0  # seconds


class Place(enum.Enum):
    """Where a task should run."""

    WORKER = enum.auto()
    SAMPLE = enum.auto()  # like the next, but its name takes only one or two children
    CHILD_IF_FREE = enum.auto()  # and otherwise in the worker
    CHILD = enum.auto()  # even if it has to wait for one
    UNDECIDED = enum.auto()  # it waits until more is known


WORKER = Place.WORKER


@record
class ChildLimits:
    """``children`` returns how many may run at once, and ``cpus`` is how many of those may compute (None: all).

    ``may_spread`` means that the worker has more than one CPU. ``update`` refreshes the answer of ``children``.
    While fewer tasks than ``baseline`` run, none waits because of an estimate. ``sizes`` may allow fewer children.
    With ``keeps_to_baseline``, names that have moved for computing get no more than ``baseline`` children together.
    """

    children: Callable[[], int]
    cpus: int | None
    may_spread: bool
    update: Callable[[], None] | None = None
    baseline: int = 0
    sizes: ChildSizes | None = None
    keeps_to_baseline: bool = False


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
        running: Callable[[], Sequence[Request]] = tuple,
        locate: Callable[[Request], str | None] = lambda request: None,
        leaks: LeakGuard | None = None,
        watch_gevent_use: Callable[[Callable[[], None]], None] = lambda notify: None,
    ) -> None:
        """``locate`` returns the line at which a running task is."""
        self.limits = limits
        self.profiles = profiles
        self.block_timer = block_timer(backend, CURRENT, self._on_block, partial(self._on_block, waits=True))
        self._file = file
        self._timer = timer
        self._running = running
        self._locate = locate
        self._leaks = leaks
        self._watch_gevent_use = watch_gevent_use
        self._hanging: set[Request] = set()  # they have been counted as failures
        self._given_child: set[str] = set()  # names, since the last scan
        self._is_checking = False
        self._scan_at = 0.0
        self._lock = threading.Lock()  # guards ``_unsaved``
        self._unsaved: dict[str, Profile] = {}

    def start(self) -> None:
        """Start measuring, and log what is remembered. Call in the thread of the hub."""
        if any(profile.mode == AUTO for profile in self.profiles.values()):
            self.block_timer.start()
            watch_forks(self._on_fork)
            self._watch_gevent_use(self._on_gevent_use)
        if self._leaks is not None:
            self.block_timer.on_lap = self._leaks.on_lap
        for profile in self.profiles.values():
            self._announce(profile, "" if profile.uses else " (remembered from an earlier run)")

    def stop(self) -> None:
        """Stop measuring, and save the profiles."""
        self.block_timer.stop()
        if self._leaks is not None:
            self._leaks.close()
        self._unsaved |= {name: each for name, each in self.profiles.items() if each.moved and each.mode == AUTO}
        self._save()

    def place(self, profile: Profile) -> Place:
        """Return where the next task of a name should run.

        This is asked many times for a task that waits, also in the hub. So it is cheap, changes nothing, and does not
        log, lock or wait.
        """
        if self._leaks is not None and self._leaks.suspect is profile and not profile.uses_gevent:
            return Place.CHILD
        trial = profile.trial
        if trial is not None and (trial.is_strict or trial.green_to_start > 0):
            return _place_in_trial(trial)
        if profile.moved:
            return Place.CHILD if profile.needs_child(self.limits.children()) else Place.CHILD_IF_FREE
        if trial is None:
            awaits_first_runs = not profile.known and profile.started >= FIRST_RUNS
        else:
            awaits_first_runs = time.monotonic() < trial.hold_until
        if awaits_first_runs and profile.green_running >= self.limits.baseline:
            return Place.UNDECIDED
        if trial is not None or profile.needs_sample:
            return Place.SAMPLE
        return WORKER

    def on_placed(self, request: Request, profile: Profile, *, in_child: bool) -> None:
        """Note that a task is about to start. Does not log, lock or wait. Rarely, the task does not run after all."""
        profile.started += 1
        trial = profile.trial
        if in_child:
            profile.child_runs += 1
            self._given_child.add(profile.name)
            if trial is not None:
                trial.started_in_children += 1
        else:
            profile.green_running += 1
            if trial is not None:
                trial.start_green_run(request, time.monotonic())
        if not profile.known and profile.started == FIRST_RUNS:
            self._timer.call_later(FIRST_RUNS_TIMEOUT, partial(self.review, profile))
        if not self._is_checking:
            self.start_checking()

    # --- hooks --------------------------------------------------------------------------------------------------

    def uses_hook(self, hook: Hook) -> bool:
        return super().uses_hook(hook) and (hook is not Middleware.before_run or self.block_timer.needs_reset)

    def before_run(self, request: Request) -> None:
        self.block_timer.reset()

    def after_run(self, request: Request, outcome: Outcome) -> None:
        self.block_timer.lap()  # now, while the request is still the current one
        child = request.child
        if self._leaks is not None and child is None:
            self._leaks.after_green_run(request.message.task)
            self.start_checking()
        profile = self.profiles.get(request.message.task)
        if profile is None:
            return
        seconds = time.monotonic() - request.started_at
        if seconds > profile.failures.longest_success and type(outcome) is Succeeded:
            profile.failures.longest_success = seconds
        if isinstance(child, ChildProcess) and child.has_used_gevent:
            self._keep_patched(profile)
        if request not in self._hanging:
            self._count_run(request, profile, symptom_of(request, outcome))
        elif request.stopping is None and profile.hang is not None and profile.hang.task_id == request.id:
            profile.hang = None  # it was only slow
        if profile.known and not profile.moved and (child is not None or not profile.blocked):
            return
        if not isinstance(child, ChildProcess):
            profile.add_green_run(seconds, seconds - self.block_timer.blocked_since(request.started_at))
        elif (usage := child.usage) is not None:
            profile.load = (profile.load + min(1.0, usage.cpu / usage.total)) / 2
            # A child's first run also imports and connects. With max_tasks_per_child = 1, there are no others.
            if request.name in child.names or child.retired or not profile.seconds:
                profile.add_child_run(usage.total, usage.cpu, usage.blocked)
                profile.add_cpu_time(usage.cpu - usage.core_wait)
            child.names.add(request.name)
        needs_more_evidence = profile.blocked and not profile.moved and profile.ended < FIRST_RUNS
        if not needs_more_evidence:
            self.review(profile)

    # --- trials in children -------------------------------------------------------------------------------------

    def _count_run(self, request: Request, profile: Profile, symptom: Symptom | None) -> None:
        in_child = request.child is not None
        profile.ended += 1
        if not in_child and profile.green_running:
            profile.green_running -= 1
        if profile.uses_gevent:
            return
        if symptom is not None and symptom.sign and profile.mode == AUTO:
            self._on_sign_of_sharing(profile, symptom, in_child)
        trial = profile.trial
        if trial is None:
            if symptom is not None and not in_child and not profile.needs_own_process:
                profile.trial = profile.failures.add_failure(symptom, profile.ended, time.monotonic())
                if profile.trial is not None:
                    logger.info("Task %s has had errors (%s); trying a sample in children", profile.name, symptom.kind)
        elif profile.needs_own_process:  # another rule has decided meanwhile
            profile.trial = None
        elif in_child:
            must_move = trial.add_child_run(symptom, profile.green_running)
            if must_move is not None:
                self._end_trial(profile, trial, must_move=must_move)
        else:
            was_strict = trial.is_strict
            trial.add_green_run(request, symptom)
            if trial.is_strict and not was_strict:
                trial.hold_until = time.monotonic() + SAMPLE_WAIT

    def _on_sign_of_sharing(self, profile: Profile, symptom: Symptom, in_child: bool) -> None:
        now = time.monotonic()
        evidence = f'a run has failed with "{symptom.sign}"'
        if not in_child:
            if profile.failures.points_to_sharing(symptom, now):
                profile.pin(FAILURES, evidence)
                self.review(profile)
        elif profile.evidence == evidence and profile.failures.add_sign_in_child(symptom.sign, profile.ended, now):
            profile.unpin()
            profile.announced = False, ""
            self._save_soon(profile)
            logger.info("Task %s moves back from child processes: it fails there too (%s)", profile.name, symptom.sign)

    def _end_trial(self, profile: Profile, trial: ChildTrial, *, must_move: bool) -> None:
        profile.trial = None
        if must_move:
            profile.pin(FAILURES, trial.describe())
            self.review(profile)
            return
        profile.failures.postpone(trial, time.monotonic())
        self._save_soon(profile)
        shared = ", ".join(sorted(trial.shared_kinds()))
        finding = f"it raises or catches the same there ({shared})" if shared else trial.describe()
        logger.info("Task %s does no better in child processes: %s", profile.name, finding)

    # --- in the timer, while tasks run --------------------------------------------------------------------------

    def start_checking(self) -> None:
        """Do the periodic checks until no task runs. Idempotent."""
        if not self._is_checking:
            self._is_checking = True
            self._timer.call_later(CHECK_INTERVAL, self._check)

    def _check(self) -> None:
        self._is_checking = False
        now = time.monotonic()
        is_idle = False
        if now >= self._scan_at:
            self._scan_at = now + SCAN_INTERVAL
            running = self._running()
            is_idle = not running
            self._scan(running, now)
        if self._leaks is not None:
            if (judged := self._leaks.judge()) is not None:
                self.review(judged)
            self._leaks.restart_if_too_large(is_idle=is_idle)
        if self.limits.update is not None:
            self.limits.update()
        if not is_idle:
            self.start_checking()

    def _scan(self, running: Sequence[Request], now: float) -> None:
        """Count the runs that hang, correct ``green_running`` for tasks that never ran, and let pins expire."""
        self._hanging.intersection_update(running)
        green = Counter(each.name for each in running if each.child is None and each not in self._hanging)
        with_child = self._given_child | {each.name for each in running if each.child is not None}
        self._given_child = set()
        for name, profile in self.profiles.items():
            profile.green_running = green[name]
            if (trial := profile.trial) is not None:
                trial.lacks_children = bool(with_child) and name not in with_child
        self._count_hangs(running, now)
        for name in with_child:
            if time.time() >= self.profiles[name].pin_expires_at:
                self._expire_pin(self.profiles[name])

    def _count_hangs(self, running: Sequence[Request], now: float) -> None:
        reported: set[Profile] = set()
        for request in running:
            profile = self.profiles.get(request.name)
            seconds = now - request.started_at
            if profile is None or seconds <= profile.failures.hang_timeout or request in self._hanging:
                continue
            self._hanging.add(request)
            if profile.failures.longest_success and profile not in reported:
                reported.add(profile)
                self._report_hang(request, profile, seconds)
            self._count_run(request, profile, HANG)

    def _report_hang(self, request: Request, profile: Profile, seconds: float) -> None:
        line = self._locate(request) or "an unknown line"
        profile.hang = Hang(request.id, line) if request.child is None else None
        logger.warning(
            "Task %s may hang: it has run for %.0f s, and the longest success took %.2f s. It is at %s. To stop it: "
            "greenworker control terminate %s",
            request,
            seconds,
            profile.failures.longest_success,
            line,
            request.id,
        )

    def _expire_pin(self, profile: Profile) -> None:
        """Learn again where a name should run. Until that is known, the file keeps its pin."""
        reason = profile.reason()
        if profile.pinned == FAILURES:
            profile.trial = ChildTrial(suspected=set(), ignored=set(), is_strict=True)
        else:
            profile.known = False
            profile.started = profile.ended = 0
        profile.unpin()
        profile.announced = False, ""
        logger.info("Task %s is tried in the worker again. It was moved because %s", profile.name, reason)

    # --- learning -----------------------------------------------------------------------------------------------

    def _on_block(self, request: object, seconds: float, *, waits: bool = False) -> None:
        """Called in the middle of a greenlet switch, so it must not log, lock or wait."""
        if isinstance(request, Request) and request.child is None:
            profile = self.profiles.get(request.message.task)
            if profile is not None:
                profile.add_block(seconds, request.started_at, waits=waits)

    def _on_fork(self, cause: str) -> None:
        if (request := current_request()) is not None:
            self.pin(request, cause)

    def _on_gevent_use(self) -> None:
        request = current_request()
        if request is not None and (profile := self.profiles.get(request.name)) is not None:
            self._keep_patched(profile)

    def _keep_patched(self, profile: Profile) -> None:
        if profile.mode != AUTO or profile.uses:  # these have never run in a patched process
            return
        if time.time() < profile.gevent_seen_at + GEVENT_SAVE_INTERVAL:
            return
        is_news = not profile.uses_gevent
        profile.keep_patched(time.time())
        self._save_soon(profile)
        if is_news:
            logger.info(
                "Task %s uses gevent or eventlet itself, so it stays in the worker: child processes are not patched. "
                "To run it as prefork does, set isolation = process for it",
                profile.name,
            )

    def pin(self, request: Request, cause: str, evidence: str = "") -> None:
        """Move the request's name to children, if it is ``auto``. This may run inside a fork, so it takes no lock."""
        profile = self.profiles.get(request.name)
        if profile is not None and profile.mode == AUTO:
            profile.pin(cause, evidence)

    def move(self, hazard: Hazard) -> bool:
        """Like ``pin``, for shared state. Return whether the name has moved."""
        profile = self.profiles.get(hazard.task)
        if profile is None or profile.mode != AUTO:
            return False
        profile.pin(SHARED_STATE, hazard.evidence, hazard)
        profile.trial = None  # which would start further runs in the worker
        if not profile.is_announced:  # the run may be long, or may have ended
            self._timer.call_later(0, partial(self.review, profile))
        return profile.moved

    def review(self, profile: Profile) -> None:
        """Let more than the first tasks of a new name start, and act on a change of where it runs."""
        if profile.known and profile.is_announced:
            return
        self._announce(profile)
        profile.known = True
        self._save_soon(profile)

    def _save_soon(self, profile: Profile) -> None:
        with self._lock:
            if not self._unsaved:
                self._timer.call_later(SAVE_DELAY, self._save)
            self._unsaved[profile.name] = profile

    def _announce(self, profile: Profile, note: str = "") -> None:
        if profile.is_announced:
            return
        profile.announced = profile.moved, profile.pinned
        if profile.moved:
            advice = OVERRULE_IF_SAFE if profile.needs_own_process else OVERRULE
            logger.info("Task %s moves to child processes: %s%s. %s", profile.name, profile.reason(), note, advice)
        else:
            logger.info("Task %s moves back from child processes: it no longer blocks other tasks", profile.name)

    def _save(self) -> None:
        with self._lock:
            unsaved, self._unsaved = self._unsaved, {}
        if unsaved:
            self._file.save(unsaved)


def _place_in_trial(trial: ChildTrial) -> Place:
    if trial.green_to_start > 0:
        return WORKER
    if trial.awaits_sample(time.monotonic()):
        return Place.UNDECIDED
    return Place.CHILD_IF_FREE if trial.lacks_children else Place.CHILD
