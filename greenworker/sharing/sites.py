"""Finds the statements of one function that may change shared state, and what its source says about each."""

from __future__ import annotations

import ast
import re
import warnings
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace
from opcode import opmap
from types import CodeType

from greenworker.sharing.source import ACCEPTED, FunctionSource

ASSIGN, SAVE, FILL, EMPTY = "assign", "save", "fill", "empty"
SWITCH = "switch"  # the test in ``if current != wanted: current = wanted``
FILLERS = frozenset({"append", "appendleft", "extend", "insert", "add", "update"})
CHANGERS = FILLERS | {"clear", "pop", "setattr"}
STORES = {opmap[f"{verb}_{what}"] for verb in ("STORE", "DELETE") for what in ("GLOBAL", "ATTR", "SUBSCR")}
TIMESTAMP = re.compile(r"\b(time|monotonic|perf_counter|now|utcnow|today)(_ns)?\(")
ALL_KEYS = ast.Constant(...)
NONE = ast.Constant(None)
FILE_NAME = "<watched function>"

warnings.filterwarnings("ignore", module=FILE_NAME)  # the import has warned of its escape sequences already


@dataclass(slots=True, eq=False)
class Site:
    """One change. ``target`` is a container for FILL and EMPTY, and otherwise a global, an attribute or an item."""

    action: str
    target: ast.expr
    value: ast.expr
    line: int
    is_guarded: bool = False  # the function first checks the state, as for a lazy client or a cache
    varies: bool = False  # the value is computed from local variables
    is_input: bool = False  # the function's arguments decide on the value
    restores: bool = False  # the value is what a SAVE has kept

    @property
    def expression(self) -> str:
        return ast.unparse(self.target)

    @property
    def resets(self) -> bool:
        return isinstance(self.value, ast.Constant) or ast.unparse(self.value) in ("[]", "{}", "set()")


def may_change_state(code: CodeType) -> bool:
    """Return whether a function is worth parsing."""
    if code.co_name.startswith("<"):
        return False
    return not (STORES.isdisjoint(code.co_code[::2]) and CHANGERS.isdisjoint(code.co_names))


class ParsedFunction:
    """The ``sites`` of a function by line, and what it may lock. ``aliases`` has the values of its local variables."""

    def __init__(self, code: CodeType, source: FunctionSource) -> None:
        self.locals = frozenset(code.co_varnames + code.co_cellvars + code.co_freevars)
        self.sites: dict[int, list[Site]] = {}
        self.locks: list[tuple[range, ast.expr]] = []
        statements = list(statements_in(parse(source)))
        self.aliases = self._find_aliases(statements)
        self.own = self.locals - set(code.co_freevars)
        self._inputs = set(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]) - {"self", "cls"}
        self._inputs |= self.own & {"args", "kwargs"}
        for node in statements:
            for target, value in [(node.target, node.iter)] if isinstance(node, ast.For) else assignments(node):
                if isinstance(target, ast.Name) and self.is_input(value):
                    self._inputs.add(target.id)
        lines = dict(enumerate(source.text.split("\n"), source.line))
        sites, accepted = [], set()
        for node in statements:
            span = range(node.lineno, (node.end_lineno or node.lineno) + 1)
            self._note_locks(node, span, max(lines))
            found = [Site(*each, node.lineno) for each in self._changes(node)]
            sites += [site for site in found if self._is_relevant(site, code)]
            accepted |= {site.expression for site in found if any(ACCEPTED.search(lines[line]) for line in span)}
        self._describe(sites, statements)
        sites += self._saves_ahead(sites, statements)
        for site in sites:
            if site.expression not in accepted and (site.action != SAVE or _is_restored(site, sites, statements)):
                self.sites.setdefault(site.line, []).append(site)
        used = {name for sites in self.sites.values() for site in sites for name in _names(site.target)}
        self.aliases = {name: value for name, value in self.aliases.items() if name in used}  # to save memory

    def is_input(self, value: ast.expr) -> bool:
        """Return whether an expression depends on the function's arguments."""
        return not self._inputs.isdisjoint(_names(value))

    def _find_aliases(self, statements: list[ast.stmt]) -> dict[str, ast.expr]:
        """Return the local variables that get only one value, apart from constants."""
        values = defaultdict(list)
        for node in statements:
            for target, value in assignments(node):
                if isinstance(target, ast.Name) and target.id in self.locals and not isinstance(value, ast.Constant):
                    values[target.id].append(value)
        return {name: _as_lookup(each[0]) for name, each in values.items() if len(each) == 1}

    def _note_locks(self, node: ast.stmt, span: range, last_line: int) -> None:
        if isinstance(node, ast.With | ast.AsyncWith):
            self.locks += [(span, item.context_expr) for item in node.items]
        tested = getattr(node, "test", None) or getattr(node, "value", None)
        match getattr(tested, "operand", tested):
            case ast.Call(func=ast.Attribute(value=lock, attr="acquire")):
                self.locks.append((range(span.start, last_line + 1), lock))

    def _changes(self, node: ast.stmt) -> Iterator[tuple[str, ast.expr, ast.expr]]:
        for target, value in assignments(node):
            match target:
                case ast.Name(id=name) if name in self.locals:
                    if isinstance(self.aliases.get(name), ast.Name | ast.Attribute | ast.Subscript):
                        yield SAVE, _as_lookup(value), target
                case ast.Subscript(value=container, slice=ast.Slice()):
                    yield EMPTY, container, NONE
                case ast.Subscript(value=container, slice=key) if self.locals & _names(key):
                    yield FILL, container, NONE  # an entry for each key, as in a cache or a registry
                case ast.Name() | ast.Attribute() | ast.Subscript():
                    yield ASSIGN, target, value
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
            yield from _changes_by_call(node.value)

    def _is_relevant(self, site: Site, code: CodeType) -> bool:
        holder = site.target if site.action in (FILL, EMPTY) else getattr(site.target, "value", None)
        if isinstance(holder, ast.Name):
            is_new_instance = code.co_name in ("__init__", "__post_init__") and holder.id == "self"
            if is_new_instance or isinstance(self.aliases.get(holder.id), ast.List | ast.Dict | ast.Set):
                return False
        if site.action != ASSIGN or isinstance(site.value, ast.Dict):
            return True
        # Of ``a or b``, only the first counts: ``client or Client()`` is lazy, but ``given or current`` is not.
        start = site.value.values[0] if isinstance(site.value, ast.BoolOp) else site.value
        is_counter = site.expression in self.mentions(start) and getattr(start, "id", "") not in self.locals
        value = self.aliases.get(getattr(site.value, "id", ""), site.value)
        return not (is_counter or TIMESTAMP.search(ast.unparse(value)))

    def _describe(self, sites: list[Site], statements: list[ast.stmt]) -> None:
        changed = {site.expression for site in sites if site.action != SAVE}
        conditions = [node for node in statements if isinstance(node, ast.If)] if changed else []
        guards = [node for node in conditions if self._checks_state(node.test, changed)]
        for site in sites:
            site.is_guarded = any(_governs(guard, site.line) for guard in guards)
            site.varies = bool(self.locals & _names(site.value))
        assigning = [site for site in sites if site.action == ASSIGN]
        for site in assigning:
            choices = [node for node in conditions if self.is_input(node.test) and _governs(node, site.line)]
            site.is_input = self.is_input(site.value) or any(node.orelse for node in choices)
            for node in choices:
                if {f"{site.expression} {sign} {ast.unparse(site.value)}" for sign in ("==", "!=")} & set(
                    map(ast.unparse, [node.test, *getattr(node.test, "values", ())])
                ):
                    sites.append(Site(SWITCH, site.target, site.value, node.lineno))

    def _saves_ahead(self, sites: list[Site], statements: list[ast.stmt]) -> list[Site]:
        """Repeat the SAVE that opens a branch at its ``if``, because only a rare call may take the branch."""
        branches = {}
        for node in statements:
            if isinstance(node, ast.If) and self.is_input(node.test):
                # After any other assignment, the variables may lead to other objects than at the ``if``.
                first = next((each for each in node.body if not isinstance(each, ast.Expr)), node)
                branches[first.lineno] = node.lineno
        saves = [site for site in sites if site.action == SAVE and site.line in branches]
        return [replace(site, line=branches[site.line]) for site in saves]

    def _checks_state(self, test: ast.expr, changed: set[str]) -> bool:
        match test:
            case ast.Compare(ops=[ast.Eq() | ast.NotEq()], comparators=[ast.Name() | ast.Attribute()]):
                return False  # ``if current != wanted`` only avoids a needless assignment
        return bool(changed & self.mentions(test) or TIMESTAMP.search(ast.unparse(test)))

    def mentions(self, node: ast.expr) -> set[str]:
        """Return the variables, attributes and items that an expression reads, also through a local variable."""
        roots = [node, *(self.aliases[name] for name in _names(node) & self.aliases.keys())]
        parts = (_as_lookup(part) for root in roots for part in ast.walk(root) if isinstance(part, ast.expr))
        return {ast.unparse(part) for part in parts if isinstance(part, ast.Name | ast.Attribute | ast.Subscript)}


def parse(source: FunctionSource) -> ast.AST:
    is_indented = source.text[0].isspace()
    text = "\n" * (source.line - 1 - is_indented) + "if True:\n" * is_indented + source.text
    node = ast.parse(text, FILE_NAME).body[0]
    return node.body[0] if isinstance(node, ast.If) else node


def statements_in(parent: ast.AST) -> Iterator[ast.stmt]:
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.stmt):
            yield node
        if not isinstance(node, ast.expr | ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield from statements_in(node)


def assignments(node: ast.stmt) -> Iterator[tuple[ast.expr, ast.expr]]:
    """Yield a statement's targets with their values. ``+=`` has none, because it counts."""
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            yield from zip(targets, values, strict=False)
        case ast.Assign(targets=targets, value=value):
            yield from ((each, value) for target in targets for each in getattr(target, "elts", [target]))
        case ast.AnnAssign(target=target, value=ast.expr() as value):
            yield target, value
        case ast.Delete(targets=targets):
            yield from ((target, NONE) for target in targets)


def _changes_by_call(call: ast.Call) -> Iterator[tuple[str, ast.expr, ast.expr]]:
    match call.func, call.args:
        case ast.Name(id="setattr"), [holder, ast.Constant(value=str(name)), value]:
            yield ASSIGN, ast.Attribute(holder, name), value
        case ast.Attribute(value=holder, attr="update"), [ast.Dict(keys=[ast.Constant(), *_] as keys, values=values)]:
            items = zip(keys, values, strict=True)
            yield from ((ASSIGN, ast.Subscript(holder, key), value) for key, value in items if key is not None)
        case ast.Attribute(value=holder, attr="update"), arguments:
            yield FILL, holder, NONE
            yield from ((ASSIGN, ast.Subscript(holder, ALL_KEYS), each) for each in arguments)
            yield from ((ASSIGN, ast.Subscript(holder, ast.Constant(each.arg)), each.value) for each in call.keywords)
        case ast.Attribute(value=holder, attr="pop"), [ast.Constant(value=str()) as key, *_]:
            yield ASSIGN, ast.Subscript(holder, key), NONE
        case ast.Attribute(value=holder, attr="clear" | "pop"), []:
            yield EMPTY, holder, call
        case ast.Attribute(value=holder, attr=method), _ if method in FILLERS:
            yield FILL, holder, NONE


def _as_lookup(node: ast.expr) -> ast.expr:
    """Turn other ways to ask for an attribute or an item into ``a.b`` or ``a[b]``."""
    match node:
        case ast.Call(func=ast.Name(id="getattr" | "hasattr"), args=[holder, ast.Constant(value=str(name)), *_]):
            return ast.Attribute(holder, name)
        case ast.Call(func=ast.Attribute(value=holder, attr="get"), args=[key, *_]):
            return ast.Subscript(holder, key)
        case ast.Compare(left=key, ops=[ast.In() | ast.NotIn()], comparators=[holder]):
            return ast.Subscript(holder, key)
    return node


def _names(node: ast.expr) -> set[str]:
    return {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}


def _governs(guard: ast.If, line: int) -> bool:
    returns_early = any(isinstance(each, ast.Return) for each in statements_in(guard))
    return guard.lineno <= line and (returns_early or line <= (guard.end_lineno or line))


def _is_restored(save: Site, sites: list[Site], statements: list[ast.stmt]) -> bool:
    """Return whether the function changes what it has saved, and puts it back. Mark the sites that do the latter."""
    writes = [each for each in sites if each.action == ASSIGN and each.expression == save.expression]
    for site in writes[1:]:
        conditions = _conditions(site, statements, save) - _conditions(writes[0], statements, save)
        is_rollback = bool(conditions)  # otherwise the new value stays, as after a refresh
        site.restores |= ast.unparse(site.value) == ast.unparse(save.value) and not is_rollback
    return any(site.restores for site in writes) and save.line <= writes[0].line


def _conditions(site: Site, statements: list[ast.stmt], save: Site) -> set[str]:
    """Return the ``if`` and ``except`` clauses around a site, apart from those that look at the saved value."""
    clauses = [(handler, "except") for node in statements for handler in getattr(node, "handlers", ())]
    tests = [node for node in statements if isinstance(node, ast.If) and not _names(node.test) & _names(save.value)]
    clauses += [(node, ast.unparse(node.test)) for node in tests]
    return {text for node, text in clauses if node.lineno <= site.line <= node.end_lineno}
