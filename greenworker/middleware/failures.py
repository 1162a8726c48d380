"""Middleware that tells the pool which runs have not ended well, for ``adaptive/policy``."""

from __future__ import annotations

from greenworker.adaptive.policy import Verdict
from greenworker.execution.middleware import Middleware
from greenworker.execution.outcome import Failed, Outcome, Rejected, Requeued, Retried, Revoked, TimedOut
from greenworker.execution.request import Request
from greenworker.pool.paced import PacedRun


class MarkFailures(Middleware):
    """Marks failures, retries and timeouts. Exceptions that the task lists in ``throws`` are none of these."""

    @property
    def observes_success(self) -> bool:
        return False

    def on_outcome(self, request: Request, outcome: Outcome) -> None:
        if not isinstance(request.run, PacedRun):
            return
        if isinstance(outcome, Retried | TimedOut) or (isinstance(outcome, Failed) and not outcome.expected):
            request.run.verdict = Verdict.FAILURE
        elif isinstance(outcome, Rejected | Requeued | Revoked):
            request.run.verdict = Verdict.NEITHER
