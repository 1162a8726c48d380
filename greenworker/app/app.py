"""App: the object that owns a project's tasks and sends them.

This module defines tasks: from functions, from classes, on a schedule, by importing modules, and for all Apps at once
(``shared_task``). Sending is in ``client``.
"""

from __future__ import annotations

import importlib
import importlib.util
import inspect
import os
import sys
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, Literal, Never, Protocol, Unpack, cast, overload

from greenworker.app import eager
from greenworker.app.builtin_tasks import add_builtin_tasks
from greenworker.app.client import Client
from greenworker.app.generics import Arguments, Returned_co
from greenworker.app.limits import unique_of
from greenworker.app.middleware import TaskMiddleware, overridden_hooks
from greenworker.app.options import TaskOptions, UnboundOptions
from greenworker.app.periodic import PeriodicTask, new_periodic_task
from greenworker.app.process import app_again, current_app, join_process, set_current, share
from greenworker.app.registry import Registry, task_name
from greenworker.app.remote.commands import CELERY_COMMANDS, Function, NodeCommands
from greenworker.app.remote.revoked_results import RevokedResults
from greenworker.app.result import AsyncResult, EagerResult, Result
from greenworker.app.send.bulk import Call, send_all
from greenworker.app.send.routes import Router, configured_route
from greenworker.app.signature import Signature
from greenworker.app.task import Task as BaseTask
from greenworker.app.task import check_same_function
from greenworker.base.clock import Clock
from greenworker.base.records import record
from greenworker.errors import AppError
from greenworker.protocol.message import TaskMessage
from greenworker.schedules import Schedule
from greenworker.service.template_link import ParentDuties, TemplateLink
from greenworker.settings.model import Settings
from greenworker.settings.named import PeriodicSettings

if TYPE_CHECKING:
    from greenworker.app.history import Attempt

type Packages = Iterable[str] | Callable[[], Iterable[str]]

DJANGO_SETTINGS = "DJANGO_SETTINGS_MODULE"


class TaskDecorator(Protocol):
    """The type of ``@app.task(...)``, which gives type checkers a task's arguments and result.

    The first overload is for unannotated functions, the only ones that match ``Never``. pyright picks the first match,
    and would otherwise treat them as ``async def`` functions.
    """

    @overload
    def __call__(self, function: Callable[Arguments, Never], /) -> BaseTask[Arguments, Any]: ...

    @overload
    def __call__(
        self, function: Callable[Arguments, Coroutine[Any, Any, Returned_co]], /
    ) -> BaseTask[Arguments, Returned_co, Coroutine[Any, Any, Returned_co]]: ...

    @overload
    def __call__(self, function: Callable[Arguments, Returned_co], /) -> BaseTask[Arguments, Returned_co]: ...


class BoundTaskDecorator(Protocol):
    """The same for ``bind=True``: the function's first argument is the task, which callers do not pass."""

    @overload
    def __call__(self, function: Callable[Concatenate[Any, Arguments], Never], /) -> BaseTask[Arguments, Any]: ...

    @overload
    def __call__(
        self, function: Callable[Concatenate[Any, Arguments], Coroutine[Any, Any, Returned_co]], /
    ) -> BaseTask[Arguments, Returned_co, Coroutine[Any, Any, Returned_co]]: ...

    @overload
    def __call__(
        self, function: Callable[Concatenate[Any, Arguments], Returned_co], /
    ) -> BaseTask[Arguments, Returned_co]: ...


class App(Client):
    """A named set of tasks, with the broker and result store that they use.

    Settings and connections are loaded lazily. Settings come from one INI file (``config``, or else the file named by
    GREENWORKER_CONFIG), the environment and the defaults. The ``broker`` and ``results`` URLs apply only if neither the
    file nor the environment sets them. An App is safe to use from any thread or greenlet; a forked child opens its own
    connections.
    """

    tasks: Registry[BaseTask]
    engine: Any = None  # an Engine (worker/engine.py), for an App that replaces the default task execution
    has_builtin_tasks = True  # False for an App whose project brings its own
    own_node_name = ""  # under which a worker keeps its state, even if it has Celery's name (worker/process/node_name)

    def __init__(
        self,
        name: str,
        *,
        config: str | Path | None = None,
        broker: str | None = None,
        results: str | None = None,
        router: Router | None = None,
        backend: str | None = None,
        task_cls: type[BaseTask] = BaseTask,
        include: Sequence[str] = (),
        set_as_current: bool = True,
        settings: Settings | None = None,
        clock: Clock | None = None,
    ) -> None:
        """``router`` decides where messages go (app/send/routes.py); ``task_cls`` is the base class of the tasks.

        ``include`` names task modules to import when a worker or command loads the App. ``backend`` is Celery's name
        for ``results``. Shared tasks are sent through the most recent App created with ``set_as_current``.
        """
        super().__init__(
            name,
            config=config,
            broker=broker,
            results=results if results is not None else backend,
            router=router,
            settings=settings,
            clock=clock,
        )
        self.node_commands = NodeCommands(reserved=CELERY_COMMANDS)
        self.periodic_tasks: list[PeriodicTask] = []  # in definition order
        self.steps = {"worker": StepList(), "consumer": StepList()}
        self.middleware: list[TaskMiddleware] = []
        self._revoked_results = RevokedResults(self)
        self._task_class = _task_class(task_cls)
        self._discoveries = [Discovery(tuple(include), None)]
        if self.has_builtin_tasks:
            add_builtin_tasks(self)
        join_process(self)
        if set_as_current:
            self.set_current()

    def __repr__(self) -> str:
        return f"<App {self.name}: {len(self.tasks)} tasks>"

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the App by name. Results and tasks refer to it, and the other process has or imports its own."""
        module = next((name for name, module in list(sys.modules.items()) if self in _apps_in(module)), None)
        return app_again, (self.name, module)

    def begin_worker(self, settings: Settings) -> Settings:
        """Like ``use_settings``, for a process that is about to become this App's worker."""
        return self.use_settings(settings)

    def saved_revokes(self) -> list[str]:
        """Return the task ids that another kind of worker has revoked in this one's place."""
        return []

    def saved_periodic_runs(self) -> Mapping[str, datetime]:
        """Return when another kind of beat has last sent the periodic tasks, by name."""
        return {}

    def before_children(self) -> None:
        """Prepare for the fork from which all child processes descend."""

    def begin_template(self) -> ParentDuties:
        """Return what this process does once for all that it is going to fork. Call after ``begin_worker``."""
        return ParentDuties()

    def continue_worker(self, settings: Settings, name: str, link: TemplateLink) -> Settings:
        """Replace ``begin_worker`` in such a fork. ``settings`` are its result, and ``name`` is the fork's own."""
        return self.use_settings(replace(settings, worker=replace(settings.worker, name=name)))

    def begin_beat(self) -> None:
        """Prepare this process for sending the App's periodic tasks."""

    def note_revoked(self, ids: Iterable[str]) -> None:
        """Record that these tasks were revoked, which releases the locks of unique ones.

        Those that wait on the broker get the REVOKED state in the background.
        """
        ids = list(ids)
        self._revoked_results.note(ids, revoked=True)
        if any(unique_of(task) for task in self.tasks.values()):
            self.stale_locks.note_revoked(ids)

    def note_unrevoked(self, ids: Iterable[str]) -> None:
        """Remove the REVOKED state that ``note_revoked`` has stored for tasks that can still run."""
        self._revoked_results.note(ids, revoked=False)

    @overload  # the first three overloads match TaskDecorator
    def task(self, function: Callable[Arguments, Never], /) -> BaseTask[Arguments, Any]: ...

    @overload
    def task(
        self, function: Callable[Arguments, Coroutine[Any, Any, Returned_co]], /
    ) -> BaseTask[Arguments, Returned_co, Coroutine[Any, Any, Returned_co]]: ...

    @overload
    def task(self, function: Callable[Arguments, Returned_co], /) -> BaseTask[Arguments, Returned_co]: ...

    @overload
    def task(
        self, *, bind: Literal[True], base: type[BaseTask] | None = None, **options: Unpack[UnboundOptions]
    ) -> BoundTaskDecorator: ...

    @overload
    def task(self, *, base: type[BaseTask] | None = None, **options: Unpack[TaskOptions]) -> TaskDecorator: ...

    def task(
        self, function: Callable[..., Any] | None = None, *, base: type[BaseTask] | None = None, **options: Any
    ) -> Any:
        """Turn a function into a task: ``@app.task`` or ``@app.task(bind=True, max_retries=5, ...)``.

        ``base`` is the task's class, a subclass of Task. It defaults to the App's ``task_cls``.

        Raises AppError if another function already has the name, and TypeError for an unknown option.
        """
        if function is not None:
            return self._register(function, base, cast(TaskOptions, options))
        return lambda function: self._register(function, base, cast(TaskOptions, options))

    def _register(self, function: Callable[..., Any], base: type[BaseTask] | None, options: TaskOptions) -> BaseTask:
        if not callable(function) or inspect.isclass(function) or isinstance(function, BaseTask):
            raise TypeError(f"@app.task expects a function, got {function!r}")
        name = options.get("name") or task_name(self.name, function.__module__, function.__name__)
        base = _task_class(base or self._task_class)
        task = base.__new__(base)
        task.define(self, name, options, function)
        task.__init__()  # type: ignore[misc]  # last, so that a custom __init__ sees a complete task
        return self.tasks.register(task)

    @property
    def Task(self) -> Any:  # noqa: N802 - Celery's name
        """The base class for this App's class-based tasks: ``class Add(app.Task)``."""
        return type("Task", (self._task_class,), {"app": self})

    def register_task(self, task: BaseTask | type[BaseTask]) -> BaseTask:
        """Register a Task subclass that defines ``run``, or an instance of one, and return the task.

        The task is named by the class's ``name``, or else after the class and its module. Raises the same errors as
        ``task``.
        """
        if isinstance(task, type):
            task = _task_class(task)()
        cls = type(task)
        if not isinstance(task, BaseTask) or not callable(getattr(task, "run", None)):
            raise TypeError(f"register_task expects a subclass of Task with a run method, got {task!r}")
        name = cls.class_options.get("name") or task_name(self.name, cls.__module__, cls.__name__)
        task.define(self, name, {}, None)
        return self.tasks.register(task)

    def schedule(
        self,
        name: str,
        call: BaseTask | Signature | str,
        when: Schedule | str | float | timedelta,
        *,
        catch_up_limit: float | None = None,
    ) -> PeriodicTask:
        """Send ``call`` periodically from beat: ``app.schedule("report", report.s("pdf"), "every 1h")``.

        ``call`` is a signature (which may carry send options), a task or a task name. ``when`` is a schedule, a number
        of seconds, or a string as in an INI file. The ids of the sent tasks start with ``name``. A ``[beat NAME]``
        section of the same name in the INI file overrides this definition. Raises ValueError for an invalid schedule
        and TypeError for an unknown option.
        """
        task = new_periodic_task(self, name, call, when, location=_caller_location(), catch_up_limit=catch_up_limit)
        self.periodic_tasks.append(task)
        return task

    def add_periodic_task(
        self,
        schedule: Schedule | str | float | timedelta,
        sig: BaseTask | Signature | str,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        name: str | None = None,
        **options: Any,
    ) -> str:
        """Celery's form of ``schedule``. Return the name, which defaults to the repr of the call."""
        call = Signature(sig, app=self).clone(args, kwargs, **options)
        task = new_periodic_task(self, name or repr(call), call, schedule, location=_caller_location())
        self.periodic_tasks.append(task)
        return task.name

    def add_middleware(self, middleware: TaskMiddleware) -> None:
        """Have workers call ``middleware`` around every task, inside that of ``[worker] middleware`` and earlier calls.

        Call this when the App's module is imported. Child processes get a copy. Raises TypeError if it has no hooks.
        """
        if not isinstance(middleware, TaskMiddleware):
            raise TypeError(f"add_middleware expects an instance of a TaskMiddleware subclass, got {middleware!r}")
        overridden_hooks(type(middleware))
        self.middleware.append(middleware)

    def inspect_command(self, function: Function) -> Function:
        """Decorator: register a read-only remote-control command, named after the function.

        The function receives the node and the arguments (see docs/how-to/extending.md). Raises AppError if the name
        is taken.
        """
        return self.node_commands.inspect(function)

    def control_command(self, function: Function) -> Function:
        """Like ``inspect_command``, for a command that changes state."""
        return self.node_commands.control(function)

    def autodiscover_tasks(
        self, packages: Packages | None = None, related_name: str | None = "tasks", force: bool = False
    ) -> None:
        """Import the module ``related_name`` from each package that has one.

        The import happens when a worker or command loads the App, or immediately with ``force``. ``packages`` may be a
        function that returns the packages; None means Django's installed apps. If ``related_name`` is None, the
        packages themselves are imported.
        """
        self._discoveries.append(Discovery(packages, related_name))
        if force:
            self.import_tasks()

    def autodiscover(self, packages: Packages | None = None, module: str = "tasks") -> None:
        """A shorter name for ``autodiscover_tasks``."""
        self.autodiscover_tasks(packages, module)

    @property
    def periodic_settings(self) -> Mapping[str, PeriodicSettings]:
        """The effective ``[beat NAME]`` sections, by name."""
        return self.settings.periodic

    def known_queues(self) -> list[str]:
        """Return the queues that the settings, the tasks and the schedules name. Routers are not called."""
        settings = self.settings
        names = [*settings.queues, *(section.queue for section in settings.routes.values())]
        names += [section.queue for section in settings.periodic.values()]
        return sorted({name for name in (*names, *self._queues_in_code()) if isinstance(name, str) and name})

    def _queues_in_code(self) -> Iterable[object]:
        for task in self.tasks.values():
            routed = configured_route(self.settings.routes, task.name).get("queue")
            yield routed or task.queue or self.settings.task.default_queue
        yield from (task.call.options.get("queue") for task in self.periodic_tasks)

    def import_tasks(self) -> None:
        """Import the modules named by ``include`` and ``autodiscover_tasks``, once.

        Raises AppError if a package does not exist. Errors raised by a module propagate.
        """
        while self._discoveries:
            discovery = self._discoveries.pop(0)
            try:
                discovery.import_modules()
            except BaseException:
                self._discoveries.insert(0, discovery)
                raise

    def set_current(self) -> None:
        """Send shared tasks through this App from now on. By default they use the most recently created App."""
        set_current(self)

    def bulk(self, calls: Iterable[Call]) -> list[AsyncResult]:
        """Send many tasks, confirmed in batches of 1,000, and return once the broker has confirmed them all.

        Each call is a signature or a ``(task, args, kwargs, options)`` tuple whose trailing items are optional. Raises
        the same errors as ``apply_async``, and BulkError, which lists the sent and unsent calls, if the broker does not
        confirm some. If a call is invalid, the calls before it may have been sent, unless it is among the first 100.

        A generator may reuse its lists and dicts for the next call, but must not change other objects among the
        arguments, such as models.
        """
        return send_all(self, calls)

    def history(
        self,
        task: str | None = None,
        *,
        keys: Mapping[str, Any] | None = None,
        state: str | None = None,
        since: datetime | None = None,
        limit: int = 50,
    ) -> list[Attempt]:
        """Return the latest ``limit`` attempts that match all filters, newest first, from ``[task] history``.

        ``task`` is a task name, in which * matches any text. ``keys`` has values for the keys of the task's limits, as
        in ``{"customer": "acme"}``. The call blocks. It raises BrokerError or StateFolderError if the history's store
        is unavailable, and TypeError or ValueError for an invalid filter.
        """
        from greenworker.app.history import read_history  # imported lazily: most processes never read it

        return read_history(self.settings, task=task, keys=keys, state=state, since=since, limit=limit)

    def signature(
        self,
        task: str | BaseTask | Mapping[str, Any],
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        *,
        immutable: bool = False,
        **options: Any,
    ) -> Signature:
        """Return a signature: a task call to send later. ``task`` may be a signature dict, as carried by messages."""
        return Signature(task, args, kwargs, options, immutable=immutable, app=self)

    def apply_workflow(self, node: dict[str, Any], *, throw: bool | None, encoded: bool = False) -> Result:
        return eager.run_workflow(self, node, throw=throw, encoded=encoded)

    def _run_eagerly(self, task: BaseTask, message: TaskMessage, *, throw: bool) -> EagerResult:
        return eager.run(task, message, throw=throw)


class StepList(list[Any]):
    """A blueprint's extra boot steps (classes or "module:Class"), with the set methods that Celery code calls."""

    def add(self, step: Any) -> None:
        """Add a step, unless it is already present."""
        if step not in self:
            self.append(step)

    def update(self, steps: Iterable[Any]) -> None:
        for step in steps:
            self.add(step)


def _apps_in(module: Any) -> Iterable[Any]:
    values = getattr(module, "__dict__", {}).values()
    return [value for value in values if issubclass(type(value), App)]  # isinstance would evaluate lazy objects


def _task_class(given: Any) -> type[BaseTask]:
    if not (inspect.isclass(given) and issubclass(given, BaseTask)):
        raise TypeError(f"expected a subclass of greenworker.Task, got {given!r}")
    return given


def _caller_location() -> str:
    """Return the ``file:line`` from which the calling method was called."""
    caller = sys._getframe(2)
    return f"{caller.f_code.co_filename}:{caller.f_lineno}"


@record
class Discovery:
    """One call of ``autodiscover_tasks``: import ``module`` from each package, or the package itself if it is None.

    ``packages=None`` means Django's installed apps.
    """

    packages: Packages | None
    module: str | None

    def import_modules(self) -> None:
        """Import the modules, skipping packages that have no such module.

        If Django's settings module is configured, set up Django first so that the modules can import models. Raises
        AppError if a package does not exist. Errors raised by a module propagate.
        """
        if os.environ.get(DJANGO_SETTINGS) and importlib.util.find_spec("django") is not None:
            _set_up_django()
        packages = django_packages if self.packages is None else self.packages
        for name in tuple(packages() if callable(packages) else packages):
            self._import(name)

    def _import(self, name: str) -> None:
        try:
            package = importlib.import_module(name)
        except ModuleNotFoundError as exc:
            if exc.name is None or not f"{name}.".startswith(f"{exc.name}."):
                raise  # the module exists, but one of its imports is missing
            raise AppError(f"cannot discover tasks in {name!r} (include, autodiscover_tasks): {exc}") from exc
        submodule = f"{name}.{self.module}"
        is_package = hasattr(package, "__path__")
        if self.module is not None and is_package and importlib.util.find_spec(submodule) is not None:
            importlib.import_module(submodule)


def django_packages() -> list[str]:
    """Return the packages of Django's installed apps. Raise AppError if Django's settings module is not set."""
    if not os.environ.get(DJANGO_SETTINGS):
        raise AppError(
            f"autodiscover_tasks() without packages uses Django's installed apps, but {DJANGO_SETTINGS} is not set"
        )
    configs = importlib.import_module("django.apps").apps.get_app_configs()
    return [config.name for config in configs]


def _set_up_django() -> None:
    if not importlib.import_module("django.apps").apps.ready:  # a second setup() would only reconfigure logging
        importlib.import_module("django").setup()


# --- shared tasks: tasks of reusable packages, which every App in the process has -----------------------------------


class SharedTaskDefinition:
    """A function and its options, from which every App creates its own task."""

    def __init__(self, function: Callable[..., Any], options: dict[str, Any]) -> None:
        self.function = function
        self.options = options

    def name(self, app: Client) -> str:
        """Return the task's name in ``app``."""
        given: str | None = self.options.get("name")
        return given or task_name(app.name, self.function.__module__, self.function.__name__)

    def register(self, app: App) -> BaseTask:
        """Register the task with ``app``. Raises the same errors as ``app.task``."""
        task: BaseTask = app.task(**self.options)(self.function)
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
def shared_task(function: Callable[Arguments, Never], /) -> BaseTask[Arguments, Any]: ...


@overload
def shared_task(
    function: Callable[Arguments, Coroutine[Any, Any, Returned_co]], /
) -> BaseTask[Arguments, Returned_co, Coroutine[Any, Any, Returned_co]]: ...


@overload
def shared_task(function: Callable[Arguments, Returned_co], /) -> BaseTask[Arguments, Returned_co]: ...


@overload
def shared_task(
    *, bind: Literal[True], base: type[BaseTask] | None = None, **options: Unpack[UnboundOptions]
) -> BoundTaskDecorator: ...


@overload
def shared_task(*, base: type[BaseTask] | None = None, **options: Unpack[TaskOptions]) -> TaskDecorator: ...


def shared_task(function: Callable[..., Any] | None = None, **options: Any) -> Any:
    """Decorator, ``@shared_task`` or ``@shared_task(bind=True, ...)``: register a function with every App.

    This includes Apps that are created later. Returns a proxy for the current App's task.

    Raises the same errors as ``app.task``. If there is no App yet, creating the first one raises them.
    """
    if function is not None:
        return _share(function, options)
    return lambda function: _share(function, options)


def _share(function: Callable[..., Any], options: dict[str, Any]) -> BaseTask:
    definition = SharedTaskDefinition(function, options)
    # The key identifies the definition, so that a reloaded module replaces it.
    share((options.get("name"), function.__module__, function.__qualname__), definition.register)
    return cast(BaseTask, SharedTask(definition))
