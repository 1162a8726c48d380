"""Headers that mark a message as a possible redelivery when the broker does not know and delivers it as new.

A worker that has already run such a task, or finds its result, does not run it again. The message may also have crashed
a process before (see execution/scheduling/gates/quarantine.py).
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from greenworker.protocol.message import Envelope

SENT_AGAIN = "x-greenworker-sent-again"
RETURNED = "x-greenworker-returned"
RESUMED = "x-greenworker-resumed"  # tells a message that is back on its queue from the one that a worker has moved away


def mark_sent_again(envelope: Envelope) -> Envelope:
    """Mark ``envelope`` as a possible duplicate, because its sender never learned whether the first publish succeeded.

    Its task id must not be shared with any other work.
    """
    return replace(envelope, headers={**envelope.headers, SENT_AGAIN: True})


def as_first_delivery(envelope: Envelope, sent_at: datetime) -> Envelope:
    """Return the message for a task that has run without a crash and must run again.

    It has neither mark, and a new send time, so that no worker takes it for a redelivery of the old message.
    """
    headers = {name: value for name, value in envelope.headers.items() if name not in (SENT_AGAIN, RETURNED)}
    properties = {**envelope.properties, "timestamp": int(sent_at.timestamp())}
    return replace(envelope, headers=headers, properties=properties)


def mark_resumed(envelope: Envelope, now: datetime) -> Envelope:
    """Mark a copy that goes to the queue of the original, so that it is not taken for a redelivery of that."""
    return replace(envelope, headers={**envelope.headers, RESUMED: repr(now.timestamp())})


def mark_returned(envelope: Envelope) -> Envelope:
    """Mark ``envelope`` as having been redelivered before it was moved to another queue."""
    return replace(envelope, headers={**envelope.headers, RETURNED: True})
