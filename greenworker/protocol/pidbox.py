"""Remote-control commands and replies in the format of kombu's pidbox (kombu 5.7), which Celery uses.

A command is a mapping with ``method`` and ``arguments``. ``destination`` (node names), or ``pattern`` and ``matcher``,
select the recipients; ``reply_to`` and ``ticket`` address the reply. A reply maps the node's name to the command's
return value. A *namespace* is ``[cluster] control_exchange``, after which both exchanges are named.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any

from kombu.serialization import registry

from greenworker.base.records import record
from greenworker.errors import MalformedMessage
from greenworker.protocol import fields
from greenworker.protocol.display import bounded_repr
from greenworker.protocol.message import Envelope
from greenworker.protocol.serialization import decode, encode

REPLY_EXPIRES = 10  # seconds; kombu's reply queues outlive their client by the same time
MAX_BODY_BYTES = 4 * 1024 * 1024  # twice the size of the 50,000 revoked ids that nodes exchange
TRANSIENT = 1
NOOP_COMMAND = b'{"method": "ping", "arguments": {}, "destination": [""]}'  # a command that no node executes


@record
class Command:
    """A remote-control command. ``expires`` is the Unix time at which its sender stops waiting, or infinity."""

    method: str
    arguments: Mapping[str, Any]
    destination: Collection[str] | None
    pattern: str | None
    matcher: str | None
    reply_to: str | None  # the routing key in the reply exchange; None if no reply is expected
    ticket: str | None
    clock: int
    expires: float
    serializer: str = "json"  # the one it came in, which its sender is sure to accept

    def __str__(self) -> str:
        arguments = ", ".join(f"{name}={bounded_repr(value, 100)}" for name, value in list(self.arguments.items())[:10])
        return f"{self.method}({arguments})"


def command_exchange(namespace: str) -> str:
    """Return the name of the fanout exchange to which commands are sent."""
    return f"{namespace}.pidbox"


def reply_exchange(namespace: str) -> str:
    """Return the name of the direct exchange to which replies are sent."""
    return f"reply.{namespace}.pidbox"


def decode_command(envelope: Envelope, accept: Collection[str], namespace: str) -> Command:
    """Decode the command in ``envelope``. Invalid input raises MalformedMessage, never any other exception."""
    if len(envelope.body) > MAX_BODY_BYTES:
        raise MalformedMessage(f"body: expected at most {MAX_BODY_BYTES} bytes, got {len(envelope.body)}")
    body = decode(envelope.body, envelope.content_type, envelope.content_encoding, accept)
    if not isinstance(body, dict):
        raise fields.invalid("body", "an object with method and arguments", body)
    destination = body.get("destination") or None
    if destination is not None and not isinstance(destination, (list, tuple)):
        raise fields.invalid("destination", "a list of node names", destination)
    return Command(
        method=fields.required_text(body.get("method"), "method", fields.MAX_ID_BYTES),
        arguments=_mapping(body.get("arguments"), "arguments"),
        destination=destination,
        pattern=fields.text(body.get("pattern"), "pattern"),
        matcher=fields.text(body.get("matcher"), "matcher"),
        reply_to=_reply_address(_mapping(body.get("reply_to"), "reply_to"), reply_exchange(namespace)),
        ticket=fields.text(body.get("ticket"), "ticket"),
        clock=_clock(envelope.headers.get("clock")),
        expires=_expires(envelope.headers.get("expires")),
        serializer=registry.type_to_name.get(envelope.content_type, "json"),
    )


def encode_reply(node: str, result: Any, command: Command, clock: int) -> Envelope:
    """Encode the reply to ``command`` in that command's serializer. Raise EncodeError if that fails."""
    body, content_type, encoding = encode({node: result}, command.serializer)
    headers = {"ticket": command.ticket, "clock": clock}
    return Envelope(body, content_type, encoding, headers, {"delivery_mode": TRANSIENT})


def _mapping(value: Any, name: str) -> Mapping[str, Any]:
    if value is None:
        return {}
    if not isinstance(value, dict) or not all(isinstance(key, str) for key in value):
        raise fields.invalid(name, "an object", value)
    return value


def _reply_address(reply_to: Mapping[str, Any], exchange: str) -> str | None:
    if not reply_to:
        return None
    if reply_to.get("exchange") != exchange:  # a reply must never be routed to a task queue
        raise fields.invalid("reply_to.exchange", exchange, reply_to.get("exchange"))
    return fields.required_text(reply_to.get("routing_key"), "reply_to.routing_key", fields.MAX_ID_BYTES)


def _clock(value: Any) -> int:
    if value is None:
        return 0
    if type(value) is int and 0 <= value <= fields.MAX_CLOCK:
        return value
    raise fields.invalid("clock", f"an integer from 0 to {fields.MAX_CLOCK}", value)


def _expires(value: Any) -> float:
    if not value:
        return math.inf
    if isinstance(value, (int, float)) and value > 0:
        return float(value)
    raise fields.invalid("expires", "seconds since 1970", value)
