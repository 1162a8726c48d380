"""Lists of rates, and rates with weights, for each key: what ``timed_limits`` asks the store about them.

A message's weights are unknown until it is fetched. So there are two steps:

* A permit only needs a look at the key's quotas, which books nothing.
* The start is booked once a request has passed all other gates, for the first time at which it fits. The request waits
  for that time in this worker, and meanwhile the key gets no permits, so that no lighter task passes it. If that time
  is more than MAX_HOLD away, the message returns to its side queue, and the key waits until it would fit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from typing import Protocol

from greenworker.base.clock import Clock
from greenworker.base.records import record
from greenworker.broker.limits.keyed import KeyedLimit
from greenworker.broker.limits.quotas import Booking, Correction, QuotaClaim, StoreTime, Usage, Weights, book_all
from greenworker.broker.limits.store import HORIZON, LimitStore, SideQueue
from greenworker.broker.limits.weights import Scale
from greenworker.execution.request import Request
from greenworker.execution.scheduling.gates.limiter import Permit

MAX_HOLD = 90.0  # seconds; more than a quota for a minute ever needs
LATE = 0.02  # seconds after which the store is told when a start has really happened


class QuotaQuestion(Protocol):
    """The part of a Question of ``timed_limits`` that this module reads and fills in."""

    side: SideQueue
    limit: KeyedLimit
    request: Request | None
    wanted: int
    wait: float | None
    permits: list[Permit]


@record
class KeyClaim:
    """Books a start with ``weights``, or without those only looks. A request ``is_next`` if it was fetched."""

    claim: QuotaClaim
    weights: Weights | None = None
    is_next: bool = False

    @property
    def name(self) -> str:
        return self.claim.name

    def apply(self, usage: Usage, now: float) -> Booking:
        """Return a start if the answer is yes."""
        usage.book(self.claim, now)  # only its corrections
        quotas = self.claim.quotas
        paced_at = max(now, usage.paced_at(quotas, self.claim.burst))
        awaited = tuple(usage.awaited.get(quota.label, 1.0) for quota in quotas)
        open_at = max(paced_at, usage.turn_until, usage.room_at(quotas, awaited))
        if open_at > now + HORIZON and not self.is_next:
            return Booking([], open_at)
        if self.weights is None:
            return Booking([open_at], open_at)
        at = max(paced_at, usage.turn_until, usage.room_at(quotas, self.weights))
        if at > now + MAX_HOLD:
            usage.awaited = {quota.label: weight for quota, weight in zip(quotas, self.weights, strict=True)}
            return Booking([], at)
        usage.awaited = {}
        usage.count(quotas, self.weights, at)
        usage.pace(quotas, self.weights, at)
        usage.turn_until = at
        return Booking([at], at)


@record
class BookedStart:
    """``at`` is on the store's clock."""

    claim: QuotaClaim
    weights: Weights
    at: float
    store_time: StoreTime


class KeyQuotas:
    """Like TimedLimiter, it changes its collections by single operations, and needs no lock."""

    def __init__(self, store: LimitStore, clock: Clock, family: str) -> None:
        self._store = store
        self._clock = clock
        self._family = family
        self._scales: dict[str, Scale] = {}  # by task name
        self._booked: dict[Request, BookedStart] = {}  # those that have not started
        self._corrections: deque[KeyClaim] = deque()

    def has_start(self, request: Request, now: float) -> bool:
        """Return whether a request has a booked start that it has not missed."""
        booked = self._booked.get(request)
        if booked is not None and now > booked.store_time.reached_at(booked.at) + HORIZON:
            self.cancel(request)
        return request in self._booked

    def on_start(self, request: Request) -> bool:
        """Use a request's start. Return whether there is something to tell the store."""
        booked = self._booked.pop(request, None)
        if booked is None:
            return False
        started_at = booked.store_time.at_most(self._clock.monotonic())
        is_late = started_at > booked.at + LATE
        if is_late:
            self._correct(booked, started_at)
        return is_late

    def cancel(self, request: Request) -> bool:
        """Return a request's start, if it has one, with the next call of ``ask``."""
        booked = self._booked.pop(request, None)
        if booked is not None:
            self._correct(booked, None)
        return booked is not None

    def _correct(self, booked: BookedStart, started_at: float | None) -> None:
        correction = Correction(booked.weights, booked.at, started_at)
        self._corrections.append(KeyClaim(replace(booked.claim, corrections=[correction])))

    # --- in the thread of LimitClient -------------------------------------------------------------------------------

    def ask(self, questions: Sequence[QuotaQuestion]) -> None:
        """Fill in the questions whose limits have quotas, after their breakers have been asked."""
        asking = [each for each in questions if each.limit.quotas and (each.wanted or self._must_book(each))]
        corrections = [self._corrections.popleft() for _ in range(len(self._corrections))]
        if not (asking or corrections):
            return
        claims = [self._claim_for(each) for each in asking]
        store_time = StoreTime.read(self._store, self._clock)
        bookings = book_all(self._store, [*corrections, *claims], store_time.now)[len(corrections) :]
        for question, claim, booking in zip(asking, claims, bookings, strict=True):
            if booking is None or not booking.starts:
                question.wanted = 0
                question.permits = []
                question.wait = 0.0 if booking is None else booking.next_at - store_time.now - HORIZON * 0.8
            elif claim.weights is not None:
                assert question.request is not None
                at = booking.starts[0]
                self._booked[question.request] = BookedStart(claim.claim, claim.weights, at, store_time)
                question.permits = [replace(question.permits[0], due=store_time.reached_at(at))]

    def _must_book(self, question: QuotaQuestion) -> bool:
        """Only a request that holds a permit, with its breaker's consent, has one in its question by now."""
        return bool(question.permits) and question.request not in self._booked

    def _claim_for(self, question: QuotaQuestion) -> KeyClaim:
        claim = self._claim(question.side, question.limit)
        request = question.request
        if request is None or question.wanted:
            return KeyClaim(claim)
        if request.name not in self._scales:
            self._scales[request.name] = Scale(claim.quotas, request.task.declared_function, lambda warn: warn())
        weights = self._scales[request.name].weigh(request.message)
        return KeyClaim(claim, weights, is_next=bool(request.delivery.side_queue))

    def _claim(self, side: SideQueue, limit: KeyedLimit) -> QuotaClaim:
        name = side.key if limit.shared_rate else f"{side.key}@{self._family}"
        return QuotaClaim(name, limit.quotas, limit.burst, owner="", wanted=())
