"""One worker's table of verdicts. It applies proposals, logs and saves the changes, and adopts those of others."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextvars import Context
from functools import partial

from greenworker.base.records import record
from greenworker.base.units import DAY
from greenworker.isolation.placement.profiles import Profile
from greenworker.isolation.placement.refreshes import Refresh
from greenworker.isolation.placement.verdict_file import VerdictFile
from greenworker.isolation.placement.verdicts import FIXED, LEARNED, UNDECIDED, UNDONE, Cause, Place, Verdict, decide
from greenworker.sharing.hazards import Hazard, Hazards

logger = logging.getLogger("greenworker.isolation.table")  # the released name

RETRIAL_INTERVAL = 7 * DAY  # for a verdict that no examination can check, once the code has changed


@record
class Project:
    """``version`` identifies its code, and ``is_cleared`` says whether the settings overrule a finding."""

    is_prefork: bool
    version: str = ""
    refreshes: Sequence[Refresh] = ()
    is_cleared: Callable[[Hazard], bool] = lambda hazard: False
    version_of: Callable[[str], str] = lambda task: ""


class VerdictTable:
    """The ``profiles`` of the names that may run in children. It takes no lock: a lost proposal is made again."""

    def __init__(self, first: Mapping[str, Verdict], project: Project, file: VerdictFile, hazards: Hazards) -> None:
        """The findings behind adopted verdicts are added to ``hazards``."""
        self.project = project
        self.profiles = {name: Profile(name, verdict) for name, verdict in first.items()}
        # Set while the worker's own process is not ready for tasks. It prepares it, and then makes the given call.
        self.prepare_worker: Callable[[Callable[[], None]], None] | None = None
        self.unannounced: deque[tuple[str, Verdict, Verdict, str]] = deque()  # name, old, new and a note
        self._file = file
        self._hazards = hazards
        self._unsaved: set[str] = set()
        self._saved: dict[str, Verdict] = {}  # as last read

    def load(self) -> None:
        """Adopt the saved verdicts, and place the names that use a global with the task that refreshes it."""
        self._saved = self._file.read()
        self.adopt(self._file.read_old() | self._saved, "remembered from an earlier run")
        for refresh in self.project.refreshes:
            writer = self.profiles.get(refresh.writer)
            reader = self.profiles.get(refresh.reader)
            if writer is not None and not writer.is_green:
                self._keep_together(refresh)
            elif reader is not None and reader.verdict.cause is Cause.NEW:
                self.propose(reader, Cause.BEGINS_GREEN, refresh.text)

    def verdicts(self) -> dict[str, Verdict]:
        return {name: profile.verdict for name, profile in self.profiles.items()}

    def propose(
        self, profile: Profile, cause: Cause, detail: str = "", hazard: Hazard | None = None, version: str = ""
    ) -> None:
        """Apply ``decide``. A move to children does not log, lock or wait: it may come from a fork or a switch."""
        known = profile.in_children if profile.in_children.recent else profile.verdict
        proposed = Verdict(cause, detail, time.time(), 0, version, known.cpu, known.waited, hazard)
        if hazard is not None and hazard.checksum:  # the cure may be in the task, and not at the finding's line
            proposed = proposed._replace(version=self.project.version_of(profile.name))
        elif proposed.place is Place.BARRED or cause is Cause.USES_GEVENT:
            proposed = proposed._replace(version=self.project.version)
        self._apply(profile, proposed)

    def counts(self, hazard: Hazard) -> bool:
        """Return whether a finding bars its name. A false alarm is only harmless if the project is used to prefork."""
        return (hazard.is_firm or self.project.is_prefork) and not self.project.is_cleared(hazard)

    def adopt(self, verdicts: Mapping[str, Verdict], note: str) -> None:
        """Take over the bars of another process, and its other verdicts where this one has learned nothing."""
        for name, verdict in verdicts.items():
            profile = self.profiles.get(name)
            if profile is None or (current := self._in_current_code(name, verdict)) is None:
                continue
            if current.hazard is not None:
                self._hazards.add(current.hazard)
            own = profile.verdict
            is_open = own.cause in UNDECIDED or own.cause is Cause.BEGINS_GREEN
            was_undone = own.cause in UNDONE and own.since > current.since
            if is_open or (current.place is Place.BARRED and not was_undone):
                self._apply(profile, current, note)

    def _in_current_code(self, name: str, verdict: Verdict) -> Verdict | None:
        """Return what a verdict on some version of the code means for this one, or None if it has lapsed."""
        hazard = verdict.hazard
        if hazard is not None and not self.counts(hazard):
            return None
        if hazard is not None and hazard.checksum:
            is_same_task = verdict.version in ("", self.project.version_of(name))  # 0.8.0 has not saved that
            hazard = hazard.in_current_code() if is_same_task else None
            return None if hazard is None else verdict._replace(hazard=hazard, detail=hazard.evidence)
        if verdict.version == self.project.version:
            return verdict
        is_old = time.time() > verdict.since + RETRIAL_INTERVAL
        if verdict.cause is Cause.EXAMINED or (verdict.cause is Cause.USES_GEVENT and is_old):
            return verdict._replace(cause=Cause.WAS_GREEN)
        if verdict.cause is Cause.SHARES and hazard is not None:  # an examination has found it, and would again
            return Verdict(Cause.NEW) if self.project.is_prefork else None
        return None if verdict.place is Place.BARRED and is_old else verdict

    def _apply(self, profile: Profile, proposed: Verdict, note: str = "") -> None:
        """A ``note`` says where an adopted verdict comes from."""
        old = profile.verdict
        if note and old.cause not in LEARNED | FIXED:
            new = proposed
        else:
            new = decide(old, proposed, is_prefork=self.project.is_prefork)
        if new == old:
            return
        is_green = new.place is Place.GREEN
        if is_green and self.prepare_worker is not None:
            self.prepare_worker(partial(self._apply_when_prepared, profile, proposed, note))
            return
        profile.verdict = new
        self.unannounced.append((profile.name, old, new, note))
        if new.cause in LEARNED and new != self._saved.get(profile.name):
            self._unsaved.add(profile.name)
        if is_green != profile.is_green:
            self._move(profile, is_green=is_green)

    def _apply_when_prepared(self, profile: Profile, proposed: Verdict, note: str) -> None:
        self.prepare_worker = None
        self._apply(profile, proposed, note)
        self.announce()

    def _move(self, profile: Profile, *, is_green: bool) -> None:
        profile.is_green = is_green
        if is_green or profile.starts:  # otherwise there are no green runs to compare with
            profile.failures.on_move(is_green=is_green)
        if is_green:
            profile.blocks = None
            profile.green_ended = 0
            return
        profile.in_children.recent.clear()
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

    def sync(self, *, only_if_changed: bool = False) -> None:
        """Adopt what other processes have saved since the last call, and save what this one has learned."""
        if self._unsaved or not only_if_changed:
            before, self._saved = self._saved, self._file.read()
            news = {name: verdict for name, verdict in self._saved.items() if verdict != before.get(name)}
            self.adopt(news, "learned by another process")
        if self._unsaved:
            names, self._unsaved = self._unsaved, set()
            self._file.save({name: self.profiles[name].verdict for name in names})
        self.announce()


def _log(name: str, old: Verdict, new: Verdict, note: str) -> None:
    was_green = old.place is Place.GREEN
    if new.place is Place.GREEN:
        change = "stays green" if was_green else "goes green"
    else:
        change = "moves to child processes" if was_green else "stays in child processes"
    logger.info("Task %s %s: %s%s", name, change, new.reason, f" ({note})" if note else "")
