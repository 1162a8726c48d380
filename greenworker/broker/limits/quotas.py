"""The arithmetic of a list of rates, or of a rate with weights, and how workers share it through the limit store.

Rules:

* Each rate is a quota: no stretch of time as long as its period has more than its count. That satisfies a service that
  counts in fixed windows, in a sliding one, or with a token bucket of that size.
* Only the rates with the shortest period also spread the starts. Spreading ``10000/d`` would make ``500/m`` pointless.
* A task that waits for room in a quota has the *turn*, and no other starts before it. Otherwise light tasks would use
  up each bit of room, and a heavy one would never fit. The first worker that it has held up gets the next turn.

The store keeps a Usage as a text, which workers replace only if nobody else has meanwhile. Times are in seconds, on the
store's clock if the Usage is stored.
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from greenworker.base.clock import Clock
from greenworker.base.records import record
from greenworker.broker.limits.notation import Quota, spreading
from greenworker.broker.limits.store import HORIZON, BurstSwap, LimitStore

SLICES = 100  # per period. The starts of one slice are counted together, so a Usage stays small at any rate
# A service counts a call when it arrives, which is a varying time after the task's start. So starts are counted for
# this share of the period longer, up to these seconds.
MARGIN_SHARE = 0.05
MAX_MARGIN = 1.0
# The share of a quota by which weights may run ahead of an even pace. Without it, the time that a heavy task has waited
# for room would be lost.
LEAD_SHARE = 0.1
TURN_TIMEOUT = 3.0  # seconds after which a worker that has not asked again loses its turn
MAX_ATTEMPTS = 10  # to replace a text that other workers keep changing
TOLERANCE = 1e-9  # of a quota, for the rounding of sums

type Weights = tuple[float, ...]  # how much one start counts towards each quota, at most that quota's count


@record
class Correction:
    """A start that was booked for ``booked_at`` took place at ``started_at``, or never if that is None."""

    weights: Weights
    booked_at: float
    started_at: float | None


@record
class StoreTime:
    """The store's clock showed ``now`` at some moment between two monotonic times. A busy worker has them far apart."""

    now: float
    asked_at: float
    answered_at: float

    @classmethod
    def read(cls, store: LimitStore, clock: Clock) -> StoreTime:
        """Ask the store. Raises LimitStoreError."""
        asked_at = clock.monotonic()
        now = store.read_clock()
        return cls(now, asked_at, clock.monotonic())

    def reached_at(self, store_time: float) -> float:
        """Return a monotonic time at which the store's clock has certainly reached ``store_time``."""
        return self.answered_at + store_time - self.now

    def at_most(self, monotonic: float) -> float:
        """Return the latest time that the store's clock can show at a monotonic time."""
        return self.now + monotonic - self.asked_at


@record
class QuotaClaim:
    """``owner`` asks for a start for each of ``wanted``, in that order, from the limit ``name``."""

    name: str
    quotas: tuple[Quota, ...]
    burst: int
    owner: str
    wanted: Sequence[Weights]
    corrections: Sequence[Correction] = ()

    def apply(self, usage: Usage, now: float) -> Booking:
        """See Usage.book."""
        return usage.book(self, now)


class UsageClaim(Protocol):
    """A change to the Usage of the limit ``name``. It is applied again if another worker was quicker."""

    @property
    def name(self) -> str: ...

    def apply(self, usage: Usage, now: float) -> Booking: ...


@record
class Booking:
    """The times of the first of the wanted starts. If some are missing, ``next_at`` is the earliest for the next.

    During another worker's turn that is only the end of the turn, so ``room_at`` says from when the quotas have room.
    """

    starts: Sequence[float]
    next_at: float
    room_at: float | None = None


@dataclass(slots=True)
class Usage:
    """What has been used of some quotas, each under its ``label``.

    ``counted`` has the sums of weights, by the millisecond at which they stop counting. ``ahead`` has a time, and the
    weight by which the starts were ahead of an even pace then. Neither depends on a quota's count, which may change.
    Only a key has ``awaited``, the weights of a task that did not fit: see execution/scheduling/gates/key_quotas.py.
    """

    counted: dict[str, dict[int, float]] = field(default_factory=dict)
    ahead: dict[str, tuple[float, float]] = field(default_factory=dict)
    awaited: dict[str, float] = field(default_factory=dict)
    turn_of: str = ""
    turn_until: float = 0.0
    next_turn_of: str = ""

    @classmethod
    def of(cls, text: str) -> Usage:
        """Parse the result of ``dump``, or an empty text."""
        if not text:
            return cls()
        stored = json.loads(text)
        counted = {label: dict(sums) for label, sums in stored["counted"].items()}
        return cls(counted, stored["ahead"], stored["awaited"], *stored["turn"])

    def dump(self) -> str:
        """Return a text that is unique, or two workers that book the same start would both find theirs stored."""
        stored = {
            "counted": {label: list(sums.items()) for label, sums in self.counted.items() if sums},
            "ahead": self.ahead,
            "awaited": self.awaited,
            "turn": [self.turn_of, self.turn_until, self.next_turn_of],
            "write": os.urandom(8).hex(),
        }
        return json.dumps(stored, separators=(",", ":"))

    @property
    def needed_until(self) -> float:
        """When the last start stops counting."""
        return max((end for sums in self.counted.values() for end in sums), default=0) / 1_000

    def forget_old(self, now: float) -> None:
        """Drop the starts that no longer count."""
        for sums in self.counted.values():
            for end in [end for end in sums if end <= now * 1_000]:
                del sums[end]

    def room_at(self, quotas: Sequence[Quota], weights: Weights) -> float:
        """Return from when every quota has room for a start."""
        room_at = -math.inf
        for quota, weight in zip(quotas, weights, strict=True):
            sums = self.counted.get(quota.label, {})
            excess = sum(sums.values()) + min(weight, quota.count) - quota.count
            for end in sorted(sums):
                if excess <= quota.count * TOLERANCE:
                    break
                excess -= sums[end]
                room_at = max(room_at, end / 1_000)
        return room_at

    def paced_at(self, quotas: Sequence[Quota], burst: float) -> float:
        """Return from when the next start keeps the pace."""
        paced_at = -math.inf
        for quota in spreading(quotas):
            if quota.label not in self.ahead:
                continue
            since, ahead = self.ahead[quota.label]
            allowed = burst - 1
            if quota.weight:
                allowed = quota.count * LEAD_SHARE
            paced_at = max(paced_at, since + (ahead - allowed) / quota.per_second)
        return paced_at

    def count(self, quotas: Sequence[Quota], weights: Weights, at: float) -> None:
        """Count a start towards the quotas, or take it back if its weights are negative."""
        for quota, weight in zip(quotas, weights, strict=True):
            sums = self.counted.setdefault(quota.label, {})
            end = _counted_until(quota, at)
            sums[end] = max(0.0, sums.get(end, 0.0) + weight)

    def pace(self, quotas: Sequence[Quota], weights: Weights, at: float) -> None:
        """Like ``count``, for the pace."""
        paced = spreading(quotas)
        for quota, weight in zip(quotas, weights, strict=True):
            if quota not in paced:
                continue
            since, ahead = self.ahead.get(quota.label, (at, 0.0))
            caught_up = max(0.0, at - since) * quota.per_second
            ahead = max(0.0, ahead - caught_up) + weight
            self.ahead[quota.label] = (max(since, at), max(0.0, ahead))

    def book(self, claim: QuotaClaim, now: float) -> Booking:
        """Apply the claim's corrections, and book those of its starts that are possible within HORIZON."""
        for correction in claim.corrections:
            self._correct(claim.quotas, correction)
        self.forget_old(now)
        if not claim.wanted:
            return Booking([], now)
        is_turn_taken = now < self.turn_until
        if is_turn_taken and self.turn_of != claim.owner:
            self.next_turn_of = self.next_turn_of or claim.owner
            return Booking([], self.turn_until, self.room_at(claim.quotas, claim.wanted[0]))
        booking = self._book_starts(claim, now)
        if booking.starts:
            self._pass_turn(claim.owner, now)
        elif is_turn_taken or self.room_at(claim.quotas, claim.wanted[0]) > now + HORIZON:
            self.turn_of = claim.owner
            self.turn_until = min(booking.next_at + HORIZON, now + TURN_TIMEOUT)
        return booking

    def _book_starts(self, claim: QuotaClaim, now: float) -> Booking:
        starts: list[float] = []
        at = now
        for weights in claim.wanted:
            at = max(at, self.room_at(claim.quotas, weights), self.paced_at(claim.quotas, claim.burst))
            if at > now + HORIZON:
                break
            self.count(claim.quotas, weights, at)
            self.pace(claim.quotas, weights, at)
            starts.append(at)
        return Booking(starts, at)

    def _pass_turn(self, owner: str, now: float) -> None:
        self.turn_of = self.next_turn_of
        self.next_turn_of = ""
        self.turn_until = 0.0
        if self.turn_of not in ("", owner):
            self.turn_until = now + HORIZON

    def _correct(self, quotas: Sequence[Quota], correction: Correction) -> None:
        taken_back = tuple(-weight for weight in correction.weights)
        self.count(quotas, taken_back, correction.booked_at)
        if correction.started_at is None:
            self.pace(quotas, taken_back, correction.booked_at)
        else:
            self.count(quotas, correction.weights, correction.started_at)


def margin(quota: Quota) -> float:
    """Return the seconds for which a start is counted beyond the period."""
    return min(quota.period * MARGIN_SHARE, MAX_MARGIN)


def _counted_until(quota: Quota, at: float) -> int:
    length = quota.period / SLICES
    end_of_slice = (math.floor(at / length) + 1) * length
    return math.ceil((end_of_slice + quota.period + margin(quota)) * 1_000)


def book_all(store: LimitStore, claims: Sequence[UsageClaim], now: float) -> list[Booking | None]:
    """Book the starts of each claim, in order. ``now`` is the store's time. Raises LimitStoreError.

    A claim gets None, and has no effect, if other workers were quicker at every attempt.
    """
    bookings: list[Booking | None] = [None] * len(claims)
    numbers: dict[str, list[int]] = {}
    for number, claim in enumerate(claims):
        numbers.setdefault(claim.name, []).append(number)
    texts = dict.fromkeys(numbers, "")  # of the limits that are still to do. A wrong guess returns the stored text
    for _ in range(MAX_ATTEMPTS):
        if not texts:
            break
        swaps = []
        tried: dict[int, Booking] = {}
        for name, text in texts.items():
            usage = Usage.of(text)
            for number in numbers[name]:
                tried[number] = claims[number].apply(usage, now)
            ttl = max(0.0, usage.needed_until - now) + TURN_TIMEOUT
            swaps.append(BurstSwap(f"quota:{name}", text, usage.dump(), ttl))
        for name, swap, stored in zip(list(texts), swaps, store.swap_bursts(swaps), strict=True):
            if stored != swap.new:
                texts[name] = stored
                continue
            del texts[name]
            for number in numbers[name]:
                bookings[number] = tried[number]
    return bookings
