"""Decides whether what runs do at the project's lines is a hazard.

A *site* is a statement of the project that may change something, such as ``client.key = key``.

A *write* records that a run is about to change a shared place. A later write of that run *undoes* it by restoring the
old value, or by resetting the place to a constant such as None. Otherwise the run has *left* its value there.

A *state check* is a test such as ``if client is None`` or ``if time() > expiry``. A site that follows one is taken to
be lazy set-up or a refresh.

Rules:

* An assignment counts only if it really changes the value. A tracer stops before the line, so that shows later: at
  the next write to the same place, or when the run ends.
* No object with a finalizer is kept alive, and no other beyond the run that has used it.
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
from typing import Any, NamedTuple

from greenworker.base.units import DAY
from greenworker.watch.shared_state import objects
from greenworker.watch.shared_state.hazards import (
    FILLED,
    OVERLAPPING,
    OVERWRITTEN,
    RESTORED,
    TEMPORARY,
    Hazard,
    locate,
)
from greenworker.watch.shared_state.objects import MISSING, UNKNOWN, Reached, is_same, resolve
from greenworker.watch.shared_state.sites import (
    ASSIGN,
    ASSIGN_IF_DIFFERENT,
    EMPTY,
    FILL,
    SAVE,
    ParsedFunction,
    Site,
)
from greenworker.watch.shared_state.source import ProjectCode

# A place is identified by the id of its holder, and the attribute or key. The key None stands for a whole container.
Place = tuple[int, Any]


@dataclass(slots=True, eq=False)
class WatchedRun:
    """One run of a task, and the writes that the watch has seen in it."""

    task: str
    number: int  # 1 for the first watched run of this task name in this process, and so on
    wait_marker: Callable[[], object]  # If two calls return different values, the run has waited in between.
    report: Callable[[Hazard], object]
    started_at: float = field(default_factory=time.monotonic)
    is_conclusive: bool = True  # If not, a further run has to settle a suspicion.
    # In an examination, assigning an argument counts as a change, even if the place already has that value.
    is_examined: bool = False
    has_succeeded: bool = False
    has_ended: bool = False
    writes: dict[Place, Write] = field(default_factory=dict)  # the run's first write to each place
    shared_sites: set[Site] = field(default_factory=set)  # the sites at which the run has met shared state


@dataclass(slots=True, eq=False)
class Write:
    """A change of a shared place, recorded just before a run makes it."""

    run: WatchedRun
    site: Site
    code: CodeType
    read_current: Callable[[], Any]  # returns what the place holds now
    get_old: Callable[[], Any]  # returns what it held before the write
    wait_marker: object  # the run's marker at the time of the write
    made_at: float = field(default_factory=time.monotonic)
    replaced_write_of_other_run: Write | None = None  # only if that run had not ended yet
    has_changed: bool = False  # The place has since been seen with another value than the old one.
    undone_by: Write | None = None  # the run's last write to the place, if that resets or restores it

    @property
    def old(self) -> Any:
        """The value before the write. It is held weakly if possible, and reads as a new ``object()`` once freed."""
        return self.get_old()

    def report(self, kind: str) -> None:
        line = locate(self.code, self.site.line)
        self.run.report(Hazard.at(line, self.run.task, kind, self.site.expression))


class LeftValue(NamedTuple):
    """What a run has assigned at a site, and left there when it ended.

    The next run's value is compared with it. If the two differ, the place probably holds each run's own data.
    """

    run_number: int
    assigned_at: float
    place: Place
    value_hash: int  # A hash keeps no secret alive. It is 0 except for strings, numbers and the like.


class MetObjects(NamedTuple):
    """The objects through which a run has reached the place of a site."""

    run_started_at: float  # This identifies the run without keeping it alive.
    references: list[weakref.ref[Any]]


class Rules:
    """Remembers the writes of one process. It takes no lock: with threads, a race at worst costs a finding."""

    def __init__(self, project: ProjectCode, parse: Callable[[CodeType], ParsedFunction | None]) -> None:
        self.project = project
        self._parse = parse
        self._writes_of_running_tasks: dict[Place, Write] = {}  # the latest for each place
        self._met_objects: dict[tuple[str | None, Site], MetObjects] = {}  # the latest for a task name, and for any
        self._left_values: dict[tuple[str, Site], LeftValue] = {}  # the latest for each task name and site

    def visit(self, run: WatchedRun, site: Site, frame: FrameType, function: ParsedFunction) -> bool:
        """Look at a change that ``frame`` is about to make. Return whether it concerns shared state."""
        reached, key, read_current = _find_place(site, frame, function)
        holder = reached.value  # ``client`` for ``client.key = key``
        if holder is MISSING:
            return False
        is_global = reached.is_global or _is_global_of_caller(reached, frame)
        is_shared = is_global or self._was_met_by_other_run(reached, site, run, frame)
        if not is_shared:
            return False
        # Each run has its own attributes on a Celery task object, and its own objects behind a thread-local.
        is_per_run = objects.is_task(holder) or any(map(objects.is_private_to_run, reached.chain))
        if is_per_run or self.is_locked(frame):
            return False

        write = Write(
            run=run,
            site=site,
            code=frame.f_code,
            read_current=read_current,
            get_old=objects.reference_to(read_current()),
            wait_marker=run.wait_marker(),
        )
        if site.action == SAVE:  # old_key = client.key
            _on_save(write)
        elif site.action == ASSIGN_IF_DIFFERENT:  # if client.key != key: client.key = key
            _on_assign_if_different(write)
        else:
            place = (id(holder), key)
            first_write = run.writes.setdefault(place, write)
            if site.action in (FILL, EMPTY):
                _on_fill_or_empty(first_write, write)
            elif write is first_write:
                self._on_first_assignment(place, write)
            elif _confirm_change(first_write):  # If the first write has changed nothing, there is nothing to undo.
                new_value = resolve(site.value, frame, function).value
                _on_later_assignment(first_write, write, new_value)
        return True

    def end(self, run: WatchedRun) -> None:
        """Judge the assignments of a run that has ended, and forget its writes.

        After ``client.key = key``, the run has *left* a value. If ``client.key = None`` follows, that has undone the
        write, and the value was only *temporary*.
        """
        writes = run.writes.copy()  # A thread of the run may still be adding some.
        run.writes.clear()
        assignments = {place: write for place, write in writes.items() if write.site.action == ASSIGN}
        for place, write in assignments.items():
            is_still_latest_write = self._writes_of_running_tasks.get(place) is write
            if is_still_latest_write:
                self._writes_of_running_tasks.pop(place, None)
            if write.undone_by is None:
                self._judge_left_value(place, write)
            else:
                _judge_temporary_value(write, write.undone_by)
            write.replaced_write_of_other_run = None  # Otherwise each write would keep all earlier ones alive.

    def _on_first_assignment(self, place: Place, write: Write) -> None:
        """Note whether the write replaces a value that another running task has put there."""
        other = self._writes_of_running_tasks.get(place)
        if other is not None and other.undone_by is None and _confirm_change(other):
            write.replaced_write_of_other_run = other
        self._writes_of_running_tasks[place] = write

    def _judge_left_value(self, place: Place, write: Write) -> None:
        """Report an assignment such as ``client.key = key`` once two runs in a row have left their value there."""
        run = write.run
        site = write.site
        if site.follows_state_check:  # It is lazy set-up or a refresh.
            return
        # The few examined runs may all be for one customer. So there it is enough that the arguments decide the value.
        may_differ_by_customer = run.is_examined and site.depends_on_arguments
        is_same_in_every_run = isinstance(site.value, ast.Constant) and not may_differ_by_customer
        if is_same_in_every_run:
            return

        value = write.read_current()
        value_hash = hash(value) if objects.is_plain(value) else 0  # The value itself must not outlive the run.
        previous = self._left_values.get((run.task, site))
        self._left_values[run.task, site] = LeftValue(run.number, write.made_at, place, value_hash)
        if _is_time(value, site):  # It is bookkeeping.
            return

        changed_since_previous = False
        follows_previous = False
        if previous is not None:
            # This also shows a change by a run in between that was not watched.
            changed_since_previous = place == previous.place and value_hash != previous.value_hash
            # A run that had started before the previous write may only have raced with it to set something up.
            follows_previous = run.number == previous.run_number + 1 and run.started_at > previous.assigned_at
        has_changed = _confirm_change(write) or changed_since_previous
        may_change = may_differ_by_customer and not objects.is_unset(value)
        if not has_changed and not may_change:
            return
        overwrites_previous = follows_previous and not objects.is_unset(write.old)
        if overwrites_previous:
            write.report(OVERWRITTEN)
        else:
            run.is_conclusive = False  # It may be lazy set-up. The next run will show that.

    def _was_met_by_other_run(self, holder: Reached, site: Site, run: WatchedRun, frame: FrameType) -> bool:
        """Return whether another run has reached this site through one of the same objects.

        After ``client = get_client()``, only that shows whether the function returns a new client or a cached one.
        """
        chain_ids = set(map(id, holder.chain))
        keys = (run.task, site), (None, site)  # Several tasks may each pass their own client to one function.
        for met in filter(None, map(self._met_objects.get, keys)):
            met_ids = {id(reference()) for reference in met.references}
            if chain_ids & met_ids:
                is_same_run = met.run_started_at == run.started_at
                if is_same_run:
                    return False
                # Successive runs in one thread meet the same thread-local objects, but concurrent runs would not.
                return chain_ids.isdisjoint(self._ids_kept_for_thread(frame))

        # These objects are new at this site. Remember them, so that the next run can recognize them.
        references = []
        for value in holder.chain:
            with suppress(TypeError):  # Lists and dictionaries have no weak references.
                references.append(weakref.ref(value))
        self._met_objects.update(dict.fromkeys(keys, MetObjects(run.started_at, references)))
        return False

    def _ids_kept_for_thread(self, frame: FrameType) -> set[int]:
        """Return the ids of what is in context variables, and in the thread-locals that the callers' modules have."""
        values = list(copy_context().values())
        for caller in self.project.frames(frame):
            for global_value in list(caller.f_globals.values()):
                values += objects.thread_local_values(global_value)
        return set(map(id, values))

    def is_locked(self, frame: FrameType) -> bool:
        """Return whether any of the project's functions on the stack is at a line where it holds a lock."""
        for caller in self.project.frames(frame):
            function = self._parse(caller.f_code)
            if function is None:
                continue
            for candidate in function.possible_locks:
                if caller.f_lineno in candidate.held_in_lines:
                    held = resolve(candidate.expression, caller, function)
                    if objects.is_lock(held.value):
                        return True
        return False


def _find_place(site: Site, frame: FrameType, function: ParsedFunction) -> tuple[Reached, Any, Callable[[], Any]]:
    """Return the holder of a site's place, the attribute or key in it, and a function that reads the value there.

    The holder comes as a Reached, whose ``value`` is the object. It is UNKNOWN if the place cannot be read safely.
    """
    target = site.target
    if site.action in (FILL, EMPTY):  # The place is the whole container, so it has no key.
        container = resolve(target, frame, function)
        if not objects.is_container(container.value):
            container = UNKNOWN
        return container, None, lambda: container.value

    if isinstance(target, ast.Attribute):  # client.key
        holder = resolve(target.value, frame, function)
        return holder, target.attr, partial(objects.read_attribute, holder.value, target.attr)

    if isinstance(target, ast.Subscript):  # headers["user"]
        holder = resolve(target.value, frame, function)
        key = resolve(target.slice, frame, function).value
    else:  # A global variable is an item of its module's dictionary.
        holder = Reached(frame.f_globals, is_global=True)
        key = site.expression  # the variable's name
    means_all_keys = key is ...  # as for ``headers.update(extra)``, whose keys the source does not show
    if not objects.is_plain(key) and not means_all_keys:
        holder = UNKNOWN
    return holder, key, partial(objects.read_item, holder.value, key)


def _is_global_of_caller(holder: Reached, frame: FrameType) -> bool:
    """Return whether a local variable leads through a global of the caller, as ``self`` does in ``client.log_in()``."""
    caller = frame.f_back or frame
    global_values = list(caller.f_globals.values())
    chain_ids = set(map(id, holder.chain))
    return not chain_ids.isdisjoint(map(id, global_values))


def _on_save(write: Write) -> None:
    """Report ``old = client.key`` at once. The source has already shown that the place is changed and restored."""
    # An item may just be absent. But an attribute that we cannot read may belong to a proxy for a thread-local.
    is_item = isinstance(write.site.target, ast.Subscript)
    if is_item or write.old is not MISSING:
        write.report(RESTORED)


def _on_assign_if_different(write: Write) -> None:
    """Report ``if client.key != key: client.key = key``, except in a first run, which may be setting things up."""
    # No change has been seen at this point. Only an examination reports a place that other arguments would change.
    if write.run.is_examined and write.run.number > 1:
        write.report(OVERWRITTEN)


def _on_later_assignment(first: Write, later: Write, new_value: Any) -> None:
    """Note whether a run undoes its first write to a place, and report it if the run puts the old value back."""
    # ``user = None`` is a reset and not a restore, even if the old value happens to be None too.
    assigns_old_value = new_value is first.old and new_value is not MISSING and not later.site.resets_to_constant
    # The source only shows a restore within one function. Between ``__enter__`` and ``__exit__``, the value shows it.
    restores_in_other_function = assigns_old_value and later.code is not first.code
    is_same_statement = later.site is first.site  # as in a loop
    if later.site.restores_saved_value or restores_in_other_function:
        first.report(RESTORED)
        first.undone_by = later
    elif later.site.resets_to_constant and not is_same_statement:
        first.undone_by = later
    else:
        first.undone_by = None  # The run has set a value again, so an earlier reset no longer counts.


def _on_fill_or_empty(first: Write, later: Write) -> None:
    """Report a shared container that a run uses as its own buffer: ``rows.append(row)``, a wait, ``rows.clear()``."""
    fills_and_empties = first.site.action != later.site.action
    if not fills_and_empties:
        return
    container = first.old  # For these actions, the place's value is the container itself.
    is_list = type(container) is list
    follows_state_check = first.site.follows_state_check or later.site.follows_state_check
    # ``if key not in cache: cache[key] = value`` fills a cache. A list has no keys by which to find a value again, so
    # ``if row not in rows: rows.append(row)`` is still a buffer.
    is_cache = follows_state_check and not is_list
    is_pool = first.site.is_pop  # After ``pool.pop()``, the run only puts an element back.
    if is_cache or is_pool:
        return
    has_waited = later.wait_marker != first.wait_marker
    # A run that first empties a list and then fills it will read it later, perhaps after a wait.
    starts_list_afresh = is_list and first.site.action == EMPTY
    if has_waited or starts_list_afresh:
        first.report(FILLED)


def _judge_temporary_value(write: Write, undoing: Write) -> None:
    """Report ``current_user = user``, followed by a wait, and then by ``current_user = None``."""
    has_waited = undoing.wait_marker != write.wait_marker
    is_restore = not undoing.site.resets_to_constant  # That was reported when it happened.
    if has_waited and not is_restore:
        write.report(TEMPORARY)


def _is_time(value: Any, site: Site) -> bool:
    """Return whether an assigned value looks like a duration (``end - start``) or a recent timestamp."""
    if type(value) is not float:
        return False
    return isinstance(site.value, ast.BinOp) or abs(value - time.time()) < DAY


def _confirm_change(write: Write) -> bool:
    """Return whether a write has really changed its place.

    When that first shows, and the write has replaced the data of another running task, report both runs.
    """
    if write.has_changed:
        return True
    if is_same(write.read_current(), write.old):
        return False
    write.has_changed = True
    if write.replaced_write_of_other_run is not None and _is_conflict(write.replaced_write_of_other_run, write):
        write.report(OVERLAPPING)
        write.replaced_write_of_other_run.report(OVERLAPPING)
    return True


def _is_conflict(earlier: Write, later: Write) -> bool:
    """Return whether two overlapping runs have each written their own data to one place.

    Runs that refresh a value, or that race to create a client, overwrite each other without harm.
    """
    for write in (earlier, later):
        is_data_of_run = write.site.value_uses_locals and not write.site.follows_state_check
        if not is_data_of_run:
            return False
    may_have_raced = later.run.started_at <= earlier.made_at  # Both runs may have found the place empty.
    return not may_have_raced
