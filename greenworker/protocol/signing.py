"""Message signing: sending a task requires one of ``[security] keys``, not just write access to the broker.

The signature is an HMAC-SHA256 over the body as sent, its encoding, and every header and property that affects what a
worker does with the message. It covers neither the queue nor the time, so anyone who can read a signed message can
replay it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, MutableMapping, Sequence
from dataclasses import replace
from typing import Any

from kombu.serialization import dumps

from greenworker.errors import EncodeError, UnsignedMessage
from greenworker.protocol.message import PROTOCOL_HEADERS, Envelope

SIGNATURE_HEADER = "x-greenworker-signature"

_SIGNED_PROPERTIES = ("correlation_id", "reply_to")  # they determine where the result goes, and under which id


def sign(envelope: Envelope, keys: Sequence[str]) -> Envelope:
    """Return ``envelope`` signed with the first of ``keys``, or unchanged if there are none. Raises EncodeError."""
    if not keys:
        return envelope
    try:
        signature = _signature(envelope, keys[0])
    except (TypeError, ValueError, RecursionError) as exc:
        raise EncodeError(f"the headers of a message cannot be signed: {exc}") from exc
    return replace(envelope, headers={**envelope.headers, SIGNATURE_HEADER: signature})


def check_signature(envelope: Envelope, keys: Sequence[str]) -> None:
    """Raise UnsignedMessage unless ``envelope`` has a valid signature by one of ``keys``. The body is not decoded."""
    import hmac  # takes 0.6 MB with its dependencies, and workers without keys never need it

    given = envelope.headers.get(SIGNATURE_HEADER)
    if given is None:
        raise UnsignedMessage(
            f"not signed: expected the header {SIGNATURE_HEADER}, because [security] keys is set; "
            "does the sender have the key?"
        )
    try:
        signatures = [_signature(envelope, key) for key in keys]
    except (TypeError, ValueError, RecursionError) as exc:
        raise UnsignedMessage(f"the headers cannot have been signed: {exc}") from None
    received = given.encode("ascii", "replace") if isinstance(given, str) else b""
    if not any(hmac.compare_digest(received, each.encode()) for each in signatures):
        raise UnsignedMessage(
            "the signature matches none of [security] keys: the message was altered, or the sender uses another key"
        )


def sign_before_publish(
    body: Any,
    headers: MutableMapping[str, Any],
    properties: Mapping[str, Any],
    key: str,
    serializer: str = "json",
) -> None:
    """Sign a task that Celery's client is about to send. Call it from a ``before_task_publish`` receiver.

    Pass the ``body``, ``headers`` and ``properties`` that the receiver got, and the message's ``serializer``. The
    signature is added to ``headers``. A message that Celery compresses cannot be signed.
    """
    content_type, content_encoding, data = dumps(body, serializer=serializer)  # type: ignore[no-untyped-call]
    data = data.encode() if isinstance(data, str) else data
    envelope = Envelope(data, content_type, content_encoding, headers, properties)
    headers[SIGNATURE_HEADER] = _signature(envelope, key)


def _signature(envelope: Envelope, key: str) -> str:
    import hmac

    headers, properties = envelope.headers, envelope.properties
    head = json.dumps(
        [
            envelope.content_type,
            envelope.content_encoding,
            # None is skipped: workers treat it like a missing header
            {name: headers[name] for name in PROTOCOL_HEADERS if headers.get(name) is not None},
            {name: properties[name] for name in _SIGNED_PROPERTIES if properties.get(name)},
        ],
        sort_keys=True,
    ).encode()
    body = envelope.body.encode() if isinstance(envelope.body, str) else envelope.body
    mac = hmac.new(key.encode(), len(head).to_bytes(8, "big"), "sha256")
    mac.update(head)
    mac.update(body)
    return mac.hexdigest()
