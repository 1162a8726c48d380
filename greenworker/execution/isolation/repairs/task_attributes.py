"""Lets each run read back what it has written on its task, as it would in a process of its own.

Rules:

* A run sees its own last write of an attribute. If it has written none, it sees the last write of any run, so that a
  cached client or model is built once.
* An attribute that the task resets is exclusive: no two running tasks hold the same value. It is usually a session,
  which one run would roll back or close under another. A run that leaves such a value hands all its writes on to a
  single later run, as a prefork child does.
* Only the attributes that runs write get a descriptor. Reading any other costs nothing.
"""

from __future__ import annotations

import functools
import sys
import weakref
from collections import deque
from collections.abc import Iterable
from typing import Any

from greenworker.base.current import running_request
from greenworker.execution.isolation.repairs.resets import reset_attributes
from greenworker.execution.request import Request, current_request

MAX_ATTRIBUTES = 10_000  # tasks may make up a new name for each run; further ones stay shared
MISSING: Any = object()

Writes = dict[str, Any]  # by the attribute's name


class TaskWrites:
    """What runs have written on one task object."""

    def __init__(self, task: Any, max_left: int) -> None:
        self.running: dict[Request | None, Writes] = {}
        # Runs may have no way to build these, so they stay shared until one is reset.
        from_startup = {name for name, value in vars(task).items() if value is not None and value is not False}
        self.exclusive = reset_attributes(task) - from_startup
        self._left: deque[Writes] = deque(maxlen=max_left)  # by runs that have ended

    def writes_of(self, request: Request, name: str) -> Writes:
        """Return the writes of a running task that uses the attribute ``name``, with any that are handed on to it."""
        if request not in self.running:
            self.running[request] = {}
            request.finalizers += (functools.partial(self._on_run_end, request),)
        writes = self.running[request]
        if self._left and name in self.exclusive and self.exclusive.isdisjoint(writes):
            writes.update(self._left.pop() | writes)
        return writes

    def _on_run_end(self, request: Request) -> None:
        writes = self.running.pop(request)
        run = request.run
        if run is None or run.interrupted is not None or all(_is_empty(writes.get(name)) for name in self.exclusive):
            return
        if self._left and "sqlalchemy" in sys.modules:
            from greenworker.integrations.sqlalchemy.checkouts import Checkouts

            if Checkouts.holds_connection(run):  # sessions that wait for a run could hold all of a pool's connections
                return
        self._left.append(writes)


class TaskAttributes:
    """Gives the attributes that runs write their descriptors."""

    def __init__(self, max_left: int) -> None:
        """``max_left`` is how many values of an exclusive attribute may wait for a run."""
        self.tasks: dict[int, TaskWrites] = {}  # by the task's id, from the first write of a run
        self._max_left = max_left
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
                if id(task) not in self.tasks:
                    self.tasks[id(task)] = TaskWrites(task, self._max_left)
                    weakref.finalize(task, self.tasks.pop, id(task))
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
        name = self._name
        state = self._attributes.tasks.get(id(task))
        request = running_request()
        if state is not None and request is not None:
            writes = state.writes_of(request, name)
            if _is_empty(value) and not _is_empty(writes.get(name)):
                state.exclusive.add(name)  # code outside the class may reset it, such as a signal's receiver
            writes[name] = value
            if name in state.exclusive and not _is_empty(value):
                return
        if value is MISSING:
            vars(task).pop(name, None)
        else:
            vars(task)[name] = value

    def __delete__(self, task: Any) -> None:
        if self._instance_value(task) is MISSING:
            raise AttributeError(self._name)
        self.__set__(task, MISSING)

    def _instance_value(self, task: Any) -> Any:
        shared = vars(task).get(self._name, MISSING)
        state = self._attributes.tasks.get(id(task))
        if state is None:
            return shared
        if self._name in state.exclusive and (request := running_request()) is not None:
            return state.writes_of(request, self._name).get(self._name, shared)
        return state.running.get(current_request(), {}).get(self._name, shared)


def _is_empty(value: Any) -> bool:
    return value is None or value is MISSING
