"""Publisher wrappers that report what an App sends, through signals and events.

All new task messages pass through them: calls, bulk sends, retries and links. Messages that are only moved (dead
letters, tasks parked until their ETA) trigger neither signals nor events.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from kombu.clocks import LamportClock
from kombu.serialization import registry

from greenworker.app.send.messages import sender_name
from greenworker.broker.drivers import native_driver_class
from greenworker.broker.events import event_message
from greenworker.broker.publisher import Outgoing, Publisher, Replacement
from greenworker.errors import BrokerError, EncodeError, PublishError
from greenworker.protocol import compression as compressions
from greenworker.protocol.dead_letters import REASON_HEADER
from greenworker.protocol.events import encode_event
from greenworker.protocol.message import MAX_BODY_BYTES, Envelope
from greenworker.protocol.serialization import decode, encode
from greenworker.protocol.signing import sign
from greenworker.signals import after_task_publish, before_task_publish

logger = logging.getLogger(__name__)

RETRY_EVENT_TIMEOUT = 1.0  # seconds to publish the events for retries; no task waits for them

_HEADERS = ("root_id", "parent_id", "retries", "eta", "expires")  # copied from the task's headers into the event


def is_task_call(headers: Mapping[str, Any]) -> bool:
    """Return True if these headers belong to a task call that is not a dead letter."""
    return "task" in headers and REASON_HEADER not in headers


class PublisherWrapper:
    """The base of a Publisher that adds something to ``publish`` and ``replace`` of another."""

    def __init__(self, publisher: Publisher) -> None:
        self._publisher = publisher
        self.can_park = publisher.can_park

    @property
    def blocked(self) -> str | None:
        return self._publisher.blocked

    def is_empty(self, queue: str) -> bool:
        return self._publisher.is_empty(queue)

    def close(self) -> None:
        self._publisher.close()


class SignallingPublisher(PublisherWrapper):
    """A Publisher that sends the before_task_publish and after_task_publish signals.

    It costs almost nothing if they have no receivers.

    Receivers may modify messages that are already signed (App.outgoing), so these are signed again with ``keys``.
    """

    def __init__(self, publisher: Publisher, keys: Sequence[str] = ()) -> None:
        super().__init__(publisher)
        self._keys = keys

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        if not (before_task_publish.receivers or after_task_publish.receivers):
            self._publisher.publish(messages, timeout)
            return
        messages = list(messages)
        sent = [signal_before(outgoing, self._keys) for outgoing in messages]
        try:
            self._publisher.publish(sent, timeout)
        except PublishError as exc:
            exc.unpublished = _originals(exc.unpublished, zip(sent, messages, strict=True))
            raise
        for outgoing in sent:
            signal_after(outgoing)

    def replace(self, replacements: Sequence[Replacement], timeout: float | None = None) -> None:
        if not (before_task_publish.receivers or after_task_publish.receivers):
            self._publisher.replace(replacements, timeout)
            return
        parked = [each.moves for each in replacements]
        given = [each.outgoing for each in replacements]
        sent = [each if moved else signal_before(each, self._keys) for each, moved in zip(given, parked, strict=True)]
        signalled = [replace(each, outgoing=outgoing) for each, outgoing in zip(replacements, sent, strict=True)]
        try:
            self._publisher.replace(signalled, timeout)
        except PublishError as exc:
            exc.unpublished = _originals(exc.unpublished, zip(sent, given, strict=True))
            raise
        for outgoing, moved in zip(sent, parked, strict=True):
            if not moved:
                signal_after(outgoing)


def signal_before(outgoing: Outgoing, keys: Sequence[str]) -> Outgoing:
    """Send before_task_publish. Return ``outgoing`` with receivers' changes to headers, properties and arguments."""
    envelope = outgoing.envelope
    if not before_task_publish.receivers or not is_task_call(envelope.headers):
        return outgoing
    headers, properties = dict(envelope.headers), dict(envelope.properties)
    body = decode_call(envelope)
    before_task_publish.send(
        headers["task"],
        body=body,
        headers=headers,
        properties=properties,
        declare=[outgoing.queue] if outgoing.queue is not None else [],
        retry_policy={},
        **_destination(outgoing),
    )
    changed = Envelope(envelope.body, envelope.content_type, envelope.content_encoding, headers, properties)
    changed = changed if body == decode_call(envelope) else with_call(changed, body)
    return replace(outgoing, envelope=sign(changed, keys))


def signal_after(outgoing: Outgoing) -> None:
    """Send after_task_publish."""
    headers = outgoing.envelope.headers
    if after_task_publish.receivers and is_task_call(headers):
        body = decode_call(outgoing.envelope)
        after_task_publish.send(headers["task"], body=body, headers=dict(headers), **_destination(outgoing))


def _destination(outgoing: Outgoing) -> dict[str, Any]:
    return {"exchange": outgoing.exchange, "routing_key": outgoing.routing_key}


def _originals(
    unpublished: Sequence[Outgoing] | None, pairs: Iterable[tuple[Outgoing, Outgoing]]
) -> Sequence[Outgoing] | None:
    """Map the unpublished messages back to the objects that the caller passed in."""
    if unpublished is None:
        return None
    missing = set(unpublished)
    return [original for sent, original in pairs if sent in missing]


def decode_call(envelope: Envelope) -> tuple[Any, ...]:
    """Decode ``(args, kwargs, embed)`` from a message that this process encoded, so any serializer is trusted."""
    body, compression = envelope.body, envelope.headers.get("compression")
    if compression:
        body = compressions.decompress(body, compression, MAX_BODY_BYTES)
    return tuple(decode(body, envelope.content_type, envelope.content_encoding, (str(envelope.content_type),)))


def with_call(envelope: Envelope, call: Sequence[Any]) -> Envelope:
    """Return ``envelope`` with ``call`` as its body, encoded and compressed as before. Raises EncodeError."""
    serializer = registry.type_to_name.get(envelope.content_type)
    if serializer is None:
        raise EncodeError(f"no serializer for content type {envelope.content_type}")
    body, _, _ = encode(call, serializer)
    compression = envelope.headers.get("compression")
    if compression:
        body, _ = compressions.compress(body, compression)
    return replace(envelope, body=body)


class SentEventPublisher(PublisherWrapper):
    """A Publisher that adds task-sent events to each batch, for ``[events] sent``.

    The events are published together with the tasks, so they cost no extra round trip.
    """

    def __init__(self, publisher: Publisher, broker_url: str, exchange: str) -> None:
        super().__init__(publisher)
        self._exchange = exchange
        self._exchange_type = native_driver_class(broker_url).events_exchange
        self._clock = LamportClock()

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        messages = list(messages)
        events = self._events(messages)
        try:
            self._publisher.publish([*messages, *events], timeout)
        except PublishError as exc:
            if exc.unpublished is None:
                raise
            exc.unpublished = [message for message in exc.unpublished if message not in events]
            if exc.unpublished:
                raise
            logger.info("The tasks were sent, but their task-sent event was lost: %s", exc)

    def replace(self, replacements: Sequence[Replacement], timeout: float | None = None) -> None:
        self._publisher.replace(replacements, timeout)
        changed = [each for each in replacements if each.outgoing.envelope != each.delivery.envelope]
        sent = [each.outgoing for each in changed if not each.moves]
        try:
            self._publisher.publish(self._events(sent), RETRY_EVENT_TIMEOUT)
        except BrokerError as exc:
            logger.info("The task-sent event for %d retried task(s) was lost: %s", len(sent), exc)

    def _events(self, messages: Sequence[Outgoing]) -> list[Outgoing]:
        """Return one message with the events for the tasks in ``messages``, or none if there are no tasks."""
        tasks = [message for message in messages if message.needs_sent_event and is_task_call(message.envelope.headers)]
        events = [encode_event("task-sent", _event_fields(task)) for task in tasks]
        return (
            [event_message(events, sender_name(), self._clock, self._exchange, self._exchange_type)] if events else []
        )


def _event_fields(task: Outgoing) -> Mapping[str, Any]:
    headers = task.envelope.headers
    queue = task.queue.name if task.queue is not None else None
    if task.side is not None:
        queue = task.side.origin
    return {
        "uuid": headers["id"],
        "name": headers["task"],
        "args": headers.get("argsrepr"),
        "kwargs": headers.get("kwargsrepr"),
        **{name: headers.get(name) for name in _HEADERS},
        "queue": queue,
        "exchange": task.exchange,
        "routing_key": task.routing_key,
    }
