"""Finds the load at which attempts begin to fail: a service's refused calls, or a task name's failed runs.

Rules:

* Some attempts fail whatever the load. Only a cluster of failures that chance does not explain lowers the limit.
* A cluster at a load that has worked may be an outage. The next success restores the limit, and only a repeat counts.
* Refusals that come in bursts are put down to the load, until a check at a far lower load shows otherwise.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable
from typing import NamedTuple

from greenworker.base.units import DAY
from greenworker.execution.auto_concurrency.chance import BURSTY, COMMON, SCATTERED, Chance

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
CHECK_PROBATION = 100  # attempts after a check, in which a cluster suggests that other workers had filled the service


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
        self._was_doubted = False  # whether this limit has been probed early, as the result of a coincidence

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

    def lift(self, reason: str, now: float) -> None:
        self.confirmations = 0
        self._was_doubted = False
        self.chance.forget_pattern()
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
                lowest = max(lowest, math.ceil(HEADROOM * load))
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
        if self.state is LIMITED or (self.state is OPEN and self.chance.attempts < CHECK_PROBATION):
            self.chance.doubt_check()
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
            self.chance.forget_pattern()
        elif self.is_down:  # a rate limit looks like outages in a row: once it is exceeded, it refuses any load
            self._failed_with = min(incident.load, incident.mean_load)
        if is_outage and not self.confirmations:
            self.lift("it works again", now)
        elif incident.interrupted is OPEN and not self.is_down and PROBE_GROWTH * incident.load < self._proven:
            self._enter(PROBING, self._proven, now)
        else:
            self._confirm(is_outage=is_outage)
            self._enter(LIMITED, self.learned, now)
        self._proven = 0

    def _confirm(self, *, is_outage: bool) -> None:
        """Choose the delay of the next probe."""
        if not is_outage and self._incident.interrupted is not LIMITED:
            self.confirmations = min(self.confirmations + 1, len(PROBE_DELAYS) - 1)
        elif self.chance.pattern is BURSTY and 2 * self._failed_with >= self._incident.earlier_load:
            # Another worker has probably probed. If that hastened this one's probe, they would never settle.
            self.confirmations = min(self.confirmations + 1, CONFIRMED + 1)
        else:  # the long delays were earned under other conditions
            self.confirmations = min(self.confirmations, CONFIRMED)

    def _begin_experiment(self, load: int, now: float) -> None:
        chance = self.chance
        delay = PROBE_DELAYS[self.confirmations] * max(1.0, self._incident.seconds / QUICK_FAILURE)
        failures = chance.streaks if chance.pattern is BURSTY else chance.failures
        if chance.pattern is SCATTERED and self.confirmations < CONFIRMED and not self._was_doubted:
            self._was_doubted = True
            self.confirmations = 0
            self._enter(PROBING, self.limit + 1, now)
        elif failures >= CHECK_FAILURES:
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
        if chance.pattern is BURSTY:
            if chance.failures < chance.attempts * self._share / 2:
                self._failed_with = self.learned  # the load matters, so the limit was still too high
            elif chance.streaks < CHECK_FAILURES:
                return  # another worker's probe may have caused the first few
        share = chance.take_share()
        if not self._share / 2 <= share <= min(2.5 * self._share, self._max_usual):
            self._enter(LIMITED, self.learned, now)
        else:
            chance.accept(min((share + self._share) / 2, self._max_usual))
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
