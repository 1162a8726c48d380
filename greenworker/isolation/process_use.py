"""Finds out whether a task's own code starts processes, without running it.

Its own code is its function, its methods that it calls, and the functions of the same module that those name.

Rule: check an object's type first. A global may be a lazy proxy, which even ``isinstance`` would evaluate.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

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
    task = getattr(task, "celery", task)
    pending, seen, modules = [task.run], set(), {task.__module__}
    while pending:
        function = pending.pop()
        if type(function) in (MethodType, staticmethod, classmethod):
            function = function.__func__
        if type(function) is not FunctionType or function in seen:
            continue
        seen.add(function)
        enclosed = [*_closure(function), vars(function).get("__wrapped__")]
        pending += enclosed  # a decorator holds the function that it wraps
        if function.__globals__.get("__name__") not in modules:
            continue
        names = set(_names(function.__code__))
        values = [function.__globals__[name] for name in names if name in function.__globals__]
        if found := _find_use(names - (_STARTERS & function.__globals__.keys()), values + enclosed):
            return found
        methods = [vars(kind)[name] for kind in inspect.getmro(type(task)) for name in names & vars(kind).keys()]
        modules |= {each.__module__ for each in methods if type(each) is FunctionType}
        pending += values + methods
    return ""


def _names(code: CodeType) -> Iterator[str]:
    """Yield the globals, attributes and imports that the code names."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant)


def _closure(function: FunctionType) -> Iterator[Any]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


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
        else:  # perhaps a multiprocessing context
            candidates |= {(type(value).__module__, name) for name in starters}
    found = (
        f"{library}.{name}"
        for module, name in candidates
        if name in _STARTERS and "dummy" not in names and ".dummy" not in str(module)  # those are threads
        for library, starting in LIBRARIES.items()
        if name in starting and f"{module}.".startswith(f"{library}.")
    )
    return min(found, default="")
