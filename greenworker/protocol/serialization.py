"""Serialization through kombu's registry, except that JSON takes a shorter way.

JSON is kombu's dialect, which writes datetimes, UUIDs, decimals and bytes as ``{"__type__": ..., "__value__": ...}``.
A body that cannot contain such a type marker is decoded without the object hook. If a project registers its own codec
as ``json`` or for ``application/json``, at any time, that codec is used instead.

msgspec is three to five times as fast as the standard library, and gets the cases in which the two agree.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Collection, Iterable, Mapping
from enum import Enum
from typing import Any

from kombu.exceptions import KombuError, SerializerNotInstalled
from kombu.serialization import dumps, loads, registry
from kombu.utils import json as kombu_json
from kombu.utils.json import JSONEncoder, object_hook

from greenworker.errors import EncodeError, MalformedMessage, SoftTimeLimitExceeded
from greenworker.protocol.display import bounded_text, preview

JSON = "application/json"
MAX_DEPTH = 200
_CONTAINERS = (dict, list, tuple)

_dumps: Callable[..., Any] = dumps
_loads: Callable[..., Any] = loads

_encode_fast: Callable[[Any], bytes] | None
_decode_fast: Callable[[bytes | str], Any] | None
try:
    import msgspec.json
except ImportError:  # in a subinterpreter, where InterpreterPoolExecutor imports a project's modules again
    _encode_fast = _decode_fast = None
else:
    _encode_fast = msgspec.json.Encoder().encode
    _decode_fast = msgspec.json.Decoder().decode

# Not float, because msgspec writes NaN as null. Nor dates, UUIDs or bytes, which it writes without kombu's markers.
_SCALARS = frozenset({str, int, bool, type(None)})


def needs_conversion(value: Any) -> bool:
    """Return whether ``value`` is a pydantic model, a dataclass or an enum member."""
    return hasattr(type(value), "model_dump") or dataclasses.is_dataclass(type(value)) or isinstance(value, Enum)


class AdvisingEncoder(JSONEncoder):
    """kombu's encoder. Its error for a model names the task option that converts models."""

    def default(self, o: Any) -> Any:
        try:
            return super().default(o)  # type: ignore[no-untyped-call]
        except TypeError as exc:
            if not needs_conversion(o):
                raise
            raise TypeError(f"{exc} (as a task's argument or result, it needs the option pydantic=True)") from None


_encode_json = AdvisingEncoder().encode
_json = json.JSONDecoder()
_typed_json = json.JSONDecoder(object_hook=object_hook)

# An allowlist, because some codecs (idna, punycode) are very slow on certain inputs. kombu sends "binary" for bytes.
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


# kombu has no public way to ask which functions are registered. Without these names, assume that they are its own.
_ENCODERS: Mapping[str, Any] = getattr(registry, "_encoders", {})
_DECODERS: Mapping[str | None, Any] = getattr(registry, "_decoders", {})
_STOCK_JSON_ENCODER = kombu_json.dumps
_STOCK_JSON_DECODER = kombu_json.loads


def has_stock_json_encoder() -> bool:
    """Return whether the serializer ``json`` is still kombu's own."""
    codec = _ENCODERS.get("json")
    return codec is None or codec.encoder is _STOCK_JSON_ENCODER


def encode(value: Any, serializer: str, *, is_plain: bool = False) -> tuple[bytes, str, str]:
    """Serialize ``value`` and return ``(body, content_type, content_encoding)``.

    ``serializer`` is json, yaml, msgpack, pickle or another name in kombu's registry. Raise EncodeError if it cannot
    encode the value, or is unknown or not installed. ``is_plain`` vouches that ``encode_plain`` may have it.
    """
    try:
        if serializer == "json" and has_stock_json_encoder():
            text = None
            if is_plain:
                text = encode_plain(value)
            if text is None:
                text = _encode_json(value).encode()
            return text, JSON, "utf-8"
        content_type, content_encoding, body = _dumps(value, serializer=serializer)
    except SerializerNotInstalled:
        names = ", ".join(serializer_names())
        raise EncodeError(
            f"serializer {bounded_text(serializer, 80)!r}: not available here, expected one of {names}"
        ) from None
    except Exception as exc:  # __json__ and __reduce__ are user code and may raise anything
        _reraise_time_limit(exc)
        reason = bounded_text(str(exc.__cause__ or exc), 300)
        raise EncodeError(f"cannot be encoded as {serializer}: {reason}; the value is {preview(value)}") from exc
    if isinstance(body, str):
        body = body.encode()
    return bytes(body), content_type, content_encoding


def _reraise_time_limit(exc: Exception) -> None:
    """Re-raise a soft time limit that interrupted a codec. kombu wraps it in an error of its own."""
    cause = exc
    if isinstance(exc, KombuError) and exc.args:
        cause = exc.args[0]
    if isinstance(cause, SoftTimeLimitExceeded):
        raise cause from None


def decode(
    body: bytes | str,
    content_type: str | None,
    content_encoding: str | None,
    accept: Collection[str],
    max_depth: int = MAX_DEPTH,
) -> Any:
    """Deserialize ``body``. ``accept`` lists the allowed serializers, by name or content type.

    Raise MalformedMessage if the body is invalid, its type is not accepted, or it is nested deeper than ``max_depth``.
    """
    is_json = content_type == JSON
    accepts_json = "json" in accept or JSON in accept
    if not (is_json and accepts_json):  # nearly every message is spared this call
        check_accepted(content_type, accept)

    encoding = None
    if content_encoding is None or isinstance(content_encoding, str):  # a message may have anything here
        encoding = _ENCODINGS.get(content_encoding or "utf-8")
    # Only JSON needs the encoding here. Other decoders take bytes, and a custom serializer may use any encoding.
    if encoding is None and (is_json or not _DECODERS.get(content_type)):
        encoding = _lookup_encoding(content_encoding)

    if not body:
        raise MalformedMessage(f"body: expected {content_type}, got an empty body")
    try:
        if is_json and _DECODERS.get(JSON, _STOCK_JSON_DECODER) is _STOCK_JSON_DECODER:
            return _decode_json(body, encoding or "utf-8", max_depth)
        value = _loads(body, content_type, content_encoding, accept=(content_type,))
    except MalformedMessage:
        raise
    except Exception as exc:  # decoders raise anything: ValueError, RecursionError, MemoryError, their own errors
        _reraise_time_limit(exc)
        reason = bounded_text(str(exc.__cause__ or exc) or type(exc).__name__, 300)
        raise MalformedMessage(f"body: expected {content_type}, but {reason}; got {preview(body)}") from None
    check_depth(value, max_depth)
    return value


def check_accepted(content_type: Any, accept: Collection[str]) -> None:
    """Raise MalformedMessage unless ``accept`` allows the content type and its serializer is installed."""
    if not isinstance(content_type, str) or not content_type:
        raise MalformedMessage(f"content_type: expected one of [broker] accept ({_names(accept)}), got none")
    name = registry.type_to_name.get(content_type)
    if content_type not in accept and name not in accept:
        raise MalformedMessage(
            f"content_type {bounded_text(content_type, 80)!r} is not accepted: [broker] accept lists {_names(accept)}"
        )
    if name is None:
        raise MalformedMessage(f"content_type {bounded_text(content_type, 80)!r}: no decoder for it is installed")


def serializer_names() -> list[str]:
    """Return the names of the serializers that are available for encoding."""
    return sorted(name for name in registry.name_to_type if not _ENCODERS or _ENCODERS.get(name))


def _decode_json(body: bytes | str, encoding: str, max_depth: int) -> Any:
    if isinstance(body, str):
        text = body
    else:
        text = bytes(body).decode(encoding)
    may_have_markers = "__type__" in text or "\\u00" in text  # the letters of the marker may be escaped
    if may_have_markers:
        value = _typed_json.decode(text)
    else:
        value = parse_json(text)
    # Counting brackets is far cheaper than walking the value, and with few of them it cannot be too deep.
    brackets = text.count("[") + text.count("{")
    if brackets > max_depth:
        check_depth(value, max_depth, is_tree=True)
    return value


def parse_json(text: bytes | str) -> Any:
    """Return the value of a JSON text, whose bytes are UTF-8. Raise ValueError or RecursionError."""
    if _decode_fast is not None:
        try:
            return _decode_fast(text)
        except (msgspec.DecodeError, ValueError, RecursionError):
            pass  # Python also reads NaN, Infinity and lone surrogates, and words the error otherwise
    if not isinstance(text, str):
        text = text.decode()
    return _json.decode(text)


def are_plain(values: Iterable[Any]) -> bool:
    """Return whether each value is a string, an integer, a boolean, None, or a list of those."""
    for value in values:
        kind = type(value)
        if kind in _SCALARS:
            continue
        if kind is not list or not _SCALARS.issuperset(map(type, value)):
            return False
    return True


def encode_plain(value: Any) -> bytes | None:
    """Return compact JSON for lists and dicts whose contents ``are_plain``, or None to leave it to Python's encoder."""
    if _encode_fast is None:
        return None
    try:
        text = _encode_fast(value)
    except (TypeError, ValueError):  # such as a lone surrogate, or None as a key
        return None
    if not text.isascii():  # Python escapes those characters, and searches in Redis look for the escapes
        return None
    return text


def check_depth(value: Any, max_depth: int, *, is_tree: bool = False) -> None:
    """Raise MalformedMessage if lists and mappings are nested more than ``max_depth`` levels deep in ``value``.

    Each container is visited only once, because YAML and pickle allow shared and circular references. JSON does not:
    pass ``is_tree`` to skip that bookkeeping.
    """
    level = []  # the containers at the current depth; recursion would overflow on the very values that this refuses
    if isinstance(value, _CONTAINERS):
        level.append(value)
    seen = {id(value)}
    for _ in range(max_depth):
        level = _containers_in(level)
        if not is_tree:
            unseen = {id(each): each for each in level if id(each) not in seen}
            seen.update(unseen)
            level = list(unseen.values())
        if not level:
            return
    raise MalformedMessage(f"body: expected at most {max_depth} levels of nesting ([worker] max_depth), got more")


def _containers_in(containers: list[Any]) -> list[Any]:
    children: list[Any] = []
    for container in containers:
        if isinstance(container, dict):
            children += container.values()
        else:
            children += container
    return [child for child in children if isinstance(child, _CONTAINERS)]


def _lookup_encoding(content_encoding: Any) -> str:
    encoding = None
    if isinstance(content_encoding, str):
        encoding = _ENCODINGS.get(content_encoding.lower())
    if encoding is None:
        raise MalformedMessage(
            f"content_encoding: expected one of {', '.join(sorted(_ENCODINGS))}, got {preview(content_encoding)}"
        )
    return encoding


def _names(accept: Collection[str]) -> str:
    return ", ".join(sorted(accept)) or "none"
