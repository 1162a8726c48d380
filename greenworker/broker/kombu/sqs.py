"""The source for Amazon SQS: kombu's transport, with a thread for each queue and one that keeps messages invisible.

kombu polls the queues one after another, and each poll of an empty queue lasts 10 s, during which nothing is acked.
Here the polls run in threads (green in a patched process), and the consumer loop only delivers and settles.
"""

from __future__ import annotations

import functools
import logging
import math
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from queue import Empty
from typing import Any

from botocore.exceptions import ClientError

from greenworker.base.threads import LoopThread
from greenworker.broker.delivery import Delivery, QueueSpec, Settlement
from greenworker.broker.kombu.source import KombuSource
from greenworker.broker.limits.calls.own import own_calls
from greenworker.errors import BrokerError
from greenworker.green.base import LoopWaiter

logger = logging.getLogger(__name__)

BATCH = 10  # SQS's limit of messages per request
CHECK_INTERVAL = 0.5  # seconds between looks for messages whose visibility timeout has to be extended
RETRY_DELAY = 1.0
REFUSAL_TIMEOUT = 1.0  # seconds after which a poll that is still open counts as accepted
REPLY_TIMEOUT = 10.0  # seconds beyond its wait time after which a poll counts as unanswered; boto3 retries for minutes
DEFAULT_VISIBILITY_TIMEOUT = 30  # SQS's default, in seconds; assumed if we may not read the queue's


@dataclass
class _Poller:
    """The thread that polls a queue, and that queue's visibility timeout in seconds."""

    thread: LoopThread
    visibility_timeout: int
    # Written by the thread, read by any:
    open_since: float = math.inf  # when the current poll began (monotonic)
    has_polled: bool = False
    error: str = ""  # the code or type of the last poll's error


class SqsSource(KombuSource):
    """A KombuSource for SQS. Each queue's poll may exceed the prefetch by up to BATCH messages."""

    def __init__(self, connection: Any, on_delivery: Callable[[Delivery], None], waiter: LoopWaiter) -> None:
        super().__init__(connection, on_delivery, waiter)
        self._pollers: dict[str, _Poller] = {}  # also those of cancelled queues, whose last poll may still be open
        self._arrived: deque[tuple[str, Any]] = deque()  # queue and kombu message; filled by the pollers
        self._failure: Exception | None = None  # set by a poller, raised in the loop
        # Receipt handle -> queue, message, and the monotonic time at which to extend its visibility timeout.
        self._held: dict[str, tuple[str, Any, float]] = {}
        self._settling = threading.Lock()  # so that an extension cannot hide a message that was just requeued
        self._extender = LoopThread("sqs-visibility", self._keep_invisible)

    @property
    def poll_problem(self) -> str:
        for queue, poller in self._pollers.copy().items():
            if poller.thread.stopping:
                continue
            open_for = time.monotonic() - poller.open_since
            if poller.error:
                return f"it cannot consume queue {queue}: {poller.error} (see the log)"
            if open_for > self._channel.wait_time_seconds + REPLY_TIMEOUT:
                return f"it cannot consume queue {queue}: SQS does not answer"
            if not poller.has_polled and open_for < REFUSAL_TIMEOUT and self._channel.qos.can_consume():
                return f"it has not polled queue {queue} yet"
        return ""

    def pump(self, timeout: float) -> None:
        with self._detect_loss():
            self._write()
            self._apply_prefetch()
            if self._channel.qos.can_consume():
                for poller in self._pollers.values():
                    poller.thread.notify()
            self._waiter.wait(self._dummy_fd, timeout)
            self._deliver()
            if self._failure is not None:
                raise self._failure

    def cancel_queue(self, name: str) -> None:
        # kombu's consumer stays, to receive what the open poll finds.
        if name in self._pollers:
            self._pollers[name].thread.stop(0.0)

    def stop(self) -> None:
        self._stopped = True
        for name in self._pollers:
            self.cancel_queue(name)

    def close(self) -> None:
        """Also wait for the open polls: a message that one of them found would stay invisible for the whole timeout."""
        self.stop()
        if not self.closed:
            try:
                self._outbox.extend((tag, Settlement.REQUEUE) for tag in self._unsettled)
                self._write()
                deadline = time.monotonic() + self._channel.wait_time_seconds + RETRY_DELAY
                for poller in self._pollers.values():
                    poller.thread.stop(max(0.0, deadline - time.monotonic()))
                self._deliver()
            except self._errors() as exc:
                logger.warning("Could not settle messages; they return after their visibility timeout: %s", exc)
        self._extender.stop(RETRY_DELAY)
        super().close()

    def _consume(self, queue: QueueSpec) -> None:
        try:
            super()._consume(queue)
        except ClientError as exc:  # a refusal, not a lost connection
            raise BrokerError(f"queue {queue.name}: {exc}") from exc
        if queue.name not in self._pollers:
            thread = LoopThread(f"sqs-{queue.name}", functools.partial(self._poll, queue.name))
            self._pollers[queue.name] = _Poller(thread, self._visibility_timeout(queue.name))
        self._pollers[queue.name].thread.start()
        self._extender.start()

    @own_calls
    def _visibility_timeout(self, queue: str) -> int:
        """Ask SQS, because the transport option only applies to the queues that kombu creates."""
        try:
            url = self._channel._new_queue(queue)
            reply = self._client(queue).get_queue_attributes(QueueUrl=url, AttributeNames=["VisibilityTimeout"])
        except ClientError as exc:
            logger.info("Queue %s: assuming a visibility timeout of %d s: %s", queue, DEFAULT_VISIBILITY_TIMEOUT, exc)
            return DEFAULT_VISIBILITY_TIMEOUT
        return max(1, int(reply["Attributes"]["VisibilityTimeout"]))

    def _deliver(self) -> None:
        while self._arrived:
            queue, message = self._arrived.popleft()
            if self._pollers[queue].thread.running:
                super()._on_message(queue, message)
            else:
                self._unsettled[message.delivery_tag] = message
                self._outbox.append((message.delivery_tag, Settlement.REQUEUE))
                self._waiter.notify()

    def _write(self) -> None:
        """Settle the messages in the outbox: acks in batches, and after ``stop`` also requeues."""
        if not self._outbox:
            return
        with self._settling:
            batches: defaultdict[tuple[str, Settlement], list[Any]] = defaultdict(list)
            for _ in range(len(self._outbox)):
                tag, settlement = self._outbox.popleft()
                held, message = self._held.pop(str(tag), None), self._unsettled.pop(tag, None)
                if held and (settlement is Settlement.ACK or (settlement is Settlement.REQUEUE and self._stopped)):
                    batches[held[0], settlement].append(message)
                    self._channel.qos.ack(tag)  # only frees its share of the prefetch
                elif message is not None:
                    self._settle(message, settlement)  # kombu applies the queue's backoff or redrive policy
            for (queue, settlement), messages in batches.items():
                if settlement is Settlement.ACK:
                    self._request("delete_message_batch", queue, messages)
                else:
                    self._request("change_message_visibility_batch", queue, messages, VisibilityTimeout=0)

    @own_calls
    def _request(self, method: str, queue: str, messages: Sequence[Any], **fields: int) -> None:
        """Call a batch method of boto3's client for ``messages``, and log those for which it fails."""
        for start in range(0, len(messages), BATCH):
            entries = [
                {"Id": str(number), "ReceiptHandle": message.delivery_tag, **fields}
                for number, message in enumerate(messages[start : start + BATCH])
            ]
            url = messages[start].delivery_info["sqs_queue"]
            if failed := getattr(self._client(queue), method)(QueueUrl=url, Entries=entries).get("Failed"):
                reason = failed[0].get("Message") or failed[0]["Code"]
                logger.warning(
                    "Queue %s: %d task(s) may run again, as %s failed: %s", queue, len(failed), method, reason
                )

    def _client(self, queue: str) -> Any:
        return self._channel.sqs(queue=self._channel.canonical_queue_name(queue))

    def _errors(self) -> tuple[type[Exception], ...]:
        return (*super()._errors(), ClientError)

    # --- in the threads

    def _poll(self, queue: str) -> None:
        thread, channel = self._pollers[queue].thread, self._channel
        pauses = not channel.wait_time_seconds or "polling_interval" in self._connection.transport_options
        while not thread.stopping:
            if not channel.qos.can_consume():
                thread.wait(RETRY_DELAY)
                continue
            try:
                if not self._poll_once(queue):
                    thread.pause((self._interval or 0.0) if pauses else 0.0)
            except Exception as exc:  # kombu and boto3 raise many types
                if self._needs_reconnect(exc):
                    self._failure = exc
                    self._waiter.notify()
                    return
                self._record_error(queue, exc)
                thread.pause(RETRY_DELAY)

    def _poll_once(self, queue: str) -> bool:
        """Return whether there were messages."""
        poller = self._pollers[queue]
        poller.open_since = time.monotonic()
        try:
            self._channel._get_bulk(queue)  # calls ``_on_message``; kombu has no public way to poll a single queue
            received = True
        except Empty:
            received = False
        finally:
            poller.open_since = math.inf
        if poller.error:
            logger.info("Queue %s is available again, consuming it", queue)
        poller.error = ""
        poller.has_polled = True
        return received

    def _needs_reconnect(self, error: Exception) -> bool:
        """Return whether a new connection may help. It interrupts all queues, and their running tasks may run again."""
        code = _error_code(error)
        if code.endswith(("NonExistentQueue", "QueueDoesNotExist")):
            return not self._channel.predefined_queues  # kombu creates the others when it connects
        return isinstance(error, self._errors()) and "AccessDenied" not in code

    def _record_error(self, queue: str, error: Exception) -> None:
        poller = self._pollers[queue]
        code = _error_code(error)
        if code != poller.error:
            is_unexpected = not isinstance(error, ClientError)
            logger.error("Cannot consume queue %s, will keep retrying: %s", queue, error, exc_info=is_unexpected)
        poller.error = code

    def _on_message(self, queue: str, message: Any, fetched_from: str = "") -> None:
        attributes = message.delivery_info.get("sqs_message", {}).get("Attributes", {})
        if milliseconds := attributes.get("SentTimestamp"):
            message.properties.setdefault("timestamp", int(milliseconds) // 1_000)
        self._hold(queue, message)
        if fetched_from:  # by the loop, which expects it at once
            super()._on_message(queue, message, fetched_from)
            return
        self._arrived.append((queue, message))
        self.wake()

    def _hold(self, queue: str, message: Any) -> None:
        extend_at = time.monotonic() + self._pollers[queue].visibility_timeout / 3
        self._held[message.delivery_tag] = queue, message, extend_at

    def _keep_invisible(self) -> None:
        """Restart the visibility timeout of each unsettled message when a third of it has passed."""
        while not self._extender.pause(CHECK_INTERVAL):
            now = time.monotonic()
            due: defaultdict[str, list[str]] = defaultdict(list)
            for tag, (queue, _, extend_at) in self._held.copy().items():
                if extend_at <= now:
                    due[queue].append(tag)
            try:
                for queue, tags in due.items():
                    for start in range(0, len(tags), BATCH):
                        self._extend(queue, tags[start : start + BATCH])
            except self._errors() as exc:
                logger.warning("Cannot extend the visibility timeout, so running tasks may run again: %s", exc)

    def _extend(self, queue: str, tags: Sequence[str]) -> None:
        with self._settling:
            messages = [self._held[tag][1] for tag in tags if tag in self._held]
            for message in messages:
                self._hold(queue, message)  # first, so that a failure is retried only after another third
            timeout = self._pollers[queue].visibility_timeout
            self._request("change_message_visibility_batch", queue, messages, VisibilityTimeout=timeout)


def _error_code(error: Exception) -> str:
    """Return SQS's code for an error, or else its type. Its text may name the account, and ``/readyz`` is public."""
    details = error.response.get("Error", {}) if isinstance(error, ClientError) else {}
    return str(details.get("Code") or type(error).__name__)
