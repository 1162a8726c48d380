"""Lets the first green run of each task name prepare the worker's process before other runs join it.

A task that was written for prefork may set things up lazily, and expects nobody to look meanwhile:

    if not fees:
        fees.extend(fetch())  # with twenty first runs at once, each fee is there twenty times

The examination cannot object to that, because only a process's first run does it.

Rule: a head start ends with the first success, or when the set-up should be over, judging by the runs in children. It
need not cover the whole run. The others reach the same line that much later, wherever in the task it is.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping

from greenworker.isolation.placement.profiles import USUAL_WARM_UP, Profile

MARGIN = 2  # times the measured warm-up
# In seconds
USUAL_HEAD_START = MARGIN * USUAL_WARM_UP
MIN_GAP = 0.1  # between the first runs of two names
MAX_HEAD_START = 10.0

MAX_ATTEMPTS = 3  # a run that fails may not have got as far as the set-up


class HeadStarts:
    """Times are monotonic. Nothing here logs, locks or waits."""

    def __init__(self, profiles: Mapping[str, Profile]) -> None:
        self.cold = set(profiles.values())  # the names whose head start is not over
        self._profiles = profiles
        self._deadlines: dict[Profile, float] = {}  # of the first runs that have started
        self._attempts: Counter[Profile] = Counter()
        self._latest: Profile | None = None  # the name whose first run has started last
        self._others_wait_until = -math.inf

    def holds(self, profile: Profile, now: float) -> bool:
        """Return whether a green run of a ``cold`` name has to wait."""
        deadline = self._deadlines.get(profile)
        if deadline is None:  # two names may fill the same global
            return now < self._others_wait_until
        return now < deadline

    def on_start(self, profile: Profile, now: float) -> None:
        """Note the start of a green run of a ``cold`` name."""
        if profile in self._deadlines:
            self.cold.discard(profile)
            return
        needed = _needed_by(profile)
        self._deadlines[profile] = now + max(USUAL_HEAD_START, needed)
        self._latest = profile
        self._others_wait_until = now + max(MIN_GAP, needed, self._hidden_set_up())

    def on_end(self, profile: Profile, *, has_succeeded: bool) -> None:
        """Note the end of a green run of a ``cold`` name."""
        self._deadlines.pop(profile, None)
        self._attempts[profile] += 1
        if has_succeeded or self._attempts[profile] >= MAX_ATTEMPTS:
            self.cold.discard(profile)
        if profile is self._latest:
            self._others_wait_until = -math.inf

    def _hidden_set_up(self) -> float:
        """In the children, another name may have come first and done a set-up that this one needs too."""
        needs = [_needed_by(each) for each in self._profiles.values() if each.is_green]
        return min(USUAL_HEAD_START, max(needs, default=0.0))


def _needed_by(profile: Profile) -> float:
    warm_up = profile.verdict.warm_up
    if warm_up is None:
        return USUAL_HEAD_START
    return min(MAX_HEAD_START, MARGIN * warm_up)
