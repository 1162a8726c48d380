"""Signed messages: who has a key of ``[security] keys`` can send tasks, who can only write to the broker cannot.

The signature is HMAC-SHA256 over the body as it is sent, how it is encoded, and every header and property that decides
what a worker does with it. It says nothing about the queue, nor about time: whoever can read a signed message can send
the same one again.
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

_SIGNED_PROPERTIES = ("correlation_id", "reply_to")  # where the result goes, and under which name


def sign(envelope: Envelope, keys: Sequence[str]) -> Envelope:
    """``envelope``, signed with the first of ``keys``; as it is if there is none. Raises EncodeError."""
    if not keys:
        return envelope
    try:
        signature = _signature(envelope, keys[0])
    except (TypeError, ValueError, RecursionError) as exc:
        raise EncodeError(f"the headers of a message cannot be signed: {exc}") from exc
    return replace(envelope, headers={**envelope.headers, SIGNATURE_HEADER: signature})


def check_signature(envelope: Envelope, keys: Sequence[str]) -> None:
    """Raises UnsignedMessage unless one of ``keys`` has signed ``envelope`` as it is. Decodes nothing of its body."""
    import hmac  # 0.6 MB with what it needs, which workers without keys can do without

    given = envelope.headers.get(SIGNATURE_HEADER)
    if given is None:
        raise UnsignedMessage(
            f"not signed: expected the header {SIGNATURE_HEADER}, for [security] keys is set; "
            "does its sender have the key?"
        )
    try:
        signatures = [_signature(envelope, key) for key in keys]
    except (TypeError, ValueError, RecursionError) as exc:
        raise UnsignedMessage(f"headers that nobody can have signed: {exc}") from None
    told = given.encode("ascii", "replace") if isinstance(given, str) else b""
    if not any(hmac.compare_digest(told, each.encode()) for each in signatures):
        raise UnsignedMessage(
            "its signature is of none of [security] keys: it was altered on its way, or its sender has another key"
        )


def sign_before_publish(
    body: Any,
    headers: MutableMapping[str, Any],
    properties: Mapping[str, Any],
    key: str,
    serializer: str = "json",
) -> None:
    """Sign a task that Celery's client is about to send, in a receiver of its signal ``before_task_publish``.

    ``body``, ``headers`` and ``properties`` are what the receiver is given; the signature is put into ``headers``.
    ``serializer`` is that of the message. A message that Celery compresses cannot be signed.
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
            # None is left out: to a worker it is the same as none at all
            {name: headers[name] for name in PROTOCOL_HEADERS if headers.get(name) is not None},
            {name: properties[name] for name in _SIGNED_PROPERTIES if properties.get(name)},
        ],
        sort_keys=True,
    ).encode()
    body = envelope.body.encode() if isinstance(envelope.body, str) else envelope.body
    code = hmac.new(key.encode(), len(head).to_bytes(8, "big"), "sha256")
    code.update(head)
    code.update(body)
    return code.hexdigest()
