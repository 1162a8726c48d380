"""Loads a project's middleware (``[worker] middleware`` and ``App.add_middleware``), and calls it like task hooks."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial

from greenworker.app.app import App
from greenworker.app.context import CURRENT
from greenworker.app.hooks import HookCall
from greenworker.app.middleware import TaskCall, TaskMiddleware, TaskOutcome, overridden_hooks
from greenworker.base.introspection import signature_of
from greenworker.bootsteps.order import load_class
from greenworker.errors import SettingsError
from greenworker.execution.interruption import discard_pending_throws
from greenworker.execution.middleware.base import Hook, Middleware
from greenworker.execution.middleware.hooks import HookRunner
from greenworker.execution.outcome import Outcome
from greenworker.execution.request import Request

SETTING = "[worker] middleware"
PUBLIC_NAMES = {"before_run": "before_task", "after_run": "after_task", "on_skipped": "on_skipped"}


class ProjectMiddleware(Middleware):
    """Adapts one TaskMiddleware."""

    runs_in_child = True

    def __init__(self, middleware: TaskMiddleware, runner: HookRunner) -> None:
        self._middleware = middleware
        self._hooks = overridden_hooks(type(middleware))
        self._runner = runner

    def uses_hook(self, hook: Hook) -> bool:
        return PUBLIC_NAMES.get(hook.__name__) in self._hooks

    def before_run(self, request: Request) -> None:
        self._call("before_task", request)

    def after_run(self, request: Request, outcome: Outcome) -> None:
        discard_pending_throws()  # a time limit may have fired just as the body finished
        self._call("after_task", request, _public_outcome(request, outcome))

    def on_skipped(self, request: Request, outcome: Outcome) -> None:
        CURRENT.set(request)
        self._call("on_skipped", request, _public_outcome(request, outcome))

    def _call(self, hook: str, request: Request, *arguments: TaskOutcome) -> None:
        call = partial(getattr(self._middleware, hook), _public_call(request), *arguments)
        self._runner.call_all([HookCall(f"{type(self._middleware).__qualname__}.{hook}", call)], request)


def _public_call(request: Request) -> TaskCall:
    message = request.message
    return TaskCall(
        id=message.id,
        name=message.task,
        args=tuple(message.args),
        kwargs=dict(message.kwargs),
        headers=dict(message.headers),
        queue=request.delivery.queue,
        retries=message.retries,
        parent_id=message.parent_id,
        root_id=message.root_id,
    )


def _public_outcome(request: Request, outcome: Outcome) -> TaskOutcome:
    return TaskOutcome(outcome.state, outcome.value, outcome.error, time.monotonic() - request.started_at)


def find_middleware(names: Sequence[str], *, has_app: bool = True) -> list[type[TaskMiddleware]]:
    """Import the classes ``names``. Raise a SettingsError that lists every invalid one.

    Without ``has_app``, leave out modules that need Django to be set up, which only importing the app does.
    """
    found: list[type[TaskMiddleware]] = []
    problems: list[str] = []
    for name in dict.fromkeys(names):
        try:
            cls = load_class(SETTING, name, TaskMiddleware)
            overridden_hooks(cls)
            _check_constructor(cls)
        except SettingsError as exc:
            if has_app or type(exc.__cause__).__module__ != "django.core.exceptions":
                problems += exc.problems
        except TypeError as exc:
            problems.append(f"{SETTING}: {name}: {exc}")
        else:
            found.append(cls)
    if problems:
        raise SettingsError(problems)
    return found


def _check_constructor(cls: type[TaskMiddleware]) -> None:
    try:
        signature_of(cls).bind()
    except TypeError as exc:
        raise TypeError(f"expected a class that takes no arguments ({exc}): give them default values") from None


def project_middleware(app: App) -> list[TaskMiddleware]:
    """Return the middleware for this process, outermost first. Raise SettingsError if any cannot be created."""
    created = []
    for cls in find_middleware(app.settings.worker.middleware):
        try:
            created.append(cls())
        except Exception as exc:  # the project's code may raise anything
            name = f"{cls.__module__}:{cls.__qualname__}"
            raise SettingsError([f"{SETTING}: {name}: its constructor failed: {type(exc).__name__}: {exc}"]) from exc
    return [*created, *app.middleware]
