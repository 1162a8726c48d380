"""The header that carries what JSON cannot say about arguments: their classes, and which fields were not set.

Each hint has a checksum of its argument, so it is ignored if something that does not know the header replaces the
argument. Positions count from the end, because a workflow puts results before a signature's own arguments.
"""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from greenworker.app.typed.compare import FieldPath
from greenworker.errors import ConversionError
from greenworker.protocol.locks import TYPES_HEADER

MAX_HEADER_BYTES = 96 * 1024  # on RabbitMQ, all headers must fit in one frame of 128 KiB
MAX_UNPACKED_BYTES = 32 * 1024 * 1024

type CallArguments = tuple[list[Any], dict[str, Any]]


class Hinted(NamedTuple):
    """The JSON of an argument, with its hints. ``TypedValue`` writes and reads them."""

    data: Any
    classes: list[tuple[FieldPath, str]]  # the parts that would be read as another class, with the name of their own
    unset: dict[str, list[list[str]]]  # see restore.unset_fields


def attach(args: Sequence[Any], kwargs: Mapping[str, Any], headers: Mapping[str, Any] | None) -> CallArguments:
    """Return the arguments of a message, as Hinted where ``headers`` has hints. Raises ConversionError."""
    header = (headers or {}).get(TYPES_HEADER)
    if not header:
        return list(args), dict(kwargs)
    values = _by_slot(args, kwargs)
    try:
        text = zlib.decompressobj().decompress(base64.b64decode(header), MAX_UNPACKED_BYTES)
        for slot, checksum, classes, unset in json.loads(text):
            if slot in values and _checksum(values[slot]) == checksum:
                values[slot] = Hinted(values[slot], classes, unset)
    except (TypeError, ValueError, zlib.error) as exc:
        raise ConversionError(f"the message's header {TYPES_HEADER} is damaged: {exc}") from None
    return _from_slots(values)


def detach(args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any], str]:
    """Return the arguments as plain JSON, and the header, which is empty if they need none. Raises ConversionError."""
    values = _by_slot(args, kwargs)
    hints = []
    for slot, value in values.items():
        if isinstance(value, Hinted):
            hints.append([slot, _checksum(value.data), value.classes, value.unset])
            values[slot] = value.data
    if not hints:
        return *_from_slots(values), ""
    text = json.dumps(hints).encode()
    header = base64.b64encode(zlib.compress(text)).decode()
    if len(header) > MAX_HEADER_BYTES or len(text) > MAX_UNPACKED_BYTES:
        raise ConversionError(
            f"the classes and unset fields of these arguments do not fit in a header of {MAX_HEADER_BYTES} bytes: "
            "divide the models among several tasks"
        )
    return *_from_slots(values), header


def with_header(options: Any, header: str) -> Any:
    """Return the options of a call with ``header`` among their headers."""
    if not header:
        return options
    return {**options, "headers": {**(options.get("headers") or {}), TYPES_HEADER: header}}


def _by_slot(args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[Any, Any]:
    return dict([*enumerate(args, -len(args)), *kwargs.items()])


def _from_slots(values: Mapping[Any, Any]) -> CallArguments:
    args = [value for slot, value in values.items() if isinstance(slot, int)]
    return args, {slot: value for slot, value in values.items() if isinstance(slot, str)}


def _checksum(data: Any) -> int:
    return zlib.crc32(json.dumps(data, sort_keys=True, default=repr).encode())
