"""The permits that a process holds for a host whose ``max_running`` it shares with other processes.

Rules:

* A permit passes from one call to the next without the store, but goes back after KEEP_FOR, or when no call waits.
* Each process that wants more asks every POLL_INTERVAL or so, even one that has just returned a permit. So the busy
  processes get similar shares, and a permit is idle for less than a twentieth of the time.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable
from functools import partial
from uuid import uuid4

from greenworker.broker.limits.calls.store_requests import Question, StoreRequests
from greenworker.broker.limits.client import BATCH
from greenworker.broker.limits.store import ClaimResult, PermitClaim

# All in seconds
KEEP_FOR = 1.0
POLL_INTERVAL = 0.04
LEASE = 1 / 2  # of ``lease_timeout``: after that, the calls of a killed worker stop counting


class SharedPermits:
    """Not thread-safe. ``on_reply`` gets a function to call in the owner's thread, which may change ``held``."""

    def __init__(
        self,
        name: str,
        count: int,
        requests: StoreRequests,
        now: Callable[[], float],
        on_reply: Callable[[Callable[[], None]], None],
    ) -> None:
        self.is_asking = False
        self._name = name
        self._count = count
        self._requests = requests
        self._now = now
        self._on_reply = on_reply
        self._claims: deque[tuple[PermitClaim, float]] = deque()  # each with the time at which it is due back
        self._ask_at = 0.0
        self._at_once = BATCH  # the most to ask for
        self._was_refused = False

    @property
    def held(self) -> int:
        return len(self._claims)

    @property
    def are_all_taken(self) -> bool:
        """Whether asking for another permit is of no use for now."""
        return self._was_refused or self.held >= self._count

    def return_overdue(self, in_use: int, now: float) -> None:
        """Give the other processes a chance at the unused permits that have been here for KEEP_FOR."""
        while self.held > in_use and self._claims[0][1] <= now:
            self._return_oldest()
            if self._ask_at <= now:
                self._ask_at = now + _jittered(POLL_INTERVAL)

    def adjust(self, in_use: int, wanted: int, now: float) -> float:
        """Return permits or ask for more, so as to hold ``wanted``. Return the time at which to call this again."""
        while self.held > wanted:
            self._return_oldest()
        due_at = self._claims[0][1] if self.held > in_use else math.inf
        missing = min(wanted, self._count) - self.held
        if missing <= 0 or self.is_asking:
            return due_at
        if now < self._ask_at:
            return min(due_at, self._ask_at)
        self._ask(min(missing, self._at_once))
        return due_at

    def _return_oldest(self) -> None:
        claim, _ = self._claims.popleft()
        self._requests.give_back(claim)

    def _ask(self, wanted: int) -> None:
        self.is_asking = True
        lease = self._requests.client.lease_timeout * LEASE
        claims = [PermitClaim(self._name, uuid4().hex, lease, self._count) for _ in range(wanted)]
        question = Question(claims, lambda results: self._on_reply(partial(self._take, claims, results)))
        self._requests.ask(question, is_repeat=self._was_refused)

    def _take(self, claims: list[PermitClaim], results: list[ClaimResult] | None) -> None:
        now = self._now()
        self.is_asking = False
        if results is None:  # StoreRequests spaces the attempts
            return
        granted = [claim for claim, result in zip(claims, results, strict=True) if result.holder == claim.holder]
        for claim in granted:
            self._requests.client.start_renewing(claim)
            self._claims.append((claim, now + KEEP_FOR))
        self._was_refused = len(granted) < len(claims)
        self._at_once = min(BATCH, max(2, 2 * len(granted), 0 if self._was_refused else self._at_once))
        if self._was_refused:
            self._ask_at = now + _jittered(POLL_INTERVAL)


def _jittered(seconds: float) -> float:
    return seconds * random.uniform(0.5, 1.5)
