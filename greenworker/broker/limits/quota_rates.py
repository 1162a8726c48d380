"""The Rates for a list of rates, or for a rate with weights: of one worker, and of the cluster.

``quotas`` has their rules. A caller whose starts all count as 1 uses them like any other Rate.
"""

from __future__ import annotations

import functools
import itertools
import math
import os
import random
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from greenworker.base.clock import Clock
from greenworker.broker.limits.client import LimitClient
from greenworker.broker.limits.notation import Quota, spreading
from greenworker.broker.limits.quotas import (
    TURN_TIMEOUT,
    Booking,
    Correction,
    QuotaClaim,
    StoreTime,
    Usage,
    Weights,
    book_all,
    margin,
)
from greenworker.broker.limits.rate_limits import CATCH_UP, POLL_INTERVAL, RETRY_DELAY, ROUNDING, Rate
from greenworker.broker.limits.store import HORIZON

AVERAGED = 50  # starts, from whose weights the number of starts per second is estimated
MAX_WANTED = 500  # starts that a worker has booked at once
MAX_PAUSE = TURN_TIMEOUT / 3  # seconds between two calls to the store, so that a worker keeps its turn
LOCAL_TURN = 0.25  # seconds after which a task that the scheduler no longer offers loses its turn in this worker


class QuotaRate(Rate):
    """A start is possible when all ``quotas`` allow it. ``rate`` is an estimate, from the weights of recent starts."""

    def __init__(self, quotas: tuple[Quota, ...]) -> None:
        super().__init__(1.0)
        self._quotas = quotas
        self._ones: Weights = (1.0,) * len(quotas)
        self._typical = self._ones
        self._averaged = 0
        self._first: Weights | None = None  # those of the task that has the turn among this worker's
        self._first_seen_at = -math.inf
        self._estimate_rate()

    @property
    def quotas(self) -> tuple[Quota, ...]:
        return self._quotas

    @property
    def quotas_in_starts(self) -> tuple[Quota, ...]:
        pairs = zip(self.quotas, self._typical, strict=True)
        return tuple(Quota(quota.count / typical, quota.period) for quota, typical in pairs if typical)

    @property
    def memory(self) -> float:
        return max(quota.period + margin(quota) for quota in self.quotas)

    def used_up_for(self, now: float) -> float:
        seconds = self._used_up_until() - now
        return seconds if seconds > self.interval + HORIZON else 0.0

    def _used_up_until(self) -> float:
        return self.full_until

    def delay(self, now: float, waiting: int) -> float:
        return self.delay_for(now, self._ones, itertools.repeat(self._ones), waiting)

    def take(self, now: float, received_at: float) -> None:
        self.take_for(self._ones, now, received_at)

    def delay_for(self, now: float, weights: Weights, behind: Iterable[Weights], waiting: int) -> float:
        """Like ``delay``, for a task with these weights. ``behind`` has those of the tasks that probably follow it."""
        is_others_turn = self._first not in (None, weights) and now < self._first_seen_at + LOCAL_TURN
        if is_others_turn:  # as with several task names that share this rate
            return self._first_seen_at + LOCAL_TURN - now
        delay = self._delay(now, weights, behind, waiting)
        self._first = weights if delay > 0 else None
        self._first_seen_at = now
        return delay

    def take_for(self, weights: Weights, now: float, received_at: float) -> None:
        """Like ``take``, after ``delay_for``."""
        self._take(now, weights, received_at)
        self._averaged = min(self._averaged + 1, AVERAGED)
        pairs = zip(self._typical, weights, strict=True)
        self._typical = tuple(typical + (weight - typical) / self._averaged for typical, weight in pairs)
        self._estimate_rate()

    def _open_at(self, now: float) -> float:
        """Nothing starts while a quota is used up, which may be for most of a day."""
        return max(now, self.full_until)

    def _estimate_rate(self) -> None:
        paced = spreading(self.quotas)
        pairs = zip(self.quotas, self._typical, strict=True)
        # The lower bound keeps the rate finite if all tasks weigh 0.
        self.rate = min(quota.per_second / max(typical, 1e-3) for quota, typical in pairs if quota in paced)

    def _delay(self, now: float, weights: Weights, behind: Iterable[Weights], waiting: int) -> float:
        raise NotImplementedError

    def _take(self, now: float, weights: Weights, received_at: float) -> None:
        raise NotImplementedError


class LocalQuotas(QuotaRate):
    """The quotas of this worker. ``worker_count`` returns the number of workers that currently divide them.

    ``usage`` is that of the quotas which these replace, so that a changed limit does not begin the day anew.
    """

    def __init__(
        self, quotas: tuple[Quota, ...], worker_count: Callable[[], int] = lambda: 1, usage: Usage | None = None
    ) -> None:
        super().__init__(quotas)
        self.usage = usage or Usage()
        self._worker_count = worker_count
        self._delayed_until = -math.inf

    @property
    def interval(self) -> float:
        return max(1, self._worker_count()) / self.rate

    def _delay(self, now: float, weights: Weights, behind: Iterable[Weights], waiting: int) -> float:
        self.full_until = self.usage.room_at(self.quotas, self._for_all_workers(weights))
        delay = max(self.full_until, self.usage.paced_at(self.quotas, self.burst)) - now - ROUNDING
        if delay > 0:
            self._delayed_until = now + delay
        return delay

    def _take(self, now: float, weights: Weights, received_at: float) -> None:
        weights = self._for_all_workers(weights)
        due = now
        if now < self._delayed_until + 2 * CATCH_UP:  # it has waited for the rate, and may be late
            due = max(now - CATCH_UP, received_at, self._delayed_until)
        self.usage.forget_old(now)
        self.usage.count(self.quotas, weights, now)
        self.usage.pace(self.quotas, weights, due)

    def _for_all_workers(self, weights: Weights) -> Weights:
        """Count a start as if each of the other workers made one like it."""
        workers = max(1, self._worker_count())
        return tuple(weight * workers for weight in weights)


class Grant(NamedTuple):
    """A booked start. ``booked_at`` is on the store's clock, and the other times are monotonic."""

    weights: Weights
    booked_at: float
    due: float
    lapses_at: float
    store_time: StoreTime


class SharedQuotas(QuotaRate):
    """Cluster-wide quotas, whose starts are booked in the limit store. The arguments are as for SharedRate.

    The store is told of each start that was late or not used, so it counts what has really happened.
    """

    def __init__(
        self,
        name: str,
        quotas: tuple[Quota, ...],
        *,
        calls: LimitClient,
        clock: Clock,
        call_soon: Callable[[Callable[[], None]], None],
        on_granted: Callable[[], None],
    ) -> None:
        super().__init__(quotas)
        self._name = name
        self._client = calls
        self._clock = clock
        self._call_soon = call_soon
        self._on_granted = on_granted
        self._owner = os.urandom(8).hex()
        self._tolerated_delay = min(map(margin, quotas)) / 4
        # The store must hear of a late start before it books those that come a period later.
        self._usable_for = min(HORIZON, min(quota.period for quota in quotas) / 5)
        self._grants: list[Grant] = []  # the earliest first; only ``delay`` and ``take`` use it
        self._new_grants: deque[Grant] = deque()  # from the loop to those
        self._corrections: deque[Correction] = deque()  # from those to the thread of LimitClient
        self._is_correcting = False
        self._taken = 0  # since a start was last left unused
        self._ask_at = 0.0  # infinite while a question is on its way
        self._room_at = -math.inf  # like ``full_until``, but whichever worker has the turn

    @property
    def memory(self) -> float:
        """The store has the counts."""
        return TURN_TIMEOUT

    def _used_up_until(self) -> float:
        return self._room_at

    def _delay(self, now: float, weights: Weights, behind: Iterable[Weights], waiting: int) -> float:
        may_ask = now >= self._ask_at  # before the grants are read, so that those of the last answer are among them
        self._update_grants(now)
        grants = self._grants
        grant = self._grant_for(weights)
        runs_out = bool(grants) and waiting > len(grants) and grants[-1].due < now + POLL_INTERVAL
        if may_ask and (grant is None or runs_out):
            count = min(waiting, len(grants) + self.burst + self._taken, MAX_WANTED)
            self._ask_soon([weights, *itertools.islice(behind, max(0, count - 1))])
        if grant is None:
            return max(self._ask_at - now, ROUNDING)
        return grant.due - now - ROUNDING

    def _take(self, now: float, weights: Weights, received_at: float) -> None:
        grant = self._grant_for(weights)
        assert grant is not None
        self._grants.remove(grant)
        self._taken += 1
        started_at = grant.store_time.at_most(now)
        if started_at > grant.booked_at + self._tolerated_delay:
            self._correct_soon(Correction(weights, grant.booked_at, started_at))

    def _grant_for(self, weights: Weights) -> Grant | None:
        return next((grant for grant in self._grants if grant.weights == weights), None)

    def _update_grants(self, now: float) -> None:
        while self._new_grants:
            self._grants.append(self._new_grants.popleft())
        while self._grants and self._grants[0].lapses_at < now:
            unused = self._grants.pop(0)
            self._taken = 0
            self._correct_soon(Correction(unused.weights, unused.booked_at, None))

    def _ask_soon(self, upcoming: Sequence[Weights]) -> None:
        """Ask for the starts of those tasks that have none yet."""
        granted = Counter(grant.weights for grant in self._grants)
        wanted = []
        for weights in upcoming:
            granted[weights] -= 1
            if granted[weights] < 0:
                wanted.append(weights)
        if wanted:
            self._ask_at = math.inf
            self._call_soon(functools.partial(self._client.call, functools.partial(self._ask, wanted)))

    def _correct_soon(self, correction: Correction) -> None:
        self._corrections.append(correction)
        if not self._is_correcting:
            self._is_correcting = True
            self._call_soon(functools.partial(self._client.call, self._correct))

    # --- in the thread of LimitClient -------------------------------------------------------------------------------

    def _correct(self) -> None:
        self._is_correcting = False
        if self._corrections:
            self._book([], self._client.store.read_clock())

    def _ask(self, wanted: Sequence[Weights]) -> None:
        booking = None
        store_time = None
        try:
            store_time = StoreTime.read(self._client.store, self._clock)
            booking = self._book(wanted, store_time.now)
        finally:
            self._call_soon(functools.partial(self._on_reply, wanted, booking, store_time))

    def _book(self, wanted: Sequence[Weights], store_now: float) -> Booking | None:
        corrections = [self._corrections.popleft() for _ in range(len(self._corrections))]
        claim = QuotaClaim(self._name, self.quotas, self.burst, self._owner, wanted, corrections)
        booking = None
        try:
            [booking] = book_all(self._client.store, [claim], store_now)
        finally:
            # The store may have got a call that failed. To return a start twice would exceed the quota.
            if booking is None:
                self._corrections.extend(each for each in corrections if each.started_at is not None)
        return booking

    # --- in the loop ------------------------------------------------------------------------------------------------

    def _on_reply(self, wanted: Sequence[Weights], booking: Booking | None, store_time: StoreTime | None) -> None:
        now = self._clock.monotonic()
        pause = RETRY_DELAY
        if booking is not None and store_time is not None:
            for weights, booked_at in zip(wanted, booking.starts, strict=False):
                due = store_time.reached_at(booked_at)
                self._new_grants.append(Grant(weights, booked_at, due, max(due, now) + self._usable_for, store_time))
            self.full_until = store_time.reached_at(booking.next_at)
            self._room_at = store_time.reached_at(booking.room_at or booking.next_at)
            pause = 0.0
            if len(booking.starts) < len(wanted):
                pause = min(max(POLL_INTERVAL, self.full_until - now - HORIZON), MAX_PAUSE)
        self._ask_at = now + pause * random.uniform(0.5, 1.0)  # for the jitter, see SharedRate
        self._on_granted()
