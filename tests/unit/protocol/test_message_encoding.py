"""What encode_task writes and what it rejects. The conformance tests compare its messages with Celery's."""

from __future__ import annotations

import dataclasses
import json
from datetime import UTC, datetime
from typing import Any

import pytest

from greenworker.errors import EncodeError
from greenworker.protocol.message import TaskMessage, decode_again, decode_task, encode_task

MESSAGE = TaskMessage(id="a1", task="shop.add", args=[2, 2])


class Unjson:
    def __json__(self) -> Any:
        raise RuntimeError("on fire")


def test_properties_and_headers_of_protocol_2() -> None:
    envelope = encode_task(dataclasses.replace(MESSAGE, priority=3, reply_to="me"))
    assert envelope.properties == {"correlation_id": "a1", "reply_to": "me", "priority": 3, "delivery_mode": 2}
    assert envelope.content_type == "application/json"
    assert json.loads(envelope.body)[0] == [2, 2]
    assert envelope.headers["root_id"] == "a1"
    assert envelope.headers["argsrepr"] == "[2, 2]"


def test_given_argsrepr_and_kwargsrepr_are_kept() -> None:
    message = dataclasses.replace(MESSAGE, argsrepr="(secret)", kwargsrepr="")
    assert encode_task(message).headers["argsrepr"] == "(secret)"
    assert encode_task(message).headers["kwargsrepr"] == ""


@pytest.mark.parametrize("compression", ["gzip", "bzip2", "xz", "zstd"])
def test_a_compressed_message_can_be_decoded_again(compression: str) -> None:
    """A retry decodes the message again, without a size limit."""
    message = dataclasses.replace(MESSAGE, args=["x" * 3_000_000])
    envelope = encode_task(message, compression=compression)
    assert decode_again(envelope, message).args == message.args


def test_unset_optional_headers_are_omitted() -> None:
    needed = {"lang", "task", "id", "group", "root_id", "parent_id", "timelimit", "argsrepr", "kwargsrepr", "origin"}
    assert set(encode_task(MESSAGE).headers) == needed
    said = dataclasses.replace(MESSAGE, group_index=0, ignore_result=False)
    assert set(encode_task(said).headers) == needed | {"group_index", "ignore_result"}


def test_custom_headers_cannot_override_protocol_headers() -> None:
    message = dataclasses.replace(MESSAGE, headers={"retries": 9, "compression": "gzip", "tenant": "a"})
    envelope = encode_task(message)
    assert not {"retries", "compression"} & set(envelope.headers)
    assert envelope.headers["tenant"] == "a"
    assert message.headers == {"retries": 9, "compression": "gzip", "tenant": "a"}


@pytest.mark.parametrize("protocol", [1, 2])
def test_decoded_message_can_be_reencoded_in_other_protocol(protocol: int) -> None:
    first = decode_task(encode_task(MESSAGE, protocol=3 - protocol), ("json",))
    second = decode_task(encode_task(first, protocol=protocol), ("json",))
    assert (second.args, second.protocol) == ([2, 2], protocol)


@pytest.mark.parametrize("serializer", ["json", "yaml", "msgpack", "pickle"])
def test_each_serializer_round_trips(serializer: str) -> None:
    message = dataclasses.replace(MESSAGE, eta=datetime(2031, 1, 1, tzinfo=UTC))
    envelope = encode_task(message, serializer=serializer)
    assert isinstance(envelope.body, bytes)
    assert decode_task(envelope, (serializer,)).args == [2, 2]


@pytest.mark.parametrize(
    ("changes", "options", "words"),
    [
        ({"args": [object()]}, {}, ["as json", "object is not JSON serializable", "<object"]),
        ({"kwargs": {"f": print}}, {}, ["as json", "not JSON serializable"]),
        ({"args": [Unjson()]}, {}, ["as json", "on fire"]),
        ({"args": [object()]}, {"serializer": "yaml"}, ["as yaml", "cannot represent"]),
        ({"args": [object()]}, {"serializer": "msgpack"}, ["as msgpack", "serialize"]),
        ({"args": [lambda: 1]}, {"serializer": "pickle"}, ["as pickle", "lambda"]),
        ({}, {"serializer": "cbor"}, ["'cbor'", "json", "msgpack", "yaml"]),
        ({}, {"compression": "rot13"}, ["'rot13'", "gzip", "zstd"]),
        ({}, {"protocol": 3}, ["protocol", "1 or 2", "3"]),
    ],
)
def test_unencodable_message_raises_with_reason(
    changes: dict[str, Any], options: dict[str, Any], words: list[str]
) -> None:
    with pytest.raises(EncodeError) as caught:
        encode_task(dataclasses.replace(MESSAGE, **changes), **options)
    for word in words:
        assert word in str(caught.value)
    assert len(str(caught.value)) < 1000


def test_circular_or_too_deep_arguments_raise_encode_error() -> None:
    args: list[Any] = []
    args.append(args)
    with pytest.raises(EncodeError, match="Circular reference"):
        encode_task(dataclasses.replace(MESSAGE, args=args))
    deep: list[Any] = []
    for _ in range(100_000):
        deep = [deep]
    with pytest.raises(EncodeError, match=r"recursion|overflow"):
        encode_task(dataclasses.replace(MESSAGE, args=[deep]))
