"""Reads from the code of a task which of its attributes it resets."""

from __future__ import annotations

import dis
from collections.abc import Iterator
from types import CodeType, FunctionType, MethodType
from typing import Any

FRAMEWORKS = ("celery.", "greenworker.")
# What may stand between a constant and the attribute that gets it, as in ``old, self.a = self.a, None``
PLUMBING = ("LOAD_FAST", "LOAD_DEREF", "STORE_", "COPY", "SWAP", "UNPACK_SEQUENCE", "EXTENDED_ARG")


def reset_attributes(task: Any) -> set[str]:
    """Return the attributes that the task's body or methods delete or set to None, except in ``__init__``.

    Add the flags that are set along with them: ``is_connected`` must not be true for a run that has no connection.
    """
    owners = [task, *(kind for kind in type(task).__mro__ if not kind.__module__.startswith(FRAMEWORKS))]
    members = [member for owner in owners for name, member in vars(owner).items() if name != "__init__"]
    functions = [list(_assignments(code)) for member in members for code in _code_of(member)]
    reset = {name for assignments in functions for name, value in assignments if value is None}
    related = [assignments for assignments in functions if any(name in reset for name, _ in assignments)]
    return reset | {name for assignments in related for name, value in assignments if value is True}


def _code_of(member: Any) -> Iterator[CodeType]:
    kind = type(member)  # ``isinstance`` would evaluate a lazy object
    parts: tuple[Any, ...] = ()
    if kind is CodeType:
        yield member
        parts = member.co_consts
    elif kind is FunctionType:
        parts = member.__code__, vars(member).get("__wrapped__")
    elif kind is staticmethod or kind is MethodType:
        parts = (member.__func__,)
    elif kind is property:
        parts = member.fget, member.fset, member.fdel
    for part in parts:
        yield from _code_of(part)


def _assignments(code: CodeType) -> Iterator[tuple[str, Any]]:
    """Yield each assigned attribute with its constant: None if it is deleted, and Ellipsis if it is computed."""
    statements = dict(dis.findlinestarts(code))
    value: Any = ...
    for instruction in dis.get_instructions(code):
        if instruction.opname in ("LOAD_CONST", "LOAD_COMMON_CONSTANT"):  # the latter has None since Python 3.15
            value = instruction.argval
        elif instruction.offset in statements or not instruction.opname.startswith(PLUMBING):
            value = ...
        elif instruction.opname == "UNPACK_SEQUENCE" and type(value) is tuple and None in value:
            value = None
        if instruction.opname == "STORE_ATTR":
            yield instruction.argval, value
        elif instruction.opname == "DELETE_ATTR":
            yield instruction.argval, None
