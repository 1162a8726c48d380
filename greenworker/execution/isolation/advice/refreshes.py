"""Finds the tasks that use a global which another task refreshes, such as a table of exchange rates, from their code.

Such tasks must run in the same processes. Runs cannot show that: the refresh may only come once a day.

It follows the project's functions by name, but not the methods of objects. See ``task_code`` for the rule on proxies.
"""

from __future__ import annotations

import dis
import functools
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from greenworker.execution.isolation.advice.task_code import named_globals, names_in, reachable_functions
from greenworker.watch.shared_state import objects
from greenworker.watch.shared_state.sites import CHANGING_CALLS, may_change_state
from greenworker.watch.shared_state.source import ProjectCode

LOOKUPS = ("LOAD_ATTR", "LOAD_METHOD")

Target = tuple[int, str]  # the id of an object or of a module's globals, and a name in it, or "" for all of it


class Refresh(NamedTuple):
    writer: str
    reader: str
    expression: str

    @property
    def text(self) -> str:
        return f"{self.writer} changes {self.expression}, which {self.reader} uses"


def find_refreshes(tasks: Mapping[str, Any], project: ProjectCode) -> list[Refresh]:
    """A task that writes the global itself, as for a lazy client or a cache, does not depend on the other writers."""
    functions = reachable_functions(tasks, project)
    writes_of = functools.cache(lambda function: dict(_writes(function)))
    writers: dict[Target, dict[str, str]] = defaultdict(dict)
    for name in tasks:
        for function in functions[name]:
            for target, expression in writes_of(function).items():
                writers[target][name] = expression
    reads_of = functools.cache(lambda function: _reads(function, writers))
    found = {
        Refresh(writer, name, expression)
        for name in tasks
        for function in functions[name]
        for target in reads_of(function)
        if name not in writers[target]
        for writer, expression in writers[target].items()
    }
    return sorted(found)


def _reads(function: FunctionType, targets: Iterable[Target]) -> list[Target]:
    holders = set(map(_identity, (function.__globals__, *named_globals(function))))
    names = {"", *names_in(function.__code__)}
    return [(holder, name) for holder, name in targets if holder in holders and name in names]


def _writes(function: FunctionType) -> Iterator[tuple[Target, str]]:
    """All instructions of ``rates.table[key] = value`` start at the same position, which ties them to the global."""
    if not may_change_state(function.__code__):
        return
    scope = function.__globals__
    roots: dict[object, tuple[Any, str]] = {}  # by position: the global, and its full name
    for each in dis.get_instructions(function):
        start = each.positions and (each.positions.lineno, each.positions.col_offset)
        if each.opname == "STORE_GLOBAL":
            yield (id(scope), each.argval), f"{function.__module__}.{each.argval}"
        elif each.opname == "LOAD_GLOBAL" and each.argval in scope:
            roots[start] = scope[each.argval], f"{function.__module__}.{each.argval}"
        elif start in roots:
            value, expression = roots[start]
            if type(value) is ModuleType:
                expression = value.__name__
            if _is_member_of_module(each, value):  # as ``table`` in ``rates.table``
                roots[start] = vars(value)[each.argval], f"{expression}.{each.argval}"
            elif _changes_items(each, value):
                yield (id(value), ""), expression
            elif each.opname == "STORE_ATTR" and not objects.is_private_to_run(value):
                yield (_identity(value), each.argval), f"{expression}.{each.argval}"


def _is_member_of_module(instruction: dis.Instruction, value: Any) -> bool:
    if instruction.opname not in LOOKUPS or type(value) is not ModuleType:
        return False
    return instruction.argval in vars(value)


def _changes_items(instruction: dis.Instruction, value: Any) -> bool:
    """As in ``value[key] = item`` or ``value.append(item)``."""
    if instruction.opname in ("STORE_SUBSCR", "STORE_SLICE"):
        return not objects.is_private_to_run(value)
    if instruction.opname not in LOOKUPS:
        return False
    return instruction.argval in CHANGING_CALLS and issubclass(type(value), dict | list | set | deque)


def _identity(value: Any) -> int:
    return id(vars(value) if type(value) is ModuleType else value)
