"""The way to green threads: which task names are candidates, and which of their runs a child examines.

Rule: a name's runs are examined in one child, because findings come from comparing them, and because an examined run
is slow. The other tasks run meanwhile, unexamined.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from greenworker.green.block_timer import MIN_BLOCK
from greenworker.integrations.drivers.transactions import TransactionOwner
from greenworker.isolation.children.channel import Examined
from greenworker.isolation.children.process import ChildProcess
from greenworker.isolation.children.sizes import gpu_device
from greenworker.isolation.placement.footprints import combine
from greenworker.isolation.placement.profiles import BRIEF_RUN, EXAMINED_RUNS, LONG_EXAMINATION, Profile
from greenworker.isolation.placement.saturation import MIN_CORES
from greenworker.isolation.placement.table import VerdictTable
from greenworker.isolation.placement.verdicts import EDITED, FAILING_POOL, OWN_CONNECTIONS, Cause, Place
from greenworker.sharing.hazards import Hazard
from greenworker.sharing.own_connections import has_failing_pool

# A run "mostly waits" if it computes for less than a share of its time. The share is the one at which the children
# together could use little more than one core, within these bounds.
MIN_LOAD, MAX_LOAD = 0.25, 0.5
MIN_WARM_RUNS = 2  # before the doctor is told that short runs compute; first runs also import
EXAMINER_TIMEOUT = 60.0  # seconds; if a task keeps it that much longer than expected, another child starts over
EXAMINER_WAIT = 5.0  # seconds around the expected end of its run
# Libraries that cannot run in a monkey-patched process, by a module that each use of them enters. Their import must
# not enter it: httpx imports trio during its first call, if that is installed.
UNPATCHED_ONLY = {"trio._core._entry_queue": "trio", "grpc.aio._channel": "grpc.aio"}


class Candidates:
    """``report`` takes the findings of examinations. ``is_patched`` says whether the worker's process is."""

    def __init__(
        self, table: VerdictTable, children: int, report: Callable[[Hazard], object], *, is_patched: bool = True
    ) -> None:
        self.withheld: Sequence[str] = ()  # what green runs lack: see StartContext.capture
        self._table = table
        self._report = report
        self._is_patched = is_patched
        self._max_load = min(MAX_LOAD, max(MIN_LOAD, MIN_CORES / children))
        self._version = table.project.code.version
        self._started_at = time.time()
        self._begun: set[Profile] = set()  # the names whose examination may be unfinished

    # --- which runs are examined, and where. None of this logs, locks or waits --------------------------------------

    def needs_examination(self, profile: Profile) -> bool:
        """Return whether the name's next run should be examined."""
        if not self._table.setup.can_examine:
            return False
        if self._has_passed(profile) and not profile.examination.is_repeated:
            return False
        if not self._is_worth_examining(profile):
            return False
        return time.monotonic() >= profile.examination.resume_at

    def _is_worth_examining(self, profile: Profile) -> bool:
        if profile.verdict.cause is Cause.SETTING:  # only for the doctor's advice, which rare tasks need too
            if not profile.has_been_busy:
                return True
            return profile.in_children.may_gain(self._max_load)
        if not self._must_be_examined(profile):
            return False
        if not profile.is_green:
            return self._is_candidate(profile)
        return profile.has_been_busy and _may_leave_worker(profile)

    def examiner(self, profile: Profile) -> ChildProcess | None:
        """Return the child that examines the name, unless it has exited or is stuck with a long task."""
        child = profile.examination.child
        if child is None or child.retired:
            return None
        timeout = EXAMINER_TIMEOUT + 2 * profile.failures.longest_success
        if child.has_job and time.monotonic() > child.job_started_at + timeout:
            return None
        return child

    def examiners(self) -> dict[Profile, ChildProcess]:
        """Return the child of each name with an unfinished examination, which would start over in another."""
        children = {}
        for profile in self._begun.copy():
            child = self.examiner(profile)
            if child is not None and self.needs_examination(profile):
                children[profile] = child
            else:
                self._begun.discard(profile)
        return children

    def expects_examiner(self, profile: Profile) -> bool:
        """Return whether the examiner of a name with long runs should be free in a moment.

        It finishes after the children that started with it. So it would miss the rest of a short backlog, and with that
        the second run that it needs.
        """
        if profile.examination.passed or profile.verdict.cause not in (Cause.NEW, *EDITED):
            return False
        usual = profile.failures.longest_success
        child = profile.examination.child
        if child is None or 2 * usual < LONG_EXAMINATION:
            return False
        if not (child.has_job and child.examines):
            return False
        return abs(child.job_started_at + usual - time.monotonic()) < EXAMINER_WAIT

    def is_examined_in(self, profile: Profile, child: ChildProcess) -> bool:
        """Return whether ``child`` is to examine the run that it has just been given."""
        if not self.needs_examination(profile):
            return False
        if self.examiner(profile) is None:
            profile.examination.begin(child)
        self._begun.add(profile)
        return child is profile.examination.child

    def _must_be_examined(self, profile: Profile) -> bool:
        setup = self._table.setup
        if profile.verdict.cause is Cause.REOPENED:  # in any kind of project
            return setup.can_examine
        return setup.requires_examination

    def _has_passed(self, profile: Profile) -> bool:
        """A saved verdict does not count: the same files may do something else with other settings."""
        return profile.examination.passed >= EXAMINED_RUNS

    def _has_verdict_from_this_start(self, profile: Profile) -> bool:
        return self._has_passed(profile) and profile.verdict.version == self._version

    def _is_candidate(self, profile: Profile) -> bool:
        verdict = profile.verdict
        setup = self._table.setup
        if verdict.place is not Place.CHILDREN or setup.init_holds:
            return False
        if time.time() < verdict.stands_until:
            return False
        if setup.is_prefork:
            if not (profile.has_been_busy or verdict.cause in EDITED):
                return False
        elif verdict.cause is not Cause.BLOCKS or profile.in_children.cpu < MIN_BLOCK:
            return True  # Celery would run it in the worker, so it only stays out while it would block again
        return profile.in_children.may_gain(self._max_load)

    # --- what the runs have shown -----------------------------------------------------------------------------------

    def outlook(self, profile: Profile) -> Cause:
        """Return what ``auto`` would make of the runs of a name with ``isolation = process``."""
        runs = profile.in_children
        if not runs.may_gain(self._max_load):
            is_certain = len(runs.recent) >= MIN_WARM_RUNS or runs.cpu >= BRIEF_RUN
            return Cause.COMPUTES if is_certain else Cause.NEW
        if self._has_passed(profile):
            return Cause.EXAMINED
        return Cause.MAY_GAIN

    def computes(self, profile: Profile) -> bool:
        """Return whether the name's runs in children compute too much to gain from more at once."""
        return not profile.in_children.may_gain(self._max_load)

    def reason(self, profile: Profile) -> str:
        """Return why the name runs where it does. For a name that is undecided, say what the worker is waiting for."""
        verdict = profile.verdict
        progress = f"{profile.examination.progress} of {EXAMINED_RUNS} runs"
        if verdict.cause in EDITED:
            return f"{verdict.reason}: {progress}"
        if verdict.cause is Cause.BEGINS_GREEN and self._must_be_examined(profile):
            return f"{verdict.reason}, and the examination for shared state has only seen {progress}"
        if verdict.cause is not Cause.NEW:
            return verdict.reason + self._note_if_remembered(profile, progress)
        if not profile.has_been_busy:
            return "it has been rare so far, and only busy tasks move to green threads"
        if self.needs_examination(profile):
            return f"it is being examined for shared state: {progress}"
        return "it is being measured, to see whether its runs mostly wait"

    def _note_if_remembered(self, profile: Profile, progress: str) -> str:
        verdict = profile.verdict
        if verdict.since >= self._started_at:
            return ""
        if verdict.cause is Cause.EXAMINED and self._must_be_examined(profile) and not self._has_passed(profile):
            return f" before this worker started, and the new examination has only seen {progress}"
        return verdict.how_bar_ends

    def after_run(self, profile: Profile, child: ChildProcess, seconds: float, *, has_succeeded: bool) -> None:
        """Act on a run in a child, which may have been examined."""
        result = None
        if child.examined is not None:
            self._act_on_findings(profile, child.examined)
            if child is profile.examination.child:
                result = profile.examination.add(
                    seconds, time.monotonic(), has_succeeded=has_succeeded, is_conclusive=child.examined.is_conclusive
                )
        if result is Cause.INCONCLUSIVE:
            self._table.propose(profile, result)
        elif profile.verdict.place is Place.CHILDREN:
            self._consider(profile, child, has_just_passed=result is Cause.EXAMINED)
        elif result is Cause.EXAMINED:
            self._confirm(profile)

    def _act_on_findings(self, profile: Profile, examined: Examined) -> None:
        footprint = combine(examined.footprint, self._table.project.code.startup_parts)
        profile.examination.footprint = combine(profile.examination.footprint, footprint)
        for hazard in examined.hazards:
            self._report(hazard)
        for module, library in UNPATCHED_ONLY.items():
            if self._is_patched and module in examined.modules:
                self._table.propose(profile, Cause.NEEDS_PROCESS, f"it uses {library}")
        if has_failing_pool(examined.modules):  # -c is no cure: in prefork, each of those processes has its own pool
            if not profile.is_declared_safe:
                self._table.propose(profile, Cause.NEEDS_PROCESS, FAILING_POOL)
        elif examined.has_own_connection and self._table.may_fill_database(profile):
            self._table.propose(profile, Cause.NEEDS_PROCESS, OWN_CONNECTIONS)
        for value in self.withheld:
            if examined.read_names.issuperset(_names_for(value)):
                self._table.propose(profile, Cause.LACKS_CONTEXT, value)

    def _consider(self, profile: Profile, child: ChildProcess, *, has_just_passed: bool) -> None:
        """Let a name in children go green, if it is ready."""
        if not self._is_candidate(profile):
            self._explain_stay(profile)
            return
        is_exempt = not self._must_be_examined(profile) or self._has_verdict_from_this_start(profile)
        if is_exempt:
            is_ready = profile.in_children.is_measured
        else:
            is_ready = has_just_passed or self._has_passed(profile)
        if not is_ready:
            if profile.verdict.cause is Cause.COMPUTES:
                self._table.propose(profile, Cause.NEW)
        elif device := gpu_device(child.pid):  # waiting for a GPU looks like waiting for the network
            self._table.propose(profile, Cause.LARGE, device)
        elif is_exempt:
            self._table.propose(profile, Cause.MAY_GAIN)
        else:
            self._propose_examined(profile)

    def _explain_stay(self, profile: Profile) -> None:
        if not profile.in_children.is_measured:
            return
        if not profile.in_children.may_gain(self._max_load):
            self._table.propose(profile, Cause.COMPUTES)
        elif holding := self._table.setup.init_holds:
            self._table.propose(profile, Cause.LARGE, f"{holding} after worker_process_init")

    def _confirm(self, profile: Profile) -> None:
        """Renew the verdict of a green name, if the examined runs have entered code that it does not cover."""
        if not self._has_passed(profile):
            return
        verdict = profile.verdict
        covers_code = profile.examination.footprint.items() <= verdict.footprint.items()
        covers_globals = verdict.globals_version == self._table.project.globals_versions.get(profile.name, "")
        if not (covers_code and covers_globals and verdict.version == self._version):
            self._propose_examined(profile)

    def _propose_examined(self, profile: Profile) -> None:
        runs = profile.examination.passed
        version = self._version if runs >= EXAMINED_RUNS else ""
        self._table.propose(profile, Cause.EXAMINED, "1 run" if runs == 1 else f"{runs} runs", version=version)


def _may_leave_worker(profile: Profile) -> bool:
    """A child must not use a connection that the worker has opened at import. Only a green run can show that."""
    if profile.verdict.cause in (Cause.USES_GEVENT, Cause.FAILS_IN_CHILDREN):
        return False
    return profile.green_ended > 0 and profile.name not in TransactionOwner.inherited_users


def _names_for(value: str) -> list[str]:
    """Return the names by which code reads "shop.api.local.client" or "context variable client"."""
    return value.rpartition(" ")[2].split(".")[-2:]
