"""Fuzz targets for every parser of untrusted input. Each takes bytes, and raises only if there is a bug.

Hypothesis drives them in the quick tier (tests/property/test_fuzz.py), and atheris in the job fuzz (``python -m
tests.support.fuzz TARGET``). Both mutate each target's seeds, which are complete, valid inputs.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import pickle
import struct
import tempfile
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import amqp
import h11
import msgpack
from amqp.exceptions import AMQPError
from amqp.method_framing import frame_handler

from greenworker.app.remote.commands import ArgumentsError
from greenworker.broker.amqp.beat import stock_message
from greenworker.broker.amqp.channel import Settlements, _QueueSink
from greenworker.broker.amqp.codec import PropertyDecoder
from greenworker.broker.amqp.connection import AmqpConnection
from greenworker.broker.redis.connection import CONNECTION_ERRORS, ReplyReader
from greenworker.broker.redis.message import entry_end, pack, read_entry, unpack
from greenworker.control.command_table import COMMANDS, CURRENT
from greenworker.control.mailbox import is_for
from greenworker.errors import MalformedMessage, ResultsError, SettingsError, UnsignedMessage
from greenworker.protocol.claims import read_claim
from greenworker.protocol.dead_letters import dead_letter, for_requeue, read_dead_letter
from greenworker.protocol.events import decode_node_event
from greenworker.protocol.failed_tasks import FailureDetails, for_retry, pack_failure, unpack_failure
from greenworker.protocol.message import Envelope, Limits, TaskMessage, decode_task, encode_task
from greenworker.protocol.pidbox import decode_command, encode_reply
from greenworker.protocol.results import ResultMeta, decode_meta, encode_meta
from greenworker.protocol.serialization import decode, encode
from greenworker.protocol.signing import check_signature, sign
from greenworker.service.ipc import Report
from greenworker.settings import load_settings
from greenworker.settings.kinds import SocketAddress
from greenworker.supervisor.web.access import Access
from greenworker.supervisor.web.overview import Overview, Totals
from greenworker.supervisor.web.routes import HttpRoutes
from greenworker.supervisor.web.server import HttpServer

ACCEPT = ("json", "yaml", "msgpack")  # all formats that cannot execute code
LIMITS = Limits(max_body_bytes=100_000, max_headers=100, max_depth=50)
KEYS = ("the first key of two", "the second key")
AT = datetime(2031, 1, 1, tzinfo=UTC)
NODE = "worker@host"
CONSUMER = b"tag"
CHANNEL = 1
CONF = Path(__file__).parents[3] / "conf"


@dataclass(frozen=True, slots=True)
class Target:
    """A fuzz target. ``run`` must not raise for any input, and ``words`` is the fuzzer's dictionary.

    ``seeds`` are valid inputs and regression cases.
    """

    run: Callable[[bytes], object]
    seeds: Sequence[bytes]
    words: Sequence[bytes] = ()


# --- task messages ---------------------------------------------------------------------------------------------------


def take_message(envelope: Envelope) -> None:
    """Do everything that a worker does with a message before it runs the task or dead-letters the message."""
    read_claim(envelope.headers)
    try:
        message = decode_task(envelope, ACCEPT, LIMITS)
    except MalformedMessage as exc:
        assert 0 < len(exc.reason) < 2_000
        letter = dead_letter(envelope, queue="q", reason=exc.reason, kind="malformed", at=AT, hostname=NODE)
        assert letter.body == envelope.body
        assert for_requeue(letter, read_dead_letter(letter, "q"), AT).body == envelope.body
    else:
        encode_task(message, serializer="pickle")
    try:
        check_signature(envelope, KEYS)
    except UnsignedMessage as exc:
        assert exc.reason


def failed_task(data: bytes) -> None:
    """Parse a failed task that is kept on the broker, and build its retry."""
    try:
        letter, info, _ = unpack_failure(data, "q")
        for keys in ((), KEYS):
            for_retry(letter, info, keys, AT)
    except MalformedMessage as exc:
        assert exc.reason


def _failed(protocol: int) -> bytes:
    envelope = sign(encode_task(TaskMessage("id", "shop.add", [1], retries=2), protocol=protocol), KEYS)
    letter = dead_letter(envelope, queue="q", reason="why", kind="KeyError", at=AT, hostname=NODE)
    return pack_failure(letter, FailureDetails("id", "shop.add", "(1,)", "Traceback", ["a=b"], 1.5))


def redis_message(data: bytes) -> None:
    """Parse a message from a Redis list, and one that is requeued there."""
    take_message(unpack(data, "q").envelope)
    try:
        read_entry(data)
    except ValueError as exc:
        assert str(exc)
    assert read_entry(b"[" + data + entry_end("q").encode()).routing_key == "q"


def redis_replies(data: bytes) -> None:
    """Parse replies from Redis, or from any other server on its port."""
    pieces = [data[: len(data) // 2], data[len(data) // 2 :]]
    replies = ReplyReader(SimpleNamespace(recv=lambda most: pieces.pop(0) if pieces else b""))
    with contextlib.suppress(*CONNECTION_ERRORS):
        while True:
            replies.read()


# --- AMQP ------------------------------------------------------------------------------------------------------------


class Socket:
    """A fake py-amqp transport that returns ``data`` in two pieces and discards writes."""

    connected = True

    def __init__(self, data: bytes) -> None:
        half = len(data) // 2
        self._pieces = [piece for piece in (data[:half], data[half:]) if piece]
        self.sock = SimpleNamespace(
            recv=self.recv, setsockopt=lambda *option: None, shutdown=lambda how: None, close=lambda: None
        )

    def recv(self, size: int) -> bytes:
        if not self._pieces:
            raise TimeoutError("timed out")
        return self._pieces.pop(0)

    def having_timeout(self, timeout: float | None) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def close(self) -> None:
        self.connected = False


def amqp_frames(data: bytes) -> None:
    """Parse frames on an open connection: deliveries to our consumer, and the methods that py-amqp handles."""
    connection = AmqpConnection("nowhere")
    connection.transport = Socket(data)
    connection.frame_writer = lambda *frame: None
    connection.on_inbound_frame = frame_handler(connection, connection.on_inbound_method)
    amqp.Channel(connection, CHANNEL)
    channel: Any = SimpleNamespace(settlements=Settlements(CHANNEL), holders={})
    source: Any = SimpleNamespace(
        stopped=False,
        requeuing=False,
        max_bytes=0,
        on_settled=None,
        decode=PropertyDecoder().decode,
        receive=lambda delivery: take_message(delivery.envelope),
    )
    connection.sinks[CHANNEL, CONSUMER] = _QueueSink(channel, source, "q", 0)
    with contextlib.suppress(AMQPError, OSError):  # a source treats these as a lost connection
        while True:
            connection.drain_events(timeout=0)


def _frame(kind: int, payload: bytes, channel: int = CHANNEL) -> bytes:
    return struct.pack(">BHI", kind, channel, len(payload)) + payload + b"\xce"


def _frames(envelope: Envelope, consumer: bytes = CONSUMER) -> bytes:
    """Return the frames in which RabbitMQ would deliver ``envelope``."""
    message = stock_message(envelope)
    method = struct.pack(">HHB", 60, 60, len(consumer)) + consumer + struct.pack(">QB", 7, 0) + b"\x00\x01q"
    header = struct.pack(">HHQ", 60, 0, len(message.body)) + message._serialize_properties()
    return _frame(1, method) + _frame(2, header) + _frame(3, message.body)


# --- settings --------------------------------------------------------------------------------------------------------


def ini_file(data: bytes) -> None:
    """Load an INI file, which checks its syntax, names and values."""
    with tempfile.TemporaryFile(dir="/dev/shm", buffering=0) as file:
        file.write(data)
        try:
            load_settings(config_files=[f"/proc/self/fd/{file.fileno()}"], environ={"STATE_DIRECTORY": "/nowhere"})
        except SettingsError as exc:
            assert all(exc.problems)


# --- messages between nodes and clients ------------------------------------------------------------------------------


def control_command(data: bytes) -> None:
    """Parse a remote-control message, check its destination and arguments, and encode a reply, without running it."""
    try:
        command = decode_command(
            Envelope(data, "application/json", "utf-8", {"clock": 7, "expires": 0}, {}), ACCEPT, "celery"
        )
        is_for(NODE, command)
    except MalformedMessage as exc:
        assert exc.reason
        return
    assert str(command)
    known = COMMANDS.get(command.method)
    answer: Any = {"error": command.method}
    if known is not None:
        with contextlib.suppress(ArgumentsError):
            answer = known._checked(command.arguments)
    encode_reply(NODE, answer, command, 8)


def events_and_results(data: bytes) -> None:
    """Parse an event from another node, and a result stored by another worker."""
    for read in (decode_node_event, decode_meta):
        with contextlib.suppress(MalformedMessage, ResultsError):
            read(decode(data, "application/json", "utf-8", ACCEPT))


# --- seeds -----------------------------------------------------------------------------------------------------------


class _Payload:
    """What an attacker would send where pickle is accepted."""

    def __reduce__(self) -> tuple[Any, ...]:
        return os.system, ("true",)


EVIL_PICKLE = pickle.dumps(_Payload())


def _envelopes() -> list[Envelope]:
    """Return a valid message of each kind, and malicious ones that attack the decoder."""
    message = TaskMessage(
        "an-id", "shop.add", (1, "two"), {"x": [3.0, None]}, eta=AT, expires=AT, time_limit=9, reply_to="r", chain=[{}]
    )
    serializers = ("json", "yaml", "msgpack")
    good = [encode_task(message, serializer=serializer) for serializer in serializers]
    good += [encode_task(message, protocol=1), encode_task(message, compression="gzip"), sign(good[0], KEYS)]
    headers, binary = good[0].headers, "binary"
    evil = [
        Envelope(EVIL_PICKLE, "application/x-python-serialize", binary, headers, {}),
        Envelope(b'!!python/object/apply:os.system ["true"]', "application/x-yaml", "utf-8", headers, {}),
        Envelope(msgpack.dumps(msgpack.ExtType(1, b"x")), "application/x-msgpack", binary, headers, {}),
        Envelope(zlib.compress(b" " * 10_000_000), "application/json", binary, {**headers, "compression": "zlib"}, {}),
        Envelope(b"[" * 5_000, "application/json", "utf-8", headers, {}),
    ]
    return good + evil


def _commands() -> list[bytes]:
    reply_to = {"exchange": "reply.celery.pidbox", "routing_key": "r"}
    told = {"destination": [NODE], "pattern": "w(a|b)*", "matcher": "pcre", "reply_to": reply_to, "ticket": "t"}
    arguments = {command.name: dict.fromkeys(command.arguments, "1") for command in CURRENT.values()}
    return [json.dumps({"method": name, "arguments": given, **told}).encode() for name, given in arguments.items()]


def _documents() -> list[bytes]:
    event = {"type": "worker-heartbeat", "hostname": NODE, "pid": 1, "clock": 2, "freq": 2.0, "active": 0}
    results = [ResultMeta("an-id", "SUCCESS", [1]), ResultMeta("an-id", "FAILURE", OSError("x", 2), date_done=AT)]
    return [json.dumps(event).encode(), *(encode(encode_meta(meta), "json")[0] for meta in results)]


_ENVELOPES = _envelopes()
_TEXTS = (b"null", b"[]", b"{}", b'""', b"-1", b"1e999", b"\\ud800", b"[" * 2_000, b"__type__", b"\xff", b"\0")
_INI = b"""\
[worker]
app = x:y
[broker]
url = amqp://shop:secret@host//
[security]
keys = a-key-of-some-length, another-key-of-some-length
[beat x]
task = a
schedule = 0 3 * * *
[queue q]
type = quorum
arguments = x-a=1
[limit a.*]
rate = 1/s
"""

# --- the supervisor's HTTP server ------------------------------------------------------------------------------------


class _Sent(bytearray):
    """A fake stream writer that collects the response."""

    write = bytearray.extend

    async def drain(self) -> None:
        """Return immediately: the client never applies backpressure."""


def http_requests(data: bytes) -> None:
    """Check that each request gets a response or closes the connection, and that none causes a 500."""
    supervisor: Any = SimpleNamespace(
        workers=(), worker_names=(), last_report=Report(), last_iteration_at=time.monotonic(), exits=0
    )
    site = HttpRoutes(
        Overview(supervisor, Totals()), Access(SocketAddress("127.0.0.1", 80), lambda: _TOKEN), lambda: None
    )
    sent: Any = _Sent()

    async def converse() -> None:
        reader = asyncio.StreamReader()
        reader.feed_data(data)
        reader.feed_eof()
        await HttpServer(SocketAddress(), site.answer).serve_requests(reader, sent, "client")

    with contextlib.suppress(h11.LocalProtocolError):
        asyncio.run(converse())
    assert b"HTTP/1.1 500" not in sent


_TOKEN = "0123456789abcdef"
_HEAD = f"HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {_TOKEN}\r\nContent-Type: application/json\r\n".encode()


TARGETS: Mapping[str, Target] = {
    "http_requests": Target(
        http_requests,
        [
            *(
                b"GET %b %b\r\n" % (path, _HEAD)
                for path in (b"/status", b"/metrics", b"/running?limit=5", b"/stack?id=1")
            ),
            b'POST /pause %bContent-Length: 13\r\n\r\n{"queue":"a"}GET / %b\r\n' % (_HEAD, _HEAD),
            b'POST /revoke %bTransfer-Encoding: chunked\r\n\r\n4\r\n{"id\r\n9\r\ns":["1"]}\r\n0\r\n\r\n' % _HEAD,
            b"GET http://[ %b\r\n" % _HEAD,
            b"GET / HTTP/1.1\r\nHost: [\r\nOrigin: http://[\r\n\r\n",
            b"POST /dead/drop %bContent-Length: 5000\r\n\r\n%b" % (_HEAD, b"[" * 5_000),
        ],
        (
            b"\r\n",
            b"HEAD ",
            b"%00",
            b"%ff",
            b"\xff",
            b"Expect: 100-continue\r\n",
            b"Connection: close\r\n",
            b"null",
            b"1e999",
        ),
    ),
    "failed_task": Target(failed_task, [_failed(1), _failed(2)], (b"null", b"[]", b"{}", b"1e999", b"\n")),
    "redis_message": Target(
        redis_message,
        [
            *(pack(each, "", "q") for each in _ENVELOPES),
            b'{"body":"[[],{},{}]","headers":{},"properties":{}}',
            b'{"body":7,"headers":{},"properties":{}}',
            b'{"body":"[[],{},{}]","headers":{"x":{"__type__":"decimal","__value__":"12,50"}},"properties":{}}',
            b'{"body":"[[],{},{}]","headers":{},"properties":{"priority":1e999}}',
            b"[" * 5_000,
        ],
        _TEXTS,
    ),
    "redis_replies": Target(
        redis_replies,
        [
            b"+OK\r\n:7\r\n$-1\r\n*-1\r\n*2\r\n$2\r\nab\r\n*1\r\n-ERR no\r\n",
            b"-LOADING soon\r\n",
            b"HTTP/1.1 400 Bad Request\r\n\r\n",
            b"*1\r\n" * 5_000,
            b"$" + b"9" * 30 + b"\r\n",
        ],
        (b"\r\n", b"$", b"*", b"-", b":", b"99999999999999999999"),
    ),
    "amqp_frames": Target(
        amqp_frames,
        [
            *map(_frames, _ENVELOPES),
            _frames(_ENVELOPES[0], b"another"),
            _frame(1, struct.pack(">HHB", 60, 21, 3) + CONSUMER),  # basic.consume-ok
            _frame(1, struct.pack(">HHHB", 20, 40, 404, 2) + b"no\0\x3c\0\x14"),  # channel.close
            _frame(1, struct.pack(">HHHB", 10, 50, 320, 2) + b"no\0\0\0\0", 0),  # connection.close
            _frame(8, b"", 0),
            _frame(1, b""),
            _frame(1, struct.pack(">HHQ", 60, 80, 7)),  # basic.ack without its last octet
            _frame(1, struct.pack(">HHB", 60, 21, 3) + CONSUMER, 99),  # of a channel that there is not
            _frame(1, struct.pack(">HHB", 60, 60, 3) + CONSUMER + struct.pack(">QB", 7, 0)) + _frame(2, b""),
        ],
        (b"\xce", b"\xff\xff\xff\xff", b"\0\0\0\0", b"\0\x3c\0\x3c", b"F\0\0\0\5"),
    ),
    "ini_file": Target(
        ini_file,
        [_INI, (CONF / "greenworker.ini").read_bytes().replace(b"\n;", b"\n")],
        (b"\n", b"[", b"]", b" = ", b"\n  ", b"999999999999", b"\0", b"\xff", b"%(x)s", b"1h"),
    ),
    "control_command": Target(control_command, _commands(), _TEXTS),
    "events_and_results": Target(events_and_results, _documents(), _TEXTS),
}
