"""Since when a message has been waiting, and the header in which a parked one remembers that."""

from __future__ import annotations

import math
import re
from dataclasses import replace
from datetime import UTC, datetime

from greenworker.protocol.message import Envelope

# The Unix time, the retry count and the task's id. The last two make it void in a retry, or if a task forwards it.
WAITING_SINCE = "x-greenworker-waiting-since"
_DELAY_QUEUE = re.compile(r"celery_delayed_(\d\d?)")  # it holds a message for 2**N seconds: see broker/amqp/delays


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


def exists_since(envelope: Envelope) -> float:
    """Return the earliest Unix time at which the message is known to have existed, or infinity.

    Celery's clients do not say when they send a message, so that is known only of those that have been parked.
    """
    times = [envelope.properties.get("timestamp"), parked_since(envelope)]
    deaths = envelope.headers.get("x-death")
    if isinstance(deaths, list):
        times += map(_entered_delay_queue, deaths)
    return min((each for each in times if isinstance(each, (int, float))), default=math.inf)


def _entered_delay_queue(death: object) -> float | None:
    """Return when a message entered one of RabbitMQ's delay queues, if this entry of ``x-death`` is from one."""
    match death:
        case {"queue": str(queue), "time": datetime() as left} if level := _DELAY_QUEUE.fullmatch(queue):
            return left.replace(tzinfo=left.tzinfo or UTC).timestamp() - (1 << int(level[1]))
    return None


def _attempt_of(envelope: Envelope) -> str:
    """A failed task that is sent again has the same id and retry count, but a new timestamp."""
    headers = envelope.headers
    fields = headers.get("retries"), envelope.properties.get("timestamp"), headers.get("id")
    return " ".join(f"{field!s:.64}" for field in fields).encode("ascii", "replace").decode()
