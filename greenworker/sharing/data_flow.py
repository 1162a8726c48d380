"""Estimates from a function's source where the values of its local variables come from.

In this example, ``headers`` is an *alias* of ``client.headers``, because it never gets another value. ``customer`` and
``token`` are *inputs*: they depend on the arguments, and so probably differ from run to run::

    def log_in(customer):
        headers = client.headers
        token = customer.token
        headers["Authorization"] = token
"""

from __future__ import annotations

import ast
from collections import defaultdict
from types import CodeType

from greenworker.sharing.syntax import LOOKUP_NODES, as_lookup, assignments, variables_in


class DataFlow:
    """The local variables of one function."""

    def __init__(self, code: CodeType, statements: list[ast.stmt]) -> None:
        self.locals = frozenset(code.co_varnames + code.co_cellvars + code.co_freevars)
        # The variables of an enclosing function outlive a call, so they are not this function's own.
        self.own_locals = self.locals - set(code.co_freevars)
        self.aliases = self._find_aliases(statements)
        self._inputs = self._arguments(code)
        for statement in statements:
            self._add_derived_inputs(statement)

    def is_input(self, value: ast.expr) -> bool:
        """Return whether an expression depends on the function's arguments."""
        return bool(self._inputs & variables_in(value))

    def uses_locals(self, value: ast.expr) -> bool:
        return bool(self.locals & variables_in(value))

    def places_read_by(self, node: ast.expr) -> set[str]:
        """Return the variables, attributes and items that an expression reads, also through an alias.

        After ``old = stats.count``, the expression ``old + 1`` reads "old", "stats" and "stats.count".
        """
        parts = list(ast.walk(node))
        for name in variables_in(node):
            if name in self.aliases:
                parts.extend(ast.walk(self.aliases[name]))
        places = set()
        for part in parts:
            if isinstance(part, ast.expr):
                lookup = as_lookup(part)
                if isinstance(lookup, LOOKUP_NODES):
                    places.add(ast.unparse(lookup))
        return places

    def _find_aliases(self, statements: list[ast.stmt]) -> dict[str, ast.expr]:
        """Return the expression of each local variable that is assigned once. A default such as None is ignored."""
        values_by_name = defaultdict(list)
        for statement in statements:
            for target, value in assignments(statement):
                if isinstance(value, ast.Constant):
                    continue
                if isinstance(target, ast.Name) and target.id in self.locals:
                    values_by_name[target.id].append(value)
        aliases = {}
        for name, values in values_by_name.items():
            if len(values) == 1:
                aliases[name] = as_lookup(values[0])
        return aliases

    def _arguments(self, code: CodeType) -> set[str]:
        """Return the names of the arguments, except ``self`` and ``cls``, which are often the same in each run."""
        count = code.co_argcount + code.co_kwonlyargcount
        named = set(code.co_varnames[:count]) - {"self", "cls"}
        starred = self.own_locals & {"args", "kwargs"}
        return named | starred

    def _add_derived_inputs(self, statement: ast.stmt) -> None:
        """Count a variable as an input if it is computed from one, as in ``for order in customer.orders``."""
        if isinstance(statement, ast.For):
            assigned = [(statement.target, statement.iter)]
        else:
            assigned = list(assignments(statement))
        for target, value in assigned:
            if isinstance(target, ast.Name) and self.is_input(value):
                self._inputs.add(target.id)
