"""One worker's table of verdicts. It passes each event to ``decide``, and logs, applies and saves the result."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextvars import Context
from dataclasses import field
from typing import Any

from greenworker.base.records import record
from greenworker.isolation.placement.choices import describe_change
from greenworker.isolation.placement.decisions import Recall, Saved, Setup, decide
from greenworker.isolation.placement.footprints import NO_RECORD, WHOLE_PROJECT, RunningCode, combine
from greenworker.isolation.placement.profiles import Profile
from greenworker.isolation.placement.refreshes import Refresh
from greenworker.isolation.placement.verdict_file import Histories, VerdictFile, from_rows, to_rows
from greenworker.isolation.placement.verdict_history import merge
from greenworker.isolation.placement.verdicts import FAILING_POOL, LEARNED, OWN_CONNECTIONS, Cause, Place, Verdict
from greenworker.sharing.hazards import Hazard, Hazards

logger = logging.getLogger("greenworker.isolation.table")  # the released name


@record
class Project:
    """``is_cleared`` says whether the settings overrule a finding, and ``version_of`` identifies one task's code.

    ``can_reach`` says whether a task's code leads to a function of a certain name. ``may_grow`` says whether only the
    worker decides how many of a name's tasks run at once.
    """

    code: RunningCode
    refreshes: Sequence[Refresh] = ()
    is_cleared: Callable[[Hazard], bool] = lambda hazard: False
    version_of: Callable[[str], str] = lambda task: ""
    can_reach: Callable[[str, str], bool] = lambda task, function: False
    globals_versions: Mapping[str, str] = field(default_factory=dict)  # by task name
    may_grow: Callable[[str], bool] = lambda task: True


class VerdictTable:
    """The ``profiles`` of the names that may run in children. It takes no lock: a lost proposal is made again."""

    def __init__(
        self,
        first: Mapping[str, Verdict],
        setup: Setup,
        project: Project,
        file: VerdictFile,
        hazards: Hazards,
        *,
        publish: Callable[[str, Any], None] = lambda name, row: None,
    ) -> None:
        """The findings behind adopted verdicts are added to ``hazards``. ``publish`` stores a row on the broker."""
        self.setup = setup
        self.project = project
        self.profiles = {name: Profile(name, verdict) for name, verdict in first.items()}
        self.green_names = {name for name, profile in self.profiles.items() if profile.is_green}
        self.unannounced: deque[tuple[str, Verdict, Verdict, str]] = deque()  # name, old, new and a note
        self._first = first
        self._file = file
        self._hazards = hazards
        self._publish = publish
        self._histories: Histories = {}  # all that this worker has learned or been told
        self._unsaved: set[str] = set()

    # --- what this worker learns ------------------------------------------------------------------------------------

    def propose(
        self, profile: Profile, cause: Cause, detail: str = "", hazard: Hazard | None = None, version: str = ""
    ) -> None:
        """Propose a verdict. This does not log, lock or wait: it may be called in a fork or in a greenlet switch."""
        typical = profile.typical_run
        proposed = Verdict(
            cause,
            detail,
            since=time.time(),
            version=version,
            cpu=typical.cpu,
            waited=typical.waited,
            hazard=hazard,
            footprint=combine(profile.examination.footprint, profile.verdict.footprint),
            warm_up=profile.longest_warm_up,
            globals_version=self.project.globals_versions.get(profile.name, ""),
        )
        if hazard is not None and hazard.checksum:
            # A later task may be cured by no longer calling the function. That only shows if the call shows now.
            is_call_visible = self.project.can_reach(profile.name, hazard.function)
            proposed = proposed._replace(version=self.project.version_of(profile.name) if is_call_visible else "")
        elif proposed.place is Place.BARRED or cause is Cause.USES_GEVENT:
            proposed = proposed._replace(version=self.project.code.version)
        new = decide(profile.verdict, proposed, self.setup)
        if new == profile.verdict:
            return
        if new.cause in LEARNED:
            self._add_to_history(profile.name, [new])
        self._change(profile, new)

    def counts(self, hazard: Hazard) -> bool:
        """Return whether a finding bars its name. A false alarm is only harmless if the project is used to prefork."""
        if self.project.is_cleared(hazard):
            return False
        return hazard.is_firm or self.setup.is_prefork

    def may_fill_database(self, profile: Profile) -> bool:
        """Return whether a name with a connection for each run is barred. Not if the user has asked for green runs."""
        return not profile.is_declared_safe and self.project.may_grow(profile.name)

    def _change(self, profile: Profile, new: Verdict, note: str = "") -> None:
        """A ``note`` says where an adopted verdict comes from."""
        old = profile.verdict
        profile.verdict = new
        # A name near the threshold goes back and forth between these two, which both keep it in children.
        is_wavering = {old.cause, new.cause} == {Cause.NEW, Cause.COMPUTES}
        is_repeated = is_wavering and profile.has_wavered
        profile.has_wavered |= is_wavering
        if new.reason != old.reason and not is_repeated:
            self.unannounced.append((profile.name, old, new, note))
        is_green = new.place is Place.GREEN
        if is_green == profile.is_green:
            return
        profile.move(is_green=is_green)
        if is_green:
            self.green_names.add(profile.name)
            return
        self.green_names.discard(profile.name)
        for refresh in self.project.refreshes:
            if refresh.writer == profile.name:
                self._keep_together(refresh)

    def _keep_together(self, refresh: Refresh) -> None:
        for name in refresh.writer, refresh.reader:
            if name in self.profiles:
                self.propose(self.profiles[name], Cause.REFRESHED_GLOBAL, refresh.text)

    def announce(self) -> None:
        """Log the changes, without the name and id of the calling task, which may be any."""
        while self.unannounced:
            try:
                change = self.unannounced.popleft()
            except IndexError:  # another thread was faster
                return
            Context().run(_log, *change)

    # --- what earlier starts and other workers have learned ---------------------------------------------------------

    def load(self) -> None:
        """Adopt the saved verdicts, and place the names that use a global with the task that refreshes it."""
        self.adopt(self._file.read_old() | self._file.read(), "remembered from an earlier run")
        for refresh in self.project.refreshes:
            writer = self.profiles.get(refresh.writer)
            reader = self.profiles.get(refresh.reader)
            if writer is not None and not writer.is_green:
                self._keep_together(refresh)
            elif reader is not None and self._first[reader.name].cause is Cause.NEW:
                self._follow_green_writer(reader, refresh)

    def _follow_green_writer(self, reader: Profile, refresh: Refresh) -> None:
        self._first = {**self._first, reader.name: Verdict(Cause.BEGINS_GREEN, refresh.text)}
        if reader.verdict.cause in (Cause.NEW, Cause.CHANGED):
            self.propose(reader, Cause.BEGINS_GREEN, refresh.text)

    def adopt(self, histories: Histories, note: str) -> None:
        """Merge the verdicts of other processes into the histories, and decide again where those have changed."""
        for name, history in histories.items():
            if name in self.profiles and self._add_to_history(name, history):
                self._recall(self.profiles[name], note)

    def reconsider(self) -> None:
        """Compare the saved verdicts with the code once more, because more is known about it."""
        for name in self._histories.copy():
            self._recall(self.profiles[name], "")
        self.announce()

    def adopt_stored(self, rows: Mapping[str, Any]) -> None:
        """Adopt the rows on the broker, and have it store what it lacks."""
        self.adopt(from_rows(rows), "stored on the broker")
        for name, row in self.rows().items():  # this also keeps them from expiring
            self._publish(name, row)

    def rows(self) -> dict[str, Any]:
        """Return the histories as plain data."""
        return to_rows(self._histories.copy())

    def _add_to_history(self, name: str, verdicts: list[Verdict]) -> bool:
        """Return whether any of them is news."""
        before = self._histories.get(name, [])
        history = [self._with_footprint(each) for each in merge([*before, *verdicts])]
        if history == before:
            return False
        self._histories[name] = history
        self._unsaved.add(name)
        return True

    def _with_footprint(self, verdict: Verdict) -> Verdict:
        """Let a verdict of 0.9.0 stand for the code that first reads it, but for no later code."""
        if NO_RECORD in verdict.footprint:
            return verdict._replace(footprint={WHOLE_PROJECT: self.project.code.version})
        return verdict

    def _recall(self, profile: Profile, note: str) -> None:
        history = self._histories[profile.name]
        saved = [self._compare(profile.name, each) for each in history if not self._is_overruled(profile, each)]
        recall = Recall(saved, self._first[profile.name], has_run=bool(profile.starts), now=time.time())
        new = decide(profile.verdict, recall, self.setup)
        if new.hazard is not None:
            self._hazards.add(new.hazard)
        self._change(profile, new, note)

    def _is_overruled(self, profile: Profile, verdict: Verdict) -> bool:
        if verdict.detail == OWN_CONNECTIONS:
            return not self.may_fill_database(profile)
        if verdict.detail == FAILING_POOL:
            return profile.is_declared_safe
        return verdict.hazard is not None and not self.counts(verdict.hazard)

    def _compare(self, name: str, verdict: Verdict) -> Saved:
        """Compare a verdict with the code of this process. Its footprint and finding are brought up to date."""
        code = self.project.code
        saved = Saved(
            verdict._replace(footprint=code.renew(verdict.footprint)),
            is_same_project=verdict.version == code.version and not code.has_edited(verdict.footprint),
            change=code.find_change(verdict.footprint) or self._changed_global(name, verdict),
        )
        if verdict.hazard is None or not verdict.hazard.checksum:
            return saved
        hazard = verdict.hazard.in_current_code()
        if hazard is None:
            return saved._replace(is_finding_gone=True)
        is_task_edited = verdict.version not in ("", self.project.version_of(name))
        if is_task_edited and not self.project.can_reach(name, hazard.function):
            return saved._replace(is_finding_gone=True)
        return saved._replace(verdict=saved.verdict._replace(hazard=hazard, detail=hazard.evidence))

    def _changed_global(self, name: str, verdict: Verdict) -> str:
        return describe_change(verdict.globals_version, self.project.globals_versions.get(name, ""))

    def sync(self, *, only_if_changed: bool = False) -> None:
        """Adopt what other processes have saved in the file, and save what this one has learned or been told."""
        if self._unsaved or not only_if_changed:
            in_file = self._file.read()
            self.adopt(in_file, "learned by another process")
            self._save(in_file)
        self.announce()

    def _save(self, in_file: Histories) -> None:
        names, self._unsaved = self._unsaved, set()
        histories = {name: self._histories[name] for name in names}
        for name, row in to_rows(histories).items():
            self._publish(name, row)
        changed = {name: history for name, history in histories.items() if history != in_file.get(name)}
        if changed:
            self._file.save(changed)


def _log(name: str, old: Verdict, new: Verdict, note: str) -> None:
    was_green = old.place is Place.GREEN
    if new.place is Place.GREEN:
        change = "stays green" if was_green else "goes green"
    else:
        change = "moves to child processes" if was_green else "stays in child processes"
    logger.info("Task %s %s: %s%s", name, change, new.reason, f" ({note}){new.how_bar_ends}" if note else "")
