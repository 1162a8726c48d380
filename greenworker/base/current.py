"""The task that the calling code works for. Threads that a task starts inherit it."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from types import FrameType
from typing import Any, Protocol

CURRENT: ContextVar[Any] = ContextVar("greenworker_task", default=None)  # ``app/context`` describes its values


class CurrentRun(Protocol):
    """One run of a task in a worker: see ``pool.base.Run``."""

    subject: Any
    interrupted: BaseException | None

    @property
    def ended(self) -> bool: ...

    def frame(self) -> FrameType | None: ...


def current_run() -> CurrentRun | None:
    """Return the worker's run, also within a direct or eager call of another task. None outside a worker's tasks."""
    current = CURRENT.get()
    # Asking the object would make a Celery task's request build Celery's own, to which it delegates.
    while hasattr(type(current), "outer"):
        current = current.outer
    return getattr(current, "run", None)


def running_request() -> Any:
    """Return the Request of ``current_run``, or None, which a thread also gets once it has outlived its run."""
    run = current_run()
    return None if run is None or run.ended else run.subject


def context_for_thread() -> Context:
    """Return the context for a new thread or greenlet: only the worker's own variables, which name the run.

    Python starts a thread without variables, and libraries count on that. With a copy of them all, the threads of a
    task would share one Session of Flask-SQLAlchemy, and a thread that outlives its task would keep that task's tenant.
    """
    context = Context()
    for variable, value in copy_context().items():
        if variable.name.startswith("greenworker_"):
            context.run(variable.set, value)
    return context


def for_current_task(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that works for the caller's task in any thread. It carries no other context variable."""
    current = CURRENT.get()
    if current is None or not callable(function):
        return function
    return functools.partial(_call_for, current, function)


def _call_for(current: object, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    token = CURRENT.set(current)
    try:
        return function(*args, **kwargs)
    finally:
        CURRENT.reset(token)
