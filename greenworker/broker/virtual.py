"""The JSON form of messages that kombu uses with brokers that have no format of their own, such as Redis.

kombu calls such transports, and their messages, virtual. The message is a mapping of ``body``, ``content-type``,
``content-encoding``, ``headers`` and ``properties``; three of the properties belong to the transport. On Redis the body
is inside that mapping, the embedded broker stores it separately.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from sys import intern
from typing import Any

from kombu.utils.json import JSONEncoder, object_hook

from greenworker.errors import EncodeError
from greenworker.protocol.message import Envelope
from greenworker.protocol.serialization import faster

# Properties that kombu's virtual transports add for themselves: where a message came from, how its body is encoded.
TRANSPORT_PROPERTIES = ("delivery_tag", "delivery_info", "body_encoding")

_dumps_typed = JSONEncoder(separators=(",", ":")).encode
_encode = json.JSONEncoder(separators=(",", ":")).encode

_scan = json.JSONDecoder().raw_decode
# decode() would also look for white space around the value, which neither kombu nor greenworker writes.
_decode = faster(lambda text: _scan(text)[0])
_decode_typed = json.JSONDecoder(object_hook=object_hook).decode
_TYPED = '"__type__"'  # how kombu's JSON marks datetimes and the like, which headers rarely have


def encode_message(message: Mapping[str, Any]) -> str:
    """The JSON of a virtual message. Raises EncodeError for headers or properties that JSON cannot hold."""
    try:
        return _encode(message)
    except (TypeError, ValueError):
        try:
            return str(_dumps_typed(message))
        except Exception as exc:  # values bring their own code (__json__), which may raise anything
            raise EncodeError(f"headers or properties of a message cannot be encoded as JSON: {exc}") from exc


def decode_message(text: str) -> dict[str, Any]:
    """The virtual message in ``text``. Raises ValueError if that is not JSON, too deeply nested, or has a value that is
    not of the type it is marked with.
    """
    try:
        decode = _decode_typed if _TYPED in text else _decode
        message: dict[str, Any] = decode(text)
    except Exception as exc:  # kombu's decoders of typed values may raise anything
        raise ValueError(f"{type(exc).__name__}: {exc}") from None
    return message


def own_properties(properties: Mapping[str, Any]) -> dict[str, Any]:
    """``properties`` without TRANSPORT_PROPERTIES."""
    return {key: value for key, value in properties.items() if key not in TRANSPORT_PROPERTIES}


def envelope_of(message: dict[str, Any], body: str | bytes) -> Envelope:
    """Make an envelope of a virtual message, and change ``message`` on the way: it must not be used any more.

    Raises KeyError if it has no properties.
    """
    properties = message["properties"]
    for name in TRANSPORT_PROPERTIES:
        properties.pop(name, None)
    return Envelope(
        body,
        message.get("content-type"),
        message.get("content-encoding"),
        _sharing(message.get("headers") or {}),
        _sharing(properties),
    )


def _sharing(fields: Mapping[str, Any]) -> dict[str, Any]:
    """``fields`` with their texts interned, so that messages that are kept at the same time share equal ones.

    That saves 2 KB for each message. (A hook of the JSON decoder would also intern texts that are thrown away at once,
    and take as long as the decoding.)
    """
    return {intern(name): intern(value) if type(value) is str else value for name, value in fields.items()}
