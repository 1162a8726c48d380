"""Which periodic tasks this node sends: an app may have several leases, each with a list of the tasks sent under it.

Nodes whose Apps have one name need not have the same periodic tasks. Two projects may both say ``App("config")``, a
project may have two INI files, and a new release may add a task while the old one still runs.

Rules this file keeps:

* A task is sent under the first lease that has it in its list. A node takes the first lease that is free, for those of
  its tasks that no earlier list has. Before it sends anything, it looks at the earlier lists again.
* A lease whose list has none of a node's tasks is left to others: earlier versions of greenworker know the first lease
  alone, and send nothing while another node has it.
* What a new holder does not know stays in the list as left, with its progress, and whoever knows it goes on from there.

A list is the progress that is stored with the lease (broker/beat.py), so earlier versions write and read it, too.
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

MOST_LEASES = 16  # for one name of an app
# In a list, beside the periodic tasks: what the holder says of them, and what it has left. No name begins like these.
ABOUT = "\x1fabout"
LEFT = "\x1fleft "
LEFT_TIMEOUT = 60  # seconds; a task that nobody has taken up by then was removed, and begins anew if it comes back
# So often the list of a taken lease is found empty before its holder counts as one that has nothing to send.
EMPTY_LOOKS = 4
_ADDRESS = re.compile(r" at 0x[0-9a-f]+")  # in the repr of an object; it differs from process to process
Marks = Mapping[str, Progress]


@record
class Kind:
    """What a node's periodic tasks have in common: the default queue, and the project where that is known.

    It is known where projects share the embedded broker (app/project.py).
    """

    queue: str
    project: str = ""

    def digest(self, task: PeriodicTask) -> str:
        """Tells ``task`` from others of its name: two projects may both have a ``cleanup``."""
        return f"{zlib.crc32(f'{task.name} {task.call.task} {self.project}'.encode()):08x}"


def _variant(task: PeriodicTask) -> str:
    """A digest of when and how ``task`` is called.

    It does not make it another task: a new release may have changed this, and then only one of the two is to be sent.
    """
    args, kwargs, options = task.call.merged()
    named = sorted(f"{name}={bounded_repr(value)}" for name, value in (*kwargs.items(), *options.items()))
    text = ascii([task.name, str(task.schedule), *map(bounded_repr, args), *named])
    return f"{zlib.crc32(_ADDRESS.sub('', text).encode()):08x}"


@record
class Listed:
    """What is stored with one lease.

    ``progress``: that of the tasks that its holder sends. ``calls``: digests of what they call; None if an earlier
    version has written the list. ``queue``: the holder's default queue. ``left``: see the rules above; ``left_at`` is
    since when, in Unix seconds. ``variants``: that of each task; None as for ``calls``.
    """

    progress: Mapping[str, Progress]
    calls: frozenset[str] | None = None
    queue: str | None = None
    left: Mapping[str, Progress] = field(default_factory=dict)
    left_at: int = 0
    variants: frozenset[str] | None = None

    @classmethod
    def of(cls, store: BeatStore) -> Listed:
        """The list in ``store``."""
        stored = store.progress()
        progress = {name: each for name, each in stored.items() if not name.startswith((ABOUT, LEFT))}
        if ABOUT not in stored:
            return cls(progress)
        about = json.loads(stored[ABOUT].schedule)
        left = {name.removeprefix(LEFT): each for name, each in stored.items() if name.startswith(LEFT)}
        variants = frozenset(about["variants"].split()) if "variants" in about else None
        return cls(progress, frozenset(about["calls"].split()), about["queue"], left, stored[ABOUT].done, variants)

    @property
    def is_unused(self) -> bool:
        """Whether nobody has ever written it."""
        return not self.progress and self.calls is None

    def has(self, task: PeriodicTask, kind: Kind) -> bool:
        """Whether the task is in it. Earlier versions do not say what a task calls; there its name decides."""
        return task.name in self.progress and (self.calls is None or kind.digest(task) in self.calls)

    def marks(self, taken: Sequence[PeriodicTask], sent: Sequence[PeriodicTask], kind: Kind, now: int) -> Marks:
        """What is written beside the progress of the tasks that are ``sent`` under the lease from now on.

        All others are left, but for those that the new holder has ``taken``, to send them under whatever lease.
        """
        names = {task.name for task in taken}
        left = {name: each for name, each in self.progress.items() if name not in names}
        left_at = now if left else self.left_at
        if now - self.left_at <= LEFT_TIMEOUT:
            left = {**{name: each for name, each in self.left.items() if name not in names}, **left}
        calls, variants = " ".join(map(kind.digest, sent)), " ".join(map(_variant, sent))
        about = json.dumps({"calls": calls, "queue": kind.queue, "variants": variants})
        return {ABOUT: Progress(left_at, 0, about), **{f"{LEFT}{name}": each for name, each in left.items()}}


class Leases:
    """Used by one thread. All methods except ``close`` raise what those of a BeatStore do.

    ``held``: the number of the lease that this node has, or None. ``tasks``: the periodic tasks that it sends.
    ``unsent``: those that nobody sends, for all leases are taken.
    ``lost``: whether the last ``lead`` has found that another node has taken this one's lease.
    ``elsewhere``: those that another node sends to its default queue, ``other_queue``, which is not that of this node.
    ``otherwise``: those that another node sends with other arguments or options, or at other times.
    """

    def __init__(
        self, first: BeatStore, another: Callable[[int], BeatStore], tasks: Sequence[PeriodicTask], kind: Kind
    ) -> None:
        """``first`` is the store of lease 0, ``another`` makes those of later ones. ``tasks``: all of this node."""
        self.tasks: Sequence[PeriodicTask] = ()
        self.unsent: Sequence[PeriodicTask] = ()
        self.elsewhere: Sequence[PeriodicTask] = ()
        self.otherwise: Sequence[PeriodicTask] = ()
        self.other_queue = ""
        self.lost = False
        self._stores = [first]
        self._another = another
        self._all = tasks
        self._kind = kind
        self._variants = {task.name: _variant(task) for task in tasks}
        self.held: int | None = None
        self._marks: Marks = {}  # what is in our list beside the tasks
        self._given_up: dict[int, Marks] = {}  # lists of ours or of nobody, which ``begin`` empties
        self._asked: set[int] = set()  # the leases that we have, or wait for
        self._empty_looks = 0

    def lead(self) -> bool:
        """Take or renew a lease if there is something to send for this node; returns whether it has one."""
        self.unsent = self.elsewhere = self.otherwise = ()
        missing, number = self._all, 0
        while missing and number < MOST_LEASES:
            if self._lead(number, missing):
                return True
            missing = self._not_in(number, missing)
            number += 1
        if any(self._lead(each, missing, asks=True) for each in range(MOST_LEASES) if missing):
            return True  # under a lease with a list of tasks that are long gone
        self.unsent = missing
        self.lost = self.held is not None and self.held < number  # else its tasks are in an earlier list by now
        self.held, self.tasks = None, ()
        self._leave(range(number, len(self._stores)))
        return False

    def _lead(self, number: int, missing: Sequence[PeriodicTask], *, asks: bool = False) -> bool:
        store = self._store(number)
        if not asks and number not in self._asked and not self._concerns_us(Listed.of(store)):
            return False
        self._asked.add(number)
        if not store.lead():
            return False
        self.held, self.tasks = number, missing
        return True

    def _concerns_us(self, listed: Listed) -> bool:
        return not listed.progress or self._has_any(listed, self._all)

    def _has_any(self, listed: Listed, tasks: Sequence[PeriodicTask]) -> bool:
        return any(listed.has(task, self._kind) for task in tasks)

    def _not_in(self, number: int, missing: Sequence[PeriodicTask]) -> Sequence[PeriodicTask]:
        """Those of ``missing`` that are not sent under this lease, which another node has."""
        listed = Listed.of(self._store(number))
        if not listed.progress and self._empty_looks < EMPTY_LOOKS:
            self._empty_looks += 1  # its holder has only just taken it, and is about to write the list
            return ()
        self._empty_looks = 0
        if not self._concerns_us(listed):
            self._leave([number])
        found = {task.name for task in missing if listed.has(task, self._kind)}
        if found and listed.queue not in {None, self._kind.queue}:
            self.elsewhere = [task for task in missing if task.name in found]
            self.other_queue = str(listed.queue)
        if listed.variants is not None:
            differing = {name for name in found if self._variants[name] not in listed.variants}
            self.otherwise = [*self.otherwise, *(task for task in missing if task.name in differing)]
        return [task for task in missing if task.name not in found]

    def take_up(self, now: int) -> tuple[dict[str, Progress], bool]:
        """The progress of ``tasks``, by name, and whether it is final.

        It is not if another node has sent some of them until now: that one sees our list before it sends anything more.
        So ``begin``, wait for a while, and take up again.
        """
        assert self.held is not None
        found: dict[str, Progress] = {}
        final = True
        self._given_up = {}
        for number in range(MOST_LEASES):
            store = self._store(number)
            listed = Listed.of(store)
            if number > self.held and listed.is_unused:
                break
            for task in self.tasks:
                known = listed.progress.get(task.name) if number == self.held or listed.has(task, self._kind) else None
                known = known or (listed.left.get(task.name) if now - listed.left_at <= LEFT_TIMEOUT else None)
                if known is not None and (task.name not in found or found[task.name].done < known.done):
                    found[task.name] = known
            if number == self.held:
                self._marks = listed.marks(self.tasks, self.tasks, self._kind, now)
            elif number > self.held and self._has_any(listed, self.tasks):
                if store.lead():
                    self._given_up[number] = listed.marks(self.tasks, (), self._kind, now)
                else:
                    final = False
        return found, final

    def begin(self, progress: Mapping[str, Progress]) -> bool:
        """Write our list. Returns False, without doing so, if the lease is lost."""
        if not self._store(self.held or 0).begin({**progress, **self._marks}):
            return False
        for number, marks in self._given_up.items():
            self._store(number).begin(marks)
        self._given_up = {}
        self._leave(range((self.held or 0) + 1, len(self._stores)))
        return True

    def send(self, ticks: Sequence[Tick]) -> bool:
        """See BeatStore.send."""
        return self._store(self.held or 0).send(ticks)

    def progress(self) -> dict[str, Progress]:
        """The progress of each periodic task of this node, whoever sends it."""
        found: dict[str, Progress] = {}
        for number in range(MOST_LEASES):
            listed = Listed.of(self._store(number))
            if listed.is_unused:
                break
            for task in self._all:
                if listed.has(task, self._kind):
                    found.setdefault(task.name, listed.progress[task.name])
        return found

    def close(self) -> None:
        """Give up the lease, so that another node can take it at once. Harmless twice, never raises."""
        self.held, self.tasks = None, ()
        self._leave(range(len(self._stores)))

    def _leave(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            self._asked.discard(number)
            self._stores[number].close()

    def _store(self, number: int) -> BeatStore:
        while len(self._stores) <= number:
            self._stores.append(self._another(len(self._stores)))
        return self._stores[number]
