"""Reads and writes what an AMQP message has beside its body: its properties and headers, and the frames around it.

The results are the same as py-amqp's. Its reader takes 21 to 34 us for a Celery message's header table, this one about
half of that: it reads each field in one place and interns the keys, which are the same twenty in every message.
Messages also share short texts: half of them are the same as in the message before, and the task's id is there three
times. That saves 0.5 KB for each message in memory. Writing takes a fifth of the time, since many messages can be
written at once, while py-amqp writes each one by itself, and looks each time whether something has come.

Fields of kinds that Celery's messages do not have (decimals, timestamps, floats) are left to py-amqp's own code, so
that there is no second version of it.

``_wire.c`` reads in a quarter of the time, and writes headers in a tenth, if greenworker was installed with a C
compiler.
Formats: AMQP 0-9-1 specification, sections 4.2.3 to 4.2.6, with RabbitMQ's errata for the field kinds.
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain
from types import ModuleType
from typing import Any

from amqp.basic_message import Message as _StockMessage
from amqp.serialization import _read_item as _stock_read_item
from amqp.serialization import _write_item as _stock_write_item

from greenworker.broker.delivery import Envelope
from greenworker.errors import EncodeError
from greenworker.protocol.display import shown

wire: ModuleType | None  # the compiled module; None if there was no C compiler
try:
    from greenworker.broker.amqp import _wire as wire
except ImportError:
    wire = None

_U16 = struct.Struct(">H").unpack_from
_U32 = struct.Struct(">I").unpack_from
_I32 = struct.Struct(">i").unpack_from
_I64 = struct.Struct(">q").unpack_from
_U64 = struct.Struct(">Q").unpack_from

_BASIC_CLASS = 60
_LONG_STRING, _VOID, _INT32, _INT64, _BOOLEAN, _TABLE, _ARRAY = b"SVIltFA"
_MAX_INTERNED = 1000  # remembered header names: senders that always use new ones must not fill the memory
_MAX_TEXTS, _MAX_TEXT_BYTES = 1000, 64  # longer texts are seldom the same

# The properties that are short strings, by their flags, in the order of the wire: before, between and after the others.
SHORT_STRINGS_FIRST = ((0x8000, "content_type"), (0x4000, "content_encoding"))
SHORT_STRINGS_MIDDLE = (
    (0x0400, "correlation_id"),
    (0x0200, "reply_to"),
    (0x0100, "expiration"),
    (0x0080, "message_id"),
)
SHORT_STRINGS_LAST = ((0x0020, "type"), (0x0010, "user_id"), (0x0008, "app_id"), (0x0004, "cluster_id"))

_FRAME = struct.Struct(">BHI").pack  # kind, channel, size of the payload
_CONTENT = struct.Struct(">HHQH").pack  # class, weight, size of the body, property flags
_PACK_U32 = struct.Struct(">I").pack
_PACK_U64 = struct.Struct(">Q").pack
_PACK_LONG_STRING = struct.Struct(">cI").pack
_PACK_INT32 = struct.Struct(">ci").pack
_METHOD, _HEADER, _BODY = 1, 2, 3
_BASIC_PUBLISH = b"\0\x3c\0\x28\0\0"  # class, method, and a field that is reserved
_MANDATORY = 1
_FRAME_END = b"\xce"
_FRAME_OVERHEAD = 8
_LARGEST_INT32 = 2**31 - 1
LONGEST_NAME = 255
_MAX_REMEMBERED = 1000  # header names, and method frames: senders that always use new ones must not fill the memory


class PropertyDecoder:
    """Decodes the properties of messages. Each connection has its own, which remembers names and texts for reuse."""

    __slots__ = ("_names", "_texts")

    def __init__(self) -> None:
        self._names: dict[bytes, str] = {}
        self._texts: dict[bytes, str] = {}  # emptied when full: it has many ids, and what repeats is soon back

    def decode(self, data: bytes, /) -> dict[str, Any]:
        """The properties in ``data``, which begins at the property flags of a content header.

        The headers are under ``application_headers``, as in ``amqp.basic_message.Message``, which gives the same
        result. Raises struct.error, IndexError, ValueError or amqp.exceptions.FrameSyntaxError for malformed data, and
        RecursionError for hundreds of nested tables.
        """
        flags = _U16(data, 0)[0]
        if flags & 1:  # more flags follow; nobody sends that, but py-amqp can read it
            return _read_stock(data)
        found: dict[str, Any] = {}
        at = self._short_strings(data, 2, flags, SHORT_STRINGS_FIRST, found)
        if flags & 0x2000:
            found["application_headers"], at = self._table(data, at)
        if flags & 0x1000:
            found["delivery_mode"] = data[at]
            at += 1
        if flags & 0x0800:
            found["priority"] = data[at]
            at += 1
        at = self._short_strings(data, at, flags, SHORT_STRINGS_MIDDLE, found)
        if flags & 0x0040:
            found["timestamp"] = _U64(data, at)[0]
            at += 8
        self._short_strings(data, at, flags, SHORT_STRINGS_LAST, found)
        return found

    def _table(self, data: bytes, at: int) -> tuple[dict[str, Any], int]:
        at += 4
        end = at + _U32(data, at - 4)[0]
        names, texts = self._names, self._texts
        table: dict[str, Any] = {}
        while at < end:
            value_at = at + 1 + data[at]
            raw_name = data[at + 1 : value_at]
            name = names.get(raw_name) or self._new_name(raw_name)
            # The kinds that make up a Celery message are read here and not in _value: a call each took a third more.
            kind = data[value_at]
            if kind == _LONG_STRING:
                start = value_at + 5
                at = start + _U32(data, value_at + 1)[0]
                raw = data[start:at]
                table[name] = texts.get(raw) or self._new_value(raw)
            elif kind == _VOID:
                table[name] = None
                at = value_at + 1
            elif kind == _INT32:
                table[name] = _I32(data, value_at + 1)[0]
                at = value_at + 5
            else:
                table[name], at = self._value(data, value_at)
        return table, at

    def _array(self, data: bytes, at: int) -> tuple[list[Any], int]:
        at += 4
        end = at + _U32(data, at - 4)[0]
        array: list[Any] = []
        while at < end:
            value, at = self._value(data, at)
            array.append(value)
        return array, at

    def _value(self, data: bytes, at: int) -> tuple[Any, int]:  # noqa: PLR0911 - a return a field kind
        kind = data[at]
        if kind == _VOID:
            return None, at + 1
        if kind == _BOOLEAN:
            return data[at + 1] != 0, at + 2
        if kind == _TABLE:
            return self._table(data, at + 1)
        if kind == _ARRAY:
            return self._array(data, at + 1)
        if kind == _LONG_STRING:
            start = at + 5
            end = start + _U32(data, at + 1)[0]
            return self._new_value(data[start:end]), end
        if kind == _INT32:
            return _I32(data, at + 1)[0], at + 5
        if kind == _INT64:
            return _I64(data, at + 1)[0], at + 9
        return _read_rare(data, at)

    def _new_name(self, raw: bytes) -> str:
        name = raw.decode("utf-8", "surrogatepass")
        if len(self._names) < _MAX_INTERNED:
            self._names[raw] = name
        return name

    def _new_value(self, raw: bytes) -> str | bytes:
        """The value of a long string: text, or bytes if it is not valid UTF-8, as with py-amqp."""
        try:
            return self._new_text(raw)
        except UnicodeDecodeError:
            return raw

    def _new_text(self, raw: bytes) -> str:
        text = raw.decode()
        if len(raw) <= _MAX_TEXT_BYTES:
            if len(self._texts) >= _MAX_TEXTS:
                self._texts.clear()
            self._texts[raw] = text
        return text

    def _short_strings(
        self, data: bytes, at: int, flags: int, rows: tuple[tuple[int, str], ...], found: dict[str, Any]
    ) -> int:
        texts = self._texts
        for bit, name in rows:
            if flags & bit:
                end = at + 1 + data[at]
                raw = data[at + 1 : end]
                found[name] = texts.get(raw) or self._new_text(raw)
                at = end
        return at


class CompiledDecoder(PropertyDecoder):
    """The same in C. Can only be used if ``wire`` is not None."""

    __slots__ = ("decode",)

    def __init__(self) -> None:
        super().__init__()
        assert wire is not None
        # The list has the headers of the message before, since the next ones are much alike. No Python code runs for a
        # message here.
        self.decode: Callable[[bytes], dict[str, Any]] = functools.partial(
            wire.decode_properties, self._names, self._texts, [None], _read_rare, _read_stock
        )


def make_decoder() -> PropertyDecoder:
    """The fastest decoder that is installed."""
    return PropertyDecoder() if wire is None else CompiledDecoder()


def _read_stock(data: bytes) -> dict[str, Any]:
    """All properties, as py-amqp reads them."""
    stock = _StockMessage()
    with _saying_no_date():
        stock._load_properties(_BASIC_CLASS, data, 0)
    return dict(stock.properties)


def _read_rare(data: bytes, at: int) -> tuple[Any, int]:
    """A value of any kind, and where it ends, as py-amqp reads it."""
    with _saying_no_date():
        value, after = _stock_read_item(data, at)
    return value, after


@contextmanager
def _saying_no_date() -> Iterator[None]:
    try:
        yield
    except (OverflowError, OSError) as exc:  # of datetime; an OSError would count as a lost connection
        raise ValueError(f"a timestamp that is no date: {exc}") from exc


class FrameEncoder:
    """Encodes the messages for one channel."""

    def __init__(self, channel_id: int, frame_max: int) -> None:
        """``frame_max``: the largest frame that the broker takes, in bytes."""
        self._channel_id = channel_id
        self._largest = frame_max - _FRAME_OVERHEAD
        self._names: dict[str, bytes] = {}  # header names as encoded, with their length in front
        # (exchange, routing key, mandatory) -> method frame, because most messages have one of a few.
        self._method_frames: dict[tuple[str, str, bool], bytes] = {}

    def publish(self, envelope: Envelope, exchange: str, routing_key: str, *, mandatory: bool) -> bytes:
        """The frames of a basic.publish of ``envelope``, which is durable unless its properties say otherwise.

        Raises EncodeError for a name of more than 255 bytes, for a header that AMQP cannot carry, and for headers that
        are together larger than a frame: the broker would close the connection.
        """
        body, encoding = envelope.body, envelope.content_encoding
        if isinstance(body, str):
            encoding = encoding or "utf-8"
            body = body.encode(encoding)
        largest = self._largest
        header = self._header(envelope, encoding, len(body))
        frames = [
            self._method_frames.get((exchange, routing_key, mandatory))
            or self._new_method_frame(exchange, routing_key, mandatory),
            *self._frame(_HEADER, header),
        ]
        if body and len(header) + len(body) <= largest:  # as nearly always: it takes 0.1 us less than what follows
            frames += self._frame(_BODY, body)
            return b"".join(frames)
        if len(header) > largest:
            raise EncodeError(f"expected headers of at most {largest} bytes together, got {len(header)}")
        rest = (self._frame(_BODY, body[at : at + largest]) for at in range(0, len(body), largest))
        return b"".join(chain(frames, chain.from_iterable(rest)))

    def _frame(self, kind: int, payload: bytes) -> tuple[bytes, bytes, bytes]:
        return _FRAME(kind, self._channel_id, len(payload)), payload, _FRAME_END

    def _new_method_frame(self, exchange: str, routing_key: str, mandatory: bool) -> bytes:
        bits = bytes([_MANDATORY if mandatory else 0])
        method = _BASIC_PUBLISH + _short_string(exchange) + _short_string(routing_key) + bits
        frame = b"".join(self._frame(_METHOD, method))
        if len(self._method_frames) < _MAX_REMEMBERED:
            self._method_frames[exchange, routing_key, mandatory] = frame
        return frame

    def _header(self, envelope: Envelope, encoding: str | None, body_bytes: int) -> bytes:
        get = envelope.properties.get
        flags, parts = 0x2000, [b""]  # the first part contains the flags, so it is filled in at the end
        if envelope.content_type is not None:
            flags |= 0x8000
            parts.append(_short_string(envelope.content_type))
        if encoding is not None:
            flags |= 0x4000
            parts.append(_short_string(encoding))
        parts.append(self._table(envelope.headers))
        delivery_mode, priority, timestamp = get("delivery_mode", 2), get("priority"), get("timestamp")
        if delivery_mode is not None:
            flags |= 0x1000
            parts.append(bytes([delivery_mode]))
        if priority is not None:
            flags |= 0x0800
            parts.append(bytes([priority]))
        for bit, name in SHORT_STRINGS_MIDDLE:
            if (text := get(name)) is not None:
                flags |= bit
                parts.append(_short_string(text))
        if timestamp is not None:
            flags |= 0x0040
            parts.append(_PACK_U64(timestamp))
        for bit, name in SHORT_STRINGS_LAST:
            if (text := get(name)) is not None:
                flags |= bit
                parts.append(_short_string(text))
        parts[0] = _CONTENT(_BASIC_CLASS, 0, body_bytes, flags)
        return b"".join(parts)

    def _table(self, table: Mapping[str, Any]) -> bytes:
        parts = [b""]
        for name, value in table.items():
            parts.append(self._names.get(name) or self._new_name(name))
            try:
                self._add_value(value, parts)
            except (ValueError, struct.error):
                raise EncodeError(f"header {name!r}: expected what AMQP can carry, got {shown(value)}") from None
        parts[0] = _PACK_U32(sum(map(len, parts)))
        return b"".join(parts)

    def _add_value(self, value: Any, parts: list[bytes]) -> None:
        kind = type(value)
        if value is None:
            parts.append(b"V")
        elif kind is str:
            raw = value.encode("utf-8", "surrogatepass")
            parts.append(_PACK_LONG_STRING(b"S", len(raw)))
            parts.append(raw)
        elif kind is int and -_LARGEST_INT32 <= value <= _LARGEST_INT32:
            parts.append(_PACK_INT32(b"I", value))
        elif kind is dict:
            parts += b"F", self._table(value)
        elif kind is list or kind is tuple:
            array: list[bytes] = []
            for each in value:
                self._add_value(each, array)
            parts += b"A", _PACK_U32(sum(map(len, array))), *array
        else:
            _stock_write_item(value, parts.append, [])

    def _new_name(self, name: str) -> bytes:
        raw = _short_string(name)
        if len(self._names) < _MAX_REMEMBERED:
            self._names[name] = raw
        return raw


class CompiledEncoder(FrameEncoder):
    """The same, with headers written in C. Can only be used if ``wire`` is not None."""

    def _header(self, envelope: Envelope, encoding: str | None, body_bytes: int) -> bytes:
        assert wire is not None
        header = wire.encode_header(envelope.content_type, encoding, envelope.headers, envelope.properties, body_bytes)
        return header or super()._header(envelope, encoding, body_bytes)


def make_encoder(channel_id: int, frame_max: int) -> FrameEncoder:
    """The fastest encoder that is installed. Takes what ``FrameEncoder`` takes."""
    return FrameEncoder(channel_id, frame_max) if wire is None else CompiledEncoder(channel_id, frame_max)


def _short_string(text: str) -> bytes:
    raw = text.encode("utf-8", "surrogatepass")
    if len(raw) > LONGEST_NAME:
        raise EncodeError(f"expected a name of at most {LONGEST_NAME} bytes, as AMQP has them, got {shown(text)}")
    return bytes([len(raw)]) + raw
