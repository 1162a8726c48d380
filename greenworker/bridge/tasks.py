"""The tasks of a Celery project as the worker registers them, and the parts of them that may be interrupted."""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Callable
from typing import Any

from celery.app.task import Task as TheirTask
from celery.app.trace import task_has_custom
from celery.worker.request import Request as TheirRequest
from kombu.utils.imports import symbol_by_name

from greenworker.app.context import CURRENT
from greenworker.bridge.client import CeleryClient
from greenworker.bridge.plain import HOOKS
from greenworker.bridge.requests import CeleryRequest, CeleryTask
from greenworker.bridge.strategies import project_strategy
from greenworker.errors import AppError, StopTask
from greenworker.execution.coroutines import CoroutineRunner
from greenworker.execution.interruption import OvertimeError, TimedCalls, let_throws_pass
from greenworker.middleware.hooks import before_start_timed_out

logger = logging.getLogger(__name__)

# What Celery's worker does with a Request, and greenworker does by itself. A project's own code there would never run.
NEVER_CALLED = ("execute_using_pool", "execute", "revoked", "maybe_expire", "terminate", "cancel")


def task_of(app: CeleryClient, name: str, celery: Any) -> CeleryTask:
    """The task of the worker's registry that stands for ``celery``, whose options are copied.

    ``name``: the one under which Celery has registered it, for a task may have several. Raises AppError if the project
    changes what this worker does not use.
    """
    task = CeleryTask()
    task.define(app, name, {"typing": False}, _nothing)
    task.celery = celery
    task.request_class = _request_class(name, celery)
    limits = {"time_limit": celery.time_limit, "soft_time_limit": celery.soft_time_limit}
    task.given = {
        **{name: limit for name, limit in limits.items() if limit is not None},  # else those of all tasks count
        "acks_late": bool(celery.acks_late),
        "ignore_result": bool(celery.ignore_result),
        "track_started": False,  # Celery's tracer stores this state
        "max_retries": celery.max_retries,
        "default_retry_delay": celery.default_retry_delay,
        "serializer": celery.serializer,
    }
    task.rate_limit = celery.rate_limit
    task.priority = celery.priority
    task.send_events = bool(celery.send_events)
    task.throws = tuple(celery.throws or ())
    task.Request = CeleryRequest
    if celery.Strategy != TheirTask.Strategy:
        task.Strategy = project_strategy
    task.__doc__ = celery.__doc__
    return task


def _nothing() -> None:
    """The body of a CeleryTask, which is never called: Celery's tracer calls the project's."""


def _request_class(name: str, celery: Any) -> Any:
    """The class of the task's Celery requests. Raises AppError if its own code would not be called here."""
    found = symbol_by_name(celery.Request)  # type: ignore[no-untyped-call]
    changed = [each for each in NEVER_CALLED if getattr(found, each) is not getattr(TheirRequest, each)]
    if changed:
        raise AppError(
            f"task {name}: its Request class {found.__module__}.{found.__qualname__} overrides {', '.join(changed)}, "
            f"which greenworker never calls. Override on_accepted, on_success, on_failure or on_timeout instead, or "
            f"leave this task's queue to Celery's worker"
        )
    return found


def let_interrupt(task: Any, calls: TimedCalls, coroutines: CoroutineRunner) -> None:
    """Let the worker raise exceptions in the task's body and hooks, but nowhere else.

    Celery's tracer around them stores results and sends messages, which must not be broken off. ``calls`` limits the
    time of each hook. ``coroutines`` runs what the body of an ``async def`` task returns, which Celery's tracer would
    take for its result.
    """
    task.run = _interruptible(task, task.run, coroutines if inspect.iscoroutinefunction(task.run) else None)
    for name in HOOKS:
        if task_has_custom(task, name):
            setattr(task, name, _bounded(name, getattr(task, name), calls))


def _interruptible(task: Any, body: Callable[..., Any], coroutines: CoroutineRunner | None) -> Callable[..., Any]:
    """``body``, in which a time limit, a revoke and the end of the worker may raise exceptions."""

    @functools.wraps(body)
    def interruptible(*args: Any, **kwargs: Any) -> Any:
        request = CURRENT.get()
        if not isinstance(request, CeleryRequest) or not request.awaits(task):  # called directly, by another perhaps
            return body(*args, **kwargs)
        try:
            request.begin_body()
            return body(*args, **kwargs) if coroutines is None else coroutines.run(body(*args, **kwargs))
        finally:
            request.end_body()

    return interruptible


def _bounded(name: str, hook: Callable[..., Any], calls: TimedCalls) -> Callable[..., Any]:
    """``hook``, which is ended when it takes too long, or when a shutdown does not wait any longer."""

    @functools.wraps(hook)
    def limited(*args: Any, **kwargs: Any) -> Any:
        request = CURRENT.get()
        run = request.run if isinstance(request, CeleryRequest) else None
        if run is None or run.interruptible:  # called by the project's own code
            return hook(*args, **kwargs)
        let_throws_pass()  # a limit may have fired as the body ended
        try:
            return calls.call(lambda: hook(*args, **kwargs), run)
        except OvertimeError as exc:
            logger.error("Task %s: its hook %s was ended: %s", request, name, exc)
            if name == "before_start":  # Celery's tracer then fails the task without running it
                raise before_start_timed_out(exc).with_traceback(exc.__traceback__) from None
        except StopTask:
            logger.warning("Task %s: its hook %s was ended: the worker stops", request, name)

    return limited
