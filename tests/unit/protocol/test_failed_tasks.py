"""The stored form of a failed task, and the message that runs it again."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from greenworker.errors import MalformedMessage, UnsignedMessage
from greenworker.protocol.dead_letters import dead_letter
from greenworker.protocol.failed_tasks import FailureDetails, for_retry, pack_failure, unpack_failure
from greenworker.protocol.message import Envelope, TaskMessage, decode_task, encode_task
from greenworker.protocol.signing import check_signature, sign

AT = datetime(2031, 1, 1, tzinfo=UTC)
MESSAGE = TaskMessage("id-1", "shop.add", ["a\nb"], retries=3, priority=5, headers={"tenant": b"\xff", "on": AT})


def stored(envelope: Envelope) -> bytes:
    letter = dead_letter(envelope, queue="mail", reason="why", kind="KeyError", at=AT)
    return pack_failure(letter, FailureDetails("id-1", "shop.add", "", ""))


@pytest.mark.parametrize("options", [{}, {"protocol": 1}, {"serializer": "pickle", "compression": "gzip"}])
def test_a_retry_is_the_original_with_no_retries_and_a_new_signature(options: dict) -> None:
    letter, info, _ = unpack_failure(stored(sign(encode_task(MESSAGE, **options), ["old"])), "other")
    assert (info.id, info.task, info.last_death.queue) == ("id-1", "shop.add", "mail")
    again = for_retry(letter, info, ["new", "old"], AT)
    check_signature(again, ["new"])
    message = decode_task(again, ("json", "pickle"))
    assert (message.id, message.args, message.retries, message.priority) == ("id-1", ["a\nb"], 0, 5)
    assert message.headers.items() >= MESSAGE.headers.items()


def test_a_task_that_was_altered_on_the_broker_is_not_signed() -> None:
    signed = sign(encode_task(MESSAGE), ["key"])
    for altered in (replace(signed, body=b"[[1], {}, {}]"), encode_task(MESSAGE)):
        letter, info, _ = unpack_failure(stored(altered), "mail")
        with pytest.raises(UnsignedMessage):
            for_retry(letter, info, ["key"], AT)


@pytest.mark.parametrize("value", [b"", "text", b"[1, 2, 3, 4]\n", b'[null, null, {"x-greenworker-failure": 1}, {}]'])
def test_anything_else_is_malformed(value: bytes | str) -> None:
    with pytest.raises(MalformedMessage):
        unpack_failure(value, "mail")
