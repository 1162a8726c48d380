"""The header in which a parked message remembers since when its task has been waiting."""

from __future__ import annotations

import math
from dataclasses import replace

from greenworker.protocol.message import Envelope

# The Unix time, the retry count and the task's id. The last two make it void in a retry, or if a task forwards it.
WAITING_SINCE = "x-greenworker-waiting-since"


def mark_waiting(envelope: Envelope, since: float) -> Envelope:
    """Return ``envelope`` with the header, unless it has been parked before."""
    if parked_since(envelope) is not None:
        return envelope
    return replace(envelope, headers={**envelope.headers, WAITING_SINCE: f"{since:.3f} {_attempt_of(envelope)}"})


def parked_since(envelope: Envelope) -> float | None:
    """Return the Unix time at which a worker first received this message, if it has been parked."""
    value = envelope.headers.get(WAITING_SINCE)
    if not isinstance(value, str):
        return None
    text, _, attempt = value.partition(" ")
    try:
        since = float(text)
    except ValueError:  # not written by greenworker
        return None
    return since if attempt == _attempt_of(envelope) and math.isfinite(since) else None


def _attempt_of(envelope: Envelope) -> str:
    """A failed task that is sent again has the same id and retry count, but a new timestamp."""
    headers = envelope.headers
    fields = headers.get("retries"), envelope.properties.get("timestamp"), headers.get("id")
    return " ".join(f"{field!s:.64}" for field in fields).encode("ascii", "replace").decode()
