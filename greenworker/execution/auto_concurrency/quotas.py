"""Rate-limit refusals: which of them are one account's, and when they justify a pause. Times are monotonic."""

from __future__ import annotations

import math
from collections import deque

RECENT_ANSWERS = 8
MAX_REFUSED_ACCOUNTS = 100  # of one service
REFUSED_TIME = 60.0  # seconds for which an account counts as refused
CUSTOMER_TIME = 120.0  # seconds for which another account or host counts as a customer that a pause would hurt

MAX_PAUSE = 65.0  # seconds; a little more than the window of a quota per minute
WELL_AHEAD_ROUNDS = 5  # of calls, and at least the following seconds
WELL_AHEAD = 1.0
MIN_SAMPLE_INTERVAL = 0.25  # seconds, like the next; it doubles from one to the other
MAX_SAMPLE_INTERVAL = 8.0


class Accounts:
    """The accounts of one service. An account is the hash of a credential, or 0 without one."""

    def __init__(self) -> None:
        self._answered: deque[int] = deque(maxlen=RECENT_ANSWERS)
        self._refused_at: dict[int, float] = {}  # the oldest first
        self._last_refused: deque[int] = deque(maxlen=2)
        self._changed_at = -math.inf  # when two answers in a row last went to different accounts

    def on_answer(self, account: int, now: float) -> None:
        if self._answered and account != self._answered[-1]:
            self._changed_at = now
        self._answered.append(account)

    def on_refusal(self, account: int, now: float) -> bool:
        """Count a refusal, and return whether it concerns only that account."""
        is_repeated = now < self._refused_at.pop(account, -math.inf) + REFUSED_TIME
        self._refused_at[account] = now
        self._last_refused.append(account)
        for oldest, at in list(self._refused_at.items()):
            if now < at + REFUSED_TIME and len(self._refused_at) <= MAX_REFUSED_ACCOUNTS:
                break
            del self._refused_at[oldest]
        return bool(account) and is_repeated and self.others_succeed

    @property
    def others_succeed(self) -> bool:
        """Whether most recent answers went to accounts that have not been refused."""
        return 2 * sum(account not in self._refused_at for account in self._answered) > len(self._answered)

    def is_only_refused(self, account: int) -> bool:
        """Return whether the last two refusals were both this account's."""
        return self._last_refused.count(account) == 2

    def has_several(self, now: float) -> bool:
        return now < self._changed_at + CUSTOMER_TIME


class Quota:
    """The only rule that holds tasks below the baseline: a pause after this worker's own speed has spent a quota.

    The lead is how long a worker at the baseline would need to catch up. A pause uses it up.
    """

    def __init__(self, baseline: int) -> None:
        self.paused_until = -math.inf
        self._baseline = baseline
        self._paused_at = -math.inf
        self._ahead_until = -math.inf
        self._well_ahead = WELL_AHEAD  # the lead, in seconds, that allows a whole pause

    def on_answer(self, load: int, began_at: float, now: float) -> None:
        if began_at < self._paused_at:
            return
        self.paused_until = -math.inf
        if load > self._baseline:
            seconds = now - began_at
            self._well_ahead = max(WELL_AHEAD, WELL_AHEAD_ROUNDS * seconds)
            ahead_until = max(self._ahead_until, now) + seconds / self._baseline
            self._ahead_until = min(ahead_until, now + self._well_ahead + MAX_PAUSE)

    def pause(self, now: float, retry_after: float | None) -> float:
        """Begin a pause if the lead allows one, and return its seconds. A small lead covers a quota per second."""
        lead = self._ahead_until - now
        if lead <= 0:
            return 0.0
        longest = MAX_PAUSE if lead >= self._well_ahead else min(lead, WELL_AHEAD)
        seconds = min(retry_after or longest, longest)
        self._ahead_until = -math.inf
        self._paused_at = now
        self.paused_until = now + seconds
        return seconds

    def is_sample_due(self, last_start: float, now: float) -> bool:
        """Return whether a task of a paused name should start, to find out if calls are accepted again."""
        interval = min(max(MIN_SAMPLE_INTERVAL, last_start - self._paused_at), MAX_SAMPLE_INTERVAL)
        return now >= last_start + interval
