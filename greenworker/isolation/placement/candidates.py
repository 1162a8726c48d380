"""The way to green threads: which task names are candidates, and which of their runs a child examines.

Rule: a name's runs are examined in one child, because findings come from comparing them, and because an examined run
is slow. The other tasks run meanwhile, unexamined.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from greenworker.green.block_timer import MIN_BLOCK
from greenworker.integrations.drivers.transactions import TransactionOwner
from greenworker.isolation.children.process import ChildProcess
from greenworker.isolation.children.sizes import gpu_device
from greenworker.isolation.placement.profiles import EXAMINED_RUNS, LONG_EXAMINATION, Profile
from greenworker.isolation.placement.saturation import MIN_CORES
from greenworker.isolation.placement.table import VerdictTable
from greenworker.isolation.placement.verdicts import Cause, Place
from greenworker.sharing.hazards import Hazard

# A run "mostly waits" if it computes for less than a share of its time. The share is the one at which the children
# together could use little more than one core, within these bounds.
MIN_LOAD, MAX_LOAD = 0.25, 0.5
EXAMINER_TIMEOUT = 5.0  # seconds; if a run takes that much longer than expected, another child takes over


class Candidates:
    """``report`` takes the findings. Without it, nothing is examined."""

    def __init__(self, table: VerdictTable, children: int, report: Callable[[Hazard], object] | None) -> None:
        self.init_holds = ""  # what worker_process_init has loaded in a child, if that is large
        self._table = table
        self._report = report
        self._max_load = min(MAX_LOAD, max(MIN_LOAD, MIN_CORES / children))
        self._must_examine = table.project.is_prefork and report is not None
        self._version = table.project.version

    def needs_examination(self, profile: Profile) -> bool:
        """Return whether the name's next run should be examined. Does not log, lock or wait."""
        verdict = profile.verdict
        has_passed = verdict.version == self._version or profile.examination.passed >= EXAMINED_RUNS
        if self._report is None or (has_passed and not profile.examination.is_repeated):
            return False
        if verdict.cause is Cause.SETTING:  # only for the doctor's advice, which rare tasks need too
            is_wanted = not profile.has_been_busy or profile.in_children.may_gain(self._max_load)
        elif profile.is_green:
            is_wanted = self._must_examine and profile.has_been_busy and _may_leave_worker(profile)
        else:
            is_wanted = self._must_examine and self._is_candidate(profile)
        return is_wanted and time.monotonic() >= profile.examination.resume_at

    def outlook(self, profile: Profile) -> Cause:
        """Return what ``auto`` would make of the runs of a name with ``isolation = process``."""
        if not profile.in_children.may_gain(self._max_load):
            return Cause.COMPUTES
        if profile.examination.passed >= EXAMINED_RUNS:
            return Cause.EXAMINED
        return Cause.MAY_GAIN

    def examiner(self, profile: Profile) -> ChildProcess | None:
        """Return the child that examines the name, unless it has exited or is stuck with a long task."""
        child = profile.examination.child
        if child is None or child.retired:
            return None
        timeout = EXAMINER_TIMEOUT + 2 * profile.failures.longest_success
        return None if child.has_job and time.monotonic() > child.job_started_at + timeout else child

    def expects_examiner(self, profile: Profile) -> bool:
        """Return whether the examiner of a name with long runs should be free in a moment.

        It finishes after the children that started with it. So it would miss the rest of a short backlog, and with that
        the second run that it needs.
        """
        child = profile.examination.child
        usual = profile.failures.longest_success
        if child is None or not (child.has_job and child.examines) or 2 * usual < LONG_EXAMINATION:
            return False
        is_wanted = not profile.examination.passed and profile.verdict.cause is Cause.NEW
        return is_wanted and abs(child.job_started_at + usual - time.monotonic()) < EXAMINER_TIMEOUT

    def is_examined_in(self, profile: Profile, child: ChildProcess) -> bool:
        """Return whether ``child`` is to examine the run that it has just been given."""
        if not self.needs_examination(profile):
            return False
        if self.examiner(profile) is None:
            profile.examination.begin(child)
        return child is profile.examination.child

    def after_run(self, profile: Profile, child: ChildProcess, seconds: float, *, has_succeeded: bool) -> None:
        """Act on a run in a child, which may have been examined."""
        result = None
        if child.examined is not None and self._report is not None:
            is_conclusive, hazards = child.examined
            for hazard in hazards:
                self._report(hazard)
            if child is profile.examination.child:
                now = time.monotonic()
                result = profile.examination.add(seconds, now, has_succeeded=has_succeeded, is_conclusive=is_conclusive)
        is_new_code = profile.verdict.version != self._version
        if result is Cause.INCONCLUSIVE:
            self._table.propose(profile, result)
        elif profile.verdict.place is Place.CHILDREN:
            self._consider(profile, child, has_passed=result is Cause.EXAMINED)
        elif result is Cause.EXAMINED and profile.examination.passed >= EXAMINED_RUNS and is_new_code:
            self._propose_examined(profile)

    def _consider(self, profile: Profile, child: ChildProcess, *, has_passed: bool) -> None:
        runs = profile.in_children
        is_measured = len(runs.recent) >= EXAMINED_RUNS or len(runs.recent) * runs.waited >= LONG_EXAMINATION
        if not self._is_candidate(profile):
            if is_measured and not runs.may_gain(self._max_load):
                self._table.propose(profile, Cause.COMPUTES)
            elif is_measured and self._would_load_again:
                self._table.propose(profile, Cause.LARGE, f"{self.init_holds} after worker_process_init")
            return
        is_exempt = not self._must_examine or profile.verdict.version == self._version
        is_ready = is_measured if is_exempt else has_passed or profile.examination.passed >= EXAMINED_RUNS
        if not is_ready:
            if profile.verdict.cause is Cause.COMPUTES:
                self._table.propose(profile, Cause.NEW)
            return
        if device := gpu_device(child.pid):  # waiting for a GPU looks like waiting for the network
            self._table.propose(profile, Cause.LARGE, device)
        elif is_exempt:
            self._table.propose(profile, Cause.MAY_GAIN)
        else:
            self._propose_examined(profile)

    def _propose_examined(self, profile: Profile) -> None:
        runs = profile.examination.passed
        version = self._version if runs >= EXAMINED_RUNS else ""
        self._table.propose(profile, Cause.EXAMINED, f"{runs} run{'s' * (runs > 1)}", version=version)

    @property
    def _would_load_again(self) -> bool:
        return bool(self.init_holds) and self._table.prepare_worker is not None

    def _is_candidate(self, profile: Profile) -> bool:
        verdict = profile.verdict
        if verdict.place is not Place.CHILDREN or time.time() < verdict.stands_until or self._would_load_again:
            return False
        may_gain = profile.in_children.may_gain(self._max_load)
        if self._table.project.is_prefork:
            return may_gain and profile.has_been_busy
        return may_gain or verdict.cause is not Cause.BLOCKS or profile.in_children.cpu < MIN_BLOCK


def _may_leave_worker(profile: Profile) -> bool:
    """A child must not use a connection that the worker has opened at import. Only a green run can show that."""
    needs_worker = profile.verdict.cause in (Cause.USES_GEVENT, Cause.FAILS_IN_CHILDREN)
    return profile.green_ended > 0 and not (needs_worker or profile.name in TransactionOwner.inherited_users)
