"""Serializers, both ways: values to bytes and back, by kombu's names and content types, its registry underneath.

JSON is kombu's dialect (datetimes, UUIDs, decimals, bytes are ``{"__type__": ..., "__value__": ...}``) by short cuts:

* A body in which no such object can be is decoded without the hook that looks at every object, and by msgspec, where
  the extra ``fast`` has installed it, in a third of the time of the standard library.
* It is written by the standard library's own C code, made once and not for each value, as ``JSONEncoder`` does.

The outcome is the same. On what a faster way refuses (when reading: NaN, numbers beyond a float, lone surrogates, and
what is no JSON), the standard way has the last word.

Other green threads run while a large value is read or written: see large_json.py and large_formats.py.
"""

from __future__ import annotations

import json
import json.encoder
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import chain, islice
from typing import Any

from kombu.exceptions import SerializerNotInstalled
from kombu.serialization import dumps, loads, registry
from kombu.utils.json import JSONEncoder, object_hook

from greenworker.base.threads import let_others_run
from greenworker.errors import EncodeError, MalformedMessage, SoftTimeLimitExceeded
from greenworker.protocol import large_json
from greenworker.protocol.display import bounded_text, shown
from greenworker.protocol.large_formats import PACED_BYTES, paced_reader, paced_writer
from greenworker.protocol.large_values import LARGE_CHARS, compiled, size_of
from greenworker.protocol.slices import joined

try:
    import msgspec
except ImportError:  # the extra is not installed
    msgspec = None  # type: ignore[assignment]

JSON = "application/json"
MAX_DEPTH = 200
MOST_AT_ONCE = 50_000  # values that are looked at between two turns of the other green threads
_CONTAINERS = (dict, list, tuple)

_dumps: Callable[..., Any] = dumps
_loads: Callable[..., Any] = loads

Decode = Callable[[str], Any]
#: What msgspec raises for what it does not read.
QUICK_REFUSALS = () if msgspec is None else (msgspec.DecodeError, UnicodeError, RecursionError)

_make_writer = getattr(json.encoder, "c_make_encoder", None)  # CPython has it


def faster(plain: Decode) -> Decode:
    """A decoder that gives and raises what ``plain`` does, sooner where it can; else ``plain`` itself."""
    if msgspec is None:
        return plain
    quick = msgspec.json.Decoder().decode

    def decode(text: str) -> Any:
        try:
            return quick(text)
        except QUICK_REFUSALS:
            return plain(text)

    return decode


def faster_encode(encoder: json.JSONEncoder) -> Callable[[Any], str]:
    """``encoder.encode``, in two thirds of the time. ``encoder`` must have no options, but may have its own class."""
    if _make_writer is None:
        return encoder.encode
    write = _make_writer(
        None,  # does not look for circles: they end in a RecursionError, and then below
        encoder.default,
        json.encoder.encode_basestring_ascii,
        encoder.indent,
        encoder.key_separator,
        encoder.item_separator,
        encoder.sort_keys,
        encoder.skipkeys,
        encoder.allow_nan,
    )

    def encode(value: Any) -> str:
        try:
            return "".join(write(value, 0))
        except Exception:  # the same again, or another one that says more
            return encoder.encode(value)

    return encode


_encode_json = faster_encode(JSONEncoder())
_json = json.JSONDecoder()
_typed_json = json.JSONDecoder(object_hook=object_hook)

# Few, and none whose codec takes long for some inputs (idna, punycode). "binary" is what kombu sends for bytes.
_ENCODINGS: Mapping[str, str] = {
    "utf-8": "utf-8",
    "utf8": "utf-8",
    "binary": "utf-8",
    "us-ascii": "utf-8",
    "ascii": "utf-8",
    "utf-16": "utf-16",
    "utf-32": "utf-32",
    "iso-8859-1": "latin-1",
    "latin-1": "latin-1",
}


#: Reads bytes of JSON in which nothing is typed (see above). None: msgspec is not installed.
quick_json: Callable[[bytes], Any] | None = None if msgspec is None else msgspec.json.Decoder().decode


def encode(value: Any, serializer: str, *, is_small: bool = False) -> tuple[bytes, str, str]:
    """``value`` as ``(body, content_type, content_encoding)``.

    ``serializer`` is json, yaml, msgpack, pickle or another name in kombu's registry. Raises EncodeError for a value
    that it cannot encode, and for a serializer that is unknown or not installed. ``is_small``: the caller has seen
    that it is, which saves a microsecond.
    """
    if not is_small and serializer == "json" and size_of(value, LARGE_CHARS) > LARGE_CHARS:
        return joined(_json_pieces(value)), JSON, "utf-8"
    try:
        if serializer == "json":
            return _encode_json(value).encode(), JSON, "utf-8"
        write = None if is_small else paced_writer(serializer)
        if write is None:
            content_type, content_encoding, body = _dumps(value, serializer=serializer)
        else:
            content_type, content_encoding, _ = registry._encoders[serializer]
            body = write(value)
    except SoftTimeLimitExceeded:  # it has come in one of the turns of others
        raise
    except SerializerNotInstalled:
        names = ", ".join(serializer_names())
        raise EncodeError(
            f"serializer {bounded_text(serializer, 80)!r}: not available here, expected one of {names}"
        ) from None
    except Exception as exc:  # values bring their own code (__json__, __reduce__), which may raise anything
        raise _unencodable(value, serializer, exc) from exc
    return body.encode() if isinstance(body, str) else bytes(body), content_type, content_encoding


def _json_pieces(value: Any) -> Iterator[bytes]:
    try:
        yield from map(str.encode, large_json.pieces(value, _encode_json))
    except Exception as exc:  # as in ``encode``; a time limit that ends between two pieces is raised outside
        raise _unencodable(value, "json", exc) from exc


def _unencodable(value: Any, serializer: str, exc: Exception) -> EncodeError:
    why = bounded_text(str(exc.__cause__ or exc), 300)
    return EncodeError(f"cannot be encoded as {serializer}: {why}; the value is {shown(value)}")


def decode(
    body: bytes | str,
    content_type: str | None,
    content_encoding: str | None,
    accept: Collection[str],
    max_depth: int = MAX_DEPTH,
) -> Any:
    """The value in ``body``, whose nesting is at most ``max_depth``.

    ``accept`` has names or content types of serializers; nothing else is decoded. Raises MalformedMessage.
    """
    if content_type != JSON or not ("json" in accept or JSON in accept):
        check_accepted(content_type, accept)
    encoding = _ENCODINGS.get(content_encoding or "utf-8") if isinstance(content_encoding, (str, type(None))) else None
    # All other decoders take bytes. Serializers that a project has registered may name any encoding, and read it.
    if encoding is None and (content_type == JSON or not registry._decoders.get(content_type)):
        encoding = _other_encoding(content_encoding)
    if not body:
        raise MalformedMessage(f"body: expected {content_type}, got no byte")
    try:
        if content_type == JSON:
            return _decode_json(body, encoding or "utf-8", max_depth)
        read = paced_reader(content_type) if len(body) > PACED_BYTES else None
        if read is not None and isinstance(body, bytes):
            value = read(body)
        else:
            value = _loads(body, content_type, content_encoding, accept=(content_type,))
    except (MalformedMessage, SoftTimeLimitExceeded):  # that of a task which reads a large result
        raise
    except Exception as exc:  # decoders raise what they like: ValueError, RecursionError, MemoryError, kombu's, yaml's
        why = bounded_text(str(exc.__cause__ or exc) or type(exc).__name__, 300)
        raise MalformedMessage(f"body: expected {content_type}, but {why}; got {shown(body)}") from None
    check_depth(value, max_depth, len(body))
    return value


def check_accepted(content_type: Any, accept: Collection[str]) -> None:
    """Raises MalformedMessage unless ``accept`` has the content type or its serializer's name, and it is installed."""
    if not isinstance(content_type, str) or not content_type:
        raise MalformedMessage(f"content_type: expected one that [broker] accept names ({_names(accept)}), got none")
    name = registry.type_to_name.get(content_type)
    if content_type not in accept and name not in accept:
        raise MalformedMessage(
            f"content_type {bounded_text(content_type, 80)!r} is not accepted: [broker] accept names {_names(accept)}"
        )
    if name is None:
        raise MalformedMessage(f"content_type {bounded_text(content_type, 80)!r}: no decoder for it is installed")


def content_type_of(serializer: str) -> str | None:
    """What it writes; None if there is no such serializer."""
    content_type: str | None = registry.name_to_type.get(serializer)
    return content_type


def serializer_names() -> list[str]:
    """The names of the serializers that can encode here."""
    return sorted(name for name in registry.name_to_type if registry._encoders.get(name))


def _decode_json(body: bytes | str, encoding: str, max_depth: int) -> Any:
    text = body if isinstance(body, str) else bytes(body).decode(encoding)
    if len(text) > LARGE_CHARS:
        value = read_large_json(text)
    else:
        value = _typed_json.decode(text) if _may_be_typed(text) else _decode_plain_json(text)
        if text.count("[") + text.count("{") <= max_depth:
            return value
    check_depth(value, max_depth, len(text), is_tree=True)
    return value


def read_large_json(text: str) -> Any:
    """The value of ``text``, in kombu's dialect. Other green threads run meanwhile. Raises what decoders raise."""
    let_others_run()
    return large_json.read(text, _typed_json if _may_be_typed(text) else _json)


def _may_be_typed(text: str) -> bool:
    return "__type__" in text or "\\u00" in text  # its letters may be escaped, too


@faster
def _decode_plain_json(text: str) -> Any:
    """As ``JSONDecoder.decode``, which looks for white space on both sides: that takes as long as a small body."""
    if text[:1] in "[{":
        value, end = _json.raw_decode(text)
        if end == len(text):
            return value
    return _json.decode(text)


def check_depth(value: Any, max_depth: int, encoded_size: int, *, is_tree: bool = False) -> None:
    """Raises MalformedMessage if lists and mappings are nested deeper in ``value``, which has that size in a message.

    Level by level, each container once, since YAML's may contain themselves. ``is_tree``: it is or was JSON, which
    cannot do that, so nothing need be remembered.
    """
    # A value has more members than bytes only if it has some of them several times, perhaps billions of times.
    if compiled is not None and compiled.is_shallow(value, max_depth, encoded_size, let_others_run):
        return
    level = [value] if isinstance(value, _CONTAINERS) else []
    seen = {id(value)}
    for _ in range(max_depth):
        children = chain.from_iterable(each.values() if isinstance(each, dict) else each for each in level)
        level = []
        while some := list(islice(children, MOST_AT_ONCE)):
            containers = [child for child in some if isinstance(child, _CONTAINERS)]
            if not is_tree:
                containers = list({id(each): each for each in containers if id(each) not in seen}.values())
                seen.update(map(id, containers))
            level += containers
            if len(some) == MOST_AT_ONCE:
                let_others_run()
        if not level:
            return
    raise MalformedMessage(f"body: expected at most {max_depth} levels of nesting ([worker] max_depth), got more")


def _other_encoding(content_encoding: Any) -> str:
    encoding = _ENCODINGS.get(content_encoding.lower()) if isinstance(content_encoding, str) else None
    if encoding is None:
        raise MalformedMessage(
            f"content_encoding: expected one of {', '.join(sorted(_ENCODINGS))}, got {shown(content_encoding)}"
        )
    return encoding


def _names(accept: Collection[str]) -> str:
    return ", ".join(sorted(accept)) or "none"
