"""What the code of tasks shows without running it: which functions it names, and whether it starts processes.

A task's own code is its function, its methods that it calls, and the functions of the same module that those name.

Rule: check an object's type first. A global may be a lazy proxy, which even ``isinstance`` would evaluate.
"""

from __future__ import annotations

import functools
import inspect
import sys
import types
from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from greenworker.watch.shared_state.source import ProjectCode

_POOLS = ("Pool", "Process", "Manager")
# A library, and the names in it that start processes
LIBRARIES = {
    "multiprocessing": _POOLS,
    "torch.multiprocessing": (*_POOLS, "spawn"),
    "multiprocess": _POOLS,
    "billiard": _POOLS,
    "concurrent.futures": ("ProcessPoolExecutor",),
    "joblib": ("Parallel",),
    "loky": ("ProcessPoolExecutor", "get_reusable_executor"),
    "pathos": ("Pool", "ProcessPool", "ProcessingPool"),
    "pebble": ("ProcessPool",),
}
_STARTERS = frozenset(name for names in LIBRARIES.values() for name in names)


def process_use(task: Any) -> str:
    """Return what the task starts processes with, such as "multiprocessing.Pool", or ""."""
    for function in own_functions(task):
        names = names_in(function.__code__)
        values = [function.__globals__[name] for name in names if name in function.__globals__]
        if found := _find_use(names - (_STARTERS & function.__globals__.keys()), values + enclosed(function)):
            return found
    return ""


def reachable_functions(tasks: Mapping[str, Any], project: ProjectCode) -> dict[str, set[FunctionType]]:
    """Return each task's own code, and all functions of the project that it names, directly or through others."""

    @functools.cache
    def named_by(function: FunctionType) -> list[FunctionType]:
        named = [each for each in named_globals(function) if type(each) is FunctionType]
        named += [inner for each in named for inner in enclosed(each) if type(inner) is FunctionType]
        return [each for each in named if is_projects(each.__globals__, project)]

    found: dict[str, set[FunctionType]] = {name: set() for name in tasks}
    for name, task in tasks.items():
        pending = {each for each in own_functions(task) if is_projects(each.__globals__, project)}
        while pending:
            found[name] |= pending
            pending = {each for function in pending for each in named_by(function)} - found[name]
    return found


def named_globals(function: FunctionType) -> list[Any]:
    """Return the globals that a function names, in its own module and in the modules that it names."""
    names = names_in(function.__code__)
    values = {id(each): each for each in (function.__globals__.get(name, sys.modules.get(name)) for name in names)}
    modules = [each for each in values.values() if type(each) is ModuleType]
    for module in modules:  # which grows meanwhile
        members = {id(vars(module)[name]): vars(module)[name] for name in names if name in vars(module)}
        modules += [each for key, each in members.items() if type(each) is ModuleType and key not in values]
        values |= members
    return [each for each in values.values() if each is not None]


def names_in(code: CodeType) -> set[str]:
    """Return the globals, attributes and imports that the code names."""
    return set(code.co_names).union(*(names_in(each) for each in code.co_consts if isinstance(each, CodeType)))


def is_projects(scope: Mapping[str, Any], project: ProjectCode) -> bool:
    name = scope.get("__name__")
    path = scope.get("__file__")
    if type(name) is not str or type(path) is not str:
        return False
    return not name.startswith("__") and project.owns_module(name, path)


def own_functions(task: Any) -> Iterator[FunctionType]:
    task = getattr(task, "celery", task)
    pending, seen, modules = [task.run], set(), {task.__module__}
    while pending:
        function = pending.pop()
        if type(function) in (MethodType, staticmethod, classmethod):
            function = function.__func__
        if type(function) is not FunctionType or function in seen:
            continue
        seen.add(function)
        pending += enclosed(function)
        if function.__globals__.get("__name__") not in modules:
            continue
        yield function
        names = names_in(function.__code__)
        values = [function.__globals__[name] for name in names if name in function.__globals__]
        methods = [vars(kind)[name] for kind in inspect.getmro(type(task)) for name in names & vars(kind).keys()]
        modules |= {each.__module__ for each in methods if type(each) is FunctionType}
        pending += values + methods


def enclosed(function: FunctionType) -> list[Any]:
    """A decorator holds the function that it wraps."""
    return [*_closure(function), vars(function).get("__wrapped__")]


def _closure(function: FunctionType) -> Iterator[Any]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def _lazy_name(value: Any) -> str:
    """Return the dotted name of a ``lazy import`` that is unresolved, or "". Only its repr tells that."""
    is_lazy = type(value) is getattr(types, "LazyImportType", None)
    return repr(value).partition("'")[2].rstrip("'>") if is_lazy else ""


def _find_use(names: set[str], values: list[Any]) -> str:
    starters = names & _STARTERS
    candidates = {(module, name) for module in names for name in starters}  # imports inside the function
    for value in values:
        if type(value) in (FunctionType, MethodType):
            candidates.add((getattr(value, "__module__", ""), getattr(value, "__name__", "")))
        elif issubclass(type(value), type):
            bases = () if value.__name__ == "ThreadPool" else inspect.getmro(value)
            candidates |= {(each.__module__, each.__name__) for each in bases}
        elif type(value) is ModuleType:
            package = vars(value).get("__name__")
            candidates |= {(f"{package}.{part}", name) for part in names for name in starters}
        elif lazy_name := _lazy_name(value):
            package, _, member = lazy_name.rpartition(".")
            candidates |= {(package, member), *((lazy_name, name) for name in starters)}
        else:  # perhaps a multiprocessing context
            candidates |= {(type(value).__module__, name) for name in starters}
    if "dummy" in names:  # the pools of multiprocessing.dummy have threads
        return ""
    found = [use for module, name in candidates for use in _known_starters(str(module), name)]
    return min(found, default="")


def _known_starters(module: str, name: str) -> Iterator[str]:
    if ".dummy" in module:
        return
    for library, starting in LIBRARIES.items():
        if name in starting and f"{module}.".startswith(f"{library}."):
            yield f"{library}.{name}"
