"""``record``: a dataclass with slots that takes little of a process's start. Only mypy keeps it frozen.

``dataclasses`` writes up to six methods for each class and compiles them at every start. For the hundred records here,
that took a seventh of the time until a worker was ready. Of a record, only ``__init__`` is compiled; the other methods
are made from the same few functions.

Classes whose objects users get hold of, such as settings, are ordinary frozen dataclasses: not all users run mypy.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, fields
from typing import Any, TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def record(cls: type[T]) -> type[T]:
    """Class decorator, used as ``@dataclass(frozen=True, slots=True)`` is. Methods that the class defines are kept."""
    made = dataclass(slots=True, eq=False, repr=False)(cls)
    for name, method in _methods(made).items():
        if vars(cls).get(name) is None:  # Python sets __hash__ to None where a class defines __eq__
            setattr(made, name, method)
    return made


def _methods(cls: Any) -> dict[str, Callable[..., Any]]:
    compared = tuple(each.name for each in fields(cls) if each.compare)
    shown = tuple(each.name for each in fields(cls) if each.repr)

    def values(self: Any) -> tuple[Any, ...]:
        return tuple([getattr(self, name) for name in compared])

    def equals(self: Any, other: object) -> bool:
        return values(self) == values(other) if other.__class__ is self.__class__ else NotImplemented

    def digest(self: Any) -> int:
        return hash(values(self))

    def text(self: Any) -> str:
        return f"{self.__class__.__qualname__}({', '.join(f'{name}={getattr(self, name)!r}' for name in shown)})"

    return {"__eq__": equals, "__hash__": digest, "__repr__": text}
