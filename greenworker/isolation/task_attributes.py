"""Lets each run read back what it has written on its task, as it would in a process of its own.

Rules:

* A run sees its own last write of an attribute. If it has written none, it sees the last write of any run, so that a
  cached client or model is built once.
* Once a run has cleared an attribute, later values are shared only when their run has ended. Such a value is usually a
  session, which its run closes while another would still be using it.
* Only the attributes that runs write get a descriptor. Reading any other costs nothing.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterable
from typing import Any

from greenworker.execution.request import Request, current_request, running_request

MAX_ATTRIBUTES = 10_000  # tasks may make up a new name for each run; further ones stay shared
MISSING: Any = object()

Writes = dict[tuple[int, str], tuple[Any, Any]]  # the task and the value, by the task's id and the attribute's name


class TaskAttributes:
    """Keeps the writes of each running task."""

    def __init__(self) -> None:
        self.writes: dict[Request, Writes] = {}
        self.cleared: set[tuple[int, str]] = set()
        self._count = 0

    def intercept(self, tasks: Iterable[Any]) -> None:
        """Intercept writes to these task objects. Idempotent."""
        for task in tasks:
            if not hasattr(type(task).__setattr__, "greenworker_watches"):
                self._intercept_class(type(task))

    def _intercept_class(self, kind: Any) -> None:
        original = kind.__setattr__

        def set_attribute(task: Any, name: str, value: Any) -> None:
            is_own_write = sys._getframe(1).f_globals.get("__name__", "").startswith("greenworker.")
            if not is_own_write and running_request() is not None:
                self._add_descriptor(type(task), name)
            original(task, name, value)

        set_attribute.greenworker_watches = True  # type: ignore[attr-defined]
        kind.__setattr__ = set_attribute

    def _add_descriptor(self, kind: type, name: str) -> None:
        inherited = next((vars(each)[name] for each in kind.__mro__ if name in vars(each)), MISSING)
        is_plain = not hasattr(type(inherited), "__get__")
        if is_plain and self._count < MAX_ATTRIBUTES:
            self._count += 1
            setattr(kind, name, RunAttribute(self, kind, name))

    def writes_of(self, request: Request) -> Writes:
        """Return the writes of a running task, to add to them."""
        if request not in self.writes:
            self.writes[request] = {}
            request.finalizers += (functools.partial(self._on_run_end, request),)
        return self.writes[request]

    def _on_run_end(self, request: Request) -> None:
        for key, (task, value) in self.writes.pop(request).items():
            if key in self.cleared:
                _share(task, key[1], value)


class RunAttribute:
    """The descriptor of one attribute. The shared value stays in the task's ``__dict__``."""

    def __init__(self, attributes: TaskAttributes, kind: type, name: str) -> None:
        self._attributes = attributes
        self._kind: Any = kind
        self._name = name
        self._default = vars(kind).get(name, MISSING)

    def __get__(self, task: Any, owner: type | None = None) -> Any:
        value = MISSING if task is None else self._instance_value(task)
        if value is not MISSING:
            return value
        if self._default is not MISSING:
            return self._default
        owner = owner or type(task)
        inherited = getattr(super(self._kind, owner), self._name, MISSING)
        if inherited is MISSING:
            raise AttributeError(f"{owner.__name__!r} object has no attribute {self._name!r}")
        return inherited

    def __set__(self, task: Any, value: Any) -> None:
        key = id(task), self._name
        cleared = self._attributes.cleared
        request = running_request()
        if request is not None:
            writes = self._attributes.writes_of(request)
            if _is_empty(value) and key in writes and not _is_empty(writes[key][1]):
                cleared.add(key)
            writes[key] = task, value
        if request is None or _is_empty(value) or key not in cleared:
            _share(task, self._name, value)

    def __delete__(self, task: Any) -> None:
        if self._instance_value(task) is MISSING:
            raise AttributeError(self._name)
        self.__set__(task, MISSING)

    def _instance_value(self, task: Any) -> Any:
        request = current_request()
        writes = self._attributes.writes.get(request) if request is not None else None
        if writes is not None and (write := writes.get((id(task), self._name))) is not None:
            return write[1]
        return vars(task).get(self._name, MISSING)


def _is_empty(value: Any) -> bool:
    return value is None or value is MISSING


def _share(task: Any, name: str, value: Any) -> None:
    if value is MISSING:
        vars(task).pop(name, None)
    else:
        vars(task)[name] = value
