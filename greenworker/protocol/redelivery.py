"""Headers that mark a message as a possible redelivery when the broker does not know and delivers it as new.

A worker that has already run such a task, or finds its result, does not run it again. The message may also have crashed
a process before (see middleware/poison.py).
"""

from __future__ import annotations

from dataclasses import replace

from greenworker.protocol.message import Envelope

SENT_AGAIN = "x-greenworker-sent-again"
RETURNED = "x-greenworker-returned"
RESUMED = "x-greenworker-resumed"  # tells a message that is back on its queue from the one that a worker has moved away


def mark_sent_again(envelope: Envelope) -> Envelope:
    """Mark ``envelope`` as a possible duplicate, because its sender never learned whether the first publish succeeded.

    Its task id must not be shared with any other work.
    """
    return replace(envelope, headers={**envelope.headers, SENT_AGAIN: True})


def without_sent_again(envelope: Envelope) -> Envelope:
    """Undo ``mark_sent_again``, for a task that must run again."""
    return replace(envelope, headers={name: value for name, value in envelope.headers.items() if name != SENT_AGAIN})


def mark_returned(envelope: Envelope) -> Envelope:
    """Mark ``envelope`` as having been redelivered before it was moved to another queue."""
    return replace(envelope, headers={**envelope.headers, RETURNED: True})
