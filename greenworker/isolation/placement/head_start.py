"""Lets the first green run of each task name prepare the worker's process before other runs join it.

A task that was written for prefork may set things up lazily, and expects nobody to look meanwhile:

    if not fees:
        fees.extend(fetch())  # with twenty first runs at once, each fee is there twenty times

The examination cannot object to that, because only a process's first run does it.

Rules:

* A head start ends with the first success of about the usual length: a quicker run may have returned before the set-up.
  If runs are short, it waits for that, which is cheap and needs no estimate.
* For long runs, it only covers the set-up that the children have shown. The others then reach the same line that much
  later, wherever in the task it is.
* The first runs of different names take turns too, because they may fill the same global.
* A name that the user has declared thread-safe takes no such turns, and has the head start of a name that has never
  run. So what the worker has learned does not make a restart slower than the first start.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping

from greenworker.isolation.placement.profiles import BRIEF_RUN, USUAL_WARM_UP, Profile

MARGIN = 2  # times the measured warm-up
# In seconds
USUAL_HEAD_START = MARGIN * USUAL_WARM_UP
SUCCESS_TIMEOUT = 5.0  # for the first of short runs, which may hang
MIN_GAP = 0.1  # between the first runs of two names
MAX_HEAD_START = 10.0  # also the longest wait of a name for all others together

MAX_ATTEMPTS = 3  # a run that fails may not have got as far as the set-up
USUAL_SHARE = 0.5  # of a typical run; one that takes less has returned early
MAX_EARLY_RETURNS = 100  # and they may take USUAL_HEAD_START together, in case all runs have become that quick


class HeadStarts:
    """Times are monotonic. Nothing here logs, locks or waits."""

    def __init__(self, profiles: Mapping[str, Profile]) -> None:
        self.cold = set(profiles.values())  # the names whose head start is not over
        self._profiles = profiles
        self._deadlines: dict[Profile, float] = {}  # of the first runs that have started
        self._held_since: dict[Profile, float] = {}  # by other names
        self._attempts: Counter[Profile] = Counter()
        self._early_returns: dict[Profile, list[float]] = {}  # the seconds that each has taken
        self._latest: tuple[Profile, str] | None = None  # the first run that has started last, with its task id
        self._others_wait_until = -math.inf

    def holds(self, profile: Profile, parent_id: str | None, now: float) -> bool:
        """Return whether a green run of a ``cold`` name has to wait."""
        deadline = self._deadlines.get(profile)
        if deadline is not None:
            return now < deadline
        if profile.is_declared_safe or self._latest is None or now >= self._others_wait_until:
            return False
        _, latest_id = self._latest
        if parent_id == latest_id:  # that run may be waiting for this one
            return False
        return now < self._held_since.setdefault(profile, now) + MAX_HEAD_START

    def on_start(self, profile: Profile, task_id: str, now: float) -> None:
        """Note the start of a green run of a ``cold`` name."""
        if profile in self._deadlines:
            self.cold.discard(profile)
            return
        if profile.is_declared_safe:
            self._deadlines[profile] = now + USUAL_HEAD_START
            return
        own = max(USUAL_HEAD_START, _needed_by(profile))
        gap = max(MIN_GAP, _needed_by(profile), self._hidden_set_up())
        usual_run = _usual_run(profile) or math.inf
        if usual_run < SUCCESS_TIMEOUT:
            own = max(own, SUCCESS_TIMEOUT)
        if usual_run < BRIEF_RUN:
            gap = own
        self._deadlines[profile] = now + own
        self._latest = profile, task_id
        self._others_wait_until = now + gap

    def on_end(self, profile: Profile, seconds: float, *, has_succeeded: bool) -> None:
        """Note the end of a green run of a ``cold`` name, which has taken ``seconds``."""
        self._deadlines.pop(profile, None)
        if has_succeeded and seconds < USUAL_SHARE * _usual_run(profile):
            early_returns = self._early_returns.setdefault(profile, [])
            early_returns.append(seconds)
            is_over = len(early_returns) >= MAX_EARLY_RETURNS or sum(early_returns) >= USUAL_HEAD_START
        else:
            self._attempts[profile] += 1
            is_over = has_succeeded or self._attempts[profile] >= MAX_ATTEMPTS
        if is_over:
            self.cold.discard(profile)
        if self._latest is not None and self._latest[0] is profile:
            self._latest = None

    def _hidden_set_up(self) -> float:
        """In the children, another name may have come first and done a set-up that this one needs too."""
        needs = [_needed_by(each) for each in self._profiles.values() if each.is_green]
        return min(USUAL_HEAD_START, max(needs, default=0.0))


def _usual_run(profile: Profile) -> float:
    """Return the seconds of a typical run, or 0 if they are not known or do not count."""
    if profile.is_declared_safe:
        return 0.0
    return profile.verdict.cpu + profile.verdict.waited


def _needed_by(profile: Profile) -> float:
    warm_up = profile.verdict.warm_up
    if warm_up is None:
        return USUAL_HEAD_START
    return min(MAX_HEAD_START, MARGIN * warm_up)
