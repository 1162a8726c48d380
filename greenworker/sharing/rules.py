"""Decides whether what runs do at the project's lines is a hazard.

Rules:

* An assignment counts only if it really changes the value. A tracer stops before the line, so that shows later: at
  the next write to the same place, or when the run ends.
* No object with a finalizer is kept alive, and no other beyond the run that has used it.
* Evidence is not firm if the change may be meant for other tasks, because those would not see it in a child process.
"""

from __future__ import annotations

import ast
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from types import CodeType, FrameType
from typing import Any

from greenworker.base.units import DAY
from greenworker.sharing import objects
from greenworker.sharing.hazards import FILLED, OVERLAPPING, OVERWRITTEN, RESTORED, TEMPORARY, Hazard, locate
from greenworker.sharing.objects import MISSING, Reached, is_same, resolve
from greenworker.sharing.sites import ASSIGN, EMPTY, FILL, SAVE, SWITCH, ParsedFunction, Site
from greenworker.sharing.source import ProjectCode, module_of

Place = tuple[int, Any]  # the id of an object, and the name or key in it. A container's is None


@dataclass(slots=True, eq=False)
class WatchedRun:
    """One run. ``number`` counts the watched runs of its task name in this process."""

    task: str
    number: int
    waits: Callable[[], object]  # returns something else after each wait
    report: Callable[[Hazard], object]
    arguments: object = field(default_factory=object)  # equal for runs that have the same
    started_at: float = field(default_factory=time.monotonic)
    is_conclusive: bool = True  # otherwise a further run has to settle a suspicion
    is_examined: bool = False  # then an equal value counts too, if it depends on arguments
    max_events: int = 200_000  # calls and lines to trace on Python 3.11; that many take a few tenths of a second
    writes: dict[Place, Write] = field(default_factory=dict)  # the first to each place
    sites: set[Site] = field(default_factory=set)  # at which it has met shared state


@dataclass(slots=True, eq=False)
class Write:
    """A change that a run is about to make. ``rival`` is the write of another running task that it replaces."""

    run: WatchedRun
    site: Site
    code: CodeType
    module: str
    read: Callable[[], Any]
    get_old: Callable[[], Any]
    waits: object
    is_global: bool  # otherwise two runs have met the object, which may come from a pool
    time: float = field(default_factory=time.monotonic)
    rival: Write | None = None
    has_changed: bool = False
    undone_by: Write | None = None  # the run's last write to the place, if that resets or restores it

    @property
    def old(self) -> Any:
        return self.get_old()

    def report(self, kind: str, *, is_firm: bool, needs_restart: bool = False) -> None:
        place = locate(self.code, self.module, self.site.line)
        self.run.report(Hazard(self.run.task, kind, self.site.expression, is_firm, needs_restart, *place))


class Rules:
    """Remembers the writes of one process. It takes no lock: with threads, a race at worst costs a finding."""

    def __init__(self, project: ProjectCode, parse: Callable[[CodeType], ParsedFunction | None]) -> None:
        self.project = project
        self._parse = parse
        self._latest: dict[Place, Write] = {}  # of the tasks that are running
        self._met: dict[Site, tuple[float, list[weakref.ref[Any]]]] = {}  # the start of a run, and the objects it met
        # By task name: the last run's number, when and where it assigned, and the hash of a plain value
        self._assigned: dict[tuple[str, Site], tuple[int, float, Place, int]] = {}

    def visit(self, run: WatchedRun, site: Site, frame: FrameType, function: ParsedFunction) -> bool:
        """Look at a change that ``frame`` is about to make. Return whether it concerns shared state."""
        holder, key, read = _find_place(site, frame, function)
        if holder.value is MISSING:
            return False
        globals_of_caller = list((frame.f_back or frame).f_globals.values())
        is_global = holder.is_shared or not set(map(id, holder.way)).isdisjoint(map(id, globals_of_caller))
        if not (is_global or self._is_long_lived(holder, site, run, frame)):
            return False
        if objects.is_task(holder.value) or any(map(objects.is_private, holder.way)) or self.is_locked(frame):
            return False
        get_old = objects.reference_to(read())
        write = Write(run, site, frame.f_code, module_of(frame), read, get_old, run.waits(), is_global)
        if site.action == SAVE:
            if write.old is not MISSING or isinstance(site.target, ast.Subscript):  # otherwise it may be a proxy's
                write.report(RESTORED, is_firm=is_global)
            return True
        if site.action == SWITCH:
            if run.is_examined and run.number > 1:
                write.report(OVERWRITTEN, is_firm=False)
            return True
        place = id(holder.value), key
        first = run.writes.setdefault(place, write)
        if site.action != ASSIGN:
            _compare_fills(first, write)
        elif first is write:
            self._on_first_write(place, write)
        elif self._has_changed(first):
            _on_later_write(first, write, resolve(site.value, frame, function).value)
        return True

    def end(self, run: WatchedRun) -> None:
        writes = {place: write for place, write in run.writes.copy().items() if write.site.action == ASSIGN}
        run.writes.clear()
        leaves_a_value = any(each.undone_by is None for each in writes.values())
        for place, write in writes.items():
            if self._latest.get(place) is write:
                self._latest.pop(place, None)
            if write.undone_by is None:
                self._judge_overwrite(place, write)
            elif write.undone_by.site.resets and write.undone_by.waits != write.waits:
                may_be_status = write.site.is_guarded or (leaves_a_value and not write.site.varies)
                write.report(TEMPORARY, is_firm=write.is_global and not may_be_status)
            write.rival = None

    def _on_first_write(self, place: Place, write: Write) -> None:
        latest = self._latest.get(place)
        if latest is not None and latest.undone_by is None and self._has_changed(latest):
            write.rival = latest
        self._latest[place] = write

    def _has_changed(self, write: Write) -> bool:
        if not write.has_changed and not is_same(write.read(), write.old):
            write.has_changed = True
            if write.rival is not None and _is_conflict(write.rival, write):
                write.report(OVERLAPPING, is_firm=True)
                write.rival.report(OVERLAPPING, is_firm=True)
        return write.has_changed

    def _judge_overwrite(self, place: Place, write: Write) -> None:
        run, site = write.run, write.site
        if site.is_guarded or (isinstance(site.value, ast.Constant) and not (run.is_examined and site.is_input)):
            return
        value = write.read()
        digest = hash(value) if objects.is_plain(value) else 0
        number, assigned_at, last_place, last_digest = self._assigned.get((run.task, site), (-1, 0.0, place, digest))
        self._assigned[run.task, site] = run.number, write.time, place, digest
        has_changed_unseen = place == last_place and digest != last_digest  # in a run that was not watched
        is_time = type(value) is float and (isinstance(site.value, ast.BinOp) or abs(value - time.time()) < DAY)
        # All runs of a burst may be for one customer.
        may_change = run.is_examined and site.is_input and value is not None and value is not MISSING
        if is_time or not (self._has_changed(write) or has_changed_unseen or may_change):
            return
        follows_a_write = run.number == number + 1 and run.started_at > assigned_at
        if follows_a_write and write.old is not None and write.old is not MISSING:
            write.report(OVERWRITTEN, is_firm=False)
        else:
            run.is_conclusive = False

    def _is_long_lived(self, holder: Reached, site: Site, run: WatchedRun, frame: FrameType) -> bool:
        """Return whether a local variable leads to what another run has met here."""
        way = set(map(id, holder.way))
        started_at, met = self._met.get(site, (0.0, []))
        if any(id(each()) in way for each in met):
            return started_at != run.started_at and way.isdisjoint(self._kept_for_thread(frame))
        self._met[site] = run.started_at, (met := [])
        for each in holder.way:
            with suppress(TypeError):  # a list or a dictionary
                met.append(weakref.ref(each))
        return False

    def _kept_for_thread(self, frame: FrameType) -> set[int]:
        """Return the ids of what is in context variables, and in the thread-locals that the callers' modules have."""
        values = list(copy_context().values())
        for caller in self.project.frames(frame):
            for each in list(caller.f_globals.values()):
                values += objects.thread_local_values(each)
        return set(map(id, values))

    def is_locked(self, frame: FrameType) -> bool:
        for caller in self.project.frames(frame):
            if function := self._parse(caller.f_code):
                held = (lock for lines, lock in function.locks if caller.f_lineno in lines)
                if any(objects.is_lock(resolve(lock, caller, function).value) for lock in held):
                    return True
        return False


def _find_place(site: Site, frame: FrameType, function: ParsedFunction) -> tuple[Reached, Any, Callable[[], Any]]:
    """Return the object that changes, the name or key in it, and a function that reads the value there."""
    target = site.target
    if site.action in (FILL, EMPTY):
        holder = resolve(target, frame, function)
        return holder if objects.is_container(holder.value) else Reached(), None, lambda: holder.value
    if isinstance(target, ast.Attribute):
        holder = resolve(target.value, frame, function)
        return holder, target.attr, partial(objects.read_attribute, holder.value, target.attr)
    if isinstance(target, ast.Subscript):
        holder, key = resolve(target.value, frame, function), resolve(target.slice, frame, function).value
    else:
        holder, key = Reached(frame.f_globals, is_shared=True), site.expression
    is_known = objects.is_plain(key) or key is ...
    return holder if is_known else Reached(), key, partial(objects.read_item, holder.value, key)


def _on_later_write(first: Write, write: Write, value: Any) -> None:
    is_old_value = value is first.old and value is not MISSING and not write.site.resets
    restores = write.site.restores or (is_old_value and write.code is not first.code)  # the latter in ``__exit__``
    if restores:
        first.report(RESTORED, is_firm=first.is_global, needs_restart=first.rival is not None)
    first.undone_by = write if restores or (write.site.resets and write.site is not first.site) else None


def _compare_fills(first: Write, write: Write) -> None:
    is_list = type(first.old) is list
    is_cache = not is_list and (first.site.is_guarded or write.site.is_guarded)
    is_pool = ast.unparse(first.site.value).endswith(".pop()")  # the run borrows an element
    if first.site.action == write.site.action or is_cache or is_pool:
        return
    if write.waits != first.waits or (is_list and first.site.action == EMPTY):
        first.report(FILLED, is_firm=False)


def _is_conflict(earlier: Write, later: Write) -> bool:
    """Runs that refresh a value, or that race to create a client, overwrite each other without harm."""
    is_data_of_run = all(each.site.varies and not each.site.is_guarded for each in (earlier, later))
    return is_data_of_run and later.run.started_at > earlier.time and later.run.arguments != earlier.run.arguments
