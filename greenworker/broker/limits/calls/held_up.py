"""Finds out whether every running call of a host, in all processes, waits for a nested call. ``line`` says why.

Each process takes a *mark*, which is a permit of a second name, for each of its calls that is held up. So all calls are
held up if no mark is left. Nothing is asked while no call is nested.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

from greenworker.broker.limits.calls.permits import POLL_INTERVAL, SharedPermits
from greenworker.broker.limits.calls.store_requests import Question, StoreRequests
from greenworker.broker.limits.store import ClaimResult, PermitClaim

PROBE = "probe"  # all processes use this holder, so that one probe cannot refuse another
PROBE_LEASE = 0.005  # seconds


class HeldUpCalls:
    """The arguments are those of the host's SharedPermits."""

    def __init__(
        self,
        name: str,
        count: int,
        requests: StoreRequests,
        now: Callable[[], float],
        on_reply: Callable[[Callable[[], None]], None],
    ) -> None:
        self.are_all = False  # the last probe's answer. Reset it after a call has gone ahead
        self._probe = PermitClaim(f"{name} held up", PROBE, PROBE_LEASE, count)
        self._marks = SharedPermits(self._probe.name, count, requests, now, on_reply)
        self._requests = requests
        self._now = now
        self._on_reply = on_reply
        self._probe_at = 0.0  # infinite while a probe is on its way

    @property
    def is_asking(self) -> bool:
        """Whether marks may yet be granted."""
        return self._marks.is_asking

    def adjust(self, here: int, now: float, *, wants_to_know: bool) -> float:
        """Tell the others that ``here`` calls are held up in this process. Return when to call this again."""
        due_at = self._marks.adjust(here, here, now)
        if not wants_to_know:
            self.are_all = False
            return due_at
        if now >= self._probe_at:
            self._probe_at = math.inf
            question = Question([self._probe], lambda results: self._on_reply(partial(self._take, results)))
            self._requests.ask(question, is_repeat=True)
        return min(due_at, self._probe_at)

    def _take(self, results: list[ClaimResult] | None) -> None:
        self.are_all = results is not None and results[0].holder != PROBE
        self._probe_at = self._now() + POLL_INTERVAL
