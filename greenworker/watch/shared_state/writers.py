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

from greenworker.watch.shared_state.sites import CHANGING_CALLS, ParsedFunction
from greenworker.watch.shared_state.source import ACCEPTING_COMMENT, source_of
from greenworker.watch.shared_state.syntax import (
    assignments,
    lines_of,
    parse,
    reads_clock,
    statements_in,
    variable_name,
)

# An operation is the name of the method that a statement calls, or one of these two.
ASSIGNMENT = ""  # It calls no method.
BORROW = "borrow"  # item = pool.pop()
CHANGING_OPERATIONS = CHANGING_CALLS | {ASSIGNMENT, BORROW, "remove", "discard", "popleft", "truncate", "write"}

# These calls always affect the whole process. The names are a quick test before the source is searched with the
# pattern, whose start keeps it from matching in a comment.
PROCESS_WIDE_NAMES = frozenset({"seed", "manual_seed", "patch", "override_settings", "freeze_time"})
PROCESS_WIDE_CALL = re.compile(
    r"[^#]*?\b(?P<name>random\.seed|torch\.manual_seed|mock\.patch|patch\.object|override_settings|freeze_time)\("
)


class Writer(NamedTuple):
    """A statement that changes a place of a certain name, or an item of it."""

    lowercase_name: str  # such as "key" for ``client.KEY = value``
    code: CodeType
    line: int
    is_on_self: bool  # The place is an attribute of ``self``.
    is_accepted: bool  # The statement has the comment ``# greenworker: shared``.
    is_bookkeeping: bool  # The statement counts, or notes the time.
    depends_on_arguments: bool  # So the value probably differs from run to run.
    operation: str  # ASSIGNMENT, BORROW for ``item = pool.pop()``, or the name of a method, such as "clear"


class PlaceName(NamedTuple):
    name: str  # or "" if the place has no name outside the function
    is_on_self: bool = False


@lru_cache(maxsize=500)
def writers_in(code: CodeType, code_id: int) -> list[Writer]:
    """Return the writers in a function.

    ``code_id`` is ``id(code)``. The cache needs it because copies of a function in different files compare equal.
    """
    source = source_of(code)
    if source is None:
        return []
    function = ParsedFunction(code, source)
    statements = list(statements_in(parse(source)))
    conditional_statements = _inside_an_if(statements)
    accepted_lines = source.accepted_lines()
    writers = []
    for statement in statements:
        is_accepted = bool(accepted_lines.intersection(lines_of(statement)))
        for target, value, operation in _operations_in(statement, function):
            # ``if len(cache) > 100: cache.clear()`` only keeps a cache small.
            is_eviction = operation == "clear" and statement in conditional_statements
            is_change = operation in CHANGING_OPERATIONS and not is_eviction
            # The user may accept any call, such as ``client.log_in()``, and so all that it changes in ``client``.
            if not is_change and not is_accepted:
                continue
            place = _name_of(target, function)
            counts_or_times = _is_counter(statement, target, value, function) or reads_clock(value)
            writer = Writer(
                lowercase_name=place.name,
                code=code,
                line=statement.lineno,
                is_on_self=place.is_on_self,
                is_accepted=is_accepted,
                is_bookkeeping=operation == ASSIGNMENT and counts_or_times,
                depends_on_arguments=function.depends_on_arguments(value),
                operation=operation,
            )
            writers.append(writer)
    return writers


def process_wide_calls(code: CodeType) -> Iterator[tuple[str, int]]:
    """Yield the name and line of each call such as ``random.seed()`` in a function, even if its branch has not run."""
    if PROCESS_WIDE_NAMES.isdisjoint(code.co_names):
        return
    source = source_of(code)
    if source is None:
        return
    for number, text in source.numbered_lines().items():
        call = PROCESS_WIDE_CALL.match(text)
        if call and not ACCEPTING_COMMENT.search(text):
            yield call["name"], number


def _inside_an_if(statements: list[ast.stmt]) -> set[ast.stmt]:
    inside: set[ast.stmt] = set()
    for statement in statements:
        if isinstance(statement, ast.If):
            inside.update(statements_in(statement))
    return inside


def _is_counter(statement: ast.stmt, target: ast.expr, value: ast.expr, function: ParsedFunction) -> bool:
    """Return whether the new value is computed from the old one, as in ``n += 1`` or ``peak = max(peak, size)``."""
    if isinstance(statement, ast.AugAssign):
        return True
    is_computed = isinstance(value, ast.BinOp | ast.Call)
    return is_computed and ast.unparse(target) in function.places_read_by(value)


def _operations_in(statement: ast.stmt, function: ParsedFunction) -> Iterator[tuple[ast.expr, ast.expr, str]]:
    """Yield the target, the value and the operation of a statement's assignments, and of its method call."""
    assigned = list(assignments(statement))
    if isinstance(statement, ast.AugAssign):
        assigned.append((statement.target, statement.value))
    for target, value in assigned:
        is_local_variable = variable_name(target) in function.own_locals
        if not is_local_variable:
            yield target, value, ASSIGNMENT

    match getattr(statement, "value", None):  # the expression that the statement assigns, returns or just evaluates
        case ast.Call(func=ast.Attribute(value=holder, attr=method)) as call:  # holder.method(...)
            takes_any_item = method in ("pop", "popleft") and not call.args
            if assigned and takes_any_item:  # client = pool.pop()
                yield holder, call, BORROW
            else:
                yield holder, call, method
        case ast.Call(func=ast.Name(id="setattr"), args=[holder, key, value]):
            # Only the place's name matters, so this is treated as ``holder[key] = value``.
            yield ast.Subscript(holder, key), value, ASSIGNMENT


def _name_of(node: ast.AST, function: ParsedFunction) -> PlaceName:
    """Return the last name in an expression that is not computed at run time, in lower case."""
    match node:
        case ast.Attribute(value=holder, attr=name):  # "key" for ``client.key``
            return PlaceName(name.lower(), is_on_self=variable_name(holder) == "self")
        case ast.Subscript(slice=ast.Constant(value=str(name))) | ast.Constant(value=str(name)):
            return PlaceName(name.lower())  # "host" for ``headers["Host"]``
        case ast.Subscript(value=holder) | ast.Call(func=holder):  # "cache" for ``cache[key]`` or ``cache()``
            return _name_of(holder, function)
        case ast.Name(id=name):
            alias = function.aliases.get(name)
            if isinstance(alias, ast.Name):  # "cache" for ``known``, after ``known = cache``
                name = alias.id
            elif isinstance(alias, ast.Attribute):  # the same after ``known = client.cache``
                name = alias.attr
            if name not in function.own_locals:
                return PlaceName(name.lower())
    return PlaceName("")  # The expression has no name outside the function, as with a local variable.
