"""Finds the statements that may have changed a place, by its name, in the functions that a task has run.

Values alone cannot tell a counter from the ids of customers 1, 2 and 3, but the statement can.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType
from typing import NamedTuple

from greenworker.sharing import sites
from greenworker.sharing.source import ACCEPTED, find_functions

MUTATORS = sites.CHANGERS | {"", "borrow", "remove", "discard", "popleft", "truncate", "write"}  # "" assigns
SWITCH_NAMES = frozenset({"seed", "manual_seed", "patch", "override_settings", "freeze_time"})
SWITCH = re.compile(
    r"[^#]*?\b(random\.seed|torch\.manual_seed|mock\.patch|patch\.object|override_settings|freeze_time)\("
)


class Writer(NamedTuple):
    """A statement that changes what is called ``name``, or an item of it."""

    name: str
    code: CodeType
    line: int
    is_on_self: bool
    is_accepted: bool
    is_bookkeeping: bool  # it counts, or notes the time
    is_input: bool  # the value depends on the function's arguments
    method: str  # "clear" only if that has no condition, and "borrow" for ``item = pool.pop()``


@lru_cache(maxsize=500)
def writers_in(code: CodeType, identity: int) -> list[Writer]:
    """``identity`` is the code's id: copies of a function in different files compare equal."""
    source = next(find_functions(code.co_filename, code.co_name, code.co_firstlineno), None)
    if source is None:
        return []
    statements = list(sites.statements_in(sites.parse(source)))
    function = sites.ParsedFunction(code, source)
    conditional = {inner for node in statements if isinstance(node, ast.If) for inner in sites.statements_in(node)}
    accepted = [number for number, text in enumerate(source.text.split("\n"), source.line) if ACCEPTED.search(text)]
    found = []
    for node in statements:
        is_accepted = any(node.lineno <= line <= (node.end_lineno or 0) for line in accepted)
        for target, value, method in _writes(node, function):
            is_eviction = method == "clear" and node in conditional
            if not is_accepted and (method not in MUTATORS or is_eviction):
                continue
            name, is_on_self = _name_of(target, function)
            is_input = function.is_input(value)
            is_derived = isinstance(value, ast.BinOp | ast.Call) and ast.unparse(target) in function.mentions(value)
            counts = is_derived or isinstance(node, ast.AugAssign)
            is_bookkeeping = not method and (counts or bool(sites.TIMESTAMP.search(ast.unparse(value))))
            found.append(Writer(name, code, node.lineno, is_on_self, is_accepted, is_bookkeeping, is_input, method))
    return found


def global_switches(code: CodeType) -> Iterator[tuple[str, int]]:
    """Yield the calls that always concern the whole process, with their lines, even if their branch has not run."""
    if SWITCH_NAMES.isdisjoint(code.co_names):
        return
    source = next(find_functions(code.co_filename, code.co_name, code.co_firstlineno), None)
    for number, text in enumerate(source.text.split("\n"), source.line) if source else ():
        if (call := SWITCH.match(text)) and not ACCEPTED.search(text):
            yield call[1], number


def _writes(node: ast.stmt, function: sites.ParsedFunction) -> Iterator[tuple[ast.expr, ast.expr, str]]:
    pairs = [(node.target, node.value)] if isinstance(node, ast.AugAssign) else list(sites.assignments(node))
    yield from ((target, value, "") for target, value in pairs if getattr(target, "id", "") not in function.own)
    match getattr(node, "value", None):
        case ast.Call(func=ast.Attribute(value=holder, attr=method)) as call:
            yield holder, call, "borrow" if pairs and method in ("pop", "popleft") and not call.args else method
        case ast.Call(func=ast.Name(id="setattr"), args=[holder, key, value]):
            yield ast.Subscript(holder, key), value, ""


def _name_of(node: ast.AST, function: sites.ParsedFunction) -> tuple[str, bool]:
    """Return the last fixed name in an expression, and whether that is an attribute of ``self``."""
    match node:
        case ast.Attribute(value=holder, attr=name):
            return name.lower(), getattr(holder, "id", "") == "self"
        case ast.Subscript(slice=ast.Constant(value=str(name))) | ast.Constant(value=str(name)):
            return name.lower(), False
        case ast.Subscript(value=holder) | ast.Call(func=holder):
            return _name_of(holder, function)
        case ast.Name(id=name):
            alias = function.aliases.get(name)
            name = getattr(alias, "id", "") or getattr(alias, "attr", name)
            return "" if name in function.own else name.lower(), False
    return "", False
