"""Finds the load at which attempts begin to fail: a service's refused calls, or a task name's failed runs.

Rules:

* Some attempts fail whatever the load. Only a cluster of failures that chance does not explain lowers the limit.
* A cluster at a load that has worked may be an outage. The next success restores the limit, and only a repeat counts.
* Attempts are judged in the order of their starts. A refusal returns sooner than an answer, so in the order of their
  ends, a few would look like a streak.
"""

from __future__ import annotations

import enum
import math
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from greenworker.base.units import DAY

HEADROOM = 0.8  # of the load at which attempts have failed
PROBE_GROWTH = 1.25  # in each round of attempts
CAREFUL_GROWTH = 1.1  # the same, once there is a ceiling
PROBE_DELAYS = (0, 2, 30, 120, 600, 3_600)  # seconds until the next probe, by how often the ceiling has been confirmed
CONFIRMED = 2  # an index into those
QUICK_FAILURE = 0.5  # seconds; slower failures, such as timeouts, make a probe costly and lengthen its delay
PASSING_ROUNDS = 4  # of successes above the ceiling, which disprove it
REPEAT_TIME = 12.0  # seconds; clusters that begin closer together are no separate outages
EXPERIMENT_TIME = 30.0  # seconds after which an experiment without a result no longer delays others
MAX_AGE = 30 * DAY  # of a confirmed ceiling that no load has tested
MAX_UNCONFIRMED_AGE = 900.0  # seconds
CHECK_FAILURES = 6  # that make a share of failures worth comparing
CHECK_DIVISOR = 3  # of the limit

MAX_CLUSTER = 24  # failures
EVIDENCE = 7.0  # a log-likelihood ratio; by chance, about one failure in a thousand completes such a cluster
DENSE = 3  # attempts per failure; at a load that has never worked, such a cluster needs half the evidence
COINCIDENCE = 0.1  # the highest probability that chance has put a failure just where it was expected
MIN_USUAL = 0.002  # shares of failures, like the next two
COMMON = 0.02
MAX_UNCHECKED = 0.05
USUAL_WINDOW = 300  # attempts
MAX_STREAK = 5  # failures in a row that count for a share; the rest are an outage


class CeilingState(enum.Enum):
    OPEN = enum.auto()  # no limit
    BACKING_OFF = enum.auto()  # after a cluster, until an attempt succeeds under the lower limit
    LIMITED = enum.auto()  # below the load that has failed, until a probe is due
    PROBING = enum.auto()  # successes raise the limit, until failures repeat or the ceiling is disproved
    CHECKING = enum.auto()  # failures have gone on, so far fewer tasks run, to show whether the load matters at all


OPEN, BACKING_OFF, LIMITED, PROBING, CHECKING = CeilingState


class Incident(NamedTuple):
    """The cluster with which a ceiling has last begun to back off."""

    interrupted: CeilingState = OPEN
    earlier_load: float = 0  # at the cluster before
    load: int = 0
    began_at: float = -math.inf
    seconds: float = 0.0  # that the failure took
    mean_load: float = math.inf  # of the successes since the previous incident, if that was within REPEAT_TIME


class Chance:
    """Tells clusters of failures from the ``usual`` share, which comes whatever the load."""

    def __init__(self) -> None:
        self.usual = MIN_USUAL
        self.max_usual = MAX_UNCHECKED
        self.attempts = self.failures = 0  # since ``take_share``
        self.recent: deque[tuple[int, int]] = deque(maxlen=MAX_CLUSTER)  # the numbers and loads of failed attempts
        self.expected_at = math.inf  # the number of the attempt that will fail if the load is the cause
        self._streak = 0

    def count(self, *, has_failed: bool) -> None:
        self._streak = self._streak + 1 if has_failed else 0
        if self._streak <= MAX_STREAK:
            self.attempts += 1
            self.failures += has_failed
            if has_failed or self.usual > MIN_USUAL:
                self.usual = min(self.usual + (has_failed - self.usual) / USUAL_WINDOW, self.max_usual)

    def take_share(self) -> float:
        """Return the share of failures, and count afresh."""
        share = self.failures / max(1, self.attempts)
        self.attempts = self.failures = 0
        return share

    def find_cluster(self, number: int, load: int, *, is_new_load: bool) -> int:
        """Add a failure. If it completes a cluster, return about the lowest load in that, and otherwise 0."""
        nearest = sorted(self.recent, key=lambda other: abs(other[0] - number))
        self.recent.append((number, load))
        if 0 < (number + 1 - self.expected_at) * self.usual < COINCIDENCE:
            return load
        first = last = number
        lowest = load
        for count, (other, other_load) in enumerate(nearest, 1):
            first = min(first, other)
            last = max(last, other)
            lowest = min(lowest, other_load)
            attempts = max(count, last - first)
            looks_like_hard_limit = is_new_load and self.usual < COMMON and attempts <= DENSE * count
            needed = EVIDENCE / 2 if looks_like_hard_limit else EVIDENCE
            if _evidence(count, attempts, _with_margin(self.usual)) > needed:
                return max(lowest, math.ceil(HEADROOM * load))
        return 0


def _evidence(failures: int, attempts: int, usual: float) -> float:
    share = failures / attempts
    if share <= usual:
        return 0.0
    evidence = failures * math.log(share / usual)
    if share < 1:
        evidence += (attempts - failures) * math.log((1 - share) / (1 - usual))
    return evidence


def _with_margin(share: float) -> float:
    """Return a share with room for the error of its estimate."""
    return share + share * (1 - share) / 2


class Ceiling:
    """The ``limit`` on a load, which is a number of tasks at once. Times are monotonic."""

    def __init__(self, floor: int, baseline: int, max_usual: float, log: Callable[[str], object]) -> None:
        self.state = OPEN
        self.limit = math.inf
        self.confirmations = 0
        self.reason = ""
        self.chance = Chance()
        self._floor = floor
        self._baseline = baseline
        self._max_usual = max_usual
        self._log = log
        self._number = 0  # of the last attempt
        self._entered_at = -math.inf  # this state
        self._incident = Incident()
        self._failed_with = 0.0  # the load at the last cluster
        self._proven = 0  # the highest load that has succeeded since the last incident
        self._work = 0.0  # the seconds of all those successes
        self._passed = 0  # while probing, the successes above the ceiling
        self._share = 0.0  # while checking, the share of failures before

    @property
    def learned(self) -> int:
        """The ceiling, or 0 if no failures have confirmed one."""
        return self._below(self._failed_with) if self.confirmations else 0

    @property
    def is_down(self) -> bool:
        """Whether attempts fail even at the baseline."""
        return self.state is BACKING_OFF and self._failed_with <= self._baseline

    @property
    def fails_at_random(self) -> bool:
        return self.state is OPEN and self.chance.usual > COMMON

    def is_experimenting(self, now: float) -> bool:
        return self.state not in {OPEN, LIMITED} and now < self._entered_at + EXPERIMENT_TIME

    def restore(self, ceiling: int, confirmations: int, learned_at: float) -> None:
        """Begin with what an earlier process has ``learned``."""
        self.confirmations = min(max(1, confirmations), len(PROBE_DELAYS) - 1)
        self._failed_with = math.ceil(ceiling / HEADROOM)
        self._enter(LIMITED, self.learned, learned_at)
        self.reason = "it refused more before the last restart"

    def lift(self, reason: str, now: float) -> None:
        self.confirmations = 0
        self._enter(OPEN, math.inf, now)
        self._log(f"may rise again: {reason}")

    def begin(self, load: int, now: float) -> int:
        """Count the start of an attempt, which ``load`` includes, and return its number."""
        self._number += 1
        if self.state is OPEN:
            return self._number
        max_age = MAX_AGE if self.confirmations >= CONFIRMED else MAX_UNCONFIRMED_AGE
        if now > self._entered_at + max_age:
            self.lift("its limit has expired", now)
        elif self.state is BACKING_OFF or (self.state is PROBING and load >= self._failed_with):
            self.chance.expected_at = min(self.chance.expected_at, self._number)
        return self._number

    def on_success(self, load: int, began_at: float, now: float, is_busy: Callable[[float], bool]) -> None:
        """Count a success with the ``load`` at its start. No experiment begins while another ``is_busy``."""
        self._work += now - began_at
        if not self._is_current(load, began_at):
            return
        self.chance.count(has_failed=False)
        self._proven = max(self._proven, load)
        if self.state is BACKING_OFF:
            self._recover(now)
        elif self.state is PROBING:
            self._probe(load, now)
        elif self.state is CHECKING:
            self._check(now)
        elif self.state is LIMITED and not is_busy(now):
            self._begin_experiment(load, now)

    def on_failure(self, number: int, load: int, began_at: float, now: float, what: str) -> None:
        """Count a failure. ``what`` describes such failures for the operator."""
        is_current = self._is_current(load, began_at)
        if self.state is BACKING_OFF and not is_current:
            self.limit = max(self._floor, self.limit - 1)  # it says nothing new, but no other may take its place
            if load >= HEADROOM * self._incident.load:
                self._failed_with = min(self._failed_with, load)
        elif is_current:
            lowest = self.chance.find_cluster(number, load, is_new_load=load > self._proven)
            self.chance.count(has_failed=True)
            if lowest and self.state is not CHECKING:
                self.reason = f"{what} with {lowest} at once"
                self._back_off(lowest, now - began_at, now)

    def _is_current(self, load: int, began_at: float) -> bool:
        """Return whether an attempt tests this state. A task that started earlier may have made its call only now."""
        if self.state is BACKING_OFF and load > max(self._below(self._failed_with), self._baseline):
            return False
        if self.state is CHECKING and load > max(self.limit, self._baseline):
            return False
        return began_at >= self._entered_at

    def _back_off(self, load: int, seconds: float, now: float) -> None:
        if self.state is BACKING_OFF:
            limit = self._floor  # the first cut has not helped, so it may be an outage
        else:
            limit = self._below(min(load, self.limit))
            period = now - self._incident.began_at
            mean_load = self._work / period if 0 < period < REPEAT_TIME else math.inf
            self._incident = Incident(self.state, self._failed_with, load, now, seconds, mean_load)
            self._work = 0.0
        if self.state is OPEN:
            self.chance.take_share()
            self._log(f"is limited to {max(limit, self._baseline)} at once: {self.reason}")
        self._failed_with = load
        self._enter(BACKING_OFF, limit, now)

    def _recover(self, now: float) -> None:
        """Decide what the failures have meant, now that an attempt has succeeded again."""
        incident = self._incident
        is_outage = self.is_down and incident.mean_load == math.inf
        if is_outage:
            self._failed_with = incident.earlier_load
            self.chance.take_share()
        elif self.is_down:  # a rate limit looks like outages in a row: once it is exceeded, it refuses any load
            self._failed_with = min(incident.load, incident.mean_load)
        if is_outage and not self.confirmations:
            self.lift("it works again", now)
        elif incident.interrupted is OPEN and not self.is_down and PROBE_GROWTH * incident.load < self._proven:
            self._enter(PROBING, self._proven, now)
        else:
            if is_outage or incident.interrupted is LIMITED:  # the long delays were earned under other conditions
                self.confirmations = min(self.confirmations, CONFIRMED)
            else:
                self.confirmations = min(self.confirmations + 1, len(PROBE_DELAYS) - 1)
            self._enter(LIMITED, self.learned, now)
        self._proven = 0

    def _begin_experiment(self, load: int, now: float) -> None:
        chance = self.chance
        delay = PROBE_DELAYS[self.confirmations] * max(1.0, self._incident.seconds / QUICK_FAILURE)
        if chance.failures >= CHECK_FAILURES:
            self._share = chance.take_share()
            if self._share > chance.max_usual:
                self._enter(CHECKING, max(self._floor, self.limit // CHECK_DIVISOR), now)
        elif now >= self._entered_at + min(delay, PROBE_DELAYS[-1]) and load >= HEADROOM * self.limit:
            self._enter(PROBING, self.limit + 1, now)

    def _probe(self, load: int, now: float) -> None:
        is_at_ceiling = self.confirmations and load < self._failed_with <= self.limit
        growth = CAREFUL_GROWTH if self.confirmations else PROBE_GROWTH
        if self.limit < growth * load and not is_at_ceiling:
            self.limit += 1
        self._passed += load > self._failed_with
        if self._passed >= PASSING_ROUNDS * self._failed_with and now > self._entered_at + REPEAT_TIME:
            self.lift(f"{load} at once have worked", now)

    def _check(self, now: float) -> None:
        chance = self.chance
        if chance.attempts * self._share < CHECK_FAILURES:
            return
        share = chance.take_share()
        if not self._share / 2 <= share <= min(2.5 * self._share, self._max_usual):
            self._enter(LIMITED, self.learned, now)
        else:
            chance.usual = min((share + self._share) / 2, self._max_usual)
            chance.max_usual = max(MAX_UNCHECKED, _with_margin(chance.usual))
            self.lift(f"about {share:.0%} fail with fewer at once too", now)

    def _below(self, load: float) -> int:
        return max(self._floor, int(HEADROOM * load))

    def _enter(self, state: CeilingState, limit: float, now: float) -> None:
        self.state = state
        self.limit = limit
        self._entered_at = now
        self._passed = 0
        self.chance.recent.clear()
        self.chance.expected_at = math.inf
