"""The ``max_running`` limit: each key (a tenant, say) has a fixed number of permits. See ``limiter`` for the rest.

Rule: when a task finishes, its worker fetches the next message from the side queue and hands the permit to it. The
permit returns to the store only when the side queue is empty or this worker has stopped consuming. So each message is
moved only once, and tasks start in the order in which they were set aside.
"""

from __future__ import annotations

import dataclasses
import functools
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any

from greenworker.broker.limits.store import NO_MARK, ClaimResult, PermitClaim, SideQueue
from greenworker.execution.request import Request
from greenworker.execution.scheduling.gates.limiter import CHECK_DELAY, Limiter, Permit

MAX_CLAIMS = 20  # permits claimed per check, or side queues whose permits a sweep claims in one call


class MaxRunningLimiter(Limiter):
    """For limits without a rate or a circuit breaker."""

    def __init__(self, **services: Any) -> None:
        super().__init__(**services)
        self._checks_due: set[str] = set()  # side queues with a check scheduled

    def _request_permit(self, side: SideQueue, request: Request) -> Future[Permit | None]:
        claim = self._claim(side, puts_aside=not self._waits_in_line(request))
        permit: Future[Permit | None] = Future()

        def on_result(result: Future[ClaimResult]) -> None:
            if (exc := result.exception()) is not None:
                permit.set_exception(exc)
            else:
                permit.set_result(self._granted(side, claim, result.result()))

        self._client.acquire(claim).add_done_callback(on_result)
        return permit

    def _granted(self, side: SideQueue, claim: PermitClaim, answer: ClaimResult) -> Permit | None:
        """Return the permit that ``answer`` grants, or None if none was free."""
        if answer.holder != claim.holder:
            return None
        self._client.start_renewing(claim)
        return Permit(claim, side, answer.mark)

    def _pass_on(self, permit: Permit) -> None:
        if not self._client.holds(permit.claim):  # the lease was lost, and another worker hands the permit over
            return
        was_lowered = permit.claim.permits > self._by_name[permit.side.task].count
        # Once the lease has run out, another worker gets the permit as soon as the store is back.
        may_expire = self._client.is_in_doubt(permit.claim)
        if was_lowered or may_expire or permit.side.name in self._stalled_sides():
            self._give_up(permit)
        elif permit.mark == NO_MARK:
            self._release(permit)
        else:
            self._hand_over([permit])

    def _on_release_refused(self, permit: Permit, mark: str) -> None:
        self._client.start_renewing(permit.claim)
        self._hand_over([dataclasses.replace(permit, mark=mark)])

    def _check_soon(self, side: SideQueue) -> None:
        if side.name not in self._checks_due:
            self._checks_due.add(side.name)
            check = functools.partial(self._check, side)
            self._timer.call_later(CHECK_DELAY, functools.partial(self._client.call, check))

    def _check(self, side: SideQueue) -> None:
        self._checks_due.discard(side.name)
        self._listing.mark(side)
        if not self._claim_for([side] * min(MAX_CLAIMS, self._by_name[side.task].count), swept=False):
            self._mark_full(side)

    def _offer(self, sides: Sequence[SideQueue]) -> None:
        for start in range(0, len(sides), MAX_CLAIMS):
            self._claim_for(sides[start : start + MAX_CLAIMS], swept=True)

    def _claim_for(self, sides: Sequence[SideQueue], *, swept: bool) -> bool:
        """Claim a permit for each of ``sides``, and hand over those granted. Return whether there were any."""
        stalled = self._stalled_sides()
        sides = [side for side in sides if side.name not in stalled]
        if not sides:
            return False
        claims = [self._claim(side) for side in sides]
        permits: defaultdict[str, list[Permit]] = defaultdict(list)
        for side, claim, answer in zip(sides, claims, self._client.store.acquire(claims), strict=True):
            permit = self._granted(side, claim, answer)
            if permit is not None:
                permits[side.name].append(permit)
        for side_permits in permits.values():
            self._hand_over(side_permits, swept=swept)
        return bool(permits)
