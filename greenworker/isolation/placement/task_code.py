"""What the code of tasks shows without running it: whether it starts processes or uses gevent, and its version.

A task's own code is its function, its methods that it calls, and the functions of the same module that those name.

Rule: check an object's type first. A global may be a lazy proxy, which even ``isinstance`` would evaluate.
"""

from __future__ import annotations

import functools
import inspect
import sys
import types
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from greenworker.green.patching import GREEN_POOLS
from greenworker.green.unpatching import is_patched_by_project
from greenworker.sharing.source import ProjectCode

GEVENT_NAMES = frozenset({"spawn", "spawn_n", "Timeout", "with_timeout", "Pool", "Group", "GreenPool"})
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


def gevent_use(task: Any) -> bool:
    """Return whether the task names greenlets or timeouts of gevent or eventlet, and children would not be patched."""
    for function in () if is_patched_by_project() else own_functions(task):
        names = names_in(function.__code__)
        if names & GEVENT_NAMES:
            values = [function.__globals__.get(name) for name in names & GEVENT_NAMES]
            modules = {str(each.__module__) for each in values if issubclass(type(each), type | FunctionType)}
            modules.update(map(_lazy_name, values))
            if any(name.partition(".")[0] in GREEN_POOLS for name in names | modules):
                return True
    return False


def code_version(project: ProjectCode) -> str:
    """Return a checksum of the project's source and the installed versions, which is the same in any folder.

    Tasks often import modules only when they run, so it covers the whole folder of each module that is loaded.
    """
    folders = {Path(scope["__file__"]).parent for scope in _loaded_scopes(project)}
    parts = {path.name for folder in sys.path for path in Path(folder).glob("*.dist-info")}
    for folder in folders:
        for path in folder.glob("*.py"):
            with suppress(OSError):  # then no task can import it either
                parts.add(f"{path.name} {zlib.crc32(path.read_bytes())}")
    return f"{zlib.crc32(ascii(sorted(parts)).encode()):08x}"


def task_version(task: Any) -> str:
    """Return a checksum of the instructions and names in a task's own code."""
    parts = [(each.__code__.co_code, each.__code__.co_names) for each in own_functions(task)]
    return f"{zlib.crc32(ascii(sorted(parts)).encode()):08x}"


class CallGraph:
    """Follows a task's calls by name alone, so a call of ``send`` leads to all the project's methods of that name.

    It has only the modules that are loaded at its creation, so its answers do not depend on what has run since.
    """

    def __init__(self, tasks: Mapping[str, Any], project: ProjectCode) -> None:
        self._tasks = tasks
        self._project = project
        self._scopes = _loaded_scopes(project)

    def can_reach(self, task: str, function_name: str) -> bool:
        """Return whether a task may call a function. A call through a registry or ``getattr`` does not show."""
        pending = set(own_functions(self._tasks[task]))
        seen: set[FunctionType] = set()
        while pending:
            function = pending.pop()
            seen.add(function)
            names = names_in(function.__code__)
            if function_name in names or function_name == function.__code__.co_name:
                return True
            pending.update(each for name in names for each in self._functions.get(name, ()) if each not in seen)
        return False

    @functools.cached_property
    def _functions(self) -> dict[str, set[FunctionType]]:
        """The project's functions and methods, by the names that they are called by."""
        members = [member for scope in self._scopes for member in scope.copy().items()]
        classes = {id(value): value for _, value in members if issubclass(type(value), type)}
        members += [member for kind in classes.values() for member in vars(kind).copy().items()]
        members += [(each.__name__, each) for task in self._tasks.values() for each in own_functions(task)]
        functions: dict[str, set[FunctionType]] = defaultdict(set)
        for name, value in members:
            function = value.__func__ if type(value) in (MethodType, staticmethod, classmethod) else value
            if type(function) is FunctionType:
                found = [each for each in (function, *enclosed(function)) if type(each) is FunctionType]
                functions[name].update(each for each in found if is_projects(each.__globals__, self._project))
        return functions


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


def named_globals(function: FunctionType, imported: Iterable[Any] = ()) -> list[Any]:
    """Return the globals that a function names, in its own module and in the modules that it names or imports."""
    names = names_in(function.__code__)
    values = {id(each): each for each in (function.__globals__.get(name, sys.modules.get(name)) for name in names)}
    values.update((id(each), each) for each in imported)
    modules = [each for each in values.values() if type(each) is ModuleType]
    for module in modules:  # which grows meanwhile
        members = {id(vars(module)[name]): vars(module)[name] for name in names if name in vars(module)}
        modules += [each for key, each in members.items() if type(each) is ModuleType and key not in values]
        values |= members
    return [each for each in values.values() if each is not None]


def names_in(code: CodeType) -> set[str]:
    """Return the globals, attributes and imports that the code names."""
    return set(code.co_names).union(*(names_in(each) for each in code.co_consts if isinstance(each, CodeType)))


def _loaded_scopes(project: ProjectCode) -> list[dict[str, Any]]:
    """Return the globals of each of the project's modules that has been imported."""
    scopes = [vars(module) for module in list(sys.modules.values()) if type(module) is ModuleType]
    return [scope for scope in scopes if is_projects(scope, project)]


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
