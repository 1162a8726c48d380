"""An App's tasks by name. Names follow Celery's rule, so that both find the same function."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from greenworker.base.spelling import close_matches
from greenworker.errors import AppError, NotRegistered

MAIN = "__main__"


class Named(Protocol):
    """The part of a task that the registry uses."""

    name: str
    locations: list[str]  # where its function is defined


class Registry[Task: Named]:
    """Maps names to tasks, in registration order. ``registry[name]`` raises NotRegistered for an unknown name."""

    def __init__(self) -> None:
        self._tasks: dict[str, Task] = {}
        self.builtin: dict[str, Task] = {}  # greenworker's own tasks, which are found by name but not listed

    def register(self, task: Task) -> Task:
        """Add a task and return it.

        The functions of a reloaded module replace their earlier versions. Raises AppError if a different function
        already has the name.
        """
        other = self._tasks.get(task.name)
        if other is not None and other.locations != task.locations:
            old, new = ", ".join(other.locations), ", ".join(task.locations)
            raise AppError(
                f"two tasks are named {task.name!r}: one at {old}, one at {new}; "
                f"give one of them another name: @app.task(name=...), or use functools.wraps in their decorator"
            )
        self._tasks[task.name] = task
        return task

    def find(self, name: str) -> Task | None:
        """Return the named task, or None."""
        return self._tasks.get(name) or self.builtin.get(name)

    def __getitem__(self, name: str) -> Task:
        try:
            return self._tasks[name]
        except KeyError:
            if name in self.builtin:
                return self.builtin[name]
            raise NotRegistered(self.unknown(name)) from None

    def __contains__(self, name: object) -> bool:
        return name in self._tasks or name in self.builtin

    def __iter__(self) -> Iterator[str]:
        return iter(tuple(self._tasks))

    def values(self) -> tuple[Task, ...]:
        return tuple(self._tasks.values())

    def __len__(self) -> int:
        return len(self._tasks)

    def own_count(self) -> int:
        """Return the number of tasks, excluding Celery's built-in ones."""
        return sum(not name.startswith("celery.") for name in self._tasks)

    def unknown(self, name: str) -> str:
        """Return an error message for an unknown task name, with the closest matches."""
        near = close_matches(name, self._tasks, count=3) or self._same_function_name(name)[:3]
        hint = f"; did you mean {' or '.join(repr(other) for other in near)}?" if near else ""
        return f"no task is named {name!r} ({self.own_count()} registered){hint}"

    def _same_function_name(self, name: str) -> list[str]:
        """Return the names with the same function but another module: a script names its tasks after the App."""
        function = name.rpartition(".")[2]
        return [other for other in self._tasks if other.rpartition(".")[2] == function]


def task_name(app_name: str, module: str | None, function: str) -> str:
    """Return ``module.function``. For a function in the running script, ``app_name`` replaces ``__main__``."""
    if not module or module == MAIN:
        module = app_name or MAIN
    return f"{module}.{function}"
