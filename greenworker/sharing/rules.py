"""Decides whether what runs do at the project's lines is a hazard.

Rules:

* An assignment counts only if it is seen to change the value. A tracer stops before the line, so that shows later: at
  the next write to the same place, or when the run ends.
* No object is kept alive beyond the run that has used it.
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

from greenworker.sharing import objects
from greenworker.sharing.hazards import FILLED, OVERLAPPING, OVERWRITTEN, RESTORED, TEMPORARY, Hazard, locate
from greenworker.sharing.objects import MISSING, Reached, is_same, resolve
from greenworker.sharing.sites import ASSIGN, EMPTY, FILL, SAVE, ParsedFunction, Site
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
    is_conclusive: bool = True  # otherwise it has not shown that the task is clean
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
    old: Any
    waits: object
    time: float = field(default_factory=time.monotonic)
    rival: Write | None = None
    has_changed: bool = False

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
        self._assigned: dict[tuple[str, Site], tuple[int, float]] = {}  # by task name: the last run's number, and when

    def visit(self, run: WatchedRun, site: Site, frame: FrameType, function: ParsedFunction) -> bool:
        """Look at a change that ``frame`` is about to make. Return whether it concerns shared state."""
        holder, key, read = _find_place(site, frame, function)
        if holder.value is MISSING or not (holder.is_shared or self._is_long_lived(holder, site, run, frame)):
            return False
        if objects.is_task(holder.value) or any(map(objects.is_private, holder.way)) or self._is_locked(frame):
            return False
        write = Write(run, site, frame.f_code, module_of(frame), read, read(), run.waits())
        if site.action == SAVE:
            if write.old is not MISSING or isinstance(site.target, ast.Subscript):  # otherwise it may be a proxy's
                write.report(RESTORED, is_firm=True)
            return True
        place = id(holder.value), key
        first = run.writes.setdefault(place, write)
        if site.action != ASSIGN:
            _compare_fills(first, write)
        elif first is write:
            self._on_first_write(place, write)
        elif first.site is not site and self._has_changed(first):
            _on_later_write(first, write, resolve(site.value, frame, function).value)
        return True

    def end(self, run: WatchedRun) -> None:
        while run.writes:
            place, write = run.writes.popitem()
            if self._latest.get(place) is write:
                self._latest.pop(place, None)
            if write.site.action == ASSIGN:
                self._judge_overwrite(write)
            write.rival = write.old = None

    def _on_first_write(self, place: Place, write: Write) -> None:
        latest = self._latest.get(place)
        if latest is not None and self._has_changed(latest):
            write.rival = latest
        self._latest[place] = write

    def _has_changed(self, write: Write) -> bool:
        if not write.has_changed and not is_same(write.read(), write.old):
            write.has_changed = True
            if write.rival is not None and _is_conflict(write.rival, write):
                write.report(OVERLAPPING, is_firm=True)
                write.rival.report(OVERLAPPING, is_firm=True)
        return write.has_changed

    def _judge_overwrite(self, write: Write) -> None:
        run, site = write.run, write.site
        if site.is_guarded or isinstance(site.value, ast.Constant):
            return
        number, assigned_at = self._assigned.get((run.task, site), (-1, 0.0))
        self._assigned[run.task, site] = run.number, write.time
        value = write.read()
        if not self._has_changed(write) or is_same(value, write.old) or type(value) is float:  # a time or a duration
            return
        follows_a_write = run.number == number + 1 and run.started_at > assigned_at
        if follows_a_write and write.old is not None and write.old is not MISSING:
            write.report(OVERWRITTEN, is_firm=False)
        else:
            run.is_conclusive = False

    def _is_long_lived(self, holder: Reached, site: Site, run: WatchedRun, frame: FrameType) -> bool:
        """Return whether a local variable leads to a global of the caller, or to what another run has met here."""
        way = set(map(id, holder.way))
        caller = frame.f_back or frame
        if not way.isdisjoint(map(id, list(caller.f_globals.values()))):
            return True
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

    def _is_locked(self, frame: FrameType) -> bool:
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
    if write.site.restores or (is_old_value and write.code is not first.code):  # the latter in ``__exit__``
        first.report(RESTORED, is_firm=True, needs_restart=first.rival is not None)
    elif write.site.resets and write.waits != first.waits:
        first.report(FILLED if first.site.is_guarded else TEMPORARY, is_firm=not first.site.is_guarded)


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
