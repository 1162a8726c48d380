"""Measures how long tasks wait and run, and how they end, for the supervisor's metrics.

Every task passes here, so the common case is a few operations on one list of numbers, without a lock or a new object.
Where slots are native threads, two of them may add to a number at the same moment, and one be lost: these are
statistics.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Mapping
from typing import Any

from greenworker.execution.middleware import Companion
from greenworker.execution.outcome import (
    Failed,
    Ignored,
    Outcome,
    PutBack,
    Rejected,
    Retried,
    Revoked,
    Succeeded,
    TimedOut,
)
from greenworker.execution.request import Request
from greenworker.protocol.display import bounded_text, shortened, text_of
from greenworker.protocol.metrics import (
    BOUNDS,
    LENGTH,
    MOST_SERIES,
    OTHER,
    OUTCOME,
    OUTCOMES,
    RUN_SUM,
    UNFINISHED,
    WAIT,
    WAIT_SUM,
)

LONGEST_NAME = 200  # characters
_WORDS: Mapping[type[Outcome], str] = {
    Failed: "failed",
    TimedOut: "failed",
    Retried: "retried",
    Rejected: "rejected",
    Ignored: "ignored",
    Revoked: "revoked",
    PutBack: "put_back",
}


class Measures(Companion):
    """``texts``: whether the texts of exceptions are kept, too, of which each task's last one is told."""

    def __init__(self, *, texts: bool) -> None:
        self._texts = texts
        self._names: set[str] = set()  # of the tasks that are told apart
        self._pairs: set[tuple[str, str]] = set()  # of exceptions and tasks, likewise
        self._tasks: dict[str, list[float]] = {}  # see protocol/metrics
        self._failures: dict[tuple[str, str], list[Any]] = {}  # how many, when the last, its text

    def settling(self, request: Request, outcome: Outcome) -> None:
        message = request.message
        numbers = self._tasks.get(message.task)
        if numbers is None:
            numbers = self._begin(message.task)
        if type(outcome) is not Succeeded and not self._finished(numbers, request, outcome):
            return
        runtime, waited = request.runtime, request.started_at - request.received_at
        if message.eta is not None:
            waited = min(waited, max(0.0, time.time() - runtime - message.eta.timestamp()))
        numbers[bisect_left(BOUNDS, runtime)] += 1
        numbers[WAIT + bisect_left(BOUNDS, waited)] += 1
        numbers[RUN_SUM] += runtime
        numbers[WAIT_SUM] += waited

    def take(self) -> dict[str, Any]:
        """What was added since the last call, for JSON."""
        tasks, self._tasks = self._tasks, {}
        failures, self._failures = self._failures, {}
        return {"tasks": tasks, "failures": [[*pair, *found] for pair, found in failures.items()]}

    def _begin(self, task: str) -> list[float]:
        name = bounded_text(task, LONGEST_NAME)
        if name not in self._names:
            if len(self._names) >= MOST_SERIES:
                name = OTHER
            self._names.add(name)
        return self._tasks.setdefault(name, [0] * LENGTH)

    def _finished(self, numbers: list[float], request: Request, outcome: Outcome) -> bool:
        """Count an outcome that is no success. Returns whether the body came to its end."""
        word = _WORDS[type(outcome)]
        numbers[OUTCOME + OUTCOMES.index(word)] += 1
        if word == "failed" and outcome.error is not None:
            self._fail(request.message.task, outcome.error)
        return word not in UNFINISHED

    def _fail(self, task: str, error: BaseException) -> None:
        pair = bounded_text(type(error).__name__, LONGEST_NAME), bounded_text(task, LONGEST_NAME)
        if pair not in self._pairs:
            if len(self._pairs) >= MOST_SERIES:
                pair = OTHER, OTHER
            self._pairs.add(pair)
        found = self._failures.setdefault(pair, [0, 0.0, None])
        found[0] += 1
        found[1] = time.time()
        if self._texts:
            found[2] = shortened(text_of(error))
