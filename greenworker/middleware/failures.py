"""Middleware that tells the pool which runs have failed, for ``concurrency = auto``."""

from __future__ import annotations

from greenworker.execution.middleware import Middleware
from greenworker.execution.outcome import Failed, Outcome, Retried, TimedOut
from greenworker.execution.request import Request
from greenworker.pool.paced import PacedRun


class MarkFailures(Middleware):
    """Marks failures, retries and timeouts. Exceptions that the task lists in ``throws`` are none of these."""

    @property
    def observes_success(self) -> bool:
        return False

    def on_outcome(self, request: Request, outcome: Outcome) -> None:
        is_failure = isinstance(outcome, Retried | TimedOut) or (isinstance(outcome, Failed) and not outcome.expected)
        if is_failure and isinstance(request.run, PacedRun):
            request.run.failed = True
