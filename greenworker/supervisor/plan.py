"""Decides what the supervisor starts and stops. These functions only read the table. The rules:

* A new generation starts on standby. Once all its processes are ready, it is *committed*, which is the only step that
  cannot be undone. Until then the current generation runs every task, and is repaired from its own templates.
* A process retires only after its successor consumes, and is stopped only after its tasks have finished.
* Draining processes use memory, so as many of them as there are positions postpone further replacements.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from greenworker.service.ipc import REPORT_INTERVAL
from greenworker.supervisor.table import Entry, Generation, Position, Role, State, Table

START_TIMEOUT = 120.0  # seconds for a replacement to get ready
CANCEL_TIMEOUT = 30.0  # seconds for a process to exit, if it is stopped before it is ready


class Action(enum.Enum):
    """What to do to a process. The value is the state that it is in afterwards."""

    ACTIVATE = State.ACTIVATING
    RETIRE = State.DRAINING
    STOP = State.STOPPING
    KILL = State.KILLED


class Change[EntryT: Entry](NamedTuple):
    action: Action
    entry: EntryT


class Start[EntryT: Entry](NamedTuple):
    role: Role
    generation: Generation
    position: Position
    template: EntryT | None  # to fork it from


class Commit(NamedTuple):
    generation: Generation


def next_step[EntryT: Entry](table: Table[EntryT], now: float) -> Change[EntryT] | Start[EntryT] | Commit | None:
    """Return the next step towards what is wanted, or None if there is nothing to do but wait."""
    holders: dict[Position, list[EntryT]] = defaultdict(list)
    for entry in table.entries:
        if entry.holds_position:
            holders[entry.position].append(entry)
    for entry in reversed(table.entries):
        if action := _action_for(entry, table, holders[entry.position], now):
            return Change(action, entry)
    if table.stop_signal is not None:
        return None
    if table.wanted is not table.current and table.is_ready(table.wanted):
        return Commit(table.wanted)
    for generation, position in _vacancies(table, holders, now):
        if _is_name_settled(holders[position], generation) and (start := _start_for(position, generation, table)):
            return start
    return None


def _action_for[EntryT: Entry](
    entry: Entry, table: Table[EntryT], holders: Sequence[Entry], now: float
) -> Action | None:
    if entry.state is State.KILLED:
        return None
    if entry.state is State.STOPPING:
        return Action.KILL if not entry.has_started and now - entry.changed_at > CANCEL_TIMEOUT else None
    if entry.state is State.DRAINING:
        is_idle = not (entry.report.running or entry.report.awaits_broker)
        is_drained = is_idle and entry.reported_at > entry.changed_at + REPORT_INTERVAL
        return Action.STOP if is_drained else None
    others = [each for each in holders if each is not entry and each.generation is table.current and not each.stopping]
    if table.is_wanted(entry):
        return _action_for_wanted(entry, others, now, is_current=entry.generation is table.current)
    may_have_tasks = entry.role is Role.WORKER and entry.state in (State.ACTIVATING, State.ACTIVE)
    if not may_have_tasks:
        return Action.STOP
    return None if any(each.state in (State.STANDBY, State.ACTIVATING) for each in others) else Action.RETIRE


def _action_for_wanted(entry: Entry, others: Sequence[Entry], now: float, *, is_current: bool) -> Action | None:
    """``others`` are the processes of the current generation in the same position."""
    if entry.needs_recycle and any(each.state is State.ACTIVE and not each.needs_recycle for each in others):
        return Action.RETIRE
    if entry.state is State.STANDBY and is_current:
        return Action.ACTIVATE
    is_replacement = bool(others) or not is_current  # any other process may wait for the broker as long as it takes
    if is_replacement and not entry.has_started and now - entry.changed_at > START_TIMEOUT:
        return Action.KILL
    return None


def _vacancies[EntryT: Entry](
    table: Table[EntryT], holders: dict[Position, list[EntryT]], now: float
) -> Iterator[tuple[Generation, Position]]:
    """Yield the positions for which a process should be started now."""
    current, wanted = table.current, table.wanted
    for position in current.positions():
        is_filled = any(each.generation is current and not each.stopping for each in holders[position])
        if not is_filled and now >= current.restarts[position].until:
            yield current, position
    for entry in table.entries:
        if entry.needs_recycle and _may_recycle(entry, table, now):
            yield current, entry.position
    if wanted is current or postponers(table):
        return
    if any(each.holds_position and current.number < each.generation.number < wanted.number for each in table.entries):
        return  # a cancelled generation still has its node names and its memory
    for position in wanted.positions():
        if not any(each.generation is wanted for each in holders[position]):
            yield wanted, position


def _may_recycle[EntryT: Entry](entry: Entry, table: Table[EntryT], now: float) -> bool:
    """A worker's processes are recycled one at a time."""
    current, worker = table.current, entry.position.worker
    if entry.generation is not current or entry.stopping or now < current.recycles[entry.position].until:
        return False
    own = [each for each in table.entries if each.generation is current and each.position.worker == worker]
    filled = [each.position for each in own if each.holds_position and not each.stopping]
    return len(filled) == len(set(filled)) and not postponers(table, worker)


def postponers[EntryT: Entry](table: Table[EntryT], worker: str | None = None) -> list[EntryT]:
    """Return the draining processes for which a worker's recycle has to wait, or without ``worker``, a reload."""
    draining = [each for each in table.entries if each.state is State.DRAINING]
    if worker is not None:
        draining = [each for each in draining if each.position.worker == worker]
        return draining if len(draining) >= table.current.count(worker) else []
    has_begun = any(each.generation is table.wanted for each in table.entries)
    return draining if len(draining) >= len(table.current.positions()) and not has_begun else []


def _is_name_settled(holders: Sequence[Entry], generation: Generation) -> bool:
    """Return whether a new process can inherit its node name. It cannot take that back from a newer generation."""
    owners = [each for each in holders if not each.inherited_name]
    have_reported = all(each.report.name or each.has_started for each in owners)
    return have_reported and all(each.generation.number <= generation.number for each in owners)


def _start_for[EntryT: Entry](position: Position, generation: Generation, table: Table[EntryT]) -> Start[EntryT] | None:
    """Start a worker, or the first of its templates that is missing. Return None while an import has to be awaited."""
    own = [each for each in table.entries if each.generation is generation and each.serves(position.worker)]
    source = None
    for role in generation.templates[position.worker]:
        template = next((each for each in own if each.role is role), None)
        if template is None:
            return Start(role, generation, position, source)
        if template.state is not State.ACTIVE:
            return None
        source = template
    if source is None and generation is not table.current and not all(each.has_started for each in own):
        return None  # many imports at once would take the CPU from the tasks
    return Start(Role.WORKER, generation, position, source)


def predecessors[EntryT: Entry](entry: Entry, table: Table[EntryT]) -> list[EntryT]:
    """Return the processes whose exit ``entry`` awaits, to send ``worker_ready`` or, with one slot, to take a task."""
    generation, worker = entry.generation, entry.position.worker
    older = [each for each in table.entries if each is not entry and each.generation.number <= generation.number]
    if generation.count(worker) > 1:
        return [each for each in older if each.position == entry.position and each.holds_position]
    queues = set(generation.settings_of(worker).worker.queues)

    def is_same_worker(other: Entry) -> bool:
        name = other.position.worker
        shares_queue = not queues.isdisjoint(other.generation.settings_of(name).worker.queues)
        return name == worker or (name not in generation.workers and shares_queue)  # its section was renamed

    return [each for each in older if each.holds_position and is_same_worker(each)]


def template_predecessors[EntryT: Entry](entry: Entry, table: Table[EntryT]) -> list[EntryT]:
    """Return the processes whose exit a template awaits before it sends ``worker_ready``."""
    older = [each for each in table.entries if each.generation.number <= entry.generation.number]
    return [each for each in older if each.role is not Role.IMPORT_TEMPLATE and each.serves(entry.position.worker)]
