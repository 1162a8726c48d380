"""Keeps the failed tasks of a queue in a RabbitMQ queue of their own, whose arguments enforce the bounds.

Its name is not ``NAME.failed``, which projects use for queues that they consume. It is a classic queue, because reading
a quorum queue changes the order, and so which tasks count as the oldest. RabbitMQ deletes an expired message only at
the head of the queue, so one with a short lifetime may stay as long as those before it. No reader sees it.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

from greenworker.base.units import DAY
from greenworker.broker.amqp.admin import AmqpDeadQueue
from greenworker.broker.amqp.publisher import AmqpPublisher
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import Envelope, QueueSpec
from greenworker.broker.failed_tasks import MAX_BYTES, MAX_TASKS, StoredFailure
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.errors import RefusedError
from greenworker.settings.named import MAX_KEEP_FAILED

SUFFIX = ".greenworker.failed"
REFUSED_DELAY = 60.0  # seconds; each refusal costs a connection, and an error in RabbitMQ's log
ARGUMENTS = {
    "x-max-length": MAX_TASKS,
    "x-max-length-bytes": MAX_BYTES,
    "x-expires": int((MAX_KEEP_FAILED + DAY) * 1_000),  # since its last declaration
    # The next three override policies. What is deleted here must not reach the project's dead-letter exchange.
    "x-overflow": "drop-head",
    "x-dead-letter-exchange": "",
    "x-dead-letter-routing-key": "greenworker.nowhere",
}


class AmqpFailedStore:
    """Implements broker/failed_tasks.FailedStore. It has its own connection, because a refusal closes that."""

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, options: PublisherOptions) -> None:
        self._urls = urls
        self._connecting = connecting
        self._options = options
        self._publisher: AmqpPublisher | None = None
        self._refusals: dict[str, tuple[float, str]] = {}  # by queue: until when (monotonic), and the reason

    def add(self, queue: str, failures: Sequence[StoredFailure]) -> None:
        until, reason = self._refusals.get(queue, (0.0, ""))
        if time.monotonic() < until:
            raise RefusedError(reason)
        spec = QueueSpec(queue + SUFFIX, arguments=ARGUMENTS, internal=True)
        self._publisher = self._publisher or AmqpPublisher(self._urls, self._connecting, self._options)
        try:
            self._publisher.publish_through_alarm(
                [Outgoing(_envelope(each), spec.name, queue=spec) for each in failures]
            )
        except RefusedError as exc:
            reason = f"{exc}. The user must be allowed to configure and read {spec.name}, and to write to amq.default"
            self._refusals[queue] = time.monotonic() + REFUSED_DELAY, reason
            raise RefusedError(reason) from exc

    def open(self, queues: Sequence[str]) -> Iterator[AmqpDeadQueue]:
        for queue in sorted(queues):  # the order of their locks
            yield AmqpDeadQueue(self._urls, queue + SUFFIX, self._connecting, self._options, exclusive=True)

    def close(self) -> None:
        publisher, self._publisher = self._publisher, None
        if publisher is not None:
            publisher.close()
        self._refusals = {queue: each for queue, each in self._refusals.items() if each[0] > time.monotonic()}


def _envelope(failure: StoredFailure) -> Envelope:
    properties = {"delivery_mode": 2, "expiration": str(failure.milliseconds)}
    return Envelope(failure.value, "application/octet-stream", "binary", {}, properties)
