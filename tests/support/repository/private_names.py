"""Finds the private names of other packages in greenworker's source.

Without types, this is a heuristic. A private attribute of anything but ``self`` counts as foreign, unless it is listed
here as ours. Other names count if their file does not define them.
"""

import ast
import functools
import re
from pathlib import Path

import greenworker

PACKAGE = Path(greenworker.__file__).parent
PRIVATE = re.compile(r"_(?!greenworker|GREENWORKER)[A-Za-z]\w*")
DOTTED_NAME = re.compile(r"[\w.:]+")
DOCUMENTED = {
    *("_asdict", "_fields", "_make", "_replace"),  # of named tuples
    *("_current_frames", "_exit", "_getframe", "_thread"),
    "_get_current_object",  # of the proxies of Flask and Celery
    *("_instrument", "_uninstrument"),  # what an instrumentor of OpenTelemetry implements
}
# We use only those of their names that the modules without the underscore document.
C_MODULES = {"_queue", "_signal", "_socket", "_ssl", "_threading_local"}
# Strings that only look like attributes
NOT_ATTRIBUTES = {"_bytes", "_factory", "_mysql_connector", "_target", "_until"}
OURS = {"_definition", "_owner"}  # assigned through ``vars``
OF_OUR_OBJECTS = {
    *("awaited._is_in_slot", "Connection._last_served", "other._close_idle", "other._engine", "result._read"),
    *("self._owner._lease", "task._app", "template._modules"),
}
# The second has a table of its own, whose rows do nothing if their names have gone.
TABLES = ("base/catalog/", "watch/shared_state/bookkeeping.py")


@functools.cache
def sources():
    """Return the text of each module, by its path in the package."""
    found = {str(path.relative_to(PACKAGE)): path.read_text() for path in PACKAGE.rglob("*.py")}
    return {path: text for path, text in found.items() if not path.startswith(TABLES)}


def files_of(row):
    return [path for path in sources() if path.startswith(tuple(row.code.split()))]


def foreign_names(texts):
    """Return a set of names for each of these modules."""
    defined_anywhere = set()
    called_anywhere = set()
    candidates = {}
    for path, text in texts.items():
        nodes = list(ast.walk(ast.parse(text)))
        defined = set(_definitions(nodes))
        defined_anywhere |= defined
        called_anywhere.update(_own_references(nodes))
        of_others = (set(_other_names(nodes)) - defined) | set(_attributes_of_others(nodes))
        of_self = {node.attr for node in nodes if _is_attribute_of_self(node)}
        functions = {node.name for node in nodes if isinstance(node, ast.FunctionDef) and not node.decorator_list}
        candidates[path] = of_others, of_self, functions
    found = {}
    for path, (of_others, of_self, functions) in candidates.items():
        inherited = of_self - defined_anywhere
        overridden = functions - called_anywhere
        names = of_others | inherited | overridden
        found[path] = set(filter(PRIVATE.fullmatch, names)) - DOCUMENTED - C_MODULES - NOT_ATTRIBUTES - OURS
    return found


def _is_attribute_of_self(node):
    return isinstance(node, ast.Attribute) and getattr(node.value, "id", None) in ("self", "cls")


def _is_attribute_of_super(node):
    return isinstance(node.value, ast.Call) and getattr(node.value.func, "id", None) == "super"


def _definitions(nodes):
    for node in nodes:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif _is_attribute_of_self(node) and isinstance(node.ctx, ast.Store):
            yield node.attr


def _own_references(nodes):
    """A private method that none of these names is called only by another package's base class."""
    for node in nodes:
        if isinstance(node, ast.Name):
            yield node.id
        elif isinstance(node, ast.Attribute) and not _is_attribute_of_super(node):
            yield node.attr


def _attributes_of_others(nodes):
    for node in nodes:
        if not isinstance(node, ast.Attribute) or not node.attr.startswith("_"):
            continue
        is_ours = _is_attribute_of_self(node) or ast.unparse(node) in OF_OUR_OBJECTS
        if not is_ours and not _is_attribute_of_super(node):
            yield node.attr


def _other_names(nodes):
    in_f_strings = {id(part) for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
    for node in nodes:
        if isinstance(node, ast.Attribute) and not _is_attribute_of_self(node):
            yield node.attr
        elif isinstance(node, ast.keyword) and node.arg:
            yield node.arg
        elif isinstance(node, ast.alias):
            yield from node.name.split(".")
        elif isinstance(node, ast.ImportFrom):
            yield from node.module.split(".")
        elif isinstance(node, ast.Constant) and id(node) not in in_f_strings and DOTTED_NAME.fullmatch(str(node.value)):
            yield from re.split("[.:]", str(node.value))
