"""Records what the settings have chosen for each task, such as a client's class, so that a later start sees a change.

Rules:

* A value that may differ at each start or in each container is left out, or each start would end the verdicts.
* No value is stored, only checksums.
* Run no code of the project, and import none. See ``task_code`` for the rule on proxies.
"""

from __future__ import annotations

import dis
import functools
import os
import re
import socket
import sys
import warnings
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib.util import resolve_name
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from greenworker.isolation.placement.task_code import enclosed, is_projects, named_globals, names_in, own_functions
from greenworker.sharing.objects import attributes_of, is_task, read_attribute, read_item
from greenworker.sharing.source import ProjectCode, find_module

WORD = re.compile(r"[A-Za-z_]+|\w+(\.\w+)*\.[A-Z]\w*")  # such as "legacy" or "shop.v2.Client"
URL_SCHEME = re.compile(r"[a-z][a-z0-9+.-]*://")
SMALL_NUMBER = re.compile(r"\d\d?")
NUMBER_OF_INSTANCE = re.compile(r"(^|_)(P?PID|ID|INDEX|ORDINAL|RANK|REPLICA|INSTANCE|SHARD|NUM|NUMBER)$")
MAX_NAMED_SETTINGS = 20  # in one version, which each verdict stores
MAX_WRAPPERS = 3  # around one function

Choice = tuple[str, str]  # the name of a setting, or "" for another global, and what it has chosen


def globals_versions(tasks: Mapping[str, Any], project: ProjectCode) -> dict[str, str]:
    """Return a version of what the settings have chosen for each task. Call before any run.

    A version is a checksum of all choices, and then one byte for each setting, as in "5c1f09ab SMS_BACKEND=3f". That
    is enough to name the setting that has changed, and too little to tell its value.
    """
    reader = ChoiceReader(project)
    return {name: reader.version_of(task) for name, task in tasks.items()}


def describe_change(old: str, new: str) -> str:
    """Return what is different in two versions, or "" if they are equal or one is unknown."""
    if not old or not new or old == new:
        return ""
    different = set(old.split()[1:]) ^ set(new.split()[1:])
    names = [each.partition("=")[0] for each in different]
    return f"the setting {min(names)}" if names else "a setting or a global that it uses"


class ChoiceReader:
    """Follows a task to the project's functions that it names, wraps or imports, but not to methods."""

    def __init__(self, project: ProjectCode) -> None:
        self._project = project
        self._environ = dict(os.environ)
        self._host = socket.gethostname()
        self._read = functools.cache(self._read_function)
        self._stand_in = functools.cache(self._make_stand_in)

    def version_of(self, task: Any) -> str:
        found: set[tuple[str, Choice]] = set()
        seen: set[FunctionType] = set()
        pending = set(own_functions(task))
        while pending:
            function = pending.pop()
            seen.add(function)
            if is_projects(function.__globals__, self._project):
                choices, helpers = self._read(function)
                found.update((function.__qualname__, each) for each in choices)
                pending |= helpers - seen
        choices = {choice for _, choice in found}
        names = sorted({name for name, _ in choices if name})[:MAX_NAMED_SETTINGS]
        hints = [f"{name}={_checksum({each for each in choices if each[0] == name})[:2]}" for name in names]
        return " ".join([_checksum(found), *hints])

    def _read_function(self, function: FunctionType) -> tuple[set[Choice], set[FunctionType]]:
        """Return the choices that a function names, and the functions that it leads to."""
        imports = set(_imports_in(function.__code__, function.__globals__.get("__package__")))
        values = named_globals(function, [sys.modules[name] for name in imports if name in sys.modules])
        choices = {("", self._describe("", value)) for value in values}
        choices.update((name, self._describe(name, value)) for name, value in self._settings_in(function, values))
        helpers = {each for value in values for each in _functions_in(value, MAX_WRAPPERS)}
        if function.__code__.co_name != "<module>":  # reading all that a module imports would slow the start down
            stand_ins = [self._stand_in(name) for name in imports if name not in sys.modules]
            helpers.update(filter(None, stand_ins))
        return {(name, text) for name, text in choices if text}, helpers

    def _settings_in(self, function: FunctionType, holders: list[Any]) -> Iterator[tuple[str, Any]]:
        """Yield the upper-case names in a function, with each value that they may stand for."""
        constants = [each for code in _code_in(function.__code__) for each in code.co_consts if type(each) is str]
        keys = {each for each in constants if each.isupper() and each.isidentifier()}
        dictionaries = [self._environ]
        for name in keys | set(filter(str.isupper, names_in(function.__code__))):
            for value in function.__globals__.get(name), *(read_attribute(each, name) for each in holders):
                yield name, value
                if type(value) is dict:
                    dictionaries.append(value)
        for name in names_in(function.__code__):
            value = function.__globals__.get(name)
            if type(value) is str and value in ("0", "1"):  # a switch from the environment, under any name
                yield name, value
        for dictionary in dictionaries:
            yield from ((key, read_item(dictionary, key)) for key in keys)

    def _make_stand_in(self, module: str) -> FunctionType | None:
        """Return the code of a project's module that is not imported yet, as a function that is never called."""
        path = find_module(module)
        if path is None or not path.endswith(".py") or not self._project.owns_module(module, path):
            return None
        try:
            with warnings.catch_warnings(action="ignore"):  # its import gives them
                code = compile(Path(path).read_bytes(), path, "exec", dont_inherit=True)
        except (OSError, SyntaxError, ValueError, RecursionError):  # then the task fails when it imports the module
            return None
        package = module if Path(path).stem == "__init__" else module.rpartition(".")[0]
        return FunctionType(code, {"__name__": module, "__file__": path, "__package__": package})

    def _describe(self, name: str, value: Any) -> str:
        """Return what a value chooses, or "" if it is not recorded."""
        if type(value) is bool:
            return str(value)
        if type(value) is int:
            return self._describe_text(name, str(value)) if value.bit_length() < 8 else ""
        if type(value) is str:
            return self._describe_text(name, value)
        if type(value) is FunctionType:
            is_own = is_projects(value.__globals__, self._project)
            return f"{value.__module__}.{value.__qualname__}" if is_own else ""
        if type(value) is ModuleType:
            return value.__name__ if is_projects(vars(value), self._project) else ""
        kind = value if issubclass(type(value), type) else type(value)
        return "" if kind.__module__ == "builtins" else type.__repr__(kind)

    def _describe_text(self, name: str, text: str) -> str:
        if SMALL_NUMBER.fullmatch(text):
            return text if name and not NUMBER_OF_INSTANCE.search(name.upper()) else ""
        if scheme := URL_SCHEME.match(text):
            return scheme.group()
        return text if WORD.fullmatch(text) and text != self._host else ""


def _checksum(parts: set[Any]) -> str:
    return f"{zlib.crc32(ascii(sorted(parts)).encode()):08x}"


def _functions_in(value: Any, depth: int) -> Iterator[FunctionType]:
    """Yield a function, and those inside a wrapper such as ``lru_cache``, ``partial`` or ``SimpleLazyObject``."""
    if type(value) is FunctionType:
        yield value
        inner = enclosed(value)
    elif type(value) is MethodType:
        inner = [value.__func__]
    elif type(value) is functools.partial:
        inner = [value.func]
    elif issubclass(type(value), type | ModuleType) or is_task(value):
        return
    else:
        inner = [each for each in attributes_of(value).copy().values() if callable(each)]
    if depth:
        for each in inner:
            yield from _functions_in(each, depth - 1)


def _code_in(code: CodeType) -> Iterator[CodeType]:
    yield code
    for each in code.co_consts:
        if type(each) is CodeType:
            yield from _code_in(each)


def _imports_in(outer: CodeType, package: str | None) -> Iterator[str]:
    """Yield the full names of what the code imports. ``from a import b`` gives "a" and "a.b", which may be a module."""
    for code in _code_in(outer):
        if dis.opmap["IMPORT_NAME"] not in code.co_code[::2]:  # much quicker than disassembling
            continue
        steps = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
        for level, members, step in zip(steps, steps[1:], steps[2:], strict=False):
            if step.opname != "IMPORT_NAME" or type(level.argval) is not int:
                continue
            with suppress(ImportError):  # a relative import outside a package, which fails in the task too
                module = resolve_name("." * level.argval + step.argval, package)
                yield module
                if type(members.argval) is tuple:
                    yield from (f"{module}.{each}" for each in members.argval)
