"""The circuit breaker's states and their transitions, without I/O.

A breaker is closed, open until a point in time, or recovering: it then admits one task, the probe, and doubles that
limit after each round of successes. All workers share it through the limit store, so its times are Unix times.

Rule: a run that began before the breaker last opened says nothing about the service now, and changes nothing.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import asdict, fields, replace
from email.utils import parsedate_to_datetime
from typing import Any

from greenworker.base.records import record

FIRST_PAUSE, MAX_PAUSE = 5.0, 45.0  # seconds; the second is the default of max_pause
RECOVERED = 32  # the limit at which a recovering breaker closes
MIN_TTL = 3_600.0  # seconds for which an open breaker is remembered after its pause, if no task comes
MAX_CHAIN = 5  # exceptions that are searched for a response


@record
class BreakerRule:
    """``failures`` within ``window`` seconds open the breaker. If there are ``exceptions``, only those count."""

    failures: int
    window: float
    exceptions: tuple[type[BaseException], ...] = ()
    max_pause: float = MAX_PAUSE


@record
class Breaker:
    """The state for one key. ``opened_at`` is 0 while it is closed.

    ``failed_at`` has the recent failures, and ``streak`` counts those since the last success. ``pause`` is the length
    of the last pause, and ``limit`` the number of tasks that may run after it. ``budget``, ``key`` (the value, as text)
    and ``error`` are for operators.
    """

    budget: str = ""
    key: str = ""
    error: str = ""
    failed_at: tuple[float, ...] = ()
    streak: int = 0
    opened_at: float = 0.0
    until: float = 0.0
    pause: float = 0.0
    limit: int = 0

    @classmethod
    def of(cls, text: str) -> Breaker:
        """Parse ``text``, ignoring the fields of later versions."""
        if not text:
            return CLOSED
        given = json.loads(text)
        given["failed_at"] = tuple(given.get("failed_at", ()))
        return cls(**{each.name: given[each.name] for each in fields(cls) if each.name in given})

    @property
    def text(self) -> str:
        """The stored form. It is empty if there is nothing to remember."""
        return json.dumps(asdict(self)) if self.opened_at or self.failed_at else ""

    @property
    def title(self) -> str:
        return f"{self.budget} for {self.key}" if self.key else self.budget

    def ttl(self, rule: BreakerRule) -> float:
        """Return the seconds for which the store must keep this state."""
        return max(MIN_TTL, rule.window) + rule.max_pause if self.opened_at else rule.window

    def allowed(self, rule: BreakerRule, now: float) -> int | None:
        """Return how many tasks may run at once, or None for any number."""
        if self.opened_at:
            return 0 if now < self.until else self.limit
        # Halfway there without a success, start no more tasks than it takes to open: each would spend a retry.
        recent = len(self._recent(rule, now))
        return max(1, rule.failures - recent) if 2 * min(self.streak, recent) >= rule.failures else None

    def after_failure(self, rule: BreakerRule, seen: Breaker, now: float, retry_after: float | None) -> Breaker:
        """Return the state after the failure of a run that began in the state ``seen``."""
        if self.opened_at not in {0.0, seen.opened_at}:
            return self
        failed_at = (*self._recent(rule, now), now)
        if retry_after is None and self.limit != 1 and len(failed_at) < rule.failures:
            return replace(self, failed_at=failed_at, streak=self.streak + 1)
        pause = min(2 * self.pause or FIRST_PAUSE, rule.max_pause)
        until = now + (pause if retry_after is None else min(retry_after, rule.max_pause))
        return replace(self, failed_at=(), streak=0, opened_at=now, until=until, pause=pause, limit=1)

    def after_success(self, seen: Breaker, max_running: int) -> Breaker:
        """Return the state after the success of a run that began in the state ``seen``."""
        if not self.opened_at:
            return replace(self, streak=0)
        if (self.opened_at, self.limit) != (seen.opened_at, seen.limit):
            return self
        return (
            CLOSED if 2 * self.limit >= min(RECOVERED, max_running) else replace(self, limit=2 * self.limit, streak=0)
        )

    def _recent(self, rule: BreakerRule, now: float) -> list[float]:
        return [at for at in self.failed_at if at > now - rule.window]


CLOSED = Breaker()


def retry_after(error: BaseException | None, now: float) -> float | None:
    """Return the seconds in the Retry-After header of an HTTP response that ``error`` or its causes carry, if any."""
    for _ in range(MAX_CHAIN):
        if error is None:
            break
        with suppress(Exception):  # it has no such header, or the project's objects are not what they seem
            carrier: Any = error
            headers = vars(error).get("hdrs") or carrier.response.headers  # urllib; requests and httpx
            text = str(headers["Retry-After"])
            seconds = int(text) if text.strip().isdigit() else parsedate_to_datetime(text).timestamp() - now
            return seconds if seconds > 0 else None
        error = error.__cause__ or error.__context__
    return None
