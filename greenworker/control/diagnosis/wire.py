"""Turns the JSON of a reply into records.

Workers of several versions answer the same question. So a key that the record lacks is ignored, and a field that the
reply lacks, or that is null there, keeps its default.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import is_dataclass, replace
from types import UnionType
from typing import Any, get_args, get_origin, get_type_hints


def read[T](kind: type[T], reply: Mapping[str, Any], *, defaults: Any = None) -> T:
    """Return the record ``kind`` with the values of ``reply``. Records within it are read in the same way.

    ``defaults`` is a record of that kind, whose values replace the class's own defaults.
    """
    readers = _field_readers(kind)  # type: ignore[arg-type]  # mypy does not know that a class is hashable
    values = {key: readers[key](value) for key, value in reply.items() if key in readers and value is not None}
    return kind(**values) if defaults is None else replace(defaults, **values)


@functools.cache
def _field_readers(kind: type) -> Mapping[str, Callable[[Any], Any]]:
    return {name: _reader(hint) for name, hint in get_type_hints(kind).items()}


def _reader(hint: Any) -> Callable[[Any], Any]:
    origin = get_origin(hint)
    if origin is UnionType:  # X | None
        read_value = _reader(get_args(hint)[0])
        return lambda value: None if value is None else read_value(value)
    if origin is Mapping:
        read_value = _reader(get_args(hint)[1])
        return lambda values: {key: read_value(value) for key, value in values.items()}
    if origin is Sequence:
        read_item = _reader(get_args(hint)[0])
        return lambda items: [read_item(item) for item in items]
    if is_dataclass(hint):
        return functools.partial(read, hint)  # type: ignore[arg-type]
    if hasattr(hint, "_fields"):  # a named tuple, which JSON has as a list
        return lambda items: hint(*items[: len(hint._fields)])
    return lambda value: value
