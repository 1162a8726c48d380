"""Marks on messages that may have been delivered before, where the broker does not know it and delivers them as new.

Who has run the task of such a message, or sees its result, does not run it again; and a process may have died of it
(middleware/poison.py).
"""

from __future__ import annotations

from dataclasses import replace

from greenworker.protocol.message import Envelope

SENT_AGAIN = "x-greenworker-sent-again"
RETURNED = "x-greenworker-returned"


def sent_again(envelope: Envelope) -> Envelope:
    """``envelope``, which may be there twice: its sender did not learn what became of the first.

    Its id must be one that no other work has.
    """
    return replace(envelope, headers={**envelope.headers, SENT_AGAIN: True})


def returned(envelope: Envelope) -> Envelope:
    """``envelope``, which came back to its queue before it was moved to another one."""
    return replace(envelope, headers={**envelope.headers, RETURNED: True})
