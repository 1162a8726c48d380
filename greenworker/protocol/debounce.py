"""The headers of debounced calls, and which calls may be dropped at all."""

from __future__ import annotations

from greenworker.protocol.message import TaskMessage

# A worker has had this call and has republished it, so it may be older than those that arrived before it.
DEBOUNCED = "x-greenworker-debounced"
# The id of the task whose own code has sent this call. Nothing else tells it from a callback or the body of a chord.
CALLED_BY = "x-greenworker-called-by"


def is_plain_call(message: TaskMessage) -> bool:
    """Return whether a call is certainly no retry and no part of a workflow, and has no ETA."""
    if message.retries or message.eta is not None:
        return False
    if message.linked or message.group or message.replaced_task_nesting:
        return False
    return not message.parent_id or message.headers.get(CALLED_BY) == message.parent_id
