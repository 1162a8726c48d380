"""Serializers, both ways: values to bytes and back, by kombu's names and content types, its registry underneath.

JSON is kombu's dialect (datetimes, UUIDs, decimals, bytes are ``{"__type__": ..., "__value__": ...}``) by short cuts:

* A body in which no such object can be is decoded without the hook that looks at every object, and by msgspec, where
  the extra ``fast`` has installed it, in a third of the time of the standard library.
* It is written by the standard library's own C code, made once and not for each value, as ``JSONEncoder`` does.

The outcome is the same. On what a faster way refuses (when reading: NaN, numbers beyond a float, lone surrogates, and
what is no JSON), the standard way has the last word.
"""

from __future__ import annotations

import json
import json.encoder
from collections.abc import Callable, Collection, Mapping
from itertools import chain
from typing import Any

from kombu.exceptions import KombuError, SerializerNotInstalled
from kombu.serialization import dumps, loads, registry
from kombu.utils.json import JSONEncoder, object_hook

from greenworker.errors import EncodeError, MalformedMessage, SoftTimeLimitExceeded
from greenworker.protocol.display import bounded_text, shown

try:
    import msgspec
except ImportError:  # the extra is not installed
    msgspec = None  # type: ignore[assignment]

JSON = "application/json"
MAX_DEPTH = 200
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
        except RecursionError:  # the standard encoder reports a circular reference as such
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


def encode(value: Any, serializer: str) -> tuple[bytes, str, str]:
    """Serialize ``value`` and return ``(body, content_type, content_encoding)``.

    ``serializer`` is json, yaml, msgpack, pickle or another name in kombu's registry. Raise EncodeError if it cannot
    encode the value, or is unknown or not installed.
    """
    try:
        if serializer == "json":
            return _encode_json(value).encode(), JSON, "utf-8"
        content_type, content_encoding, body = _dumps(value, serializer=serializer)
    except SerializerNotInstalled:
        names = ", ".join(serializer_names())
        raise EncodeError(
            f"serializer {bounded_text(serializer, 80)!r}: not available here, expected one of {names}"
        ) from None
    except Exception as exc:  # values bring their own code (__json__, __reduce__), which may raise anything
        _reraise_time_limit(exc)
        why = bounded_text(str(exc.__cause__ or exc), 300)
        raise EncodeError(f"cannot be encoded as {serializer}: {why}; the value is {shown(value)}") from exc
    return body.encode() if isinstance(body, str) else bytes(body), content_type, content_encoding


def _reraise_time_limit(exc: Exception) -> None:
    """Re-raise a soft time limit that interrupted a codec. kombu wraps it in an error of its own."""
    cause = exc.args[0] if isinstance(exc, KombuError) and exc.args else exc
    if isinstance(cause, SoftTimeLimitExceeded):
        raise cause from None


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
        value = _loads(body, content_type, content_encoding, accept=(content_type,))
    except MalformedMessage:
        raise
    except Exception as exc:  # decoders raise what they like: ValueError, RecursionError, MemoryError, kombu's, yaml's
        _reraise_time_limit(exc)
        why = bounded_text(str(exc.__cause__ or exc) or type(exc).__name__, 300)
        raise MalformedMessage(f"body: expected {content_type}, but {why}; got {shown(body)}") from None
    check_depth(value, max_depth)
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


def serializer_names() -> list[str]:
    """The names of the serializers that can encode here."""
    return sorted(name for name in registry.name_to_type if registry._encoders.get(name))


def _decode_json(body: bytes | str, encoding: str, max_depth: int) -> Any:
    text = body if isinstance(body, str) else bytes(body).decode(encoding)
    value = _typed_json.decode(text) if _may_be_typed(text) else _decode_plain_json(text)
    if text.count("[") + text.count("{") > max_depth:
        check_depth(value, max_depth, is_tree=True)
    return value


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


def check_depth(value: Any, max_depth: int, *, is_tree: bool = False) -> None:
    """Raise MalformedMessage if lists and mappings are nested more than ``max_depth`` levels deep in ``value``.

    Each container is visited only once, because YAML and pickle allow shared and circular references. JSON does not:
    pass ``is_tree`` to skip that bookkeeping.
    """
    level = [value] if isinstance(value, _CONTAINERS) else []
    seen = {id(value)}
    for _ in range(max_depth):
        children = chain.from_iterable(each.values() if isinstance(each, dict) else each for each in level)
        level = [child for child in children if isinstance(child, _CONTAINERS)]
        if not is_tree:
            level = list({id(each): each for each in level if id(each) not in seen}.values())
            seen.update(map(id, level))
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
