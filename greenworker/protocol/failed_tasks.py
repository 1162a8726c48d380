"""The format of failed tasks that are kept on the broker.

A failed task is a dead letter (dead_letters.py) whose kind is the exception's type, with one more header. It is stored
as one value: a line of JSON with its headers and properties, and then its body. Size limits therefore count all of it,
which RabbitMQ's would not do for headers, and no worker can mistake it for a task.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, replace
from datetime import datetime
from typing import Any

from kombu.utils import json as typed_json

from greenworker.base.records import record
from greenworker.errors import MalformedMessage
from greenworker.protocol.attempts import EARLIER_ATTEMPTS
from greenworker.protocol.dead_letters import DeadLetterInfo, for_requeue, read_dead_letter
from greenworker.protocol.message import Envelope
from greenworker.protocol.serialization import JSON
from greenworker.protocol.signing import SIGNATURE_HEADER, check_signature, sign

DETAILS_HEADER = "x-greenworker-failure"


@record
class FailureDetails:
    """What the worker knew, so that readers need not decode the body, which may be a pickle.

    ``arguments`` is text that honours ``argsrepr``. ``expires`` is the task's own expiry, as Unix time. ``in_chord``
    means that a chord has counted the failure. ``parameters`` name the positional arguments, so that a reader can mask
    them without the project. Up to 0.11.0, they were not stored, and no text was masked. ``is_hidden`` means that the
    body was left out because the sender had hidden arguments. ``keys`` are those of its limits, as ``NAME=VALUE``.
    """

    id: str
    task: str
    arguments: str
    traceback: str
    stamps: Sequence[str] = ()
    expires: float | None = None
    in_chord: bool = False
    parameters: Sequence[str] | None = None
    is_hidden: bool = False
    keys: Sequence[str] = ()


def pack_failure(letter: Envelope, details: FailureDetails) -> bytes:
    """Encode a dead letter and its details. Raise TypeError or ValueError if its headers do not fit into JSON."""
    body, encoding = letter.body, letter.content_encoding
    if isinstance(body, str):
        body, encoding = body.encode(), encoding or "utf-8"
    head = [letter.content_type, encoding, {**letter.headers, DETAILS_HEADER: asdict(details)}, letter.properties]
    return b"%b\n%b" % (typed_json.dumps(head).encode(), body)  # type: ignore[no-untyped-call]


def unpack_failure(stored: bytes | str, queue: str) -> tuple[Envelope, DeadLetterInfo, FailureDetails]:
    """Decode what ``pack_failure`` wrote for a task of ``queue``. Raise MalformedMessage for anything else."""
    head, _, body = (stored.encode(errors="replace") if isinstance(stored, str) else stored).partition(b"\n")
    try:
        content_type, encoding, headers, properties = typed_json.loads(head)  # type: ignore[no-untyped-call]
        given = headers.pop(DETAILS_HEADER)
        details = FailureDetails(
            str(given["id"]),
            str(given["task"]),
            str(given["arguments"]),
            str(given["traceback"]),
            [str(stamp) for stamp in given["stamps"]],
            None if given["expires"] is None else float(given["expires"]),
            bool(given["in_chord"]),
            [str(name) for name in given["parameters"]] if given.get("parameters") is not None else None,
            bool(given.get("is_hidden")),
            [str(label) for label in given.get("keys", ())],
        )
        letter = Envelope(body, content_type, encoding, headers, dict(properties))
    except Exception as exc:  # kombu's decoders for typed values may raise anything
        raise MalformedMessage(f"expected a failed task as greenworker stores it: {exc!r:.200}") from None
    return letter, replace(read_dead_letter(letter, queue), id=details.id, task=details.task), details


def for_retry(letter: Envelope, info: DeadLetterInfo, keys: Sequence[str], sent_at: datetime) -> Envelope:
    """Return the message that runs a failed task again: the original, with ``retries`` reset.

    That changes what is signed. Raise MalformedMessage unless the old signature matches one of ``keys``: otherwise
    anyone who can write to the broker could have a message signed by posing as a failed task.
    """
    original = for_requeue(letter, info, sent_at)
    if keys:
        check_signature(original, keys)
    reset = _without_retries(original)
    if reset is not original and not keys and SIGNATURE_HEADER in reset.headers:
        raise MalformedMessage("it must be signed again, but [security] keys is not set")
    headers = {**reset.headers, EARLIER_ATTEMPTS: info.last_death.tries}
    return sign(replace(reset, headers=headers), keys)


def _without_retries(envelope: Envelope) -> Envelope:
    headers = envelope.headers
    if "task" in headers or envelope.content_type != JSON or headers.get("compression"):
        return replace(envelope, headers={**headers, "retries": 0}) if headers.get("retries") else envelope
    try:  # protocol 1 has the count in the body
        body: Any = json.loads(envelope.body)
        return replace(envelope, body=json.dumps({**body, "retries": 0}).encode()) if body.get("retries") else envelope
    except (ValueError, AttributeError, RecursionError) as exc:
        raise MalformedMessage(f"its body cannot be read: {exc!r:.200}") from None
