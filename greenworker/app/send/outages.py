"""Lets a task wait out a broker outage when it publishes. Failing instead would lose the work it has done.

Publishers already reconnect and retry until their timeout. This module retries the rest: temporary refusals, which must
not tie up one of the few connections while they last, and the other steps of sending a task.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from functools import partial

from greenworker.base.clock import backoff
from greenworker.broker.publisher import Outgoing, Publisher
from greenworker.errors import PublishError

logger = logging.getLogger(__name__)

TASK_PUBLISH_TIMEOUT = 300.0  # seconds; well below RabbitMQ's 30-minute limit for acking a task's message
PATIENT_TIMEOUT = 86_400.0  # seconds; a socket does not accept infinity
RETRY_DELAY, RETRY_DELAY_MAX = 0.1, 2.0
WARN_AFTER = 5.0  # seconds of retries


def publish(publisher: Publisher, messages: Iterable[Outgoing], timeout: float | None) -> None:
    """Publish ``messages``. Raises the same errors as ``Publisher.publish``.

    ``timeout`` is ``Client.outage_timeout``. Unless it is None, temporary refusals are retried for that long.
    """
    if timeout is None:
        publisher.publish(messages)
        return
    remaining, deadline = list(messages), time.monotonic() + timeout

    def publish_rest() -> None:
        nonlocal remaining
        try:
            publisher.publish(remaining, max(RETRY_DELAY, deadline - time.monotonic()))
        except PublishError as exc:
            remaining = list(exc.unpublished or remaining)
            raise

    retry(publish_rest, _is_temporary_refusal, timeout)


def publish_patiently(publisher: Publisher, message: Outgoing) -> None:
    """Publish ``message``, even if an outage lasts for hours. Raises the same errors as ``Publisher.publish``.

    A refusal gets only the usual time, because a full queue may be waiting for the caller's slot.
    """
    retry(partial(publisher.publish, [message], PATIENT_TIMEOUT), _is_temporary_refusal, TASK_PUBLISH_TIMEOUT)


def _is_temporary_refusal(exc: Exception) -> bool:
    return isinstance(exc, PublishError) and exc.temporary


def retry[Value](call: Callable[[], Value], is_outage: Callable[[Exception], bool], timeout: float | None) -> Value:
    """Return ``call()``, retrying for up to ``timeout`` seconds while it fails with an outage. None: no retries."""
    if timeout is None:
        return call()
    began, warned = time.monotonic(), False
    delays = backoff(RETRY_DELAY, RETRY_DELAY_MAX)
    while True:
        try:
            return call()
        except Exception as exc:
            waited = time.monotonic() - began
            if waited >= timeout or not is_outage(exc):
                raise
            if waited >= WARN_AFTER and not warned:
                warned = True
                logger.warning("Publishing has failed for %.0f s, and is still being retried: %s", waited, exc)
        time.sleep(min(next(delays), timeout - waited))
