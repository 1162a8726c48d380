"""Parts of the Redis driver that need no server: addresses, keys, messages, bindings, errors, prefixes."""

from __future__ import annotations

import base64
import json
import math
import sys

import pytest
from kombu.transport.redis import Channel
from kombu.transport.virtual.exchange import TopicExchange
from redis.exceptions import NoPermissionError, OutOfMemoryError, ReadOnlyError, ResponseError

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import Envelope
from greenworker.broker.drivers import make_driver, make_source, open_any
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.broker.redis import publisher as publisher_module
from greenworker.broker.redis.address import Login, RedisAddress, parse_address
from greenworker.broker.redis.connection import describe_error, error_code
from greenworker.broker.redis.consumer.session import LeaseStatus, QueueQuota, RedisSession
from greenworker.broker.redis.keys import (
    PRIORITY_STEPS,
    SEPARATOR,
    UNACKED,
    UNACKED_INDEX,
    bindings_key,
    number_of,
    permanent_bindings_key,
    queue_key,
    tag_of,
)
from greenworker.broker.redis.kombu import kombu_redis_url
from greenworker.broker.redis.message import RedisMessage, entry_end, pack, priority_of, read_entry, unpack
from greenworker.broker.redis.routing import matching_queues, topic_pattern
from greenworker.broker.source import SourceOptions
from greenworker.errors import BrokerError
from greenworker.green.native import NativeWaiter
from greenworker.settings.urls import BROKER_URLS


@pytest.mark.parametrize(
    ("url", "address"),
    [
        ("redis://", RedisAddress((("localhost", 6379),))),
        ("redis://h", RedisAddress((("h", 6379),))),
        ("redis://[::1]:1/2", RedisAddress((("::1", 1),), 2)),
        ("REDIS://:p%40w@h:1/2", RedisAddress((("h", 1),), 2, Login(None, "p@w"))),
        ("redis://u:a/b:c@h", RedisAddress((("h", 6379),), 0, Login("u", "a/b:c"))),
        ("redis://h?db=3", RedisAddress((("h", 6379),), 3)),
        ("rediss://u:p@h/1", RedisAddress((("h", 6379),), 1, Login("u", "p"), tls=True)),
        ("redis+socket:///run/r%20s?virtual_host=4", RedisAddress((), 4, path="/run/r s")),
        ("redis+socket://u:p@/run/r", RedisAddress((), 0, Login("u", "p"), path="/run/r")),
        (
            "sentinel://:p@a;b:1/2?master_name=m&sentinel_password=s%26&tls=yes",
            RedisAddress(
                (("a", 26379), ("b", 1)),
                2,
                Login(None, "p"),
                tls=True,
                master_name="m",
                sentinel_login=Login(None, "s&"),
            ),
        ),
    ],
)
def test_url_is_parsed_into_address(url: str, address: RedisAddress) -> None:
    assert parse_address(url) == address


@pytest.mark.parametrize(
    ("url", "wrong"),
    [
        ("redis://h/secret", "database number"),
        ("redis://secret:word", "host:port"),
        ("redis+socket://secret", "absolute path"),
        ("sentinel://secret/0", "master_name"),
    ],
)
def test_invalid_url_error_does_not_leak_its_contents(url: str, wrong: str) -> None:
    with pytest.raises(ValueError, match=wrong) as caught:
        parse_address(url)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("text", "urls"),
    [
        ("sentinel://a:1;sentinel://b:2/0?master_name=m", ("sentinel://a:1;b:2/0?master_name=m",)),
        ("sentinel://u:p@a/0;sentinel://u:p@b;sentinel://c/1?master_name=m", ("sentinel://u:p@a;b;c/1?master_name=m",)),
        ("sentinel://a;b/0?master_name=m redis://x", ("sentinel://a;b/0?master_name=m", "redis://x")),
        ("sentinel://a/0?master_name=m;sentinel://b/0?master_name=n", None),
        ("rediss://u:p@h:1/0", None),
        ("redis+socket:///run/r.sock?virtual_host=1", None),
    ],
)
def test_broker_url_setting_merges_sentinels_of_one_master(text: str, urls: tuple[str, ...] | None) -> None:
    assert BROKER_URLS.parse(text) == (urls or tuple(text.split(";")))


@pytest.mark.parametrize(
    ("url", "kombus"),
    [
        ("redis://u:p%40@h/3", "redis://u:p%40@h:6379/3"),
        ("redis+socket:///run/r", "redis+socket:///run/r?virtual_host=0"),
        ("sentinel://:p@a;b:1/2?master_name=m", "sentinel://:p@a:26379/2;sentinel://:p@b:1/2"),
    ],
)
def test_address_is_converted_to_kombu_url(url: str, kombus: str) -> None:
    assert kombu_redis_url(parse_address(url)) == kombus


def test_keys_match_kombu() -> None:
    assert list(PRIORITY_STEPS) == Channel.priority_steps
    assert (Channel.sep, Channel.unacked_key, Channel.unacked_index_key) == (SEPARATOR, UNACKED, UNACKED_INDEX)
    assert bindings_key("x") == Channel.keyprefix_queue % "x"
    assert permanent_bindings_key("x") == Channel.keyprefix_binding_permanent % "x"
    for priority in range(10):
        assert queue_key("q", priority) == Channel._q_for_pri(_KombusChannel(), "q", priority)


class _KombusChannel:
    """The part of kombu's Channel that is needed to compute a key."""

    sep = Channel.sep
    priority_steps = Channel.priority_steps

    def priority(self, n: int) -> int:
        return int(Channel.priority(self, n))


def test_tags_sort_by_number() -> None:
    tags = [tag_of("s", number) for number in (11, 9, 100)]
    assert sorted(tags, key=number_of) == [tag_of("s", number) for number in (9, 11, 100)]


NO_DECIMAL = b'{"body": "", "headers": {"x": {"__type__": "decimal", "__value__": "12,50"}}, "properties": {}}'


@pytest.mark.parametrize("body", ["[[], {}, {}]", b"\x00\xff", ""])
def test_message_round_trips_through_pack_and_unpack(body: str | bytes) -> None:
    sent = Envelope(body, "application/json", "utf-8", {"a": [], "b": {}}, {"correlation_id": "1", "delivery_mode": 1})
    text = pack(sent, "exchange", "key")
    received = unpack(text, "q")
    raw = body.encode() if isinstance(body, str) else body
    expected = Envelope(raw, "application/json", "utf-8", sent.headers, {**sent.properties, "priority": 0})
    assert received == RedisMessage(expected, "exchange", "key", False)
    message = json.loads(text)
    assert message["properties"]["delivery_info"] == {"exchange": "exchange", "routing_key": "key"}
    assert json.loads(pack(sent, "", "q"))["properties"]["delivery_tag"] != message["properties"]["delivery_tag"]


@pytest.mark.parametrize("way", ["base64", "base64 in lines", "base64 with a blank", "text", "text with escapes"])
def test_large_message_is_unpacked_and_restored_in_any_body_encoding(way: str) -> None:
    data = b"abc?>" * 1_000_000
    body, expected = {
        "base64": (base64.b64encode(data).decode(), data),
        "base64 in lines": (base64.encodebytes(data).decode(), data),  # as Ruby writes it
        "base64 with a blank": (" " + base64.b64encode(data).decode(), data),
        "text": ("é" * 100_000, "é" * 100_000),
        "text with escapes": ('"é"\n' * 100_000, '"é"\n' * 100_000),
    }[way]
    properties = {"body_encoding": "base64"} if way.startswith("base64") else {}
    raw = json.dumps({"body": body, "headers": {"a": ""}, "properties": properties}, ensure_ascii=False).encode()
    assert unpack(raw, "q").envelope.body == expected
    message = read_entry(b"[" + raw + entry_end("q").encode()).message
    restored = unpack(message.encode() if isinstance(message, str) else message, "q")
    assert (restored.envelope.body, restored.envelope.headers, restored.redelivered) == (expected, {"a": ""}, True)


def test_restored_message_is_redelivered_without_leaking_header() -> None:
    """The retry of a redelivered task is a new message, and must not inherit the mark."""
    text = pack(Envelope(b"[]", "application/json", "utf-8", {"task": "t"}, {"priority": 7}), "", "q")
    entry = read_entry(b"[" + text + entry_end("q").encode())
    assert (entry.exchange, entry.routing_key, entry.list_of("q")) == ("", "q", queue_key("q", 6))
    marked = json.loads(entry.message)
    assert marked["headers"]["redelivered"] is marked["properties"]["delivery_info"]["redelivered"] is True
    received = unpack(str(entry.message).encode(), "q")
    assert received.redelivered
    assert received.envelope.headers == {"task": "t"}


@pytest.mark.parametrize("raw", [b"\xff", b"[1", b'"', b"{}", b'{"properties": 1}', b"", NO_DECIMAL])
@pytest.mark.parametrize("queue", ["q", 'a "quoted", "", "queue"', "schl\u00fcssel"])
def test_malformed_message_is_restored_unchanged(raw: bytes, queue: str) -> None:
    entry = read_entry(b"[" + raw + entry_end(queue).encode())
    assert entry.message == raw
    assert entry.routing_key == queue


@pytest.mark.parametrize("raw", [b"", b"[]", b"nothing", b'[{}, "x"]'])
def test_malformed_unacked_entry_raises(raw: bytes) -> None:
    with pytest.raises(ValueError):
        read_entry(raw)


@pytest.mark.parametrize(
    ("properties", "priority"),
    [({}, 0), ({"priority": 5}, 5), ({"priority": 99}, 9), ({"priority": "x"}, 0), ({"priority": math.inf}, 0)],
)
def test_priority_is_clamped_and_defaults_to_zero(properties: dict[str, object], priority: int) -> None:
    assert priority_of(properties) == priority


def test_binding_lookup_matches_kombu() -> None:
    topic = TopicExchange(None)
    patterns = ["orders.*", "#.new", "a.#", "x"]
    bindings = [SEPARATOR.join((key, topic.key_to_pattern(key), key)).encode() for key in patterns]
    table = [tuple(binding.decode().split(SEPARATOR)) for binding in bindings]
    for key in ("orders.new", "orders", "a.b.c", "x", ""):
        assert set(matching_queues(bindings, key)) == topic.lookup(table, "e", key, None)
    assert topic_pattern("a.#") == topic.key_to_pattern("a.#")
    direct = SEPARATOR.join(("key", "", "q")).encode()
    assert matching_queues([direct], "key") == ["q"]
    assert matching_queues([direct], "other") == []


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (OutOfMemoryError("command not allowed"), "OOM"),
        (ReadOnlyError("x"), "READONLY"),
        (NoPermissionError("x"), "NOPERM"),
        (ResponseError("MISCONF Redis is configured"), "MISCONF"),
        (ResponseError("Error running script (call to f_1): @user_script:1: -OOM command not allowed"), "OOM"),
        (ResponseError("ERR wrong"), ""),
        (ResponseError("wrong number of arguments"), ""),
        (ResponseError("SESSIONOVER its lease has expired"), "SESSIONOVER"),
    ],
)
def test_error_code_is_extracted_from_response_error(error: ResponseError, code: str) -> None:
    assert error_code(error) == code
    assert str(error) in describe_error(error)


class IdleLink:
    """A fake connection that records whether it was dropped."""

    url = "redis://"

    def __init__(self) -> None:
        self.dropped = False

    def drop(self) -> None:
        self.dropped = True


def test_publisher_reconnects_when_master_becomes_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    """Redis before 7 prefixes the READONLY error of a script with text of its own."""
    refusal = "Error running script (call to f_1): @user_script:7: @user_script: 7: -READONLY You can't write"
    replies: list[ResponseError | list[bool]] = [ResponseError(refusal), [True]]
    links: list[IdleLink] = []

    def open_first(*arguments: object) -> IdleLink:
        links.append(IdleLink())
        return links[-1]

    def send(*arguments: object) -> list[bool]:
        reply = replies.pop(0)
        if isinstance(reply, ResponseError):
            raise reply
        return reply

    monkeypatch.setattr(publisher_module, "open_first", open_first)
    monkeypatch.setattr(publisher_module, "_send", send)
    publisher = publisher_module.RedisPublisher(["redis://"], ConnectionOptions(), PublisherOptions())
    publisher.publish([Outgoing(Envelope("", None, None, {}, {}), "q")])
    assert [link.dropped for link in links] == [True, False]


def test_successive_takes_use_disjoint_tag_numbers() -> None:
    session = RedisSession(60.0, 3_600.0)
    first = session.take([QueueQuota("q", 10)], 10, strict=False)
    second = session.take([QueueQuota("q", 10)], 10, strict=False)
    result = second.read([[0, b"m"], [3], b"", 0])
    assert (first.first_number, second.first_number) == (0, 10)
    assert [(taken.tag, taken.queue, taken.raw) for taken in result.taken] == [(tag_of(session.id, 10), "q", b"m")]
    assert result.credits == {"q": 3}


def test_lease_status_is_parsed_from_reply() -> None:
    assert LeaseStatus.of([1, 0, 1, -1]) == LeaseStatus(True, False, True, None)
    assert LeaseStatus.of([0, 1, 0, 1500]) == LeaseStatus(False, True, False, 1.5)


def test_missing_redis_package_is_reported_by_each_entry_point(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "redis", None)  # as if it were not installed
    url, connecting = "redis://h", ConnectionOptions()
    told = r"package that is not installed: redis \(pip install 'redis>=5' packaging\)"
    with pytest.raises(BrokerError, match=told):
        open_any([url], connecting)
    with pytest.raises(BrokerError, match=told):
        make_source(url, connecting, lambda delivery: None, NativeWaiter(), SourceOptions())
    with pytest.raises(BrokerError, match=told):
        make_driver([url], connecting).publisher(PublisherOptions())
