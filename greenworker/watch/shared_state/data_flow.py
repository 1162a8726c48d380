"""Estimates from a function's source where the values of its local variables come from.

In this example, ``headers`` is an *alias* of ``client.headers``, because it never gets another value. ``customer`` and
``token`` depend on the arguments, and so probably differ from run to run::

    def log_in(customer):
        headers = client.headers
        token = customer.token
        headers["Authorization"] = token
"""

from __future__ import annotations

import ast
from collections import defaultdict
from types import CodeType

from greenworker.watch.shared_state.syntax import LOOKUP_NODES, as_lookup, assignments, variables_in


class DataFlow:
    """The local variables of one function."""

    def __init__(self, code: CodeType, statements: list[ast.stmt]) -> None:
        # ``co_cellvars`` are shared with nested functions, and ``co_freevars`` come from an enclosing function.
        self.locals = frozenset(code.co_varnames + code.co_cellvars + code.co_freevars)
        # The variables of an enclosing function outlive a call, so they are not this function's own.
        self.own_locals = self.locals - set(code.co_freevars)
        self.aliases = self._find_aliases(statements)
        self._derived_from_arguments = self._arguments(code)
        for statement in statements:
            self._add_derived_variables(statement)

    def depends_on_arguments(self, value: ast.expr) -> bool:
        """Return whether an expression depends on the function's arguments."""
        return bool(self._derived_from_arguments & variables_in(value))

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
                lookup = as_lookup(part)  # ``cache.get(key)`` reads the place ``cache[key]``.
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
                aliases[name] = as_lookup(values[0])  # ``old = cache.get(key)`` is an alias of ``cache[key]``.
        return aliases

    def _arguments(self, code: CodeType) -> set[str]:
        """Return the names of the arguments, except ``self`` and ``cls``, which are often the same in each run."""
        count = code.co_argcount + code.co_kwonlyargcount
        named = set(code.co_varnames[:count]) - {"self", "cls"}  # ``co_varnames`` begins with the arguments.
        starred = self.own_locals & {"args", "kwargs"}  # ``count`` leaves these out, so we go by their usual names.
        return named | starred

    def _add_derived_variables(self, statement: ast.stmt) -> None:
        """Note the variables that are computed from an argument, as in ``for order in customer.orders``."""
        if isinstance(statement, ast.For):
            assigned = [(statement.target, statement.iter)]
        else:
            assigned = list(assignments(statement))
        for target, value in assigned:
            if isinstance(target, ast.Name) and self.depends_on_arguments(value):
                self._derived_from_arguments.add(target.id)
