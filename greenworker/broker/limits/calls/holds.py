"""The time for which a host has asked, with Retry-After, not to be called.

Processes share it as a permit whose lease is that time. Each asks whether anyone holds such a permit before it lets a
call go ahead, and trusts a no for FRESH_FOR. The holder's name begins with the Unix time at which the lease ends. That
only says when to ask again, so a wrong clock cannot shorten a hold.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import partial
from uuid import uuid4

from greenworker.base.retry_after import MAX_RETRY_AFTER
from greenworker.broker.limits.calls.store_requests import Question, StoreRequests
from greenworker.broker.limits.store import ClaimResult, PermitClaim

# In seconds
FRESH_FOR = 0.2
POLL_INTERVAL = 0.1  # shorter, so that the calls to a busy host never wait for the answer
MIN_HOLD = 0.2  # until the next probe, whatever the clock says
MIN_EXTENSION = 0.1  # that is worth another permit; a burst of calls is refused with about the same time

ANY_NUMBER = 1_000_000  # of permits


class Hold:
    """The hold of one process. Times are monotonic. Not thread-safe."""

    def __init__(self) -> None:
        self.until = -math.inf

    def extend(self, now: float, seconds: float) -> None:
        """Hold the calls for at least this time."""
        self.until = max(self.until, now + seconds)

    def free_at(self, now: float) -> float:
        """Return ``now`` or less if a call may start, and otherwise the time at which to ask again."""
        return self.until


class SharedHold(Hold):
    """The arguments are those of the host's SharedPermits."""

    def __init__(
        self,
        name: str,
        requests: StoreRequests,
        now: Callable[[], float],
        on_reply: Callable[[Callable[[], None]], None],
    ) -> None:
        super().__init__()
        self._probe = PermitClaim(f"{name} retry after", "probe", POLL_INTERVAL, permits=0)
        self._requests = requests
        self._now = now
        self._on_reply = on_reply
        self._shared_until = -math.inf
        self._free_until = -math.inf
        self._probe_at = -math.inf  # infinite while a probe is on its way

    def extend(self, now: float, seconds: float) -> None:
        super().extend(now, seconds)
        if self.until > self._shared_until + MIN_EXTENSION:
            self._shared_until = self.until
            self._share()

    def _share(self, results: list[ClaimResult] | None = None) -> None:
        """Tell the store, and again if it has failed, for as long as the hold lasts."""
        seconds = self.until - self._now()
        if results is None and seconds > MIN_EXTENSION:
            holder = f"{time.time() + seconds:.3f} {uuid4().hex}"
            claim = PermitClaim(self._probe.name, holder, seconds, ANY_NUMBER)
            self._requests.ask(Question([claim], self._share), is_repeat=False)

    def free_at(self, now: float) -> float:
        if now < self.until:
            return self.until
        if now >= self._probe_at:
            self._probe_at = math.inf
            question = Question([self._probe], lambda results: self._on_reply(partial(self._take, results)))
            self._requests.ask(question, is_repeat=False)
        if now < self._free_until:
            return now
        return self._probe_at

    def _take(self, results: list[ClaimResult] | None) -> None:
        now = self._now()
        self._probe_at = now + POLL_INTERVAL
        if results is None:  # the calls wait, as for any limit in the store
            return
        if not results[0].holder:
            self._free_until = now + FRESH_FOR
            return
        ends_at, _ = results[0].holder.split()
        seconds = min(max(MIN_HOLD, float(ends_at) - time.time()), MAX_RETRY_AFTER)
        self._free_until = -math.inf
        self.until = max(self.until, now + seconds)
        self._shared_until = max(self._shared_until, now + seconds)
