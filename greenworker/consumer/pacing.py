"""Chooses the prefetch count from the work that will start soon, so that a backlog stays on the broker.

The count covers:

* the messages that do not wait for a slot, such as those of running tasks with late acks;
* as many more as have finished in the last HORIZON seconds, but at least a sixteenth of the slots, or MIN_AHEAD;
* the jobs that the pool holds back, so that other tasks can pass them.

So while tasks start as they arrive, the count keeps growing up to its bound, and tasks that wait for queued ones get
them. It grows at once, with a margin, and shrinks rarely, because a change takes round trips on RabbitMQ.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

from greenworker.broker.source import Source
from greenworker.consumer.parts import WorkerParts
from greenworker.consumer.queues import Prefetch
from greenworker.consumer.strategy import Intake

HORIZON = 2.0  # seconds of work
MIN_AHEAD = 64  # enough to keep the acks of a burst of fast tasks batched
FILL_ROUNDS = 16  # with early acks, this many round trips to the broker fill an idle pool of any size
INTERVAL = 0.02  # seconds between updates
SLOW_INTERVAL = 0.25  # seconds between updates while the pool is full, and between increases for held jobs
MIN_POLL = 0.001  # seconds
SHRINK_INTERVAL = 5.0  # seconds
SHRINK_THRESHOLD = 0.8  # shrink only to this fraction or less


class Load(NamedTuple):
    """What the worker is doing, in messages or jobs."""

    slots: int
    running: int = 0
    waiting: int = 0  # for a slot
    held: int = 0  # those of the waiting that other tasks could pass
    unacked: int = 0  # neither waiting nor covered by the headroom for deferred tasks
    started: int = 0  # in total; all that were received and do not wait for a slot
    finished: int = 0  # in total


class Pacer:
    """Computes ``count``. With ``looks_ahead`` off, it covers only the tasks that can start now."""

    def __init__(self, slots: int, *, looks_ahead: bool = True) -> None:
        self._looks_ahead = looks_ahead
        self._finished: deque[tuple[float, int]] = deque()  # samples of (time, Load.finished)
        self._held = self._peak = self._started = 0
        self._held_at = self._shrink_at = -math.inf
        self.count = self._min_ahead(slots)

    def update(self, now: float, load: Load, bound: int) -> float:
        """Update ``count``, to at most ``bound``.

        Return the seconds after which to call this again even if no message arrives or is settled.
        """
        free = max(0, load.slots - load.running)
        ahead = max(self._min_ahead(load.slots), self._recently_finished(now, load.finished))
        if now >= self._held_at + SLOW_INTERVAL:  # slowly, because most jobs are held only for a moment
            self._held, self._held_at = load.held if free else 0, now
        # Those that have just started may be about to be acked early, so they count from the next update.
        fresh, self._started = max(0, load.started - self._started), load.started
        unacked = max(0, load.unacked - fresh)
        needed = unacked + min(self._held, load.held) + ahead
        ample = min(bound, needed + ahead // 2 + (0 if load.waiting else min(unacked, free)))
        self._peak = max(self._peak, ample)
        if needed > self.count:
            self.count = ample
        if now >= self._shrink_at:
            if self._peak <= self.count * SHRINK_THRESHOLD:
                self.count = self._peak
            self._peak, self._shrink_at = ample, now + SHRINK_INTERVAL
        self.count = min(self.count, bound)
        if self.count == bound or not (load.waiting or unacked < load.unacked):
            return SHRINK_INTERVAL
        return INTERVAL if free else SLOW_INTERVAL  # the start of a task with a late ack does not wake the loop

    def _min_ahead(self, slots: int) -> int:
        return max(MIN_AHEAD if self._looks_ahead else 1, slots // FILL_ROUNDS)

    def _recently_finished(self, now: float, finished: int) -> int:
        """Return how many tasks have finished in HORIZON seconds. Starts would overstate the rate as a pool fills."""
        if not self._looks_ahead:
            return 0
        samples = self._finished
        samples.append((now, finished))
        while len(samples) > 1 and samples[1][0] <= now - HORIZON:
            samples.popleft()
        since, before = samples[0]
        return round((finished - before) * HORIZON / max(HORIZON, now - since))


class Pacing:
    """Measures the worker's load for a Pacer. Used only by the consumer's loop."""

    def __init__(self, parts: WorkerParts, intake: Intake, prefetch: Prefetch) -> None:
        self._intake = intake
        self._parts = parts
        self._prefetch = prefetch
        self._disabled = parts.settings.worker.disable_prefetch
        self._pacer: Pacer | None = None
        self._due_at = self._had_room_at = 0.0  # monotonic

    def begin(self) -> None:
        """Start afresh, for a new connection."""
        parts = self._parts
        paced = self._disabled or parts.settings.origin("worker", "prefetch_multiplier").is_default
        # Each change would pass a single active consumer's turn on. A queue that we do not declare may have one.
        paced = paced and all(queue.declare and not queue.has_single_consumer for queue in parts.queues.values())
        self._pacer = Pacer(parts.pool.size, looks_ahead=not self._disabled) if paced else None
        self._prefetch.paced = None if self._pacer is None else self._pacer.count

    def update(self, source: Source) -> float:
        """Update the prefetch of ``source`` if that is due. Return the seconds that the loop may wait."""
        now = self._parts.services.clock.monotonic()
        wait = self._due_at - now
        if self._pacer is None:
            wait = math.inf
        elif wait <= 0:
            self._due_at = now + INTERVAL
            wait = self._pacer.update(now, self._load(source), self._prefetch.base)
            self._prefetch.pace(source, self._pacer.count)
        if not self._disabled:
            return wait
        if self.room():
            self._had_room_at = now
            return min(wait, SLOW_INTERVAL) if self._in_hand() else wait
        # The end of a task with an early ack does not wake the loop. Polling adds a tenth to the task's time at most.
        return min(wait, SLOW_INTERVAL, MIN_POLL + (now - self._had_room_at) / 10)

    def room(self) -> int:
        """Return how many messages could start right now, for ``disable_prefetch``."""
        pool, services = self._parts.pool, self._parts.services
        if pool.waiting or services.extra_prefetch() or services.spread_waiting():
            return 0
        # No more than are running, because the new ones may turn out to wait for a child or for the CPU.
        return max(0, min(pool.size - self._in_hand(), max(1, pool.busy)))

    def _in_hand(self) -> int:
        services = self._parts.services
        return len(services.ledger) - services.dispatcher.deferred

    def _load(self, source: Source) -> Load:
        pool, services = self._parts.pool, self._parts.services
        received, waiting = self._intake.received, pool.waiting + services.spread_waiting()
        elsewhere = services.dispatcher.deferred + services.ledger.moving
        if self._disabled:
            waiting += services.extra_prefetch()
        else:
            elsewhere += services.extra_prefetch()
        return Load(
            pool.size,
            pool.busy,
            waiting,
            held=0 if self._disabled else pool.held,
            unacked=max(0, source.unsettled - waiting - min(elsewhere, self._prefetch.headroom)),
            started=received - waiting,
            finished=received - len(services.ledger),
        )
