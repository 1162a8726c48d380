"""Restores what validating JSON gets wrong: the member of a union, the unset fields, and the columns of a table.

A message can name only standard classes and those in the task's annotation. Nothing is imported for it.
"""

from __future__ import annotations

import contextlib
import functools
import json
import math
import sys
from collections.abc import Iterator, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PosixPath
from typing import Any
from uuid import UUID

from greenworker.app.typed.compare import FieldPath, is_model, walk
from greenworker.app.typed.hints import Hinted

BUILTIN_CLASSES = (str, bytes, int, float, bool, list, tuple, set, frozenset, dict)
STANDARD_CLASSES = (*BUILTIN_CLASSES, date, datetime, time, timedelta, Decimal, UUID, PosixPath)
NOT_FINITE = ("nan", "inf", "-inf")  # pydantic writes null for these where the annotation is Any


class KnownClasses:
    """The classes that the values of one annotation may contain."""

    def __init__(self, schema: Any) -> None:
        classes = {*STANDARD_CLASSES, *_classes_in(schema, set())}
        self.has_enums = any(issubclass(each, Enum) for each in classes)
        self._names = {each: f"{each.__module__}:{each.__qualname__}" for each in classes}
        self._classes = {name: each for each, name in self._names.items()}

    def name_of(self, value: Any) -> str | None:
        """Return the name of the class of ``value``, or None if a worker would not know it."""
        if isinstance(value, float) and not math.isfinite(value):
            return str(value)
        return self._names.get(type(value))

    def instantiate(self, hinted: Hinted) -> Any:
        """Return a copy of the JSON in which the hinted parts are objects, which a union then leaves as they are."""
        root = [json.loads(json.dumps(hinted.data))]
        innermost_first = sorted(hinted.classes, key=lambda hint: -len(hint[0]))
        for path, name in innermost_first:
            *outer, key = (0, *path)
            holder = part_at(root, tuple(outer))
            holder[key] = self._instance(name, holder[key])
        return root[0]

    def _instance(self, name: str, data: Any) -> Any:
        if name in NOT_FINITE:
            return float(name)
        return _adapter(self._find(name)).validate_python(data, strict=False, by_name=True)

    def _find(self, name: str) -> type:
        if name in self._classes:
            return self._classes[name]
        # The class has moved, or the sender ran its module as __main__.
        namesakes = [each for each in self._names if each.__qualname__ == name.partition(":")[2]]
        if len(namesakes) != 1:
            raise LookupError(f"the annotation has no class {name}")
        return namesakes[0]


def part_at(data: Any, path: FieldPath) -> Any:
    """Return a part of JSON. Raises LookupError or TypeError if it has no such part."""
    for key in path:
        data = data[key]
    return data


def unset_fields(sent: Any, arrived: Any) -> dict[str, list[list[str]]]:
    """Return the fields that are set only in ``arrived``, for each model of each group that has some."""
    originals = {path: each for path, each in walk(sent) if is_model(each)}
    unset = {}
    for group, models in _model_groups(arrived).items():
        names = [sorted(model.model_fields_set - originals.get(path, model).model_fields_set) for path, model in models]
        if any(names):
            unset[group] = names
    return unset


def mark_unset(value: Any, unset: Mapping[str, list[list[str]]]) -> None:
    """Apply the result of ``unset_fields``. The fields keep their values, such as those from default factories."""
    for group, models in _model_groups(value).items():
        for (_, model), names in zip(models, unset.get(group, ()), strict=False):
            model.model_fields_set.difference_update(names)


def _model_groups(value: Any) -> dict[str, list[tuple[FieldPath, Any]]]:
    """Group the models by their paths without list indexes, which would make the header of a long list large."""
    groups: dict[str, list[tuple[FieldPath, Any]]] = {}
    for path, each in walk(value):
        if is_model(each) and not each.__pydantic_root_model__:
            group = ".".join(key for key in path if isinstance(key, str))
            groups.setdefault(group, []).append((path, each))
    return groups


def convert_tables(value: Any) -> None:
    """Give the fields of the SQLModel tables in ``value`` their types. A table skips validation."""
    if "sqlmodel" not in sys.modules:
        return
    for _, model in walk(value):
        if not is_model(model) or not model.model_config.get("table"):
            continue
        fields = type(model).model_fields
        for name in fields.keys() & model.model_fields_set:
            with contextlib.suppress(ValueError, TypeError):  # a table may hold anything, such as None for a new id
                setattr(model, name, _adapter(fields[name].annotation).validate_python(getattr(model, name)))


@functools.lru_cache(maxsize=1024)
def _adapter(annotation: Any) -> Any:
    import pydantic

    return pydantic.TypeAdapter(annotation)


def _classes_in(schema: Any, seen: set[int]) -> Iterator[type]:
    if id(schema) in seen or not isinstance(schema, (Mapping, list, tuple)):
        return
    seen.add(id(schema))
    if isinstance(schema, Mapping):
        schema = schema.values()
    for part in schema:
        if isinstance(part, type):
            yield part
        else:
            yield from _classes_in(part, seen)
