"""kombu's SQS channel, corrected for greenworker's own connections. It overrides public methods only."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from amqp.exceptions import NotFound
from botocore.exceptions import ClientError
from kombu.transport.SQS import UndefinedQueueException  # type: ignore[attr-defined]

from greenworker.broker.limits.calls.own import own_calls
from greenworker.errors import RefusedError


@functools.cache
def corrected_channel(base: Any) -> type:
    """Return a subclass of ``base``, which is kombu's SQS Channel or a project's subclass of it."""

    class SqsChannel(base):  # type: ignore[misc]
        @property
        def get_message_attributes(self) -> dict[str, Any]:
            """Add the time of sending to the option ``fetch_message_attributes``, if kombu has that."""
            wanted = super().get_message_attributes
            names = {*(wanted.get("MessageSystemAttributeNames") or ()), "SentTimestamp"}
            return {**wanted, "MessageSystemAttributeNames": sorted(names)}

        def sqs(self, queue: str | None = None) -> Any:
            """Return a queue's client. kombu's polls and purges omit the prefix, and leave the dots in the name."""
            if queue is not None and queue not in (self.predefined_queues or {}):
                queue = self.canonical_queue_name(queue)
            return super().sqs(queue=queue)

        def queue_declare(self, queue: str, passive: bool = False, **options: Any) -> Any:
            """Declare a queue. kombu would create a missing one even with ``passive``."""
            with _reporting_refusal(queue):
                if passive and not self.queue_exists(queue):
                    raise NotFound(f"no queue {queue!r}")
                return super().queue_declare(queue, passive, **options)

        @own_calls
        def queue_exists(self, queue: str) -> bool:
            name = self.canonical_queue_name(queue)
            if self.predefined_queues:
                return name in self.predefined_queues
            urls = self.sqs().list_queues(QueueNamePrefix=name).get("QueueUrls", [])
            return any(url.endswith(f"/{name}") for url in urls)

        def queue_purge(self, queue: str, **options: Any) -> int:
            """Purge a queue and return its depth. kombu returns the sum of ten counts."""
            with _reporting_refusal(queue):
                if not self.queue_exists(queue):
                    return 0
                depth = int(self.queue_declare(queue).message_count)
                super().queue_purge(queue, **options)
                return depth

        def basic_publish(self, message: Any, exchange: str, routing_key: str, **options: Any) -> Any:
            with _reporting_refusal(routing_key):
                return super().basic_publish(message, exchange, routing_key, **options)

    return SqsChannel


@contextmanager
def _reporting_refusal(queue: str) -> Iterator[None]:
    """Raise RefusedError for the errors that kombu lists among neither its connection nor its channel errors."""
    try:
        yield
    except (ClientError, UndefinedQueueException) as exc:
        raise RefusedError(f"queue {queue}: {exc}") from exc
