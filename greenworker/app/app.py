"""App: the object that a project's tasks belong to and are sent through. Here is how they are defined: from functions,
from classes, on a schedule, and by importing modules. ``client`` has how they are sent.
"""

from __future__ import annotations

import importlib
import importlib.util
import inspect
import os
import sys
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal, Never, Unpack, cast, overload

from greenworker.app import eager
from greenworker.app.client import Client
from greenworker.app.decorators import BindingDecorator, Decorator
from greenworker.app.generics import Arguments, Returned_co
from greenworker.app.limits import limits_of
from greenworker.app.options import TaskOptions, UnboundOptions
from greenworker.app.periodic import PeriodicTask, new_periodic_task
from greenworker.app.process import app_again, join_process, set_current
from greenworker.app.registry import Registry, task_name
from greenworker.app.remote.commands import AppCommands, Function
from greenworker.app.remote.generated import NAMES
from greenworker.app.result import AsyncResult, EagerResult
from greenworker.app.send.bulk import Call, send_all
from greenworker.app.send.routes import Router
from greenworker.app.signature import Signature
from greenworker.app.task import Task as BaseTask
from greenworker.base.clock import Clock
from greenworker.base.records import record
from greenworker.errors import AppError
from greenworker.protocol.message import TaskMessage
from greenworker.schedules import Schedule
from greenworker.settings.model import Settings
from greenworker.settings.named import PeriodicSettings

Packages = Iterable[str] | Callable[[], Iterable[str]]

DJANGO_SETTINGS = "DJANGO_SETTINGS_MODULE"


class App(Client):
    """A named set of tasks, with the broker and the results store that they use.

    Nothing is read or opened before it is needed. Settings come from one INI file (``config``, or else the file that
    GREENWORKER_CONFIG names), from the environment and from the defaults. The URLs ``broker`` and ``results`` count
    only if neither file nor environment gives one. Any thread or greenlet may use an App; a forked child opens its own
    connections.
    """

    tasks: Registry[BaseTask]
    engine: Any = None  # the Engine (worker/engine.py) of an App whose tasks are not run in the usual way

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
        """``router`` decides where messages go (app/send/routes.py); ``task_cls`` is the class of the App's tasks.

        ``include`` names modules with tasks; they are imported when a worker or command loads the App. ``backend`` is
        Celery's name of ``results``. Shared tasks are sent through the App that was made last with ``set_as_current``.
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
        self.node_commands = AppCommands(NAMES)
        self.periodic_tasks: list[PeriodicTask] = []  # in the order of their definition
        self.steps = {"worker": StepList(), "consumer": StepList()}
        self._task_class = _task_class(task_cls)
        self._discoveries = [Discovery(tuple(include), None)]
        join_process(self)
        if set_as_current:
            self.set_current()

    def __repr__(self) -> str:
        return f"<App {self.name}: {len(self.tasks)} tasks>"

    def __reduce__(self) -> tuple[Any, ...]:
        """Results and tasks are pickled with their App, which another process has, or makes, itself."""
        module = next((name for name, module in list(sys.modules.items()) if self in _values(module)), None)
        return app_again, (self.name, module)

    def begin_worker(self, settings: Settings) -> Settings:
        """As ``use_settings``, in a process that is about to become a worker for this App."""
        return self.use_settings(settings)

    def note_revoked(self, ids: Iterable[str]) -> None:
        """Somebody has revoked tasks with these ids. A worker stores that when their messages come.

        Unique ones among them keep out no equal calls from now on.
        """
        if any(limits_of(task).unique for task in self.tasks.values()):
            self.lost_work.note_revoked(ids)

    @overload  # these three are as in Decorator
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
    ) -> BindingDecorator: ...

    @overload
    def task(self, *, base: type[BaseTask] | None = None, **options: Unpack[TaskOptions]) -> Decorator: ...

    def task(
        self, function: Callable[..., Any] | None = None, *, base: type[BaseTask] | None = None, **options: Any
    ) -> Any:
        """Make a task of a function: ``@app.task`` or ``@app.task(bind=True, max_retries=5, ...)``.

        ``base`` is the class of the task, a subclass of Task, by default the App's ``task_cls``.

        Raises AppError if another function has the task's name, TypeError for an unknown option.
        """
        if function is not None:
            return self._register(function, base, cast(TaskOptions, options))
        return lambda function: self._register(function, base, cast(TaskOptions, options))

    def _register(self, function: Callable[..., Any], base: type[BaseTask] | None, options: TaskOptions) -> BaseTask:
        if not callable(function) or inspect.isclass(function) or isinstance(function, BaseTask):
            raise TypeError(f"@app.task makes a task of a function, and got {function!r}")
        name = options.get("name") or task_name(self.name, function.__module__, function.__name__)
        base = _task_class(base or self._task_class)
        task = base.__new__(base)
        task.define(self, name, options, function)
        task.__init__()  # type: ignore[misc]  # now: an __init__ of the user's finds a whole task
        return self.tasks.register(task)

    @property
    def Task(self) -> Any:  # noqa: N802 - Celery's name
        """The base of this App's class-based tasks: ``class Add(app.Task)``."""
        return type("Task", (self._task_class,), {"app": self})

    def register_task(self, task: BaseTask | type[BaseTask]) -> BaseTask:
        """Make a task of an instance of a class with a ``run`` of its own, or of such a class; returns the task.

        Its name is the class's ``name``, else the module and name of the class. Raises as ``task`` does.
        """
        if isinstance(task, type):
            task = _task_class(task)()
        cls = type(task)
        if not isinstance(task, BaseTask) or not callable(getattr(task, "run", None)):
            raise TypeError(f"register_task takes a subclass of Task that has a run method, and got {task!r}")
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
        """Have beat send ``call`` on a schedule: ``app.schedule("report", report.s("pdf"), "every 1h")``.

        ``call`` is a signature (with options for sending), a task, or a task's name. ``when`` is a schedule, a number
        of seconds, or text as in an INI file. The ids of the sent tasks begin with ``name``. If the INI file has a
        section ``[beat NAME]`` of the same name, that one counts. Raises ValueError for a schedule that cannot be read,
        TypeError for an unknown option.
        """
        task = new_periodic_task(self, name, call, when, place=_place_of_caller(), catch_up_limit=catch_up_limit)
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
        """Celery's form of ``schedule``. Returns the name; the default is the text of the call."""
        call = Signature(sig, app=self).clone(args, kwargs, **options)
        task = new_periodic_task(self, name or repr(call), call, schedule, place=_place_of_caller())
        self.periodic_tasks.append(task)
        return task.name

    def inspect_command(self, function: Function) -> Function:
        """Decorator: add a remote-control command that asks for something, named after the function.

        The function gets the node and the arguments: see docs/extending.md. Raises AppError if the name is taken.
        """
        return self.node_commands.inspect(function)

    def control_command(self, function: Function) -> Function:
        """Like ``inspect_command``, for a command that changes something."""
        return self.node_commands.control(function)

    def autodiscover_tasks(
        self, packages: Packages | None = None, related_name: str | None = "tasks", force: bool = False
    ) -> None:
        """Have the module ``related_name`` of each package imported, if it exists.

        This happens when a worker or command loads the App, or at once with ``force``. ``packages`` may be a function
        that returns them; None means Django's installed apps. If ``related_name`` is None, the packages themselves are
        imported.
        """
        self._discoveries.append(Discovery(packages, related_name))
        if force:
            self.import_tasks()

    def autodiscover(self, packages: Packages | None = None, module: str = "tasks") -> None:
        """``autodiscover_tasks`` under a shorter name."""
        self.autodiscover_tasks(packages, module)

    @property
    def periodic_settings(self) -> Mapping[str, PeriodicSettings]:
        """The sections [beat NAME] that count, by name."""
        return self.settings.periodic

    def import_tasks(self) -> None:
        """Import the modules named by ``include`` and ``autodiscover_tasks``, once.

        Raises AppError for a package that does not exist, and whatever a module raises.
        """
        while self._discoveries:
            discovery = self._discoveries.pop(0)
            try:
                discovery.import_modules()
            except BaseException:
                self._discoveries.insert(0, discovery)
                raise

    def set_current(self) -> None:
        """Send shared tasks through this App from now on. Without this call, the App that was made last is used."""
        set_current(self)

    def bulk(self, calls: Iterable[Call]) -> list[AsyncResult]:
        """Send many tasks; returns when the broker has confirmed all, for which each 1,000 wait together.

        A call is a signature or a tuple ``(task, args, kwargs, options)``, whose last items may be left out. Raises as
        ``send_task`` does, and BulkError if the broker does not confirm some: it says what was sent and what was not.
        If a call is wrong, all before it may have been sent; if it is among the first 100, none has.
        """
        return send_all(self, calls)

    def signature(
        self,
        task: str | BaseTask | Mapping[str, Any],
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        *,
        immutable: bool = False,
        **options: Any,
    ) -> Signature:
        """A call of a task, to be sent later. ``task`` may be a signature as a dict, as messages carry it."""
        return Signature(task, args, kwargs, options, immutable=immutable, app=self)

    def _run_here(self, task: BaseTask, message: TaskMessage, *, throw: bool) -> EagerResult:
        return eager.run(task, message, throw=throw)


class StepList(list[Any]):
    """Boot steps for one blueprint, classes or "module:Class", with the methods of the sets that Celery has there."""

    def add(self, step: Any) -> None:
        """Add a step. Harmless twice."""
        if step not in self:
            self.append(step)

    def update(self, steps: Iterable[Any]) -> None:
        """Add several."""
        for step in steps:
            self.add(step)


def _values(module: Any) -> Iterable[Any]:
    return [value for value in getattr(module, "__dict__", {}).values() if isinstance(value, App)]


def _task_class(given: Any) -> type[BaseTask]:
    if not (inspect.isclass(given) and issubclass(given, BaseTask)):
        raise TypeError(f"expected a subclass of greenworker.Task, got {given!r}")
    return given


def _place_of_caller() -> str:
    """``file:line`` of whoever called the method that calls this."""
    caller = sys._getframe(2)
    return f"{caller.f_code.co_filename}:{caller.f_lineno}"


@record
class Discovery:
    """One call of ``autodiscover_tasks``: import ``module`` of each package, or the packages themselves if it is None.

    ``packages`` None means Django's installed apps.
    """

    packages: Packages | None
    module: str | None

    def import_modules(self) -> None:
        """Import the modules. A package may have no such module; it has no tasks then.

        Django is set up before, if its settings are named, so that the modules can import its models. Raises AppError
        for a package that does not exist, and whatever a module raises.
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
                raise  # the module exists, but something that it imports does not
            raise AppError(f"no tasks can be looked for in {name!r} (include, autodiscover_tasks): {exc}") from exc
        within = f"{name}.{self.module}"
        is_package = hasattr(package, "__path__")
        if self.module is not None and is_package and importlib.util.find_spec(within) is not None:
            importlib.import_module(within)


def django_packages() -> list[str]:
    """The packages of Django's installed apps. Raises AppError if Django's settings are not named."""
    if not os.environ.get(DJANGO_SETTINGS):
        raise AppError(f"autodiscover_tasks() without packages finds Django's apps, and {DJANGO_SETTINGS} is not set")
    configs = importlib.import_module("django.apps").apps.get_app_configs()
    return [config.name for config in configs]


def _set_up_django() -> None:
    if not importlib.import_module("django.apps").apps.ready:  # a second time, it would only configure logging again
        importlib.import_module("django").setup()
