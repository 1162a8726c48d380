"""Dead letters: their format, reading them back, and requeueing them."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import amqp
import pytest

from greenworker.protocol import dead_letters
from greenworker.protocol.attempts import EARLIER_ATTEMPTS
from greenworker.protocol.dead_letters import HISTORY_HEADER, MAX_HISTORY, dead_letter, for_requeue, read_dead_letter
from greenworker.protocol.message import Envelope, TaskMessage, decode_task, encode_task
from greenworker.protocol.redelivery import mark_sent_again

AT = datetime(2031, 1, 2, 3, 4, 5, tzinfo=UTC)


def dead(headers: Any = None, properties: Any = None, reason: str = "why") -> Envelope:
    came = Envelope(b"\xff no json", "text/x", "binary", headers or {}, properties or {})
    return dead_letter(came, queue="celery", reason=reason, kind="malformed", at=AT, hostname="gw@here")


def test_dead_letter_keeps_message_and_adds_reason_headers() -> None:
    letter = dead({"task": "t", "n": [1]}, {"correlation_id": "a", "priority": 4, "delivery_mode": 1})
    assert (letter.body, letter.content_type, letter.content_encoding) == (b"\xff no json", "text/x", "binary")
    assert letter.headers == {
        "task": "t",
        "n": [1],
        "x-greenworker-reason": "why",
        "x-greenworker-kind": "malformed",
        "x-greenworker-queue": "celery",
        "x-greenworker-at": "2031-01-02T03:04:05+00:00",
        "x-greenworker-hostname": "gw@here",
        "x-greenworker-tries": 0,
    }
    assert letter.properties == {"correlation_id": "a", "priority": 4, "delivery_mode": 2}


def test_fields_that_broker_acts_on_are_renamed_or_removed() -> None:
    letter = dead({"CC": ["elsewhere"]}, {"expiration": "1000", "user_id": "guest", "delivery_tag": 4})
    assert letter.headers["x-greenworker-was-cc"] == ["elsewhere"]
    assert letter.headers["x-greenworker-was-expiration"] == "1000"
    assert letter.headers["x-greenworker-was-user_id"] == "guest"
    assert "CC" not in letter.headers
    assert letter.properties == {"delivery_mode": 2}


def test_long_reason_is_truncated() -> None:
    assert len(dead(reason="x" * 1_000_000).headers["x-greenworker-reason"]) == dead_letters.MAX_REASON_CHARS


@pytest.mark.parametrize("large", ["x" * 120_000, b"x" * 120_000, ["x" * 1000] * 120])
def test_oversized_header_is_dropped_to_fit_frame(large: Any) -> None:
    """RabbitMQ refuses a header section above frame_max, 131,072 bytes by default, and closes the connection."""
    letter = dead({"task": "t", "large": large, "tenant": "a"}, reason="x" * 10_000)
    assert letter.headers["x-greenworker-cut"] == "large"
    assert (letter.headers["task"], letter.headers["tenant"]) == ("t", "a")
    wire = amqp.basic_message.Message(b"", application_headers=dict(letter.headers))
    assert len(wire._serialize_properties()) < 131_000


def test_many_headers_fit_into_a_frame() -> None:
    letter = dead({f"header-{number}": "x" * 50 for number in range(5000)})
    wire = amqp.basic_message.Message(b"", application_headers=dict(letter.headers))
    assert len(wire._serialize_properties()) < 131_000
    assert letter.headers["x-greenworker-reason"] == "why"


# --- reading dead letters


def bury(envelope: Envelope, reason: str = "why", tries: int = 2) -> Envelope:
    return dead_letter(envelope, queue="mail", reason=reason, kind="rejected", at=AT, hostname="gw@here", tries=tries)


def test_read_dead_letter_returns_task_and_death_details() -> None:
    buried = read_dead_letter(bury(encode_task(TaskMessage("id-1", "shop.add"))), "celery")
    burial = buried.last_death
    assert (buried.id, buried.task) == ("id-1", "shop.add")
    assert (burial.kind, burial.reason, burial.queue, burial.tries) == ("rejected", "why", "mail", 2)
    assert (burial.at, burial.hostname) == (AT.isoformat(), "gw@here")


def test_protocol_1_id_and_task_are_read_from_body() -> None:
    buried = read_dead_letter(bury(encode_task(TaskMessage("id-1", "shop.add"), protocol=1)), "celery")
    assert (buried.id, buried.task) == ("id-1", "shop.add")


def test_foreign_or_malformed_dead_letter_is_readable() -> None:
    strange: list[dict[str, Any]] = [
        {},
        {"task": 7, "id": ["x"], "x-greenworker-tries": "many"},
        {HISTORY_HEADER: "no json"},
        {HISTORY_HEADER: '[{"x": 1}]'},
        {HISTORY_HEADER: 5, "x-greenworker-reason": None},
    ]
    for headers in strange:
        buried = read_dead_letter(Envelope(b"\xff", None, None, headers, {}), "celery")
        assert len(buried.id) == 32 and buried.task is None, headers
        assert (buried.last_death.kind, buried.last_death.queue) == ("foreign", "celery")
        assert len(buried.deaths) == 1


def test_requeue_restores_message_and_keeps_bounded_history() -> None:
    sent = encode_task(TaskMessage("id-1", "shop.add", args=[1], headers={"trace": "x"}))
    may_be_twice = mark_sent_again(sent).headers
    envelope = Envelope(sent.body, sent.content_type, sent.content_encoding, may_be_twice, {"expiration": "1000"})
    for number in range(MAX_HISTORY + 3):
        letter = bury(envelope, reason=f"why {number}")
        buried = read_dead_letter(letter, "celery")
        assert [burial.reason for burial in buried.deaths][:2] == [f"why {number}", f"why {number - 1}"][: number + 1]
        assert len(buried.deaths) == min(number, MAX_HISTORY) + 1
        envelope = for_requeue(letter, buried, AT)
    assert set(envelope.headers) == {*sent.headers, HISTORY_HEADER, EARLIER_ATTEMPTS}
    assert envelope.properties == {"delivery_mode": 2, "timestamp": int(AT.timestamp())}
    message = decode_task(envelope, ["json"])
    assert (message.id, message.args, message.headers["trace"]) == ("id-1", [1], "x")
