"""The circuit breaker's states and their transitions, without I/O.

A breaker is closed, open until a point in time, or recovering: it then admits one task, the probe, and doubles that
limit after each round of successes, or after some time without a failure. All workers share it through the limit store,
so its times are Unix times. A breaker that has *given up* stays open until an operator closes it.

Rules:

* A run that began before the breaker last opened says nothing about the service now. It neither opens nor closes the
  breaker, and does not count towards the limit. Only its Retry-After holds: no probe comes sooner than any response
  has asked.
* Only a failure makes a breaker give up. Time alone does not, since no worker may have been running.
"""

from __future__ import annotations

import json
from dataclasses import asdict, fields, replace

from greenworker.base.records import record
from greenworker.base.units import DAY

FIRST_PAUSE, MAX_PAUSE = 5.0, 45.0  # seconds; the second is the default of max_pause
RECOVERED = 32  # the limit at which a recovering breaker closes
MIN_TTL = 3_600.0  # seconds for which an open breaker is remembered after its pause, if no task comes
MIN_GROWTH_INTERVAL = 1.0  # seconds
MAX_DOWNTIME = 30 * DAY  # beyond give_up_after, for which a key without any run is remembered as failing
FOREVER = 3_650 * DAY  # the pause after giving up, which workers that know nothing of giving up also keep


@record
class BreakerRule:
    """``failures`` within ``window`` seconds open the breaker. If there are ``exceptions``, only those count."""

    failures: int
    window: float
    exceptions: tuple[type[BaseException], ...] = ()
    max_pause: float = MAX_PAUSE
    give_up_after: float | None = None


@record
class Breaker:
    """The state for one key. ``opened_at`` is 0 while it is closed.

    ``failed_at`` has the recent failures, and ``streak`` counts those since the last success. ``pause`` is the length
    of the last pause, and ``limit`` the number of tasks that may run after it. ``budget``, ``key_name``, ``key``
    (the value, as text) and ``error`` are for operators.

    With ``give_up_after``, ``failing_since`` is the time of the first failure since the last success, and otherwise 0.

    From ``growing_since``, which is 0 until the probe starts, the limit doubles every ``growth_interval`` seconds.

    The breaker of an ordered key ``is_replaying`` from when an operator closes it until the next outcome.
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
    growing_since: float = 0.0
    growth_interval: float = 0.0
    key_name: str = ""
    failing_since: float = 0.0
    has_given_up: bool = False
    is_replaying: bool = False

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
        return json.dumps(asdict(self)) if self.opened_at or self.failed_at or self.is_replaying else ""

    @property
    def title(self) -> str:
        return f"{self.budget} for {self.key}" if self.key else self.budget

    def ttl(self, rule: BreakerRule) -> float:
        """Return the seconds for which the store must keep this state."""
        if self.has_given_up:
            return FOREVER
        if self.failing_since and rule.give_up_after:
            return rule.give_up_after + MAX_DOWNTIME
        if self.opened_at:
            return max(MIN_TTL, rule.window) + max(rule.max_pause, self.until - self.opened_at)
        return rule.window

    def limit_at(self, now: float) -> int:
        """Return ``limit`` as it has grown by ``now``, up to RECOVERED."""
        if not (self.growing_since and self.growth_interval):
            return self.limit
        doublings = int(max(0.0, now - self.growing_since) / self.growth_interval)
        return min(self.limit << min(doublings, RECOVERED), RECOVERED)

    def allowed(self, rule: BreakerRule, now: float) -> int | None:
        """Return how many tasks may run at once, or None for any number."""
        if self.opened_at:
            if now < self.until:
                return 0
            limit = self.limit_at(now)
            return limit if limit < RECOVERED else None
        # Halfway there without a success, start no more tasks than it takes to open: each would spend a retry.
        recent = len(self._recent(rule, now))
        return max(1, rule.failures - recent) if 2 * min(self.streak, recent) >= rule.failures else None

    def after_start(self, seen: Breaker, now: float) -> Breaker:
        """Return the state after a run has begun in the state ``seen``. Time without any run proves nothing."""
        is_probe = self.opened_at and self.opened_at == seen.opened_at and not self.growing_since
        return replace(self, growing_since=now) if is_probe else self

    def after_failure(
        self, rule: BreakerRule, seen: Breaker, now: float, retry_after: float | None, runtime: float = 0.0
    ) -> Breaker:
        """Return the state after the failure of a run that began in the state ``seen``, ``runtime`` seconds ago."""
        if self.opened_at not in {0.0, seen.opened_at}:
            if retry_after is None or now + retry_after <= self.until:
                return self
            # It opens again, or else the success of a probe that is under way would end this pause.
            return self.opened(rule, now, self.pause, retry_after)
        failing = replace(self, is_replaying=False)
        if rule.give_up_after:
            failing = replace(failing, failing_since=self.failing_since or now)
        if failing.is_hopeless(rule, now):
            return replace(failing.opened(rule, now, self.pause, FOREVER), has_given_up=True)
        failed_at = (*self._recent(rule, now), now)
        if retry_after is None and self.limit != 1 and len(failed_at) < rule.failures:
            return replace(failing, failed_at=failed_at, streak=self.streak + 1, growing_since=now)
        pause = min(2 * self.pause or FIRST_PAUSE, rule.max_pause)
        if retry_after is not None:
            return failing.opened(rule, now, pause, retry_after)
        opened = failing.opened(rule, now, pause, pause)
        # A probe of a host that does not answer needs as long to fail.
        return replace(opened, growth_interval=max(opened.growth_interval, 2 * runtime))

    def opened(self, rule: BreakerRule, now: float, pause: float, wait: float) -> Breaker:
        """Return the state whose probe is due in ``wait`` seconds. If that fails, ``pause`` is what doubles."""
        return Breaker(
            opened_at=now,
            until=now + wait,
            pause=pause,
            limit=1,
            growth_interval=max(MIN_GROWTH_INTERVAL, min(wait, rule.max_pause)),
            failing_since=self.failing_since,
        )

    def is_hopeless(self, rule: BreakerRule, now: float) -> bool:
        """Return whether one more failure makes it give up. A key with few tasks may never fail fast enough to open."""
        if rule.give_up_after is None or now - self.failing_since < rule.give_up_after:
            return False
        return bool(self.opened_at) or self.streak + 1 >= rule.failures

    def after_success(self, seen: Breaker, max_running: int, now: float) -> Breaker:
        """Return the state after the success of a run that began in the state ``seen``."""
        if not self.opened_at:
            return replace(self, streak=0, failing_since=0.0, is_replaying=False)
        if self.has_given_up:
            return self
        if (self.opened_at, self.limit) != (seen.opened_at, seen.limit):
            return replace(self, failing_since=0.0)
        limit = 2 * self.limit_at(now)
        if limit >= min(RECOVERED, max_running):
            return CLOSED
        return replace(self, limit=limit, streak=0, growing_since=now, failing_since=0.0)

    def _recent(self, rule: BreakerRule, now: float) -> list[float]:
        return [at for at in self.failed_at if at > now - rule.window]


CLOSED = Breaker()
REPLAYING = Breaker(is_replaying=True)
