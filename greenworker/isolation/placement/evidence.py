"""Middleware that gathers the evidence on each task name from its runs, and proposes verdicts to the table."""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

from greenworker.app.context import CURRENT
from greenworker.base.clock import Timer
from greenworker.base.resources import STARVED
from greenworker.execution.middleware import Hook, Middleware
from greenworker.execution.outcome import Failed, Outcome, Retried, Succeeded
from greenworker.execution.request import Request, current_request
from greenworker.green.base import Backend
from greenworker.green.block_timer import block_timer, cpu_wait
from greenworker.green.fork_watch import watch_forks
from greenworker.isolation.children.limits import ChildLimits
from greenworker.isolation.children.process import ChildProcess
from greenworker.isolation.placement.blocks import Blocks
from greenworker.isolation.placement.candidates import Candidates
from greenworker.isolation.placement.failures import Symptom
from greenworker.isolation.placement.head_start import HeadStarts
from greenworker.isolation.placement.leaks import LeakGuard
from greenworker.isolation.placement.profiles import EXAMINED_RUNS, Hang, Profile
from greenworker.isolation.placement.saturation import Saturation
from greenworker.isolation.placement.symptoms import hang_symptom, symptom_of
from greenworker.isolation.placement.table import VerdictTable
from greenworker.isolation.placement.verdicts import SENT_BACK, Cause, Place

logger = logging.getLogger("greenworker.isolation.placement")  # the released name

CHECK_INTERVAL = 0.5  # seconds, while tasks are running
SCAN_INTERVAL = 5.0  # seconds between looks at all running tasks


class Placement(Middleware):
    """Keeps the profiles up to date. Hooks run in slots, and ``_on_block`` anywhere."""

    def __init__(
        self,
        *,
        limits: ChildLimits,
        table: VerdictTable,
        candidates: Candidates,
        backend: Backend,
        timer: Timer,
        running: Callable[[], Sequence[Request]] = tuple,
        locate: Callable[[Request], str | None] = lambda request: None,
        leaks: LeakGuard | None = None,
        saturation: Saturation | None = None,
        watch_gevent_use: Callable[[Callable[[], None]], None] = lambda notify: None,
    ) -> None:
        """``locate`` returns the line at which a running task is."""
        self.limits = limits
        self.table = table
        self.candidates = candidates
        self.saturation = saturation
        self.head_starts = HeadStarts(table.profiles if table.setup.is_prefork else {})
        self.block_timer = block_timer(backend, CURRENT, self._on_block, partial(self._on_block, is_in_c=True))
        self._profiles = table.profiles
        self._timer = timer
        self._running = running
        self._locate = locate
        self._leaks = leaks
        self._watch_gevent_use = watch_gevent_use
        self._hanging: set[Request] = set()  # they have been counted as failures
        self._is_checking = False
        self._is_starved = False  # of CPU time, between the last two scans
        self._scanned_at = time.monotonic()
        self._cpu_wait = cpu_wait("self")
        self._scan_at = 0.0

    def start(self) -> None:
        """Start measuring, and log what is remembered. Call in the thread of the hub."""
        if any(profile.verdict.cause is not Cause.SETTING for profile in self._profiles.values()):
            self.block_timer.start()
            watch_forks(self._on_seen)
            self._watch_gevent_use(partial(self._on_seen, Cause.USES_GEVENT))
        if self._leaks is not None:
            self.block_timer.on_lap = self._leaks.on_lap
        self.table.announce()

    def stop(self) -> None:
        """Stop measuring, and save the verdicts."""
        self.block_timer.stop()
        if self._leaks is not None:
            self._leaks.close()
        self.table.sync(only_if_changed=True)

    def needs_child(self, profile: Profile) -> bool:
        """Return whether the next task of a name must run in a child. Does not log, lock or wait."""
        if not profile.is_green:
            return True
        return self._leaks is not None and self._leaks.suspect is profile

    def on_placed(self, profile: Profile, waiting: int, *, in_child: bool, has_queued: bool = False) -> None:
        """Note that a task is about to start. Does not log, lock or wait. Rarely, the task does not run after all."""
        if not profile.has_been_busy:
            profile.add_start(time.monotonic(), waiting, has_queued=has_queued)
        if in_child:
            profile.in_children.started += 1
        else:
            profile.green_running += 1
        if not self._is_checking:
            self.start_checking()

    # --- hooks --------------------------------------------------------------------------------------------------

    def uses_hook(self, hook: Hook) -> bool:
        if hook is Middleware.before_run:
            return self.block_timer.needs_reset
        return super().uses_hook(hook)

    def before_run(self, request: Request) -> None:
        self.block_timer.reset()

    def after_run(self, request: Request, outcome: Outcome) -> None:
        self.block_timer.lap()  # now, while the request is still the current one
        child = request.child
        if self._leaks is not None and child is None:
            self._leaks.after_green_run(request.message.task)
            self.start_checking()
        profile = self._profiles.get(request.message.task)
        if profile is None:
            return
        now = time.monotonic()
        seconds = now - request.started_at
        if seconds > profile.failures.longest_success and type(outcome) is Succeeded:
            profile.failures.longest_success = seconds
        if not profile.has_been_busy:
            profile.durations.append(seconds)
        symptom = symptom_of(request, outcome)
        if request in self._hanging:
            self._after_long_run(request, profile)
        else:
            self._count_run(request, profile, symptom)
        if child is None:
            if profile in self.head_starts.cold:
                self.head_starts.on_end(profile, seconds, has_succeeded=_has_succeeded(request, outcome, symptom))
            self._after_green_run(request, profile, outcome, now)
        elif isinstance(child, ChildProcess):
            self._after_child_run(child, profile, has_succeeded=_has_succeeded(request, outcome, symptom))
        if self.table.unannounced:
            self.table.announce()

    def _after_long_run(self, request: Request, profile: Profile) -> None:
        """Forget the hang of a run that was only slow."""
        is_last_hang = profile.hang is not None and profile.hang.task_id == request.id
        if is_last_hang and request.stopping is None:
            profile.hang = None

    def _count_run(self, request: Request, profile: Profile, symptom: Symptom | None) -> None:
        if request.child is not None:
            proposal = profile.failures.add_child_run(symptom)
        else:
            profile.green_ended += 1
            if profile.green_running:
                profile.green_running -= 1
            proposal = None if symptom is None else profile.failures.add_green_failure(symptom, profile.green_ended)
        if proposal is not None:
            self.table.propose(profile, *proposal)

    def _after_green_run(self, request: Request, profile: Profile, outcome: Outcome, now: float) -> None:
        seconds = now - request.started_at
        if (blocks := profile.blocks) is not None:
            blocks.add_run(max(0.0, seconds - self.block_timer.blocked_since(request.started_at)))
            if blocks.are_over:
                profile.blocks = None
        if self.saturation is not None and profile.name in self.saturation.sampled:
            if isinstance(outcome, Failed | Retried):  # A refused run computes as much as any other, but hardly waits.
                return
            for name in self.saturation.add_run(profile.name, seconds, now):
                self.table.propose(self._profiles[name], Cause.SATURATES)

    def _after_child_run(self, child: ChildProcess, profile: Profile, *, has_succeeded: bool) -> None:
        for cause in sorted(child.seen):
            self.table.propose(profile, Cause(cause))
        if child.usage is None:
            return
        runs = profile.in_children
        is_warm = profile.name in child.names
        child.names.add(profile.name)
        if child.retired:  # with max_tasks_per_child = 1, there are only first runs, and many are examined
            runs.add(child.usage, is_warm=True)
        elif not (child.examines and runs.recent):  # tracing slows a run down
            runs.add(child.usage, is_warm=is_warm)
        if has_succeeded:
            profile.warm_up.add(child.usage.total, is_warm=is_warm)
        if profile.verdict.cause in SENT_BACK:
            self._review_move(profile, has_succeeded=has_succeeded)
        self.candidates.after_run(profile, child, child.usage.total, has_succeeded=has_succeeded)

    def _review_move(self, profile: Profile, *, has_succeeded: bool) -> None:
        """See what the runs in children say about the reason for which the name was sent back."""
        runs = profile.in_children
        if profile.verdict.cause is Cause.FAILS:
            is_due = has_succeeded and not profile.green_running
            if is_due and (proposal := profile.failures.fails_only_green(profile.green_ended)):
                self.table.propose(profile, *proposal)
        elif profile.verdict.cause is Cause.SATURATES:
            if self.saturation is None or len(runs.recent) < EXAMINED_RUNS:
                return
            if not self.saturation.is_faster_in_children(runs.cpu, runs.waited):
                self.table.propose(profile, Cause.NO_BETTER, "it mostly waits there")

    # --- in the middle of a green run, where nothing may log, lock or wait ------------------------------------------

    def _on_block(self, request: object, seconds: float, *, is_in_c: bool = False) -> None:
        if not isinstance(request, Request):
            return
        profile = self._profile_if_green(request)
        if profile is None:
            return
        if profile.blocks is None:
            profile.blocks = Blocks(profile.green_ended, request.started_at)
        blocks = profile.blocks
        cause = blocks.add_block(
            seconds,
            request.started_at,
            is_in_c=is_in_c,
            children=self.limits.children(),
            waited=profile.verdict.waited,
            running=profile.green_running,
        )
        if cause is not None:
            self.table.propose(profile, cause, f"{1000 * blocks.mean:.0f} ms")

    def _on_seen(self, cause: str) -> None:
        request = current_request()
        profile = None if request is None else self._profile_if_green(request)
        if profile is not None:
            self.table.propose(profile, Cause(cause))

    def _profile_if_green(self, request: Request) -> Profile | None:
        return self._profiles.get(request.name) if request.child is None else None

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
        is_scan_due = now >= self._scan_at
        if is_scan_due:
            self._scan_at = now + SCAN_INTERVAL
            running = self._running()
            is_idle = not running
            self._scan(running, now)
        if self._leaks is not None:
            self._leaks.judge()
            self._leaks.restart_if_too_large(is_idle=is_idle)
        if self.limits.allowance is not None:
            self.limits.allowance.update(now)
        self.table.sync(only_if_changed=not is_scan_due)
        if not is_idle:
            self.start_checking()

    def _scan(self, running: Sequence[Request], now: float) -> None:
        """Count the runs that hang, correct ``green_running`` for tasks that never ran, and repeat examinations."""
        self._hanging.intersection_update(running)
        waited = cpu_wait("self")
        self._is_starved = waited - self._cpu_wait >= STARVED * (now - self._scanned_at)
        self._cpu_wait = waited
        self._scanned_at = now
        green = Counter(each.name for each in running if each.child is None and each not in self._hanging)
        for name, profile in self._profiles.items():
            profile.green_running = green[name]
            if profile.has_been_busy and profile.verdict.place is not Place.CHILDREN:
                profile.examination.repeat_if_due(now)
        self._count_hangs(running, now)

    def _count_hangs(self, running: Sequence[Request], now: float) -> None:
        reported: set[Profile] = set()
        for request in running:
            profile = self._profiles.get(request.name)
            if profile is None or request in self._hanging:
                continue
            seconds = now - request.started_at
            if seconds <= profile.failures.hang_timeout:
                continue
            self._hanging.add(request)
            if profile.failures.longest_success and profile not in reported:
                reported.add(profile)
                self._report_hang(request, profile, seconds)
            self._count_run(request, profile, hang_symptom(request))

    def _report_hang(self, request: Request, profile: Profile, seconds: float) -> None:
        if self._is_starved:
            logger.warning("Task %s has run for %.0f s, probably because the worker lacks CPU time", request, seconds)
            return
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


def _has_succeeded(request: Request, outcome: Outcome, symptom: Symptom | None) -> bool:
    """Return whether a run has probably gone through all of the task's code."""
    if isinstance(outcome, Failed | Retried):
        return False
    return symptom is None and request.stopping is None
