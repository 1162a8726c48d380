"""Middleware that measures wait times, run times and outcomes for the supervisor's metrics.

It runs for every task, so the common case is a few operations on one list of numbers, with no lock and no allocation.
With thread slots, concurrent updates may occasionally be lost, which is acceptable for statistics. The
supervisor limits the number of series.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Mapping
from typing import Any

from greenworker.app.masking import MaskedCall
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.outcome import (
    Failed,
    Ignored,
    Outcome,
    Rejected,
    Requeued,
    Retried,
    Revoked,
    Succeeded,
    TimedOut,
)
from greenworker.execution.request import Request
from greenworker.protocol.display import bounded_text, safe_str, shorten
from greenworker.protocol.metrics import BOUNDS, LENGTH, OUTCOME, OUTCOMES, RUN_SUM, UNFINISHED, WAIT, WAIT_SUM

MAX_NAME_LENGTH = 200  # characters of an exception's class name
_LABELS: Mapping[type[Outcome], str] = {
    Failed: "failed",
    TimedOut: "failed",
    Retried: "retried",
    Rejected: "rejected",
    Ignored: "ignored",
    Revoked: "revoked",
    Requeued: "put_back",
}


class TaskMetrics(Middleware):
    """Accumulates task metrics. With ``texts``, also keeps the latest message of each exception type and task."""

    def __init__(self, *, texts: bool) -> None:
        self._texts = texts
        self._tasks: dict[str, list[float]] = {}  # see protocol/metrics
        self._failures: dict[tuple[str, str], list[Any]] = {}  # count, time of the latest, its message

    def on_outcome(self, request: Request, outcome: Outcome) -> None:
        message = request.message
        numbers = self._tasks.get(message.task)
        if numbers is None:
            numbers = self._tasks.setdefault(message.task, [0] * LENGTH)
        if type(outcome) is not Succeeded and not self._count_outcome(numbers, request, outcome):
            return
        runtime, waited = request.runtime, request.started_at - request.received_at
        if message.eta is not None:
            waited = min(waited, max(0.0, time.time() - runtime - message.eta.timestamp()))
        numbers[bisect_left(BOUNDS, runtime)] += 1
        numbers[WAIT + bisect_left(BOUNDS, waited)] += 1
        numbers[RUN_SUM] += runtime
        numbers[WAIT_SUM] += waited

    def take(self) -> dict[str, Any]:
        """Return the data collected since the last call, in JSON-compatible form, and reset it."""
        tasks, self._tasks = self._tasks, {}
        failures, self._failures = self._failures, {}
        return {"tasks": tasks, "failures": [[*pair, *found] for pair, found in failures.items()]}

    def _count_outcome(self, numbers: list[float], request: Request, outcome: Outcome) -> bool:
        """Count an outcome other than success. Return whether the body ran to completion."""
        label = _LABELS[type(outcome)]
        numbers[OUTCOME + OUTCOMES.index(label)] += 1
        if label == "failed" and outcome.error is not None:
            self._count_failure(request, outcome.error)
        return label not in UNFINISHED

    def _count_failure(self, request: Request, error: BaseException) -> None:
        pair = bounded_text(type(error).__name__, MAX_NAME_LENGTH), request.message.task
        found = self._failures.setdefault(pair, [0, 0.0, None])
        found[0] += 1
        found[1] = time.time()
        if self._texts:
            found[2] = shorten(MaskedCall(request.task.app, request.message).error(safe_str(error)))
