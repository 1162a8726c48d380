"""Signed messages: tampering is detected, and the changes that brokers make are tolerated."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest

from greenworker.errors import UnsignedMessage
from greenworker.protocol.dead_letters import dead_letter, for_requeue, read_dead_letter
from greenworker.protocol.message import Envelope, TaskMessage, encode_task
from greenworker.protocol.signing import SIGNATURE_HEADER, check_signature, sign

OLD, NEW, OTHER = "old-" * 8, "new-" * 8, "other-" * 8


def signed(*keys: str) -> Envelope:
    message = TaskMessage("id-1", "shop.add", args=[1, 2], time_limit=5.0, reply_to="there", headers={"trace": "x"})
    return sign(encode_task(message), keys or (NEW,))


def with_header(envelope: Envelope, name: str, value: Any) -> Envelope:
    return replace(envelope, headers={**envelope.headers, name: value})


@pytest.mark.parametrize("keys", [(NEW,), (NEW, OLD), (OLD, NEW)])
def test_any_configured_key_is_accepted_during_rotation(keys: tuple[str, ...]) -> None:
    check_signature(signed(NEW, OLD), keys)


def test_without_a_key_nothing_is_signed() -> None:
    envelope = encode_task(TaskMessage("id-1", "shop.add"))
    assert sign(envelope, ()) is envelope


ALTERED = {
    "body": lambda each: replace(each, body=each.body.replace(b"1", b"9")),
    "content type": lambda each: replace(each, content_type="application/x-python-serialize"),
    "task": lambda each: with_header(each, "task", "shop.drop"),
    "retries": lambda each: with_header(each, "retries", 1),
    "eta that was none": lambda each: with_header(each, "eta", "2031-01-01T00:00:00+00:00"),
    "reply_to": lambda each: replace(each, properties={**each.properties, "reply_to": "elsewhere"}),
    "signature": lambda each: with_header(each, SIGNATURE_HEADER, "0" * 64),
    "signature that is no text": lambda each: with_header(each, SIGNATURE_HEADER, {"x": 1}),
    "signature that is not ASCII": lambda each: with_header(each, SIGNATURE_HEADER, "é" * 64),
}


@pytest.mark.parametrize("what", ALTERED)
def test_tampered_message_is_rejected(what: str) -> None:
    with pytest.raises(UnsignedMessage, match="altered, or the sender uses another key"):
        check_signature(ALTERED[what](signed()), (NEW, OLD))


def test_wrong_key_or_missing_signature_is_rejected() -> None:
    with pytest.raises(UnsignedMessage, match="another key"):
        check_signature(signed(OTHER), (NEW, OLD))
    with pytest.raises(UnsignedMessage, match="does the sender have the key"):
        check_signature(encode_task(TaskMessage("id-1", "shop.add")), (NEW,))


def test_broker_and_tracing_changes_keep_signature_valid() -> None:
    envelope = signed()
    came = Envelope(
        envelope.body.decode() if isinstance(envelope.body, bytes) else envelope.body,
        envelope.content_type,
        envelope.content_encoding,
        {**{name: value for name, value in envelope.headers.items() if value is not None}, "x-death": [{}], "trace": 2},
        {**envelope.properties, "priority": 3, "delivery_info": {}},
    )
    check_signature(came, (NEW,))


def test_requeued_dead_letter_keeps_valid_signature() -> None:
    letter = dead_letter(signed(), queue="celery", reason="why", kind="rejected", at=datetime.now(UTC))
    check_signature(for_requeue(letter, read_dead_letter(letter, "celery"), datetime.now(UTC)), (NEW,))
