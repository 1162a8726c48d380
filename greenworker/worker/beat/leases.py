"""Decides which periodic tasks this node sends. An app can have several leases, each with its own task list.

Nodes with the same app name do not always have the same periodic tasks: two projects may both use ``App("config")``,
one project may have two INI files, and a new release may add a task while the old release is still running. Two sites
of one project may have the same tasks, but their own queues, so a task is also known by its destination.

Invariants:

* A task is sent under the first lease that lists it. A node acquires the first free lease for those of its tasks that
  no earlier lease lists, and rechecks the earlier lists before it sends anything.
* A node does not acquire a lease that lists none of its tasks, unless no other is left.
* Tasks that a new holder does not know stay in the list as orphans, with their progress, so that a node that knows them
  can continue from there.

A task list is simply the progress stored with the lease (broker/beat.py).
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import field

from greenworker.app.periodic import PeriodicTask
from greenworker.base.records import record
from greenworker.broker.beat import BeatStore, Progress, Tick
from greenworker.protocol.display import bounded_repr

MAX_LEASES = 16  # per app name
# Keys stored next to the periodic tasks: the holder's metadata, and orphaned tasks. No task name starts like these.
METADATA_KEY = "\x1fabout"
ORPHAN_PREFIX = "\x1fleft "
ORPHAN_TIMEOUT = 60  # seconds; an orphan not adopted by then counts as removed, and restarts if it returns
# How many times a held lease's list must be found empty before its holder is assumed to have nothing to send.
MAX_EMPTY_READS = 4
# The destination of a task that was listed without one, or whose router has failed. It matches any other.
UNKNOWN = ""
_ADDRESS = re.compile(r" at 0x[0-9a-f]+")  # a memory address in a repr, which differs between processes
Metadata = Mapping[str, Progress]


@record
class NodeProfile:
    """A node's project, if that is known, and the destination of each periodic task by name.

    The project is known when several projects share the embedded broker (app/project.py).
    """

    project: str = ""
    destinations: Mapping[str, str] = field(default_factory=dict)

    def agrees(self, name: str, destinations: Mapping[str, str]) -> bool:
        """Return False if this node sends the task ``name`` elsewhere than ``destinations`` says."""
        ours, theirs = self.destinations.get(name, UNKNOWN), destinations.get(name, UNKNOWN)
        return ours == theirs or UNKNOWN in (ours, theirs)

    def digest(self, task: PeriodicTask) -> str:
        """Return a digest that distinguishes tasks with the same name: two projects may both have a ``cleanup``."""
        return f"{zlib.crc32(f'{task.name} {task.call.task} {self.project}'.encode()):08x}"


def _variant(task: PeriodicTask) -> str:
    """Return a digest of the task's schedule, arguments and options.

    This is not part of the task's identity: a new release may change them, and then only one version must be sent.
    """
    args, kwargs, options = task.call.merged()
    named = sorted(f"{name}={bounded_repr(value)}" for name, value in (*kwargs.items(), *options.items()))
    text = ascii([task.name, str(task.schedule), *map(bounded_repr, args), *named])
    return f"{zlib.crc32(_ADDRESS.sub('', text).encode()):08x}"


@record
class TaskList:
    """The task list stored with one lease.

    ``progress``: the progress of the tasks that the holder sends. ``calls``: their digests. ``variants``: their variant
    digests. ``orphans``: see the module docstring. ``orphaned_at``: when they were orphaned, in Unix seconds.
    ``destinations`` and ``orphan_destinations`` are by name.

    A list stays on the broker through upgrades, so it may have been stored without digests or destinations.
    """

    progress: Mapping[str, Progress]
    calls: frozenset[str] | None = None
    orphans: Mapping[str, Progress] = field(default_factory=dict)
    orphaned_at: int = 0
    variants: frozenset[str] | None = None
    destinations: Mapping[str, str] = field(default_factory=dict)
    orphan_destinations: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def of(cls, store: BeatStore) -> TaskList:
        """Read the list from ``store``."""
        stored = store.progress()
        progress = {name: each for name, each in stored.items() if not name.startswith((METADATA_KEY, ORPHAN_PREFIX))}
        if METADATA_KEY not in stored:
            return cls(progress)
        holder_info = json.loads(stored[METADATA_KEY].schedule)
        orphans = {
            name.removeprefix(ORPHAN_PREFIX): each for name, each in stored.items() if name.startswith(ORPHAN_PREFIX)
        }
        variants = frozenset(holder_info["variants"].split()) if "variants" in holder_info else None
        return cls(
            progress,
            frozenset(holder_info["calls"].split()),
            orphans,
            stored[METADATA_KEY].done,
            variants,
            holder_info.get("destinations", {}),
            holder_info.get("orphan_destinations", {}),
        )

    @property
    def is_unused(self) -> bool:
        """Whether the list has never been written."""
        return not self.progress and self.calls is None

    def has(self, task: PeriodicTask, profile: NodeProfile) -> bool:
        """Return whether the task is listed."""
        return self.has_call(task, profile) and profile.agrees(task.name, self.destinations)

    def has_call(self, task: PeriodicTask, profile: NodeProfile) -> bool:
        """Like ``has``, for any destination. A list without digests matches by name alone."""
        return task.name in self.progress and (self.calls is None or profile.digest(task) in self.calls)

    def orphan(self, task: PeriodicTask, profile: NodeProfile, now: int) -> Progress | None:
        """Return the task's progress if it is an orphan that can still be adopted."""
        is_adoptable = now - self.orphaned_at <= ORPHAN_TIMEOUT and profile.agrees(task.name, self.orphan_destinations)
        return self.orphans.get(task.name) if is_adoptable else None

    def metadata(
        self, taken: Sequence[PeriodicTask], sent: Sequence[PeriodicTask], profile: NodeProfile, now: int
    ) -> Metadata:
        """Return the metadata to store next to the progress of the ``sent`` tasks, which this lease now covers.

        All other listed tasks become orphans, except those that the new holder has ``taken`` to send under any lease.
        """
        names = {task.name for task in taken}

        def not_taken(listed: Mapping[str, Progress], destinations: Mapping[str, str]) -> dict[str, Progress]:
            ours = {name for name in names if profile.agrees(name, destinations)}
            return {name: each for name, each in listed.items() if name not in ours}

        orphans = not_taken(self.progress, self.destinations)
        orphan_destinations = {name: self.destinations.get(name, UNKNOWN) for name in orphans}
        orphaned_at = now if orphans else self.orphaned_at
        if now - self.orphaned_at <= ORPHAN_TIMEOUT:
            for name, each in not_taken(self.orphans, self.orphan_destinations).items():
                orphans.setdefault(name, each)
                orphan_destinations.setdefault(name, self.orphan_destinations.get(name, UNKNOWN))
        holder_info = {
            "calls": " ".join(map(profile.digest, sent)),
            "queue": "",  # 0.12.0 cannot read a list without this key
            "variants": " ".join(map(_variant, sent)),
            "destinations": {task.name: profile.destinations.get(task.name, UNKNOWN) for task in sent},
            "orphan_destinations": orphan_destinations,
        }
        return {
            METADATA_KEY: Progress(orphaned_at, 0, json.dumps(holder_info)),
            **{f"{ORPHAN_PREFIX}{name}": each for name, each in orphans.items()},
        }


def _keep_latest(found: dict[str, Progress], name: str, progress: Progress | None) -> None:
    if progress is not None and (name not in found or found[name].done < progress.done):
        found[name] = progress


class Leases:
    """This node's view of the app's leases. Not thread-safe. All methods but ``close`` can raise BeatStore's errors.

    * ``held``: the number of the lease that this node holds, or None.
    * ``tasks``: the periodic tasks that this node sends.
    * ``unsent``: tasks that no node sends, because all leases are held.
    * ``lost``: whether the last ``lead`` found that another node had taken over this node's lease.
    * ``sent_differently``: tasks that another node sends with different arguments, options or schedules.
    """

    def __init__(
        self,
        first: BeatStore,
        make_store: Callable[[int], BeatStore],
        tasks: Sequence[PeriodicTask],
        profile: NodeProfile,
    ) -> None:
        """``first`` is the store of lease 0 and ``make_store`` creates the others. ``tasks``: all of this node's."""
        self.tasks: Sequence[PeriodicTask] = ()
        self.unsent: Sequence[PeriodicTask] = ()
        self.sent_differently: Sequence[PeriodicTask] = ()
        self.lost = False
        self._stores = [first]
        self._make_store = make_store
        self._all = tasks
        self._profile = profile
        self._variants = {task.name: _variant(task) for task in tasks}
        self.held: int | None = None
        self._metadata: Metadata = {}  # stored in our list next to the tasks
        self._to_clear: dict[int, Metadata] = {}  # our previous or abandoned lists, which ``begin`` clears
        self._requested: set[int] = set()  # leases that we hold or are waiting for
        self._empty_reads = 0

    def lead(self) -> bool:
        """Acquire or renew a lease if this node has anything to send. Return whether it holds one."""
        self.unsent = self.sent_differently = ()
        missing, number = self._all, 0
        while missing and number < MAX_LEASES:
            if self._acquire(number, missing):
                return True
            missing = self._not_covered_by(number, missing)
            number += 1
        if any(self._acquire(each, missing, force=True) for each in range(MAX_LEASES) if missing):
            return True  # reusing a lease whose listed tasks are long gone
        self.unsent = missing
        self.lost = self.held is not None and self.held < number  # otherwise an earlier lease now lists its tasks
        self.held, self.tasks = None, ()
        self._release(range(number, len(self._stores)))
        return False

    def _acquire(self, number: int, missing: Sequence[PeriodicTask], *, force: bool = False) -> bool:
        store = self._store(number)
        if not force and number not in self._requested and not self._is_relevant(TaskList.of(store)):
            return False
        self._requested.add(number)
        if not store.lead():
            return False
        self.held, self.tasks = number, missing
        return True

    def _is_relevant(self, listed: TaskList) -> bool:
        return not listed.progress or self._has_any(listed, self._all)

    def _has_any(self, listed: TaskList, tasks: Sequence[PeriodicTask]) -> bool:
        return any(listed.has(task, self._profile) for task in tasks)

    def _not_covered_by(self, number: int, missing: Sequence[PeriodicTask]) -> Sequence[PeriodicTask]:
        """Return the tasks in ``missing`` that are not sent under this lease, which another node holds."""
        listed = TaskList.of(self._store(number))
        if not listed.progress and self._empty_reads < MAX_EMPTY_READS:
            self._empty_reads += 1  # the holder has just acquired it and is about to write the list
            return ()
        self._empty_reads = 0
        if not self._is_relevant(listed):
            self._release([number])
        found = {task.name for task in missing if listed.has(task, self._profile)}
        if listed.variants is not None:
            differing = {name for name in found if self._variants[name] not in listed.variants}
            self.sent_differently = [*self.sent_differently, *(task for task in missing if task.name in differing)]
        return [task for task in missing if task.name not in found]

    def load_progress(self, now: int) -> tuple[dict[str, Progress], bool]:
        """Return the progress of ``tasks`` by name, and whether it is final.

        It is not final if another node has been sending some of them. That node will see our list before it sends
        again, so call ``begin``, wait a while, and load the progress again.

        A task without progress may have moved to another queue, so it continues from that of its old destination.
        """
        assert self.held is not None
        found: dict[str, Progress] = {}
        elsewhere: dict[str, Progress] = {}
        final = True
        self._to_clear = {}
        for number in range(MAX_LEASES):
            store = self._store(number)
            listed = TaskList.of(store)
            if number > self.held and listed.is_unused:
                break
            for task in self.tasks:
                is_listed = number == self.held or listed.has_call(task, self._profile)
                known = listed.progress.get(task.name) if is_listed else None
                if not self._profile.agrees(task.name, listed.destinations):
                    _keep_latest(elsewhere, task.name, known)
                    known = None
                _keep_latest(found, task.name, known or listed.orphan(task, self._profile, now))
            if number == self.held:
                self._metadata = listed.metadata(self.tasks, self.tasks, self._profile, now)
            elif number > self.held and self._has_any(listed, self.tasks):
                if store.lead():
                    self._to_clear[number] = listed.metadata(self.tasks, (), self._profile, now)
                else:
                    final = False
        return {**elsewhere, **found}, final

    def begin(self, progress: Mapping[str, Progress]) -> bool:
        """Write our task list. Return False without writing if the lease was lost."""
        if not self._store(self.held or 0).begin({**progress, **self._metadata}):
            return False
        for number, metadata in self._to_clear.items():
            self._store(number).begin(metadata)
        self._to_clear = {}
        self._release(range((self.held or 0) + 1, len(self._stores)))
        return True

    def send(self, ticks: Sequence[Tick]) -> bool:
        """See BeatStore.send."""
        return self._store(self.held or 0).send(ticks)

    def progress(self) -> dict[str, Progress]:
        """Return the progress of each of this node's periodic tasks, whichever node sends it."""
        found: dict[str, Progress] = {}
        for number in range(MAX_LEASES):
            listed = TaskList.of(self._store(number))
            if listed.is_unused:
                break
            for task in self._all:
                if listed.has(task, self._profile):
                    found.setdefault(task.name, listed.progress[task.name])
        return found

    def has_leader(self) -> bool:
        """Return whether any node holds one of the leases that ``progress`` has read."""
        return any(store.has_leader() for store in self._stores)

    def close(self) -> None:
        """Release the lease so that another node can acquire it immediately. Idempotent; never raises."""
        self.held, self.tasks = None, ()
        self._release(range(len(self._stores)))

    def _release(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            self._requested.discard(number)
            self._stores[number].close()

    def _store(self, number: int) -> BeatStore:
        while len(self._stores) <= number:
            self._stores.append(self._make_store(len(self._stores)))
        return self._stores[number]
