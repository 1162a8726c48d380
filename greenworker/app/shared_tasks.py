"""shared_task: tasks of reusable packages. They belong to no single App; every App in the process has them."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Literal, Never, Unpack, cast, overload

from greenworker.app.app import App, BoundTaskDecorator, TaskDecorator
from greenworker.app.client import Client
from greenworker.app.generics import Arguments, Returned_co
from greenworker.app.options import TaskOptions, UnboundOptions
from greenworker.app.process import current_app, share
from greenworker.app.registry import task_name
from greenworker.app.task import Task, check_same_function
from greenworker.errors import AppError


class SharedTaskDefinition:
    """A function and its options, from which every App creates its own task."""

    def __init__(self, function: Callable[..., Any], options: dict[str, Any]) -> None:
        self.function = function
        self.options = options

    def name(self, app: Client) -> str:
        """Return the task's name in ``app``."""
        given: str | None = self.options.get("name")
        return given or task_name(app.name, self.function.__module__, self.function.__name__)

    def register(self, app: App) -> Task:
        """Register the task with ``app``. Raises the same errors as ``app.task``."""
        task: Task = app.task(**self.options)(self.function)
        return task


class SharedTask:
    """A proxy for the current App's task. Only a direct call works without an App."""

    def __init__(self, definition: SharedTaskDefinition) -> None:
        function = definition.function
        vars(self).update(
            _definition=definition,
            __wrapped__=function,
            **{name: getattr(function, name) for name in ("__name__", "__qualname__", "__module__", "__doc__")},
        )

    def __repr__(self) -> str:
        return f"<shared task {self._definition.function.__module__}.{self._definition.function.__qualname__}>"

    def __reduce__(self) -> str:
        """Pickle by name, like the function."""
        return str(self.__qualname__)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the function directly."""
        if current_app() is None:  # a throwaway App is enough for one call
            return self._definition.register(App("none", set_as_current=False))(*args, **kwargs)
        return self._task()(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # Python looks these up even if there is no App yet
            raise AttributeError(f"a shared task has no {name}")
        return getattr(self._task(), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._task(), name, value)

    def _task(self) -> Any:
        app, definition = current_app(), self._definition
        if app is None:
            raise AppError(f"{self!r} cannot be sent: there is no App yet; import the module that creates it first")
        task = app.tasks[definition.name(app)]
        registered = getattr(task, "__wrapped__", definition.function)
        if registered is not definition.function:
            check_same_function(task.name, definition.function, registered)
        return task


@overload  # the first three overloads match TaskDecorator
def shared_task(function: Callable[Arguments, Never], /) -> Task[Arguments, Any]: ...


@overload
def shared_task(
    function: Callable[Arguments, Coroutine[Any, Any, Returned_co]], /
) -> Task[Arguments, Returned_co, Coroutine[Any, Any, Returned_co]]: ...


@overload
def shared_task(function: Callable[Arguments, Returned_co], /) -> Task[Arguments, Returned_co]: ...


@overload
def shared_task(
    *, bind: Literal[True], base: type[Task] | None = None, **options: Unpack[UnboundOptions]
) -> BoundTaskDecorator: ...


@overload
def shared_task(*, base: type[Task] | None = None, **options: Unpack[TaskOptions]) -> TaskDecorator: ...


def shared_task(function: Callable[..., Any] | None = None, **options: Any) -> Any:
    """Decorator, ``@shared_task`` or ``@shared_task(bind=True, ...)``: register a function with every App.

    This includes Apps that are created later. Returns a proxy for the current App's task.

    Raises the same errors as ``app.task``. If there is no App yet, creating the first one raises them.
    """
    if function is not None:
        return _share(function, options)
    return lambda function: _share(function, options)


def _share(function: Callable[..., Any], options: dict[str, Any]) -> Task:
    definition = SharedTaskDefinition(function, options)
    # The key identifies the definition, so that a reloaded module replaces it.
    share((options.get("name"), function.__module__, function.__qualname__), definition.register)
    return cast(Task, SharedTask(definition))
