"""Tells the failures that the load causes from those that come by chance.

Attempts are judged in the order of their starts. A refusal returns sooner than an answer, so in the order of their
ends, a few would look like a streak.
"""

from __future__ import annotations

import enum
import math
from collections import deque
from typing import NamedTuple

MAX_CLUSTER = 24  # failures
EVIDENCE = 7.0  # a log-likelihood ratio; by chance, about one failure in a thousand completes such a cluster
DENSE = 3  # attempts per failure; at a load that has never worked, such a cluster needs half the evidence
COINCIDENCE = 0.1  # the highest probability that chance has put a failure just where it was expected
MIN_USUAL = 0.002  # shares of failures, like the next two
COMMON = 0.02
MAX_UNCHECKED = 0.05
USUAL_WINDOW = 300  # attempts
MAX_STREAK = 5  # failures in a row that count for a share; the rest are an outage
PATTERN_WINDOW = 16  # refusals
MIN_PATTERN = 4  # refusals


class Pattern(enum.Enum):
    """How a service's refusals are spread. One that is full also refuses the next call; one that is flaky rarely does.

    The share of refusals cannot tell them apart: workers that together exceed a limit each see a small, steady share.
    """

    UNKNOWN = enum.auto()
    SCATTERED = enum.auto()
    BURSTY = enum.auto()
    CHECKED = enum.auto()  # as many have failed at a far lower load, so their spread does not matter


UNKNOWN, SCATTERED, BURSTY, CHECKED = Pattern


class Refusal(NamedTuple):
    number: int  # of its attempt
    gap: float  # to the number of the nearest refusal that was known then


class Chance:
    """Tells clusters of failures from the ``usual`` share, which comes whatever the load."""

    def __init__(self) -> None:
        self.usual = MIN_USUAL
        self.max_usual = MAX_UNCHECKED
        self.attempts = self.failures = self.streaks = 0  # since ``take_share``
        self.recent: deque[tuple[int, int]] = deque(maxlen=MAX_CLUSTER)  # the numbers and loads of failed attempts
        self.expected_at = math.inf  # the number of the attempt that will fail if the load is the cause
        self.pattern = UNKNOWN
        self._refusals: deque[Refusal] = deque(maxlen=PATTERN_WINDOW)
        self._streak = 0

    def count(self, *, has_failed: bool) -> None:
        self._streak = self._streak + 1 if has_failed else 0
        if self._streak <= MAX_STREAK:
            self.attempts += 1
            self.failures += has_failed
            self.streaks += self._streak == 1
            if has_failed and self.pattern is BURSTY and self._refusals[-1].gap <= DENSE:
                self.usual = max(MIN_USUAL, self.usual - 1 / USUAL_WINDOW)  # the first of this burst has raised it
            elif has_failed or self.usual > MIN_USUAL:
                self.usual = min(self.usual + (has_failed - self.usual) / USUAL_WINDOW, self.max_usual)

    def on_refusal(self, number: int) -> None:
        """Update the ``pattern``. Failed runs have none, since one customer's broken tasks also come in a row."""
        gap = min((abs(other.number - number) for other in self._refusals), default=math.inf)
        self._refusals.append(Refusal(number, gap))
        self._classify()

    def _classify(self) -> None:
        count = len(self._refusals)
        adjacent = sum(each.gap == 1 for each in self._refusals)
        close = sum(each.gap <= DENSE for each in self._refusals)
        if count < MIN_PATTERN or self.pattern is CHECKED or (self.pattern is BURSTY and adjacent > 1):
            return
        if adjacent >= max(MIN_PATTERN, count / 3):
            self.pattern = BURSTY
        else:
            self.pattern = SCATTERED if close <= count / 4 else UNKNOWN

    def forget_pattern(self) -> None:
        if self.pattern is not CHECKED:
            self._refusals.clear()
            self.pattern = UNKNOWN

    def accept(self, usual: float) -> None:
        """Take on the share that a check has found."""
        self.usual = usual
        self.max_usual = max(MAX_UNCHECKED, _with_margin(usual))
        self.pattern = CHECKED

    def doubt_check(self) -> None:
        """Discard the result of a check, if the refusals come in bursts."""
        if self.pattern is CHECKED:
            self.pattern = UNKNOWN
            self._classify()
            if self.pattern is BURSTY:
                self.usual = MIN_USUAL
                self.max_usual = MAX_UNCHECKED

    def take_share(self) -> float:
        """Return the share of failures, and count afresh."""
        share = self.failures / max(1, self.attempts)
        self.attempts = self.failures = self.streaks = 0
        return share

    def find_cluster(self, number: int, load: int, *, is_new_load: bool) -> int:
        """Add a failure. If it completes a cluster, return the lowest load in that, and otherwise 0."""
        nearest = sorted(self.recent, key=lambda other: abs(other[0] - number))
        self.recent.append((number, load))
        if 0 < (number + 1 - self.expected_at) * self.usual < COINCIDENCE and self.pattern is not SCATTERED:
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
                return lowest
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
