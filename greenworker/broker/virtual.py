"""kombu's JSON message format for brokers that have no message format of their own, such as Redis.

kombu calls these transports and their messages "virtual". A message is a mapping of ``body``, ``content-type``,
``content-encoding``, ``headers`` and ``properties``; three of the properties belong to the transport. On Redis the body
is part of that mapping, whereas the embedded broker stores it separately.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from kombu.utils.json import JSONEncoder, object_hook

from greenworker.errors import EncodeError
from greenworker.protocol.message import Envelope
from greenworker.protocol.serialization import parse_json

# Properties that kombu's virtual transports add for their own use: a message's origin and its body encoding.
TRANSPORT_PROPERTIES = ("delivery_tag", "delivery_info", "body_encoding")

_dumps_typed = JSONEncoder(separators=(",", ":")).encode
_encode = json.JSONEncoder(separators=(",", ":")).encode

_decode_typed = json.JSONDecoder(object_hook=object_hook).decode
_TYPED = '"__type__"'  # kombu's JSON marker for datetimes and similar types, which are rare in headers

# Returns an equal string that was seen lately, if there is one. With ``intern``, each task's id would enlarge the
# interpreter's table.
shared_string = lru_cache(maxsize=256)(str)


def encode_message(message: Mapping[str, Any]) -> str:
    """Serialize a virtual message. Raise EncodeError if its headers or properties are not JSON-serializable."""
    try:
        return _encode(message)
    except (TypeError, ValueError):
        try:
            return str(_dumps_typed(message))
        except Exception as exc:  # a value's own __json__ method may raise anything
            raise EncodeError(f"headers or properties of a message cannot be encoded as JSON: {exc}") from exc


def decode_message(text: str) -> dict[str, Any]:
    """Parse a virtual message.

    Raise ValueError if ``text`` is not JSON, is nested too deeply, or has a value that does not match its type marker.
    """
    try:
        decode = _decode_typed if _TYPED in text else parse_json
        message: dict[str, Any] = decode(text)
    except Exception as exc:  # kombu's decoders for typed values may raise anything
        raise ValueError(f"{type(exc).__name__}: {exc}") from None
    return message


def message_properties(properties: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``properties`` without TRANSPORT_PROPERTIES."""
    own = dict(properties)
    for name in TRANSPORT_PROPERTIES:
        own.pop(name, None)
    return own


def envelope_of(message: dict[str, Any], body: str | bytes) -> Envelope:
    """Build an envelope from a virtual message. This modifies ``message``, which must not be used afterwards.

    Raise KeyError if it has no properties, and TypeError if its headers are not a mapping.
    """
    properties = message["properties"]
    for name in TRANSPORT_PROPERTIES:
        properties.pop(name, None)
    headers = message.get("headers") or {}
    if not isinstance(headers, dict):
        raise TypeError(f"expected a mapping as the headers, got {type(headers).__name__}")
    content_type = _shared(message.get("content-type"))
    return Envelope(body, content_type, _shared(message.get("content-encoding")), headers, properties)


def _shared(value: Any) -> Any:
    return shared_string(value) if type(value) is str else value
