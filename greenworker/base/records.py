"""``record``: a slotted dataclass that is cheap to define. It is frozen only for mypy, not at run time.

``dataclasses`` generates and compiles up to six methods per class on every start. For the hundred records in this
package, that took a seventh of a worker's startup time. A record compiles only ``__init__``; its other methods are
closures over a few shared functions.

Classes that users handle, such as settings, are ordinary frozen dataclasses, because not every user runs mypy.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, fields
from typing import Any, dataclass_transform


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def record[T](cls: type[T]) -> type[T]:
    """Use like ``@dataclass(frozen=True, slots=True)``. Methods that the class defines itself are preserved."""
    record_class = dataclass(slots=True, eq=False, repr=False)(cls)
    for name, method in _methods(record_class).items():
        if vars(cls).get(name) is None:  # Python sets __hash__ to None when a class defines __eq__
            setattr(record_class, name, method)
    return record_class


def _methods(cls: Any) -> dict[str, Callable[..., Any]]:
    compared = tuple(each.name for each in fields(cls) if each.compare)
    shown = tuple(each.name for each in fields(cls) if each.repr)

    def values(self: Any) -> tuple[Any, ...]:
        return tuple([getattr(self, name) for name in compared])

    def equals(self: Any, other: object) -> bool:
        return values(self) == values(other) if other.__class__ is self.__class__ else NotImplemented

    def hash_values(self: Any) -> int:
        return hash(values(self))

    def represent(self: Any) -> str:
        return f"{self.__class__.__qualname__}({', '.join(f'{name}={getattr(self, name)!r}' for name in shown)})"

    return {"__eq__": equals, "__hash__": hash_values, "__repr__": represent}
