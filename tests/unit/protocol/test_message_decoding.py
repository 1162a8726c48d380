"""What decode_task accepts, what it rejects, and the reasons it gives."""

from __future__ import annotations

import bz2
import dataclasses
import gzip
import json
import lzma
import pickle
import uuid
import zlib
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest
from kombu.serialization import registry

from greenworker.errors import MalformedMessage
from greenworker.protocol.message import Envelope, Limits, TaskMessage, decode_task, encode_task

HEADERS: dict[str, Any] = {"task": "shop.add", "id": "a1"}
BODY = b'[[2, 2], {"z": 1}, {}]'
OLD: dict[str, Any] = {"task": "shop.add", "id": "a1", "args": [2, 2], "kwargs": {"z": 1}}


def envelope(body: Any = BODY, headers: Any = None, **changes: Any) -> Envelope:
    plain = Envelope(body, "application/json", "utf-8", {**HEADERS, **(headers or {})}, {})
    return dataclasses.replace(plain, **changes)


def old(**changes: Any) -> Envelope:
    return Envelope(json.dumps({**OLD, **changes}), "application/json", "utf-8", {}, {})


def reason(came: Envelope, accept: Any = ("json",), limits: Limits | None = None) -> str:
    with pytest.raises(MalformedMessage) as caught:
        decode_task(came, accept, limits or Limits())
    return caught.value.reason


@pytest.mark.parametrize(("given", "read"), [(-1, -1), ("5", 5), (2.0, 2), ("high", None), ([1], None), (1e999, None)])
def test_invalid_priority_never_rejects_message(given: Any, read: int | None) -> None:
    assert decode_task(envelope(properties={"priority": given}), ("json",)).priority == read


def test_minimal_protocol_2_message_is_decoded() -> None:
    message = decode_task(envelope(), ("json",))
    assert message == TaskMessage(
        id="a1",
        task="shop.add",
        args=[2, 2],
        kwargs={"z": 1},
        content_type="application/json",
        content_encoding="utf-8",
    )


def test_minimal_protocol_1_message_is_decoded() -> None:
    message = decode_task(old(), ("json",))
    assert (message.id, message.task, message.args, message.kwargs) == ("a1", "shop.add", [2, 2], {"z": 1})
    assert message.protocol == 1
    without = decode_task(envelope(b'{"task": "t", "id": "i"}', headers={}), ("json",))
    assert (without.args, without.kwargs) == ([], {})


@pytest.mark.parametrize(
    ("came", "words"),
    [
        (envelope(b"no json"), ["body", "application/json", "Expecting value", "b'no json'"]),
        (envelope(b"\xff\xfe"), ["body", "application/json", "utf-8"]),
        (envelope(b""), ["body", "an empty body"]),
        (envelope(b"[" * 100_000), ["body", "while decoding a JSON array"]),
        (envelope(b"[[], {}, " + b"[" * 300 + b"]" * 300 + b"]"), ["body", "200 levels"]),
        (envelope(b"[" + b"9" * 5000 + b"]"), ["body", "digits"]),
        (envelope(b'[[{"__type__": "secret", "__value__": 1}], {}, {}]'), ["body", "Unsupported type"]),
        (envelope(b'[[{"__type__": "datetime", "__value__": "x"}], {}, {}]'), ["body", "isoformat"]),
        (envelope(b'{"a": 1}', headers={}, content_type="text/plain"), ["text/plain", "[broker] accept", "json"]),
        (envelope(content_type=None), ["content_type", "[broker] accept", "json"]),
        (envelope(content_encoding="idna"), ["content_encoding", "utf-8", "'idna'"]),
        (envelope(content_encoding=3), ["content_encoding", "utf-8", "3"]),
        (dataclasses.replace(envelope(), headers={}), ["no task", "header 'task'", "protocol 1", "[[2, 2]"]),
        (envelope(b"[1, 2]"), ["body", "[args, kwargs, embed]", "[1, 2]", "list"]),
        (envelope(b"3"), ["body", "[args, kwargs, embed]", "3 (int)"]),
        (envelope(b'["22", {}, {}]'), ["args", "a list", "'22' (str)"]),
        (envelope(b'[{"a": 1}, {}, {}]'), ["args", "a list", "dict"]),
        (envelope(b"[[], [], {}]"), ["kwargs", "a mapping", "[] (list)"]),
        (envelope(b"[[], {}, []]"), ["embed", "a mapping", "[] (list)"]),
        (envelope(b'[[], {}, {"callbacks": "x"}]'), ["callbacks", "a list", "'x'"]),
        (envelope(b'[[], {}, {"chain": {}}]'), ["chain", "a list", "dict"]),
        (envelope(b'[[], {}, {"chord": []}]'), ["chord", "a mapping", "list"]),
        (envelope(headers={"id": None}), ["id", "non-empty", "nothing"]),
        (envelope(headers={"id": ""}), ["id", "non-empty", "''"]),
        (envelope(headers={"id": 1.7}), ["id", "text", "1.7 (float)"]),
        (envelope(headers={"id": "x" * 256}), ["id", "255 bytes", "xxx"]),
        (envelope(headers={"id": "\ud800"}), ["id", "surrogates"]),
        (envelope(headers={"id": b"\xff"}), ["id", "UTF-8"]),
        (envelope(headers={"task": ["x"]}), ["task", "text", "list"]),
        (envelope(headers={"eta": "tomorrow"}), ["eta", "ISO 8601", "'tomorrow'"]),
        (envelope(headers={"eta": ""}), ["eta", "ISO 8601", "''"]),
        (envelope(headers={"eta": 1_900_000_000}), ["eta", "text", "1900000000"]),
        (envelope(headers={"eta": "0001-01-01T00:00:00+10:00"}), ["eta", "ISO 8601"]),
        (envelope(headers={"expires": "2031-13-01"}), ["expires", "ISO 8601", "2031-13-01"]),
        (envelope(headers={"expires": 1_900_000_000}), ["expires", "text", "1900000000"]),
        (envelope(headers={"retries": "3"}), ["retries", "an integer", "'3'"]),
        (envelope(headers={"retries": True}), ["retries", "an integer", "True"]),
        (envelope(headers={"retries": 1.5}), ["retries", "an integer", "1.5"]),
        (envelope(headers={"retries": -1}), ["retries", "an integer", "-1"]),
        (envelope(headers={"retries": 2**31}), ["retries", "2147483647", "2147483648"]),
        (envelope(headers={"timelimit": 30}), ["timelimit", "[hard, soft]", "30"]),
        (envelope(headers={"timelimit": [1, 2, 3]}), ["timelimit", "[hard, soft]"]),
        (envelope(headers={"timelimit": ["1", None]}), ["timelimit", "seconds", "'1'"]),
        (envelope(headers={"timelimit": [None, -1]}), ["timelimit", "seconds", "-1"]),
        (envelope(headers={"timelimit": [float("nan"), None]}), ["timelimit", "seconds", "nan"]),
        (envelope(headers={"timelimit": [float("inf"), None]}), ["timelimit", "seconds", "inf"]),
        (envelope(headers={"timelimit": [10**400, None]}), ["timelimit", "seconds"]),
        (envelope(headers={"ignore_result": "yes"}), ["ignore_result", "true or false", "'yes'"]),
        (envelope(headers={"root_id": True}), ["root_id", "text", "True"]),
        (envelope(headers={"stamps": 3}), ["stamps", "a mapping", "3"]),
        (envelope(headers={"id": "x" * 5_000}, properties={"correlation_id": "x" * 5_000}), ["id", "4096 bytes"]),
        (envelope(properties={"reply_to": 5}), ["reply_to", "text", "5"]),
        (envelope(headers={"compression": "rot13"}), ["compression 'rot13'", "not available", "gzip"]),
        (envelope(headers={"compression": 3}), ["compression", "a name", "3"]),
        (envelope("text", headers={"compression": "gzip"}), ["compression", "bytes", "'text'"]),
        (envelope(headers={"compression": "gzip"}), ["compression application/x-gzip", "not in this format"]),
        (envelope(zlib.compress(BODY)[:-4], {"compression": "zlib"}), ["application/x-gzip", "truncated"]),
        (envelope(bz2.compress(BODY)[:-4], {"compression": "bzip2"}), ["application/x-bz2", "truncated"]),
        (envelope(lzma.compress(BODY)[:-4], {"compression": "xz"}), ["application/x-lzma", "truncated"]),
        (envelope(zlib.compress(BODY) + b"x", {"compression": "zlib"}), ["application/x-gzip", "trailing data"]),
        (envelope(BODY, {"compression": "zstd"}), ["application/zstd"]),
        (old(id=None), ["id", "non-empty"]),
        (old(args="22"), ["args", "a list", "'22'"]),
        (old(kwargs=[1]), ["kwargs", "a mapping"]),
        (old(expires=60), ["expires", "seconds since 1970", "60"]),
        (old(expires=1e300), ["expires", "year 10000"]),
        (old(retries=None, eta="x"), ["eta", "ISO 8601"]),
    ],
)
def test_malformed_message_is_rejected_with_reason(came: Envelope, words: list[str]) -> None:
    said = reason(came)
    for word in words:
        assert word in said
    assert len(said) < 1000


def test_non_string_kwargs_key_is_rejected() -> None:
    came = envelope(b"- []\n- {3: x}\n- {}\n", content_type="application/x-yaml")
    said = reason(came, ("yaml",))
    assert "kwargs" in said
    assert "a key 3 (int)" in said


def test_huge_values_are_truncated_in_reason() -> None:
    assert len(reason(envelope(b'"' + b"x" * 1_000_000 + b'"'))) < 300
    assert len(reason(envelope(headers={"eta": "x" * 1_000_000}))) < 300
    assert len(reason(envelope(content_type="x" * 1_000_000))) < 300
    assert len(reason(envelope(headers={"compression": "x" * 1_000_000}))) < 400


def test_oversized_body_is_rejected_before_parsing() -> None:
    said = reason(envelope(b"no json" * 100), limits=Limits(max_body_bytes=100))
    assert "at most 100 bytes" in said
    assert "[worker] max_body_bytes" in said
    assert "700" in said
    exactly = BODY + b" " * (100 - len(BODY))
    assert decode_task(envelope(exactly), ("json",), Limits(max_body_bytes=100)).args == [2, 2]


@pytest.mark.parametrize(
    ("name", "pack"), [("gzip", zlib.compress), ("bzip2", bz2.compress), ("xz", lzma.compress), ("zstd", None)]
)
def test_a_decompression_bomb_is_not_unpacked(name: str, pack: Any) -> None:
    if pack is None:
        pack = pytest.importorskip("zstandard").ZstdCompressor().compress
    bomb = pack(b" " * 50_000_000)
    said = reason(envelope(bomb, {"compression": name}), limits=Limits(max_body_bytes=1_000_000))
    assert "at most 1000000 bytes" in said
    assert "decompresses to more" in said
    exactly = pack(BODY + b" " * (1_000_000 - len(BODY)))
    assert decode_task(envelope(exactly, {"compression": name}), ("json",), Limits(1_000_000)).args == [2, 2]


def test_gzip_file_format_is_accepted() -> None:
    """kombu's "gzip" is really the zlib format, but a client in another language may send true gzip."""
    assert decode_task(envelope(gzip.compress(BODY), {"compression": b"gzip"}), ("json",)).args == [2, 2]


def test_too_many_headers_are_rejected() -> None:
    said = reason(envelope(headers={str(n): n for n in range(50)}), limits=Limits(max_headers=20))
    assert "headers: expected at most 20, got 52" in said


def test_nesting_beyond_max_depth_is_rejected() -> None:
    nested = b"[" * 9 + b"]" * 9
    body = b"[[" + nested + b"], {}, {}]"  # 11 levels
    assert decode_task(envelope(body), ("json",), Limits(max_depth=11)).kwargs == {}
    assert "10 levels" in reason(envelope(body), limits=Limits(max_depth=10))


def test_pickle_is_decoded_only_if_accepted() -> None:
    class Bomb:
        def __reduce__(self) -> Any:
            return (pytest.fail, ("it was unpickled",))

    body = pickle.dumps(([Bomb()], {}, {}))
    came = envelope(body, content_type="application/x-python-serialize", content_encoding="binary")
    said = reason(came, ("json", "yaml", "msgpack"))
    assert "application/x-python-serialize" in said
    assert "[broker] accept lists json, msgpack, yaml" in said
    harmless = dataclasses.replace(came, body=pickle.dumps(([2, 2], {}, {})))
    for accept in (("pickle",), {"json", "application/x-python-serialize"}):
        assert decode_task(harmless, accept).args == [2, 2]


def test_accept_takes_names_and_content_types() -> None:
    for accept in (["json"], {"application/json"}, ("yaml", "json")):
        assert decode_task(envelope(), accept).args == [2, 2]
    assert "accept" in reason(envelope(), ("yaml",))
    assert "accept" in reason(envelope(), ())
    said = reason(envelope(content_type="application/x-none"), ("application/x-none",))
    assert "no decoder" in said


def test_headers_may_be_bytes() -> None:
    headers = {"task": b"shop.add", "id": b"a1", "eta": b"2031-01-01T00:00:00", "origin": "gr\xfcn".encode()}
    message = decode_task(envelope(headers=headers), ("json",))
    assert (message.task, message.id, message.origin) == ("shop.add", "a1", "gr\xfcn")
    assert message.eta == datetime(2031, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize("given", [17, uuid.UUID(int=17)])
def test_ids_may_be_numbers_and_uuids(given: Any) -> None:
    """Celery clients send whatever they are given as task_id."""
    came = envelope(headers={"id": given, "root_id": given}, properties={"correlation_id": given})
    message = decode_task(came, ("json",))
    assert message.id == message.root_id == message.correlation_id == str(given)


@pytest.mark.parametrize("given", ["('\ud800',)", b"('\xed\xa0\x80',)"])
def test_argsrepr_with_surrogates_is_accepted(given: Any) -> None:
    """Celery clients do not escape argsrepr, and the RabbitMQ driver delivers such text as bytes."""
    message = decode_task(envelope(headers={"argsrepr": given, "kwargsrepr": given}), ("json",))
    assert message.argsrepr is not None
    assert message.argsrepr == message.kwargsrepr
    message.argsrepr.encode()


@pytest.fixture
def own_serializer() -> Iterator[str]:
    """A custom serializer registered with kombu, whose content encoding is not a known codec."""
    registry.register(
        "packed",
        lambda value: zlib.compress(json.dumps(value).encode()),
        lambda body: json.loads(zlib.decompress(body)),
        "application/x-packed",
        "x-own",
    )
    yield "packed"
    registry.unregister("packed")


def test_custom_serializer_is_accepted_by_name_or_content_type(own_serializer: str) -> None:
    sent = encode_task(TaskMessage("a1", "shop.add", [2, 2]), serializer=own_serializer)
    assert (sent.content_type, sent.content_encoding) == ("application/x-packed", "x-own")
    for accept in ([own_serializer], ["application/x-packed"]):
        assert decode_task(sent, accept).args == [2, 2]
    assert "application/x-packed" in reason(sent)


@pytest.mark.parametrize(
    ("value", "moment"),
    [
        ("2031-01-02T03:04:05", datetime(2031, 1, 2, 3, 4, 5, tzinfo=UTC)),
        ("2031-01-02T03:04:05.000678+00:00", datetime(2031, 1, 2, 3, 4, 5, 678, tzinfo=UTC)),
        ("2031-01-02T03:04:05Z", datetime(2031, 1, 2, 3, 4, 5, tzinfo=UTC)),
        ("2031-01-02T03:04:05+05:30", datetime(2031, 1, 1, 21, 34, 5, tzinfo=UTC)),
        (datetime(2031, 1, 2), datetime(2031, 1, 2, tzinfo=UTC)),
        (datetime(2031, 1, 2, tzinfo=timezone(timedelta(hours=1))), datetime(2031, 1, 1, 23, tzinfo=UTC)),
        (None, None),
    ],
)
@pytest.mark.parametrize("name", ["eta", "expires"])
def test_eta_and_expires_are_normalized_to_utc(name: str, value: Any, moment: datetime | None) -> None:
    found = getattr(decode_task(envelope(headers={name: value}), ("json",)), name)
    assert found == moment
    assert found is None or found.utcoffset() == timedelta(0)


def test_expires_of_protocol_1_may_be_a_unix_time() -> None:
    assert decode_task(old(expires=1_900_000_000), ("json",)).expires == datetime(2030, 3, 17, 17, 46, 40, tzinfo=UTC)


@pytest.mark.parametrize(
    ("value", "hard", "soft"),
    [
        ([30, 20.5], 30, 20.5),
        ((None, 5), None, 5),
        ([None, None], None, None),
        ([0, 0], None, None),
        (None, None, None),
    ],
)
def test_time_limits_are_hard_then_soft(value: Any, hard: Any, soft: Any) -> None:
    message = decode_task(envelope(headers={"timelimit": value}), ("json",))
    assert (message.time_limit, message.soft_time_limit) == (hard, soft)


def test_missing_ignore_result_header_decodes_as_none() -> None:
    assert decode_task(envelope(), ("json",)).ignore_result is None
    assert decode_task(envelope(headers={"ignore_result": False}), ("json",)).ignore_result is False


def test_only_custom_headers_are_kept() -> None:
    headers = {"tenant": "a", "x-death": [{}], "CC": ["other"], "stamps": {}, "lang": "py", "shadow": None}
    message = decode_task(envelope(headers=headers), ("json",))
    assert message.headers == {"tenant": "a"}
    assert encode_task(message).headers.keys().isdisjoint({"x-death", "CC"})


def test_escaped_json_type_markers_are_decoded() -> None:
    """JSON allows any character of a key to be escaped. kombu's decoder handles that, and so must ours."""
    body = b'[[{"\\u005f_type\\u005F_": "uuid", "__value__": {"hex": "00000000000000000000000000000005"}}], {}, {}]'
    assert str(decode_task(envelope(body), ("json",)).args[0]) == "00000000-0000-0000-0000-000000000005"


def test_json_body_is_decoded_from_other_encodings_and_types() -> None:
    text = '[["\xe9"], {}, {}]'
    for name, encoding in (("utf-16", "utf-16"), ("ISO-8859-1", "latin-1"), ("binary", "utf-8"), (None, "utf-8")):
        came = envelope(text.encode(encoding), content_encoding=name)
        assert decode_task(came, ("json",)).args == ["\xe9"]
    assert decode_task(envelope(text), ("json",)).args == ["\xe9"]  # some transports deliver str
    assert decode_task(envelope(memoryview(text.encode())), ("json",)).args == ["\xe9"]


def test_recursive_yaml_does_not_hang() -> None:
    came = envelope(b"- &a [*a, *a]\n- {}\n- {}\n", content_type="application/x-yaml")
    assert len(decode_task(came, ("yaml",)).args) == 2


def test_yaml_python_object_tags_are_rejected() -> None:
    came = envelope(b"- [!!python/object/apply:os.getpid []]\n- {}\n- {}\n", content_type="application/x-yaml")
    assert "application/x-yaml" in reason(came, ("yaml",))
