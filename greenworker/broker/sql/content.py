"""The encoding of messages in a SQL database: kombu's virtual message format, with the body stored separately.

``head`` is kombu's message dictionary as JSON, without ``body``: content-type, content-encoding, headers and
properties. The body has its own column, text or bytes as given, so it needs no JSON escaping or base64. The source, the
publisher and the kombu transport all use the same rows.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from greenworker.broker.publisher import Outgoing
from greenworker.broker.sql.store import Publication
from greenworker.broker.virtual import encode_message, message_properties
from greenworker.protocol.message import Envelope

MAX_PRIORITY = 255


def publication_of(message: Outgoing) -> Publication:
    """Encode a message. Raise EncodeError if its headers or properties are not JSON-serializable."""
    envelope = message.envelope
    priority = priority_of(envelope.properties)
    if message.is_first:
        priority = MAX_PRIORITY
    return Publication(
        pack_envelope(envelope, message.exchange, message.routing_key),
        envelope.body,
        message.routing_key,
        message.exchange,
        message.queue,
        message.exchange_type,
        message.mandatory,
        priority,
        message.delay,
        time_to_live_of(envelope.properties),
    )


def pack_envelope(envelope: Envelope, exchange: str, routing_key: str) -> str:
    """Return the head of ``envelope``. Raise EncodeError if its headers or properties are not JSON-serializable."""
    origin = {"exchange": exchange, "routing_key": routing_key}
    properties = {**message_properties(envelope.properties), "delivery_info": origin}
    return pack_head(
        {
            "content-type": envelope.content_type,
            "content-encoding": envelope.content_encoding,
            "headers": envelope.headers,
            "properties": properties,
        }
    )


def pack_head(message: Mapping[str, Any]) -> str:
    """Return the head of a kombu message dictionary. Raise EncodeError if it is not JSON-serializable."""
    return encode_message({key: value for key, value in message.items() if key != "body"})


def priority_of(properties: Mapping[str, Any]) -> int:
    """Return the priority, 0 by default. Higher is delivered first, as on RabbitMQ and unlike kombu's Redis."""
    try:
        return max(0, min(int(properties["priority"]), MAX_PRIORITY))
    except (KeyError, TypeError, ValueError, OverflowError):
        return 0


def time_to_live_of(properties: Mapping[str, Any]) -> float | None:
    """Return the message's TTL in seconds, from ``expiration`` (milliseconds), or None if it has none.

    Only transient messages have a TTL. A persistent one is delivered however late it is, so that the worker can store
    REVOKED as its result. If the broker deleted it, a caller that waits for the result would never get one.
    """
    if properties.get("delivery_mode") != 1:
        return None
    try:
        return max(0.0, int(properties["expiration"]) / 1000)
    except (KeyError, TypeError, ValueError, OverflowError):
        return None
