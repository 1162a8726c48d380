"""The receiving end of the test task of ``service install``. See cli/installer/trial for the whole check.

The task is read and decoded like any other, but on a connection of its own, and it is not run. The consumer would not
fetch it while a backlog fills the prefetch, and would leave a dead letter and a failure behind if it refused it.
"""

from __future__ import annotations

from contextlib import closing

from greenworker.app.services import driver_for, publisher_options
from greenworker.base.records import record
from greenworker.errors import MalformedMessage, UnsignedMessage
from greenworker.protocol.message import Limits, decode_task
from greenworker.protocol.signing import check_signature
from greenworker.settings.model import Settings


@record
class Arrival:
    """What a worker has found in the test task's queue."""

    has_arrived: bool
    refusal: str = ""  # why it would not run the task
    is_unsigned: bool = False


def trial_queue(trial_id: str) -> str:
    """Return the name of the temporary queue of one test task."""
    return f"greenworker.install.{trial_id}"


def look_for_task(settings: Settings, trial_id: str) -> Arrival:
    """Return what a worker with ``settings`` makes of the test task. Raise BrokerError or StateFolderError.

    The task stays in its queue, so that the question can be repeated if the reply is lost.
    """
    with closing(driver_for(settings).dead_queue(trial_queue(trial_id), publisher_options(settings))) as queue:
        message = next(queue.browse(), None)
    if message is None:
        return Arrival(has_arrived=False)
    try:
        if settings.security.keys:
            check_signature(message.envelope, settings.security.keys)
        decode_task(message.envelope, frozenset(settings.broker.accept), Limits.of(settings.worker))
    except MalformedMessage as exc:
        return Arrival(has_arrived=True, refusal=exc.reason, is_unsigned=isinstance(exc, UnsignedMessage))
    return Arrival(has_arrived=True)
