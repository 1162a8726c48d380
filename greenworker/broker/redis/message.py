"""kombu's message format in Redis, both in the lists of queues and in ``unacked``."""

from __future__ import annotations

import binascii
import json
import logging
import os
from collections.abc import Mapping
from typing import Any

from greenworker.base.records import record
from greenworker.broker.delivery import Envelope, PredecodedMessage
from greenworker.broker.redis.keys import DEFAULT_LAYOUT, Layout, queue_key
from greenworker.broker.virtual import decode_message, encode_message, envelope_of
from greenworker.protocol.serialization import are_plain, encode_plain

logger = logging.getLogger(__name__)

MAX_PRIORITY = 9
_BASE64 = "base64"
_REDELIVERED = "redelivered"  # kombu sets this flag both in the headers and in delivery_info


@record
class RedisMessage:
    """A decoded message from a queue's list."""

    envelope: Envelope
    exchange: str
    routing_key: str
    redelivered: bool


class RedisStoredMessage(PredecodedMessage):
    """Holds a message as its raw text, which takes half the memory of the decoded form."""

    __slots__ = ("_raw", "queue")

    def __init__(self, envelope: Envelope, raw: bytes, queue: str) -> None:
        super().__init__(envelope)
        self._raw = raw
        self.queue = queue

    @property
    def size(self) -> int:
        return len(self._raw)

    @property
    def raw(self) -> tuple[bytes, str]:
        return self._raw, self.queue

    def decode_again(self) -> Envelope:
        return unpack(self._raw, self.queue).envelope


def new_tag() -> str:
    """Return a delivery tag. Any unique text will do, and a UUID takes four times as long."""
    return os.urandom(16).hex()


def pack(envelope: Envelope, exchange: str, routing_key: str, tag: str = "") -> bytes:
    """Encode a message for a list, with the delivery tag ``tag`` or a new one. Raises EncodeError."""
    body, encoding = envelope.body, envelope.content_encoding
    if isinstance(body, str):
        encoding = encoding or "utf-8"
        body = body.encode()
    properties = {
        "delivery_mode": 2,
        "priority": 0,
        **envelope.properties,
        "body_encoding": _BASE64,
        "delivery_tag": tag or new_tag(),
        "delivery_info": {"exchange": exchange, "routing_key": routing_key},
    }
    message = {
        "body": "",  # filled in below, because an encoder would search a large body for characters to escape
        "content-encoding": encoding,
        "content-type": envelope.content_type,
        "headers": dict(envelope.headers),
        "properties": properties,
    }
    frame = None
    if are_plain(envelope.headers.values()) and are_plain(envelope.properties.values()):
        frame = encode_plain(message)
    if frame is None:
        frame = encode_message(message).encode()
    return frame.replace(b'""', b'"%b"' % binascii.b2a_base64(body, newline=False), 1)


def unpack(raw: bytes, queue: str) -> RedisMessage:
    """Decode a message from a list of ``queue``.

    If that fails, return an envelope with ``raw`` as its body and no headers, which is later handled like any other
    malformed message.
    """
    try:
        message = decode_message(raw.decode())
        body = body_of(message)
        properties = message["properties"]
        origin = properties.get("delivery_info") or {}
        headers = message.get("headers") or {}
        # Remove the flag from the headers: a retry copies them, and is not a redelivery.
        redelivered = bool(headers.pop(_REDELIVERED, False) or origin.get(_REDELIVERED))
        received = envelope_of(message, body)
        return RedisMessage(received, origin.get("exchange") or "", origin.get("routing_key") or queue, redelivered)
    except (ValueError, KeyError, TypeError, AttributeError) as exc:
        logger.error("A message in queue %s is not in kombu's format: %r", queue, exc)
        return RedisMessage(Envelope(raw, None, None, {}, {}), "", queue, False)


def body_of(message: Mapping[str, Any]) -> str | bytes:
    body = message["body"]
    if not isinstance(body, str):
        raise TypeError(f"expected a string as the body, got {type(body).__name__}")
    if message["properties"].get("body_encoding") != _BASE64:
        return body
    try:
        return binascii.a2b_base64(body)
    except binascii.Error as exc:
        raise ValueError(f"the body is not valid base64: {exc}") from exc


def priority_of(properties: Mapping[str, Any]) -> int:
    """Return the priority as kombu's Redis transport reads it: 0 to 9, where 0 is the highest and the default."""
    try:
        return max(0, min(int(properties["priority"]), MAX_PRIORITY))
    except (KeyError, TypeError, ValueError, OverflowError):
        return 0


# --- entries in unacked: JSON of [message, exchange, routing key]


def entry_end(queue: str) -> str:
    """Return the part of an entry that follows the message. It names ``queue``, so kombu can restore it too."""
    return f', "", {json.dumps(queue)}]'


@record
class UnackedEntry:
    """A message from ``unacked`` that is to be requeued."""

    message: str | bytes  # marked as redelivered if it could be decoded
    exchange: str
    routing_key: str
    priority: int

    def list_of(self, queue: str, layout: Layout = DEFAULT_LAYOUT) -> str:
        """Return the key of the list of ``queue`` for this message's priority."""
        return queue_key(queue, self.priority, layout)


def read_entry(raw: bytes, *, is_redelivery: bool = True) -> UnackedEntry:
    """Decode an entry of ``unacked``. Raise ValueError if neither kombu nor greenworker wrote it."""
    try:
        parts: Any = decode_message(raw.decode())
        message, exchange, routing_key = parts
        if is_redelivery:
            _mark_redelivered(message)
        priority = priority_of(message["properties"])
        return UnackedEntry(encode_message(message), exchange or "", routing_key or "", priority)
    except Exception:  # a message must be restorable whatever it contains
        return _read_foreign(raw)


def _mark_redelivered(message: Any) -> None:
    headers = message.setdefault("headers", {})
    if isinstance(headers, dict):
        headers[_REDELIVERED] = True
    message["properties"].setdefault("delivery_info", {})[_REDELIVERED] = True


def _read_foreign(raw: bytes) -> UnackedEntry:
    """Read one of our entries whose message is not in kombu's format, and is therefore requeued unchanged.

    Whatever the message is, the entry ends as ``entry_end`` wrote it.
    """
    end = raw.rfind(b', "", "')
    if not (raw.startswith(b"[") and end > 0 and raw.endswith(b'"]')):
        raise ValueError("expected [message, exchange, routing key]")
    _, queue = json.loads(b"[" + raw[end + 1 :])
    return UnackedEntry(raw[1:end], "", queue, 0)
