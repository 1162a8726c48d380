"""Sends what all hosts of a process ask of the limit store together, one batch at a time.

Rules:

* A host that has just been refused asks again and again. Those *repeats* come after all other questions, and only
  MAX_REPEATS go out in each REPEAT_INTERVAL. So any number of busy hosts cost little, and do not delay a free one.
* A call asks for its start only once it has its permit, which is soon due back. So starts never wait behind permits.
* A permit that could not be returned goes back before the next question, so an outage is not followed by its lease.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from greenworker.broker.limits.client import BATCH, LimitClient
from greenworker.broker.limits.store import NO_MARK, PermitClaim, StartsClaim

MAX_REPEATS = 100  # claims, like the next
MAX_STARTS = 2 * BATCH  # more than the permits that one batch can bring
REPEAT_INTERVAL = 0.04  # seconds, like the next
RETRY_DELAY = 1.0  # after the store has failed


@dataclass(slots=True)
class Question:
    """``on_reply`` gets the store's result for each claim, or None if the store has failed."""

    claims: Sequence[PermitClaim | StartsClaim]
    on_reply: Callable[[list[Any] | None], object]


@dataclass(slots=True)
class _Batch:
    returned: list[PermitClaim]  # emptied once the store has them back
    questions: list[Question]
    results: dict[int, Any] = field(default_factory=dict)  # by the id of the claim, since two may be equal
    has_failed: bool = True


class StoreRequests:
    """Not thread-safe. ``post`` has a function called in the owner's thread, from any other."""

    def __init__(self, client: LimitClient, post: Callable[[Callable[[], None]], None]) -> None:
        self.client = client
        self._post = post
        self._returned: list[PermitClaim] = []
        self._for_permits: deque[Question] = deque()
        self._for_starts: deque[Question] = deque()
        self._repeats: deque[Question] = deque()
        self._is_sending = False
        self._has_failed = False
        self._retry_at = 0.0
        self._repeat_at = 0.0

    @property
    def is_settled(self) -> bool:
        """Whether the store has answered everything, or is down."""
        return self._has_failed or not (self._is_sending or self._has_unsent())

    def _has_unsent(self) -> bool:
        return bool(self._returned or self._for_permits or self._for_starts or self._repeats)

    def ask(self, question: Question, *, is_repeat: bool) -> None:
        """Add a question to the next batch that has room for it."""
        if is_repeat:
            self._repeats.append(question)
        elif isinstance(question.claims[0], StartsClaim):
            self._for_starts.append(question)
        else:
            self._for_permits.append(question)

    def give_back(self, claim: PermitClaim) -> None:
        """Return a permit with the next batch."""
        self.client.stop_renewing(claim)
        self._returned.append(claim)

    def send(self, now: float) -> float:
        """Send a batch if one is due. Return when to call this again, unless something happens before."""
        if self._is_sending or not self._has_unsent():
            return math.inf
        if self._has_failed and now < self._retry_at:
            return self._retry_at
        questions = _take(self._for_starts, MAX_STARTS) + _take(self._for_permits, BATCH)
        if self._repeats and now >= self._repeat_at:
            self._repeat_at = now + REPEAT_INTERVAL
            questions += _take(self._repeats, MAX_REPEATS)
        if not (questions or self._returned):
            return self._repeat_at
        self._is_sending = True
        self._retry_at = now + RETRY_DELAY
        self.client.call(partial(self._call_store, _Batch(self._returned, questions)))
        self._returned = []
        return math.inf

    def _call_store(self, batch: _Batch) -> None:
        """Runs in the LimitClient thread, which logs an error."""
        store = self.client.store
        claims = [claim for question in batch.questions for claim in question.claims]
        permits = [claim for claim in claims if isinstance(claim, PermitClaim)]
        starts = [claim for claim in claims if isinstance(claim, StartsClaim)]
        try:
            if batch.returned:
                store.release([(claim, NO_MARK) for claim in batch.returned])
                batch.returned.clear()
            if starts:  # before the permits, which a failure here would leave without an owner
                batch.results.update(zip(map(id, starts), store.reserve_all(starts), strict=True))
            if permits:
                batch.results.update(zip(map(id, permits), store.acquire(permits), strict=True))
            batch.has_failed = False
        finally:
            self._post(partial(self._on_replies, batch))

    def _on_replies(self, batch: _Batch) -> None:
        self._is_sending = False
        self._has_failed = batch.has_failed
        self._returned += batch.returned
        for question in batch.questions:
            if batch.has_failed:
                question.on_reply(None)
            else:
                question.on_reply([batch.results[id(claim)] for claim in question.claims])


def _take(waiting: deque[Question], max_claims: int) -> list[Question]:
    taken = []
    while waiting and max_claims > 0:
        taken.append(waiting.popleft())
        max_claims -= len(taken[-1].claims)
    return taken
