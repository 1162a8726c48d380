"""The permits that a process holds for a host whose ``max_running`` it shares with other processes.

Rules:

* A permit passes from one call to the next without the store, but goes back after KEEP_FOR, or when no call waits.
* Each process that wants more asks every POLL_INTERVAL or so, even one that has just returned a permit. So the busy
  processes get similar shares, and a permit is idle for less than a twentieth of the time.
* A permit that could not be returned is returned before the next request, so an outage is not followed by its lease.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from uuid import uuid4

from greenworker.broker.limits.client import BATCH, LimitClient
from greenworker.broker.limits.store import NO_MARK, PermitClaim

# All in seconds
KEEP_FOR = 1.0
POLL_INTERVAL = 0.04
RETRY_DELAY = 1.0  # after the store has failed
LEASE = 1 / 2  # of ``lease_timeout``: after that, the calls of a killed worker stop counting


class SharedPermits:
    """Not thread-safe. ``on_reply`` gets a function to call in the owner's thread, which may change ``held``."""

    def __init__(
        self,
        name: str,
        count: int,
        client: LimitClient,
        now: Callable[[], float],
        on_reply: Callable[[Callable[[], None]], None],
    ) -> None:
        self.is_asking = False
        self._name = name
        self._count = count
        self._client = client
        self._now = now
        self._on_reply = on_reply
        self._claims: deque[tuple[PermitClaim, float]] = deque()  # each with the time at which it is due back
        self._unreturned: list[PermitClaim] = []  # only used in the LimitClient thread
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
        self.is_asking = True
        self._client.call(partial(self._ask, min(missing, self._at_once)))
        return due_at

    def _return_oldest(self) -> None:
        claim, _ = self._claims.popleft()
        self._client.stop_renewing(claim)
        self._client.release(claim).add_done_callback(partial(self._on_released, claim))

    def _on_released(self, claim: PermitClaim, result: Future[str | None]) -> None:
        if result.exception() is not None:  # the client has logged the outage
            self._unreturned.append(claim)

    def _ask(self, wanted: int) -> None:
        """Call the store. Runs in the LimitClient thread."""
        lease = self._client.lease_timeout * LEASE
        claims = [PermitClaim(self._name, uuid4().hex, lease, self._count) for _ in range(wanted)]
        granted = None
        try:
            if self._unreturned:
                self._client.store.release([(claim, NO_MARK) for claim in self._unreturned])
                self._unreturned.clear()
            results = self._client.store.acquire(claims)
            granted = [claim for claim, result in zip(claims, results, strict=True) if result.holder == claim.holder]
        finally:
            self._on_reply(partial(self._take, granted, wanted))

    def _take(self, granted: list[PermitClaim] | None, wanted: int) -> None:
        now = self._now()
        self.is_asking = False
        if granted is None:
            self._ask_at = now + RETRY_DELAY
            return
        for claim in granted:
            self._client.start_renewing(claim)
            self._claims.append((claim, now + KEEP_FOR))
        self._was_refused = len(granted) < wanted
        self._at_once = min(BATCH, max(2, 2 * len(granted), 0 if self._was_refused else self._at_once))
        if self._was_refused:
            self._ask_at = now + _jittered(POLL_INTERVAL)


def _jittered(seconds: float) -> float:
    return seconds * random.uniform(0.5, 1.5)
