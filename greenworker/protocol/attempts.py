"""The numbers of a task's attempts, and their order.

A failed task that an operator sends again gets all its retries back, so its count of retries does not say how often it
has run. A header has the attempts that the count leaves out.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from greenworker.protocol.results import RETRY

EARLIER_ATTEMPTS = "x-greenworker-earlier-attempts"
MAX_EARLIER_ATTEMPTS = 2**31 - 1
CLOCK_SKEW = 10.0  # seconds by which the clocks of two workers may differ


def earlier_attempts(headers: Mapping[str, Any]) -> int:
    """Return the attempts that a message's retries do not count. Ignore what else a sender has put into the header."""
    value = headers.get(EARLIER_ATTEMPTS)
    if type(value) is int and 0 < value < MAX_EARLIER_ATTEMPTS:
        return value
    return 0


def attempt_number(retries: int, headers: Mapping[str, Any]) -> int:
    """Return the number of the attempt that a message starts, counted from 1."""
    return earlier_attempts(headers) + retries + 1


def latest_first[Entry: Mapping[str, Any]](entries: Iterable[Entry]) -> list[Entry]:
    """Sort entries of the history by their time, except that an attempt never counts as later than its own retry.

    A task may send its retry before it has ended, and the retry may then end first. The numbers alone would not do
    either, because they start again if a sender reuses an id.
    """
    times: defaultdict[tuple[str, int], list[float]] = defaultdict(list)  # by id and attempt
    timed = []
    for entry in sorted(entries, key=_number_of, reverse=True):
        at = entry["at"]
        if entry["state"] == RETRY:
            started_at = at - (entry["runtime"] or 0.0)
            successors = times[entry["id"], _number_of(entry) + 1]
            at = min([at, *(each for each in successors if each > started_at - CLOCK_SKEW)])
        times[entry["id"], _number_of(entry)].append(at)
        timed.append((at, entry))
    timed.sort(key=lambda pair: pair[0], reverse=True)  # stable, so of two with one time, the higher number leads
    return [entry for _, entry in timed]


def _number_of(entry: Mapping[str, Any]) -> int:
    """Celery's nodes report no number."""
    return entry.get("attempt") or 0
