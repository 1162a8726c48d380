"""Finds the sites of one function: the statements that may change shared state, and what its source says about each.

The source does not show whether an object is shared. ``rules`` finds that out when the statement runs.

A site has an action, a target and a value. ``client.key = key`` is an ASSIGN of the value ``key`` to the target
``client.key``. ``old = client.key`` is a SAVE of the same target, and its value is the variable ``old``.
``rows.append(row)`` is a FILL of the target ``rows``, and ``rows.clear()`` an EMPTY.

An *alias* is a local variable that is assigned only once. ``aliases`` has the assigned expression by its name.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from dataclasses import dataclass, replace
from opcode import opmap
from types import CodeType
from typing import NamedTuple

from greenworker.watch.shared_state.data_flow import DataFlow
from greenworker.watch.shared_state.source import FunctionSource
from greenworker.watch.shared_state.syntax import (
    LOOKUP_NODES,
    NONE_NODE,
    as_lookup,
    assignments,
    controls_line,
    lines_of,
    parse,
    reads_clock,
    statements_in,
    variable_name,
    variables_in,
)

# These are the actions of a site, each with an example.
ASSIGN = "assign"  # client.key = key
SAVE = "save"  # old_key = client.key
FILL = "fill"  # rows.append(row)
EMPTY = "empty"  # rows.clear()
ASSIGN_IF_DIFFERENT = "assign if different"  # the test in ``if client.key != key: client.key = key``

FILLING_METHODS = frozenset({"append", "appendleft", "extend", "insert", "add", "update"})
CHANGING_CALLS = FILLING_METHODS | {"clear", "pop", "setattr"}
STORE_NAMES = (
    "STORE_GLOBAL",
    "STORE_ATTR",
    "STORE_SUBSCR",
    "STORE_SLICE",
    "DELETE_GLOBAL",
    "DELETE_ATTR",
    "DELETE_SUBSCR",
)
# A new Python may lack some of these. ``self_check`` finds out whether that matters.
STORE_OPCODES = {opmap[name] for name in STORE_NAMES if name in opmap}
ALL_KEYS = ast.Constant(...)  # stands for the unknown keys that ``headers.update(extra)`` assigns


@dataclass(slots=True, eq=False)
class Site:
    """One change that a statement makes."""

    action: str
    target: ast.expr  # the place that is assigned or saved, or the container that is filled or emptied
    value: ast.expr  # the new value; for a SAVE the variable that keeps the old one; for an EMPTY the call, if any
    line: int
    follows_state_check: bool = False  # The function first checks the state, as in ``if client is None``.
    value_uses_locals: bool = False  # So it may differ from run to run.
    depends_on_arguments: bool = False  # The value is computed from the function's arguments, or chosen by them.
    restores_saved_value: bool = False  # as in ``client.key = old_key``

    @property
    def expression(self) -> str:
        return ast.unparse(self.target)

    @property
    def is_pop(self) -> bool:
        """Whether the statement takes the last element of a container, as in ``connection = pool.pop()``."""
        return ast.unparse(self.value).endswith(".pop()")

    @property
    def resets_to_constant(self) -> bool:
        """Whether the new value is a constant or an empty container, as in ``current_user = None``."""
        return isinstance(self.value, ast.Constant) or ast.unparse(self.value) in ("[]", "{}", "set()")


class PossibleLock(NamedTuple):
    """An object that a function enters or acquires. Only a run can show whether it is a lock."""

    expression: ast.expr
    held_in_lines: range


def may_change_state(code: CodeType) -> bool:
    """Return whether a function is worth parsing. Its bytecode shows that much faster than its source."""
    if code.co_name.startswith("<"):  # "<lambda>", "<module>" and the like have no ``def`` to parse.
        return False
    opcodes = code.co_code[::2]  # Each instruction has two bytes: the opcode and its argument.
    if STORE_OPCODES.intersection(opcodes):
        return True
    return bool(CHANGING_CALLS.intersection(code.co_names))


class ParsedFunction(DataFlow):
    """A function's sites by line, and the locks that it may hold."""

    def __init__(self, code: CodeType, source: FunctionSource) -> None:
        statements = list(statements_in(parse(source)))
        super().__init__(code, statements)
        self.possible_locks = list(_possible_locks(statements, source))
        self.sites_by_line: dict[int, list[Site]] = {}
        used_variables: set[str] = set()
        for site in self._sites_to_watch(code, source, statements):
            self.sites_by_line.setdefault(site.line, []).append(site)
            used_variables |= variables_in(site.target)
        # This object lives as long as the process, so it drops the syntax trees that no site needs.
        self.aliases = {name: value for name, value in self.aliases.items() if name in used_variables}

    def _sites_to_watch(self, code: CodeType, source: FunctionSource, statements: list[ast.stmt]) -> Iterator[Site]:
        accepted_lines = source.accepted_lines()
        accepted_places = set()  # The user's comment on one line accepts that place in the whole function.
        sites = []
        for statement in statements:
            for site in self._sites_in(statement):
                if accepted_lines.intersection(lines_of(statement)):
                    accepted_places.add(site.expression)
                if not self._changes_new_object(site, code) and not self._is_bookkeeping(site):
                    sites.append(site)

        branches = [statement for statement in statements if isinstance(statement, ast.If)]
        branches_on_arguments = [branch for branch in branches if self.depends_on_arguments(branch.test)]
        self._mark_state_checks(sites, branches)
        self._mark_origin_of_values(sites, branches_on_arguments)
        # The watched runs may all skip a branch that depends on the arguments. So these sites are at its ``if``.
        sites += _assign_if_different_sites(sites, branches_on_arguments)
        sites += _saves_moved_to_if(sites, branches_on_arguments)

        for site in sites:
            if site.expression in accepted_places:
                continue
            if site.action == SAVE:
                is_restored = _mark_restoring_sites(site, sites, statements)
                if not is_restored:  # Then the statement only reads the place.
                    continue
            yield site

    def _sites_in(self, statement: ast.stmt) -> Iterator[Site]:
        line = statement.lineno
        for target, value in assignments(statement):
            match target:
                case ast.Name(id=name) if name in self.locals:
                    if isinstance(self.aliases.get(name), LOOKUP_NODES):  # old_key = client.key
                        yield Site(SAVE, target=as_lookup(value), value=target, line=line)
                case ast.Subscript(value=container, slice=ast.Slice()):  # del rows[:]
                    yield Site(EMPTY, container, NONE_NODE, line)
                case ast.Subscript(value=container, slice=key) if self.uses_locals(key):
                    # ``cache[user_id] = user`` adds an entry for each key, instead of overwriting one place.
                    yield Site(FILL, container, NONE_NODE, line)
                case ast.Name() | ast.Attribute() | ast.Subscript():  # client.key = key
                    yield Site(ASSIGN, target, value, line)
        if isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call):
            yield from _sites_in_call(statement.value, line)

    def _changes_new_object(self, site: Site, code: CodeType) -> bool:
        """Return whether the changed object has only just been created, so that no other run can have it."""
        if site.action in (FILL, EMPTY):
            holder = variable_name(site.target)  # "rows" in ``rows.append(row)``
        elif isinstance(site.target, ast.Attribute | ast.Subscript):
            holder = variable_name(site.target.value)  # "self" in ``self.key = key``
        else:
            return False
        is_new_instance = holder == "self" and code.co_name in ("__init__", "__post_init__")
        is_new_container = isinstance(self.aliases.get(holder), ast.List | ast.Dict | ast.Set)
        return is_new_instance or is_new_container

    def _is_bookkeeping(self, site: Site) -> bool:
        """Return whether a site builds on the old value, as ``total = total + 1`` does, or only notes the time."""
        if site.action != ASSIGN:
            return False
        if isinstance(site.value, ast.Dict):  # ``{**headers, "user": user}`` adds the run's data to the old value.
            return False

        # Only the first operand of ``or`` counts. ``client = client or Client()`` keeps the old value, whereas
        # ``client = given or client`` replaces it.
        operand = site.value
        if isinstance(operand, ast.BoolOp):
            operand = operand.values[0]
        reads_old_value = site.expression in self.places_read_by(operand)
        # ``client.key = old_key`` reads the old value too, through an alias. But a restore has to be watched.
        may_restore = variable_name(operand) in self.locals
        if reads_old_value and not may_restore:
            return True

        # The time may come through an alias: ``now = time.time()``, and then ``stats.last_run = now``.
        value = self.aliases.get(variable_name(site.value), site.value)
        return reads_clock(value)

    def _mark_state_checks(self, sites: list[Site], branches: list[ast.If]) -> None:
        """Mark the sites that run only after a check of the state, such as ``if client is None``."""
        changed_places = {site.expression for site in sites if site.action != SAVE}
        if not changed_places:
            return
        guards = [branch for branch in branches if self._checks_state(branch.test, changed_places)]
        for site in sites:
            site.follows_state_check = any(controls_line(guard, site.line) for guard in guards)

    def _checks_state(self, test: ast.expr, changed_places: set[str]) -> bool:
        """Return whether a test is that of lazy set-up (``client is None``) or of a refresh (``time() > expiry``)."""
        match test:
            case ast.Compare(ops=[ast.Eq() | ast.NotEq()], comparators=[ast.Name() | ast.Attribute()]):
                # ``if client.key != key: client.key = key`` still sets each run's own value, so it is no state check.
                # A comparison with a constant, such as ``client.key == ""``, may be one.
                return False
        reads_changed_place = bool(changed_places & self.places_read_by(test))
        return reads_changed_place or reads_clock(test)

    def _mark_origin_of_values(self, sites: list[Site], branches_on_arguments: list[ast.If]) -> None:
        """Note on each site whether its value comes from local variables, and whether it depends on the arguments."""
        # The arguments may choose between constants: ``if is_test: client.url = SANDBOX``, ``else: client.url = LIVE``.
        choices = [branch for branch in branches_on_arguments if branch.orelse]
        for site in sites:
            site.value_uses_locals = self.uses_locals(site.value)
            if site.action == ASSIGN:
                is_chosen_by_arguments = any(controls_line(choice, site.line) for choice in choices)
                site.depends_on_arguments = self.depends_on_arguments(site.value) or is_chosen_by_arguments


def _sites_in_call(call: ast.Call, line: int) -> Iterator[Site]:
    """Yield the changes that a call makes, as if they were written as assignments where that is possible."""
    match call.func, call.args:
        # setattr(client, "key", key)
        case ast.Name(id="setattr"), [holder, ast.Constant(value=str(name)), value]:
            yield Site(ASSIGN, ast.Attribute(holder, name), value, line)
        # headers.update({"user": user})
        case ast.Attribute(value=holder, attr="update"), [ast.Dict(keys=[ast.Constant(), *_]) as literal]:
            for key, value in zip(literal.keys, literal.values, strict=True):
                if key is not None:  # ``**others`` has no key.
                    yield Site(ASSIGN, ast.Subscript(holder, key), value, line)
        # ``headers.update(extra, user=user)`` may both add entries and overwrite some.
        case ast.Attribute(value=holder, attr="update"), arguments:
            yield Site(FILL, holder, NONE_NODE, line)
            for argument in arguments:
                yield Site(ASSIGN, ast.Subscript(holder, ALL_KEYS), argument, line)
            for keyword in call.keywords:
                item = ast.Subscript(holder, ast.Constant(keyword.arg))
                yield Site(ASSIGN, item, keyword.value, line)
        # ``headers.pop("user")`` is treated as ``headers["user"] = None``.
        case ast.Attribute(value=holder, attr="pop"), [ast.Constant(value=str()) as key, *_]:
            yield Site(ASSIGN, ast.Subscript(holder, key), NONE_NODE, line)
        # rows.clear() or rows.pop()
        case ast.Attribute(value=holder, attr="clear" | "pop"), []:
            yield Site(EMPTY, holder, call, line)  # ``rules`` needs the call to tell ``pop`` from ``clear``.
        # rows.append(row)
        case ast.Attribute(value=holder, attr=method), _ if method in FILLING_METHODS:
            yield Site(FILL, holder, NONE_NODE, line)


def _possible_locks(statements: list[ast.stmt], source: FunctionSource) -> Iterator[PossibleLock]:
    last_line = max(source.numbered_lines())
    for statement in statements:
        if isinstance(statement, ast.With | ast.AsyncWith):
            for item in statement.items:
                yield PossibleLock(item.context_expr, lines_of(statement))
        # ``lock.acquire()`` may be the test of an ``if``, the value of an assignment, or a statement by itself.
        expression = getattr(statement, "test", None) or getattr(statement, "value", None)
        if isinstance(expression, ast.UnaryOp):  # if not lock.acquire():
            expression = expression.operand
        match expression:
            case ast.Call(func=ast.Attribute(value=lock, attr="acquire")):
                # We do not look for the release, and assume that the lock is held until the function ends.
                yield PossibleLock(lock, range(statement.lineno, last_line + 1))


def _assign_if_different_sites(sites: list[Site], branches_on_arguments: list[ast.If]) -> list[Site]:
    """Return an ASSIGN_IF_DIFFERENT site at the ``if`` of each ``if client.key != key: client.key = key``.

    While all runs are for one customer, the assignment is skipped, and the watch would never stop there.
    """
    found = []
    for site in sites:
        if site.action != ASSIGN:
            continue
        for branch in branches_on_arguments:
            if controls_line(branch, site.line) and _compares_old_with_new(branch.test, site):
                found.append(Site(ASSIGN_IF_DIFFERENT, site.target, site.value, branch.lineno))
    return found


def _compares_old_with_new(test: ast.expr, site: Site) -> bool:
    """Return whether a test, or a part of its ``and`` or ``or``, compares the site's place with the site's value."""
    new_value = ast.unparse(site.value)
    comparisons = (f"{site.expression} == {new_value}", f"{site.expression} != {new_value}")
    parts = test.values if isinstance(test, ast.BoolOp) else [test]
    return any(ast.unparse(part) in comparisons for part in parts)


def _saves_moved_to_if(sites: list[Site], branches_on_arguments: list[ast.If]) -> list[Site]:
    """Return a copy of each SAVE that opens a branch, moved up to the line of the ``if``.

    So the watch sees this save in every run, even if only a rare run has a language::

        if language:
            old_language = settings.language
    """
    if_lines = {}  # by the line of the statement that opens the branch
    for branch in branches_on_arguments:
        # Only calls, such as logging, may come first. After an assignment, the variables in the save could lead to
        # other objects than they do at the ``if``.
        other_than_calls = [statement for statement in branch.body if not isinstance(statement, ast.Expr)]
        if other_than_calls:
            opening = other_than_calls[0]
            if_lines[opening.lineno] = branch.lineno
    copies = []
    for site in sites:
        if site.action == SAVE and site.line in if_lines:
            copies.append(replace(site, line=if_lines[site.line]))
    return copies


def _mark_restoring_sites(save: Site, sites: list[Site], statements: list[ast.stmt]) -> bool:
    """Mark the sites that put a saved value back. Return whether the function has all three steps.

    The steps are ``old = client.key``, then ``client.key = key``, and finally ``client.key = old``.
    """
    writes = [site for site in sites if site.action == ASSIGN and site.expression == save.expression]
    if not writes:
        return False
    first_write, *later_writes = writes
    for write in later_writes:
        assigns_saved_value = ast.unparse(write.value) == ast.unparse(save.value)
        # A write with a further condition, such as ``except: rates = old``, only rolls back a failed refresh.
        # Normally the new value stays, and is meant for all tasks.
        conditions = _conditions_around(write, statements, save)
        further_conditions = conditions - _conditions_around(first_write, statements, save)
        if assigns_saved_value and not further_conditions:
            write.restores_saved_value = True
    saves_before_writing = save.line <= first_write.line
    return saves_before_writing and any(write.restores_saved_value for write in writes)


def _conditions_around(site: Site, statements: list[ast.stmt], save: Site) -> set[str]:
    """Return the text of each ``if`` test that encloses a site, and "except" if an exception handler does."""
    conditions = set()
    for statement in statements:
        if isinstance(statement, ast.Try | ast.TryStar):
            for handler in statement.handlers:
                if site.line in lines_of(handler):
                    conditions.add("except")
        elif isinstance(statement, ast.If) and site.line in lines_of(statement):
            # ``if old is not None: client.key = old`` is an ordinary restore, so such a test does not count.
            tests_saved_value = variables_in(statement.test) & variables_in(save.value)
            if not tests_saved_value:
                conditions.add(ast.unparse(statement.test))
    return conditions
