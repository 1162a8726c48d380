"""The limit store interface, and the arithmetic of a rate limit that many processes share.

A store holds these things:

* Permits. A name has a fixed number of permits. Each is held by one holder until its lease expires, so a killed
  process does not keep it forever. ``max_running`` uses permits, and so does ``unique``: a task's lock is the only
  permit of its name.
* For each rate limit, the time of the next free start.
* The state of each circuit breaker, as a text that only broker/limits/breaker.py reads.
* The recent calls of each key of ``debounce``, as a text that only broker/limits/debounce.py reads.
* What has been used of each list of rates, as such a text that only broker/limits/quotas.py reads.
* A list of side queues: broker queues for messages that must wait for a permit. Each has a mark that changes whenever
  a message is added. A holder that releases a permit passes the mark that the queue had when it was found empty. If
  the mark has changed since, the store refuses: the holder keeps the permit and checks the queue again. So no message
  is left behind there.
* For a unique lock, the location of its task (TaskLocation); and which queues were purged and which tasks revoked. A
  sender that finds the lock taken uses these to decide whether it is stale (app/send/stale_locks.py).

Each start of a rate limit has an exact time and is granted only once. Starts are reserved at most HORIZON seconds
ahead, so a killed worker wastes few of them and every worker that asks gets a share. As long as some worker asks in
time, no start goes unused.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import field
from typing import Protocol

from greenworker.base import units
from greenworker.base.records import record

ANY_AGE = 3_650 * units.DAY  # a ``within`` that covers all side queues, even after years of downtime
FORGET_AFTER = 60.0  # seconds; the minimum of ``forget_after``
IN_USE_AFTER = FORGET_AFTER / 3  # seconds after which renewing a permit also renews the mark: a task still runs
SIDE_QUEUE_PAGE_SIZE = 1_000  # side queues per reply
HORIZON = 0.5  # the maximum seconds ahead for which starts are reserved
MAX_BREAKERS = 10_000  # open ones that are listed
RATE_KEY = "rate-"  # begins the key of the side queue of a cluster-wide rate, whose messages need no permit
ORDERED_KEY = "-ordered"  # ends the key of a side queue of ``ordered``
NO_MARK = ""  # the mark of an unlisted side queue
WAITING, TAKEN, RUNNING = "waits", "taken", "runs"  # the states of a TaskLocation
MAX_REMEMBERED = 50_000  # revoked tasks, and purged queues, that a store remembers; the oldest are dropped


@record
class SideQueue:
    """A queue for messages from the queue ``origin`` that wait for a permit. ``key`` is their limit key.

    ``idle`` is the number of seconds since a message was last added, or 0 if unknown.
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
        """The side queue's entry in the store's list."""
        return json.dumps([self.origin, self.task, self.key])

    @classmethod
    def of(cls, entry: str | bytes, idle: float) -> SideQueue:
        """Parse an ``entry``."""
        origin, task, key = json.loads(entry)
        return cls(origin, task, key, idle)


def is_rate_queue(name: str) -> bool:
    """Return whether the side queue with this name is that of a cluster-wide rate."""
    return name.rpartition(".")[2].startswith(RATE_KEY)


def is_ordered_queue(name: str) -> bool:
    """Return whether this is a side queue of ``ordered``: see Source.fetch_heads."""
    return name.endswith(ORDERED_KEY) and ".side." in name


def paused_queue(origin: str, pattern: str) -> SideQueue:
    """Return the side queue for the messages from ``origin`` whose tasks are paused by ``pattern``."""
    import hashlib  # imported lazily, as in broker/limits/notation

    return SideQueue(origin, pattern, f"paused-{hashlib.sha256(pattern.encode(errors='replace')).hexdigest()[:13]}")


@record
class TaskLocation:
    """Where the task that holds a lock is, as last reported to the store.

    ``state``: it is WAITING on ``queue``; or a worker has TAKEN it from there or is about to put it there; or it is
    RUNNING. ``age``: for how many seconds. A negative age is the time until the broker puts a delayed task on the
    queue.
    """

    state: str
    queue: str
    age: float = field(default=0.0, compare=False)


@record
class PermitClaim:
    """``holder`` claims one of the ``permits`` of ``name``, until ``lease`` seconds after its last renewal.

    ``side`` is the entry of the side queue for these permits, if any. With ``will_defer``, that queue's mark changes if
    no permit is free, because the caller will then put a message there. ``location`` is stored with the permit. With
    ``permits=0``, a current holder keeps its permit, and anyone else only learns who the holder is.

    The holders whose names start with ``group``, if that is set, get at most ``group_permits`` of the permits.
    """

    name: str
    holder: str
    lease: float
    permits: int = 1
    side: str = ""
    will_defer: bool = False
    location: TaskLocation | None = None
    group: str = ""
    group_permits: int = 0


@record
class ClaimResult:
    """The result of a claim. ``holder`` is the claimant if it got a permit, otherwise one of the current holders.

    ``mark`` is the side queue's mark. The rest describes the other holder's task: its ``location`` if the store knows
    it, whether it was ``revoked``, and whether its queue was ``purged`` since that location was reported.
    """

    holder: str
    mark: str
    location: TaskLocation | None = None
    purged: bool = False
    revoked: bool = False


@record
class Starts:
    """``count`` starts of a rate limit, the first in ``delay`` seconds. If ``count`` is 0, the next is free then.

    In a burst ``delay`` is negative: the starts whose times have passed are all free now.
    """

    delay: float
    count: int


@record
class StartsClaim:
    """Asks for up to ``wanted`` starts of the limit ``name``, or returns unused ones if that is negative."""

    name: str
    rate: float
    wanted: int
    burst: int = 1


@record
class BurstSwap:
    """Replaces the burst ``name`` with ``new``, for ``ttl`` seconds, if it is still ``old``. A missing one is empty."""

    name: str
    old: str
    new: str
    ttl: float


class LimitStore(Protocol):
    """Safe to call from any greenlet or thread. Calls block, and raise LimitStoreError if there is no reply."""

    def start(self) -> None:
        """Create the file if it is missing and the options allow it. Also raises StateFolderError."""

    def acquire(self, claims: Sequence[PermitClaim]) -> list[ClaimResult]:
        """Claim permits, in order. A holder that already has a permit keeps it, with a new lease."""

    def renew(self, claims: Sequence[PermitClaim]) -> list[bool]:
        """Renew leases and keep their side queues listed. Return, for each claim, whether it is still held.

        A permit that has expired, or that the store has lost, is claimed again unless others now hold all permits. Its
        side queue, which may be lost too, is then listed again with a new mark.
        """

    def release(self, permits: Sequence[tuple[PermitClaim, str]]) -> list[str | None]:
        """Release permits, each with the mark that its side queue had when it was found empty.

        Return None for each permit that was released. If the mark has changed since, the holder keeps the permit and
        the new mark is returned.
        """

    def record_purged(self, queues: Sequence[str]) -> None:
        """Record that all waiting messages in these queues were deleted."""

    def record_revoked(self, ids: Sequence[str]) -> None:
        """Record that these tasks will not run, unless they are already running."""

    def mark_side_queue(self, *sides: SideQueue) -> None:
        """Record that messages were added to each of ``sides``, which changes its mark."""

    def side_queues(self, within: float, skip: int = 0) -> list[SideQueue]:
        """Return the side queues whose mark changed in the last ``within`` seconds, oldest change first.

        Skip the first ``skip``, and return at most SIDE_QUEUE_PAGE_SIZE.
        """

    def forget(self, side: SideQueue, mark: str) -> bool:
        """Remove a side queue from the list. Return False, and do nothing, if its mark is no longer ``mark``."""

    def reserve_all(self, claims: Sequence[StartsClaim]) -> list[Starts]:
        """Reserve the next free starts for each claim, in order (see next_starts). Idle limits are forgotten."""

    def read_clock(self) -> float:
        """Return the store's time in seconds since 1970, on which workers agree even if their own clocks differ."""

    def read_breakers(self, names: Sequence[str]) -> list[str]:
        """Return the state of each breaker, or "" if it has none."""

    def swap_breaker(self, name: str, old: str, new: str, ttl: float, *, is_open: bool) -> str:
        """Replace a breaker's state, for ``ttl`` seconds, if it is still ``old``. Return the state that it has now."""

    def swap_bursts(self, swaps: Sequence[BurstSwap]) -> list[str]:
        """Try each swap, and return the texts that are stored now."""

    def open_breakers(self) -> dict[str, str]:
        """Return the states that were stored with ``is_open``, by name: at most MAX_BREAKERS."""

    def close(self) -> None:
        """Disconnect. Idempotent; a later call reconnects."""


class SideQueueIndex(Protocol):
    """A second list of the side queues, on a broker that is not the limit store. Calls block, and raise BrokerError."""

    def add(self, sides: Collection[SideQueue]) -> None:
        """Add side queues. Idempotent."""

    def read(self) -> list[SideQueue]:
        """Return the side queues, some of which may have been deleted."""

    def sync(self, listed: Collection[SideQueue]) -> list[SideQueue]:
        """Add those ``listed`` in the limit store, drop deleted ones, and return those that the store lacks."""


def forget_after(lease_timeout: float) -> float:
    """Return for how many seconds a side queue must be idle, and a worker running, before that deletes it.

    By then, the messages that a killed worker had fetched from it are back.
    """
    return max(FORGET_AFTER, 1.5 * lease_timeout + IN_USE_AFTER)


def all_side_queues(store: LimitStore, within: float = ANY_AGE) -> list[SideQueue]:
    """Like ``LimitStore.side_queues``, but return all pages."""
    found: list[SideQueue] = []
    while more := store.side_queues(within, len(found)):
        found += more
    return found


@record
class LimitStoreOptions:
    """``create``: whether to create a missing file, which only workers do.

    ``broker`` returns the identity of the broker that these limits belong to, if the store is on a different server and
    so may serve several brokers. It is called on first use of the store, and may raise BrokerError.

    A sender's store ``joins_transactions``: on PostgreSQL, it marks side queues in the transaction of their messages.
    """

    create: bool = False
    synchronous: str = "normal"
    file_group: str | None = None
    broker: Callable[[], str] | None = None
    joins_transactions: bool = False


def next_starts(free: float | None, now: float, interval: float, wanted: int, burst: int = 1) -> tuple[float, Starts]:
    """Grant up to ``wanted`` starts, ``interval`` seconds apart. ``free`` is the next free start (None: now).

    Return the new next free start, and the granted starts. With a ``burst``, starts are granted that many intervals
    early, less one. ``free`` may be further ahead than this rate could have put it, because a clock was set back or
    the rate was lower. It is then pulled back only that far. If the next start were free now, a worker with a higher
    rate would get a new set of starts after each start of one with a lower rate, and together they would exceed both.
    """
    credit = (burst - 1) * interval
    if free is None or free < now:
        free = now
    free = min(free, now + HORIZON + interval + credit)
    count = min(wanted, max(0, math.floor((now + HORIZON + credit - free) / interval) + 1))
    return free + count * interval, Starts(free - credit - now, count)
