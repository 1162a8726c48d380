"""How many tasks may use one service at once, and when they may start, as its refusals have shown.

Rule: a refusal is believed at once, and doubted afterwards. Calls are judged in the order in which they started,
because a refusal returns sooner than an answer, which makes a few look like a streak.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from greenworker.base.observations import CONNECTION_REFUSED, TOO_MANY_REQUESTS

HEADROOM = 0.8  # of the tasks at once at a refusal
# Seconds from a cut to a probe above it. A lone refusal may be chance; each that confirms it selects a longer delay.
PROBE_DELAYS = (0, 0.5, 4, 30, 60, 120, 300, 600, 1_800, 3_600)
CONFIRMED = 3  # an index into those
SETTLED_ROUNDS = 20  # of calls without a refusal at a confirmed ceiling, which end an incident
PROBE_DIVISOR = 10  # a probe adds one task in each round of calls, or that part of them; half as many if confirmed
OUTGROWN = 1.3  # times the tasks at the last refusal, at which a probe has disproved the ceiling
OUTGROWN_CONFIRMED = 2.0  # the room may only have been left by other workers
STALL_TIMEOUT = 30.0  # seconds without a start or an answer, after which one more task starts
LONE_GAP = 10  # calls since the last refusal
MIN_REFUSALS = 3  # after a cut, to conclude that it has not helped
MAX_EXCESS = 4  # refusals beyond the usual share, for a cut
MAX_USUAL = 0.25  # the largest share of refusals that is still occasional
TOLERANCE = 3.0  # times the usual share
DOUBT_USUAL = 5  # refusals that were expected and have not come, like the next
FORGET_USUAL = 40
MAX_HOLD = 1.0  # seconds; at the floor, a refusal delays the next start by the time of an answer
MAX_HOLDS = 60  # in a row; then it is down, and its tasks fail as fast as in prefork
FIRST_HOLD = 0.2  # seconds, before any answer
OUTAGE_REFUSALS = 3  # in a row, at the floor

QUOTA_CALLS = 9  # in a row, of which most must get 429 for a pause
QUOTA_REFUSALS = 5
SPACED_REFUSALS = 2  # suffice once the service is known to have a quota
FIRST_PAUSE = 1.0  # seconds, like the next four
MAX_PAUSE = 60.0
MAX_RETRY_AFTER = 300.0
SPACING_HALF_LIFE = 180.0
QUOTA_MEMORY = 600.0
QUOTA_SHARE = 0.9  # of the rate that the service has accepted
MAX_SPACING = 10.0  # seconds between starts
CATCH_UP = 0.1  # seconds; the pool does not look more often than that


class Call(NamedTuple):
    """A call in progress: its position among the service's calls, and how many tasks were using the service."""

    number: int
    began_at: float
    tasks: int


@dataclass(slots=True)
class Incident:
    """A series of cuts, and the refusals that they have not prevented."""

    began_at: float
    first_number: int  # of the calls after the first cut, roughly
    good_ceiling: float  # the last at which the service has worked
    refusals: int = 0
    peak_tasks: int = 0  # at any refusal


class ServiceLimit:
    """The ``limit`` on the tasks that use a service. It dips with each refusal, and answers raise it to ``ceiling``."""

    def __init__(self, floor: int, log: Callable[[str], object]) -> None:
        self.limit = self.ceiling = math.inf
        self.confirmations = 0
        self.reason = ""
        self.quota = Quota(log)
        self._floor = floor
        self._log = log
        self._incident: Incident | None = None
        self._cut_at = self._active_at = self._held_until = -math.inf
        self._answer_seconds = FIRST_HOLD
        self._refused_with = 0.0  # tasks at once
        self._last_refused = 0  # a call's number
        self._in_a_row = 0  # refusals without an answer in between
        self._at_floor = 0  # those of them that came at the floor
        self._answers = 0  # at this ceiling
        self._is_probing = False
        self._usual = 0.0  # the share of calls that are refused whatever the load
        self._excess = 0.0  # recent refusals beyond that share

    @property
    def refuses_at_random(self) -> bool:
        return self._usual > 0

    def restore(self, ceiling: int, confirmations: int, cut_at: float) -> None:
        """Begin with what an earlier process has learned."""
        self.limit = self.ceiling = max(self._floor, ceiling)
        self.confirmations = min(confirmations, len(PROBE_DELAYS) - 1)
        self.reason = "it refused more before the last restart"
        self._refused_with = self.ceiling / HEADROOM
        self._cut_at = cut_at

    def is_full(self, now: float, tasks: int) -> bool:
        """Return whether no task may start beside these."""
        if now < self.quota.next_start_at or now < self._held_until:
            return True
        limit = 1 if self.quota.is_spent else self.limit
        return tasks >= limit and now < self._active_at + STALL_TIMEOUT  # they may be waiting for the next

    def on_started(self, now: float) -> None:
        self._active_at = now
        self.quota.on_started(now)

    def on_answer(self, call: Call, now: float) -> None:
        self._active_at = now
        self._answer_seconds = now - call.began_at
        self._in_a_row = self._at_floor = 0
        self.quota.on_answer(call)
        if self.limit < self.ceiling:
            self.limit += 1
        elif call.tasks >= self.ceiling * HEADROOM and call.began_at >= self._cut_at:
            self._answers += 1
            if self._answers >= self.ceiling:
                self._on_clean_round(now)

    def _on_clean_round(self, now: float) -> None:
        if self._incident is not None:
            self._incident.good_ceiling = self.ceiling
            if self.confirmations >= CONFIRMED and self._answers >= SETTLED_ROUNDS * self.ceiling:
                self._incident = None
        if now >= self._cut_at + PROBE_DELAYS[self.confirmations]:
            self._probe()

    def on_refusal(self, call: Call, now: float, refusal: str, retry_after: float | None) -> bool:
        """Count a refusal. Return False if it is one of those that come whatever the load."""
        self._active_at = now
        if refusal == TOO_MANY_REQUESTS:
            self.quota.on_refusal(call, now, retry_after)
        self._in_a_row += 1
        gap = call.number - self._last_refused
        self._last_refused = max(self._last_refused, call.number)
        if self._incident is not None and call.began_at > self._incident.began_at and call.tasks <= self.ceiling:
            self._incident.refusals += 1
        if self._is_usual(gap):
            return False
        incident = self._incident = self._incident or Incident(now, call.number, self.ceiling)
        if call.began_at <= incident.began_at:
            incident.first_number = max(incident.first_number, call.number)
        incident.peak_tasks = max(incident.peak_tasks, call.tasks)
        if call.tasks > self._floor:
            self._confirm(call, gap)
        elif refusal != CONNECTION_REFUSED and self._at_floor < MAX_HOLDS:
            # Other workers may fill the service, and quick refusals would use up the backlog meanwhile.
            self._held_until = call.began_at + min(self._answer_seconds * (1 + self._at_floor), MAX_HOLD)
        if call.began_at < self._cut_at or call.tasks > self.ceiling:  # it says nothing about the last cut
            self.limit = max(self._floor, self.limit - 1)  # start no other task in its place
        elif not self._undo_if_occasional(incident, call, gap):
            self._cut(incident, call, now, refusal)
        return True

    def _confirm(self, call: Call, gap: int) -> None:
        """Count a refusal that looks like a hard limit: in a burst, or at the same concurrency as the last."""
        is_repeated = self._is_probing and abs(call.tasks - self._refused_with) <= 1 + call.tasks / PROBE_DIVISOR
        is_burst = abs(gap) == 1 and self.ceiling < math.inf
        if is_repeated:
            self.confirmations = min(self.confirmations + 1, len(PROBE_DELAYS) - 1)
        elif is_burst and self.confirmations < CONFIRMED:
            self.confirmations = min(self.confirmations + 2, CONFIRMED)

    def _is_usual(self, gap: int) -> bool:
        """Return whether a refusal that comes ``gap`` calls after the last one is within the usual share."""
        expected = self._usual * max(0, gap)
        self._excess = min(MAX_EXCESS, max(0.0, self._excess - TOLERANCE * expected) + 1)
        if expected > FORGET_USUAL or self.quota.is_spent:
            self._usual = 0.0
        elif expected > DOUBT_USUAL:  # it was estimated from very few
            self._usual *= HEADROOM
        return self.refuses_at_random and self._excess < MAX_EXCESS

    def _undo_if_occasional(self, incident: Incident, call: Call, gap: int) -> bool:
        share = incident.refusals / max(1, self._last_refused - incident.first_number)
        has_fewer = call.tasks <= max(self._floor, HEADROOM * incident.peak_tasks)
        # When another worker takes the room, one call after the other is refused, also with fewer at once.
        needed = MIN_REFUSALS if gap >= LONE_GAP else MIN_REFUSALS + min(self.confirmations, CONFIRMED)
        is_occasional = incident.refusals >= needed and share <= MAX_USUAL and self._in_a_row < MIN_REFUSALS
        if not (has_fewer and is_occasional) or self._is_probing or self.quota.is_spent:
            return False
        self.limit = incident.peak_tasks
        self._usual = share
        self._excess = 0.0
        self._incident = None
        self._lift(f"it refuses about {share:.1%} of the calls with fewer at once too")
        return True

    def _cut(self, incident: Incident, call: Call, now: float, refusal: str) -> None:
        is_news = self.ceiling == math.inf and self._at_floor < OUTAGE_REFUSALS
        if not self._is_probing:  # the long delays were earned by a higher ceiling
            self.confirmations = min(self.confirmations, CONFIRMED)
        self._is_probing = False
        self._cut_at = now
        self._answers = 0
        self._refused_with = call.tasks
        self.ceiling = max(self._floor, int(call.tasks * HEADROOM))
        self.limit = min(self.limit, self.ceiling)
        self.reason = f"it refused a call ({refusal}) with {call.tasks} at once"
        if is_news:
            self._log(f"is limited to {self.limit} tasks at once: {self.reason}")
        self._at_floor += call.tasks <= self._floor
        if self._at_floor >= OUTAGE_REFUSALS and refusal != TOO_MANY_REQUESTS:
            # It is down, which says nothing about how many calls it takes when it is up.
            self.ceiling = incident.good_ceiling
            self._refused_with = self.ceiling / HEADROOM
            self._incident = None
            self.reason = f"it was down ({refusal}), and each answer admits one more task"

    def _probe(self) -> None:
        self._is_probing = True
        self._answers = 0
        factor = OUTGROWN_CONFIRMED if self.confirmations > 1 else OUTGROWN
        if self.ceiling > factor * self._refused_with:
            self._lift(f"it has taken {self.ceiling} at once without a refusal")
        else:
            divisor = 2 * PROBE_DIVISOR if self.confirmations else PROBE_DIVISOR
            self.limit = self.ceiling = self.ceiling + max(1, self.ceiling // divisor)
            self.reason = "trying whether it takes more at once now"

    def _lift(self, reason: str) -> None:
        self.ceiling = math.inf
        self.confirmations = 0
        self._is_probing = False
        self.reason = reason
        self._log(f"is no longer limited: {reason}")


class Quota:
    """Pauses a service's tasks when most calls get 429. After the pause, one task finds out whether it is over.

    From the second pause on, starts are also spaced out to the rate that the service has accepted in between, since
    even one task at a time can exceed a quota. The spacing fades, so that a larger quota is found.
    """

    def __init__(self, log: Callable[[str], object]) -> None:
        self.is_spent = False
        self.next_start_at = -math.inf
        self.accepted = 0  # runs since the last pause that were not refused; their owner counts them
        self._log = log
        self._refused: deque[int] = deque(maxlen=QUOTA_REFUSALS)  # numbers of calls
        self._paused_until = self._resumed_at = -math.inf
        self._pause = 0.0
        self._spacing = 0.0

    def spacing(self, now: float) -> float:
        """Return the seconds between two starts."""
        age = now - self._resumed_at
        if age > QUOTA_MEMORY:
            return 0.0
        return self._spacing * math.exp2(-((age / SPACING_HALF_LIFE) ** 2))

    def on_started(self, now: float) -> None:
        if self._spacing:
            self.next_start_at = max(self.next_start_at, now - CATCH_UP) + self.spacing(now)

    def on_deferred(self, now: float) -> None:
        """Take back ``on_started`` for a task that did not run after all."""
        self.next_start_at = max(self._paused_until, self.next_start_at - self.spacing(now))

    def on_answer(self, call: Call) -> None:
        if not self.is_spent or call.began_at < self._paused_until:
            return
        period = call.began_at - self._resumed_at
        self._spacing = 0.0
        if period < QUOTA_MEMORY:
            self._spacing = min(period / max(1, self.accepted) / QUOTA_SHARE, MAX_SPACING)
        self.is_spent = False
        self.accepted = 0
        self._resumed_at = call.began_at
        self._pause = 0.0
        self._refused.clear()

    def on_refusal(self, call: Call, now: float, retry_after: float | None) -> None:
        if call.began_at < self._paused_until:
            return
        self._refused.append(call.number)
        recent = sum(abs(call.number - number) < QUOTA_CALLS for number in self._refused)
        needed = SPACED_REFUSALS if self.spacing(now) else QUOTA_REFUSALS
        if recent < needed and not self.is_spent:
            return
        self._pause = min(2 * self._pause or FIRST_PAUSE, MAX_PAUSE)
        pause = min(retry_after or self._pause, MAX_RETRY_AFTER)
        self.is_spent = True
        self.next_start_at = self._paused_until = now + pause
        self._log(f"answers most calls with 429: its tasks pause for {pause:.0f} s")
