"""What becomes of a task's message after each outcome. ``settlement`` carries it out."""

from __future__ import annotations

import enum
import logging
from collections.abc import Mapping

from greenworker.errors import (
    TaskLostError,
)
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

logger = logging.getLogger(__name__)


class Disposal(enum.Enum):
    """What happens to the message."""

    ACK = "ack"
    RETRY = "publish the retry, then ack"
    REJECT = "dead-letter or requeue, as the task asked"
    REQUEUE = "requeue"
    REPUBLISH = "publish a copy, because it was acked early or has stopped at a checkpoint"
    LOST = "cannot be requeued, because it was acked early"


# For each outcome: the disposal with a late ack, and with an early ack.
RULES: Mapping[type[Outcome], tuple[Disposal, Disposal]] = {
    Succeeded: (Disposal.ACK, Disposal.ACK),
    Failed: (Disposal.ACK, Disposal.ACK),
    TimedOut: (Disposal.ACK, Disposal.ACK),
    Retried: (Disposal.RETRY, Disposal.RETRY),
    Revoked: (Disposal.ACK, Disposal.ACK),
    Ignored: (Disposal.ACK, Disposal.ACK),
    Rejected: (Disposal.REJECT, Disposal.LOST),
    Requeued: (Disposal.REQUEUE, Disposal.LOST),
}


def needs_copy(outcome: Outcome, *, acked: bool) -> bool:
    """Return whether the task runs again as a copy of its message.

    After a checkpoint, a redelivery would look like a crash, and count towards a quorum queue's delivery limit.
    """
    if not isinstance(outcome, Requeued):
        return False
    if outcome.at_checkpoint:
        return True
    return outcome.terminated and acked


def report_lost(request: Request, outcome: Outcome) -> Outcome:
    """Log that an early-acked message cannot be requeued. Return the outcome to store."""
    logger.error("Task %s was acked when it started, so its message cannot be requeued and is lost", request)
    return failure_if_lost(request, outcome)


def failure_if_lost(request: Request, outcome: Outcome) -> Outcome:
    """Return ``outcome``, or a failure if it would requeue a message that is already acked."""
    if isinstance(outcome, Requeued) and request.delivery.settled is not None and not needs_copy(outcome, acked=True):
        return Failed(TaskLostError("the worker stopped while it ran"), "")
    return outcome
