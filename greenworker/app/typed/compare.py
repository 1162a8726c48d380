"""Compares a value with its copy from JSON, field by field.

``==`` would not do: it fails on NaN and on private attributes, and does not say where two values differ.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterator, Mapping
from datetime import datetime
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple

type FieldPath = tuple[str | int, ...]

MISSING = object()
NUMBERS = (int, float, Decimal)
SCALARS = frozenset({str, int, float, bool, type(None)})


class Difference(NamedTuple):
    """A part of a value whose class or content would change on its way."""

    path: FieldPath
    sent: Any
    arrived: Any

    @property
    def is_of_class(self) -> bool:
        return type(self.sent) is not type(self.arrived)


def is_model(value: Any) -> bool:
    """Return whether ``value`` is an instance of a pydantic model."""
    return hasattr(type(value), "model_fields_set")


def has_fields(value: Any) -> bool:
    """Return whether ``value`` is an instance of a model or a dataclass."""
    return is_model(value) or dataclasses.is_dataclass(type(value))


def walk(value: Any, path: FieldPath = ()) -> Iterator[tuple[FieldPath, Any]]:
    """Yield ``value`` and all objects and containers in it, each with its path."""
    yield path, value
    for key, part in (_parts(value) or {}).items():
        if type(part) not in SCALARS:
            yield from walk(part, _extended(path, value, key))


def differences(sent: Any, arrived: Any, path: FieldPath = ()) -> Iterator[Difference]:
    """Yield the outermost parts that differ. Of a subclass, the fields that its base class has are compared too."""
    if type(sent) in SCALARS and type(sent) is type(arrived) and sent == arrived:
        return
    both_numbers = type(sent) in NUMBERS and type(arrived) in NUMBERS
    if both_numbers and _is_equal(sent, arrived):  # defaults are not validated, as in ``price: float = 0``
        return
    if type(sent) is not type(arrived):
        yield Difference(path, sent, arrived)
        if not isinstance(sent, type(arrived)):
            return
    sent_parts = _parts(sent)
    arrived_parts = _parts(arrived)
    if sent_parts is None or arrived_parts is None:
        if not _is_equal(sent, arrived):
            yield Difference(path, sent, arrived)
    elif has_fields(sent) or sent_parts.keys() == arrived_parts.keys():
        for key, part in arrived_parts.items():
            yield from differences(sent_parts.get(key, MISSING), part, _extended(path, sent, key))
    else:
        yield Difference(path, sent, arrived)


def _parts(value: Any) -> Mapping[Any, Any] | None:
    if is_model(value):
        fields = {name: _field(value, name) for name in type(value).model_fields}
        return fields | (getattr(value, "model_extra", None) or {})
    if has_fields(value):
        return {field.name: getattr(value, field.name, MISSING) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        return value
    if isinstance(value, (set, frozenset)):
        return dict(enumerate(sorted(value, key=str)))
    if isinstance(value, (list, tuple, deque)):
        return dict(enumerate(value))
    return None


def _field(model: Any, name: str) -> Any:
    if name in vars(model):  # the attribute of a deprecated field would warn
        return vars(model)[name]
    return getattr(model, name, MISSING)


def _extended(path: FieldPath, holder: Any, key: Any) -> FieldPath:
    """Return the path of a part, in the terms of JSON."""
    if getattr(type(holder), "__pydantic_root_model__", False):
        return path
    if isinstance(holder, Mapping):
        key = str(getattr(key, "value", key))
    return (*path, key)


def _is_equal(sent: Any, arrived: Any) -> bool:
    if isinstance(sent, datetime):  # in the hour that repeats in autumn, == is false between any two zones
        return bool(sent == arrived or sent.isoformat() == arrived.isoformat())
    try:
        if sent == arrived:
            return True
    except (TypeError, ValueError, ArithmeticError):  # an array has no single truth value
        return repr(sent) == repr(arrived)
    both_nan = sent != sent and arrived != arrived  # noqa: PLR0124
    equality: object = type(sent).__eq__
    is_incomparable = equality is object.__eq__ and not isinstance(sent, Enum)
    return bool(both_nan or is_incomparable)
