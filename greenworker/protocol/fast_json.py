"""JSON on the path of every message, through msgspec, which is three to five times as fast as the standard library.

Rule: the result is that of the standard library. So msgspec only gets the cases in which the two agree.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import Any

_encode: Callable[[Any], bytes] | None
_decode: Callable[[bytes | str], Any] | None
try:
    import msgspec.json
except ImportError:  # in a subinterpreter, where InterpreterPoolExecutor imports a project's modules again
    _encode = _decode = None
else:
    _encode = msgspec.json.Encoder().encode
    _decode = msgspec.json.Decoder().decode

# Not float, because msgspec writes NaN as null. Nor dates, UUIDs or bytes, which it writes without kombu's markers.
_SCALARS = frozenset({str, int, bool, type(None)})

_decode_as_python = json.JSONDecoder().decode


def parse(text: bytes | str) -> Any:
    """Return the value of a JSON text, whose bytes are UTF-8. Raise ValueError or RecursionError."""
    if _decode is not None:
        try:
            return _decode(text)
        except (msgspec.DecodeError, ValueError, RecursionError):
            pass  # Python also reads NaN, Infinity and lone surrogates, and words the error otherwise
    if not isinstance(text, str):
        text = text.decode()
    return _decode_as_python(text)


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
    if _encode is None:
        return None
    try:
        text = _encode(value)
    except (TypeError, ValueError):  # such as a lone surrogate, or None as a key
        return None
    if not text.isascii():  # Python escapes those characters, and searches in Redis look for the escapes
        return None
    return text
