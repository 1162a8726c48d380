"""The interface of limits stores, and the arithmetic of a rate limit that many processes share.

A store keeps four things:

* Places. A name has a fixed number of places, and each can be held by one holder, until its lease runs out. So a killed
  process does not keep them for ever. ``max_running`` uses them, and so does ``unique``: a task's lock is the only
  place of its name.
* For each rate limit, when the next start is free.
* A list of side queues. These are queues on the broker for messages that have to wait for a place. Each has a mark that
  changes whenever a message is put there. Whoever gives a place back says which mark the queue had when it was found
  empty. If the mark is another one now, the store refuses: the place stays with its holder, who looks into the queue
  again. So no message is forgotten there.
* For the place of a unique task, where its work is (Work); and which queues were emptied, and which tasks revoked. So a
  sender who finds the place taken can tell whether the work is still there (app/send/stale_locks.py).

Each start of a rate has an exact time and is given out only once. Starts are given out in advance, but at most for the
next HORIZON seconds. So a killed worker wastes few of them, and each worker that asks gets its turn. As long as some
worker asks in time, no start is left unused.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Sequence
from dataclasses import field
from typing import Protocol

from greenworker.base import units
from greenworker.base.records import record

EVER = 3_650 * units.DAY  # ``within`` for all side queues, even those of an app that is started again after years
FORGET_AFTER = 60.0  # seconds without a change (lease_timeout, if that is more) after which a side queue may be deleted
IN_USE_AFTER = FORGET_AFTER / 3  # seconds after which renewing a place also renews the mark, since a task still runs
LISTED = 1_000  # side queues in one answer
HORIZON = 0.5  # seconds that starts of a rate are given out in advance at most
NEVER = ""  # the mark of a side queue that is not on the list
WAITS, TAKEN, RUNS = "waits", "taken", "runs"  # the states of Work
REMEMBERED = 50_000  # revoked tasks, and emptied queues, of which a store knows; if there are more, it drops the oldest


@record
class SideQueue:
    """A queue for messages of the queue ``origin`` that wait for a place. ``key`` is what their calls have in common.

    ``idle``: for how many seconds no message was put there; 0 if that is not known.
    """

    origin: str
    task: str
    key: str
    idle: float = field(default=0.0, compare=False)

    @property
    def name(self) -> str:
        """The queue's name on the broker."""
        return f"{self.origin}.side.{self.key}"

    @property
    def entry(self) -> str:
        """The text that represents it on the list."""
        return json.dumps([self.origin, self.task, self.key])

    @classmethod
    def of(cls, entry: str | bytes, idle: float) -> SideQueue:
        """The side queue that an ``entry`` represents."""
        origin, task, key = json.loads(entry)
        return cls(origin, task, key, idle)


@record
class Work:
    """Where the work is that a place is held for, as whoever had it last has told the store.

    ``state``: it WAITS on ``queue``; a worker has TAKEN it from there, or is about to put it there; or it RUNS.
    ``age``: for how many seconds; a negative one says in how many the broker will put it on the queue.
    """

    state: str
    queue: str
    age: float = field(default=0.0, compare=False)


@record
class Claim:
    """``holder`` claims one of the ``places`` that ``name`` has. The place is free ``lease`` seconds after its last
    renewal.

    ``side`` is the entry of the side queue for these places, if there is one. With ``puts_aside`` the side queue's mark
    changes if no place is free, because the caller will then put a message there. ``work`` is kept with the place. With
    no ``places``, who has one keeps it, and others only learn who that is.
    """

    name: str
    holder: str
    lease: float
    places: int = 1
    side: str = ""
    puts_aside: bool = False
    work: Work | None = None


@record
class Answer:
    """``holder``: the holder of the claim if it has got a place, otherwise one of the others who have all places.

    ``mark`` is that of the side queue. ``work`` is that of the other holder, if the store knows where it is;
    ``revoked``: whether it was revoked, ``emptied``: whether its queue was emptied since.
    """

    holder: str
    mark: str
    work: Work | None = None
    emptied: bool = False
    revoked: bool = False


@record
class Starts:
    """``count`` starts of a rate, the first in ``delay`` seconds. If ``count`` is 0, the next one is free then."""

    delay: float
    count: int


class LimitStore(Protocol):
    """Any greenlet or thread may call it. Calls wait for the answer, and raise LimitStoreError if there is none."""

    def start(self) -> None:
        """Create the file if it is missing and the options allow it. Also raises StateFolderError."""

    def take(self, claims: Sequence[Claim]) -> list[Answer]:
        """Claim places, one after the other. A holder that has a place already keeps it, with a new lease."""

    def renew(self, claims: Sequence[Claim]) -> list[bool]:
        """Renew the leases of places, and keep their side queues on the list. Returns for each whether it is still
        held.

        A place whose lease had run out, or that the store has lost, is claimed again, unless others have all places by
        now. Its side queue, which may be lost as well, is then put on the list again, with a new mark.
        """

    def give(self, places: Sequence[tuple[Claim, str]]) -> list[str | None]:
        """Give places back, each with the mark that its side queue had when it was found empty.

        Returns None for each place that is free now. If the mark has changed since, the place stays with its holder,
        and the new mark is returned.
        """

    def emptied(self, queues: Sequence[str]) -> None:
        """Tell that all messages were deleted that waited in these queues."""

    def revoked(self, ids: Sequence[str]) -> None:
        """Tell that these tasks will not run, unless they do already."""

    def put_aside(self, side: SideQueue) -> None:
        """Tell that messages were put into ``side``, so that its mark changes."""

    def side_queues(self, within: float, skip: int = 0) -> list[SideQueue]:
        """The side queues whose mark has changed in the last ``within`` seconds, the oldest change first.

        Returns up to LISTED of them, after leaving out the first ``skip``.
        """

    def forget(self, side: SideQueue, mark: str) -> bool:
        """Remove a queue from the list. Returns False, and does nothing, if its mark is not ``mark`` any more."""

    def starts(self, name: str, rate: float, wanted: int) -> Starts:
        """Take up to ``wanted`` of the next free starts of a rate limit of ``rate`` per second (next_starts)."""

    def close(self) -> None:
        """Disconnect. Harmless twice; a later call connects again."""


def all_side_queues(store: LimitStore) -> list[SideQueue]:
    """Every side queue on the list, however long ago its mark changed. Raises what ``side_queues`` raises."""
    found: list[SideQueue] = []
    while more := store.side_queues(EVER, len(found)):
        found += more
    return found


@record
class LimitStoreOptions:
    """``create``: whether a missing file may be created, which only workers do.

    ``broker`` names the broker whose limits these are, if it is another server than the store, which then may have the
    limits of several. It is called when the store is first used, and may raise BrokerError.
    """

    create: bool = False
    synchronous: str = "normal"
    file_group: str | None = None
    broker: Callable[[], str] | None = None


def next_starts(free: float | None, now: float, interval: float, wanted: int) -> tuple[float, Starts]:
    """Give out up to ``wanted`` starts, ``interval`` seconds apart. ``free`` is when the next one is free (None: now).

    Returns when the next one is free after that, and the starts. If ``free`` is further ahead than it can be, because a
    clock was set back or the rate was raised, the next one is free now.
    """
    if free is None or free < now or free > now + HORIZON + interval:
        free = now
    count = max(0, min(wanted, math.floor((now + HORIZON - free) / interval) + 1))
    return free + count * interval, Starts(free - now, count)
