"""Helpers for reading the syntax tree of one function. They know nothing about shared state."""

from __future__ import annotations

import ast
import re
import warnings
from collections.abc import Iterator

from greenworker.watch.shared_state.source import FunctionSource

NONE_NODE = ast.Constant(None)
LOOKUP_NODES = (ast.Name, ast.Attribute, ast.Subscript)  # ``a``, ``a.b`` and ``a[b]``
CLOCK_CALL = re.compile(r"\b(time|monotonic|perf_counter|now|utcnow|today)(_ns)?\(")
FILE_NAME = "<watched function>"

# Parsing a function again would repeat the warnings of its import, such as those about invalid escape sequences.
warnings.filterwarnings("ignore", module=FILE_NAME)


def parse(source: FunctionSource) -> ast.AST:
    """Return the tree of a function. Blank lines are put before it, so that it has the line numbers of its file."""
    is_indented = source.text[0].isspace()
    if is_indented:
        # An indented method only parses inside a block. Dedenting it would fail on multi-line strings.
        padding = "\n" * (source.line - 2) + "if True:\n"  # The ``if`` takes the place of the last blank line.
    else:
        padding = "\n" * (source.line - 1)
    module = ast.parse(padding + source.text, FILE_NAME)
    outermost = module.body[0]
    if isinstance(outermost, ast.If):  # our own "if True:"
        return outermost.body[0]
    return outermost


def statements_in(parent: ast.AST) -> Iterator[ast.stmt]:
    """Yield the statements at any depth in source order, except those inside nested functions and classes."""
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.stmt):
            yield node
        if not isinstance(node, ast.expr | ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield from statements_in(node)


def lines_of(node: ast.stmt | ast.ExceptHandler) -> range:
    """Return the numbers of all lines of a statement, including its body."""
    last_line = node.end_lineno or node.lineno
    return range(node.lineno, last_line + 1)


def assignments(node: ast.stmt) -> Iterator[tuple[ast.expr, ast.expr]]:
    """Yield each target of a statement with its value. ``a += 1`` is left out, since it is usually a counter."""
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):  # a, b = 1, 2
            yield from zip(targets, values, strict=False)
        case ast.Assign(targets=targets, value=value):
            for target in targets:
                if isinstance(target, ast.Tuple | ast.List):  # a, b = pair
                    for element in target.elts:
                        yield element, value
                else:  # a = 1
                    yield target, value
        case ast.AnnAssign(target=target, value=ast.expr() as value):  # a: int = 1
            yield target, value
        case ast.Delete(targets=targets):  # ``del a`` is treated as ``a = None``.
            for target in targets:
                yield target, NONE_NODE


def as_lookup(node: ast.expr) -> ast.expr:
    """Rewrite the other ways to ask for an attribute or an item, so that they can be compared as text."""
    match node:
        case ast.Call(func=ast.Name(id="getattr" | "hasattr"), args=[holder, ast.Constant(value=str(name)), *_]):
            return ast.Attribute(holder, name)  # ``getattr(a, "b")`` becomes ``a.b``.
        case ast.Call(func=ast.Attribute(value=holder, attr="get"), args=[key, *_]):
            return ast.Subscript(holder, key)  # ``a.get(b)`` becomes ``a[b]``.
        case ast.Compare(left=key, ops=[ast.In() | ast.NotIn()], comparators=[holder]):
            return ast.Subscript(holder, key)  # ``b in a`` becomes ``a[b]``.
    return node


def variables_in(node: ast.expr) -> set[str]:
    """Return the names of the variables in an expression: "a" and "c" for ``a.b[c]``."""
    return {part.id for part in ast.walk(node) if isinstance(part, ast.Name)}


def variable_name(node: ast.AST | None) -> str:
    """Return the name if the node is a bare variable, and otherwise ""."""
    return node.id if isinstance(node, ast.Name) else ""


def reads_clock(node: ast.expr) -> bool:
    """Return whether an expression has a call such as ``time.time()`` or ``datetime.now()``."""
    return bool(CLOCK_CALL.search(ast.unparse(node)))


def controls_line(branch: ast.If, line: int) -> bool:
    """Return whether an ``if`` decides whether a line runs: it encloses the line, or may return before it."""
    if line in lines_of(branch):
        return True
    may_return = any(isinstance(statement, ast.Return) for statement in statements_in(branch))
    return may_return and branch.lineno <= line
