"""Middleware that calls the hooks of a task and its request (``on_success`` etc.), in the task's slot and context.

Rules:

* An exception in a hook after the body is logged, and does not change the outcome of the body.
* The task's time limits do not apply here. If the pool can interrupt jobs, a hook is interrupted after HOOK_TIMEOUT, or
  when the shutdown timeout passes.
* If ``before_start`` raises or times out, the body does not run, since it may depend on the hook's unfinished work.
  The exception then counts as the body's.
"""

from __future__ import annotations

import functools
import inspect
import logging
import os
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from greenworker.app import hooks
from greenworker.app.hooks import ExceptionInfo, HookCall
from greenworker.app.registry import Registry
from greenworker.app.task import Task
from greenworker.base.clock import Timer
from greenworker.errors import SoftTimeLimitExceeded, StopTask
from greenworker.execution.coroutines import CoroutineRunner
from greenworker.execution.executor import outcome_of
from greenworker.execution.interruption import OvertimeError, TimedCalls, discard_pending_throws
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.outcome import Failed, Outcome, Retried, TimedOut
from greenworker.execution.request import Request
from greenworker.protocol.display import bounded_repr
from greenworker.protocol.tracebacks import traceback_text

logger = logging.getLogger(__name__)

HOOK_TIMEOUT = 30.0  # seconds; hooks are meant for bookkeeping, not for real work


class HookRunner:
    """Calls the project's hooks under the rules above."""

    def __init__(
        self, timer: Timer, coroutines: CoroutineRunner, *, limits: bool, timeout: float = HOOK_TIMEOUT
    ) -> None:
        """``limits`` says whether the pool can interrupt a running job."""
        self._calls = TimedCalls(timer, timeout, limits=limits)
        self._coroutines = coroutines

    def call_all(self, calls: Iterable[HookCall], request: Request) -> None:
        """Make the calls in the slot of ``request``. Never raise."""
        run = request.run
        assert run is not None
        for name, call in calls:
            try:
                self._calls.call(lambda call=call: self._call(call), run)  # type: ignore[misc]
            except OvertimeError as exc:
                logger.error("Task %s: its hook %s was interrupted: %s", request, name, exc)
                if name == "before_start" and request.stopping is None:
                    error = before_start_timed_out(exc)
                    request.stopping = Failed(error, traceback_text(error, exc.__traceback__))
            except StopTask:
                logger.warning("Task %s: its hook %s was interrupted: the worker is shutting down", request, name)
            except BaseException as exc:  # even SystemExit must not end the slot
                if name == "before_start" and request.stopping is None:
                    request.stopping = outcome_of(exc, request)
                else:
                    logger.exception("Task %s: its hook %s failed", request, name)

    def _call(self, call: Callable[[], Any]) -> None:
        returned = call()
        if inspect.iscoroutine(returned):
            self._coroutines.run(returned)


class Hooks(Middleware):
    """Calls the hooks of all tasks that have any."""

    runs_in_child = True

    def __init__(self, tasks: Registry[Task], runner: HookRunner) -> None:
        self._tasks = tasks
        self._runner = runner

    @property
    def enabled(self) -> bool:
        return any(task.hooks or _may_have_hooks(task.Request) for task in self._tasks.values())

    def before_run(self, request: Request) -> None:
        if request.hooks:
            accepted = functools.partial(request.on_accepted, os.getpid(), request.started_at)
            self._runner.call_all([HookCall("Request.on_accepted", accepted)], request)
        if request.task.hooks:
            self._runner.call_all(hooks.before(request.task, request.message), request)

    def after_run(self, request: Request, outcome: Outcome) -> None:
        if not request.task.hooks and not request.hooks:
            return
        discard_pending_throws()  # a time limit may have fired just as the body finished
        if outcome.state not in hooks.AFTER:
            return
        if request.task.hooks:
            self._call_task_hooks(request, outcome)
        if request.hooks:
            self._runner.call_all(_request_hooks(request, outcome), request)

    def _call_task_hooks(self, request: Request, outcome: Outcome) -> None:
        error, value, info = outcome.error, outcome.value, None
        if error is not None:
            value, info = error, ExceptionInfo(error, outcome.traceback)
        if isinstance(outcome, Retried):
            value = outcome.retry.exc  # None if the task gave no reason
        self._runner.call_all(hooks.after(request.task, request.message, outcome.state, value, info), request)


def before_start_timed_out(exc: OvertimeError) -> TimeoutError:
    """Return the error for a task whose ``before_start`` hook timed out."""
    return TimeoutError(f"the task was not run: its before_start hook {exc}. Move slow work into the task's body")


def _may_have_hooks(request_class: Any) -> bool:
    """Return whether a task's ``Request`` option (None, a class or a class name) may define hooks."""
    return isinstance(request_class, str) or bool(getattr(request_class, "hooks", ()))


def _request_hooks(request: Request, outcome: Outcome) -> Iterator[HookCall]:
    """Yield the request's hook calls in the order that Celery's pool uses."""
    interrupted = None if request.run is None else request.run.interrupted
    if isinstance(interrupted, SoftTimeLimitExceeded) and request.soft_time_limit is not None:
        yield HookCall("Request.on_timeout", functools.partial(request.on_timeout, True, request.soft_time_limit))
    if isinstance(outcome, TimedOut):
        yield HookCall("Request.on_timeout", functools.partial(request.on_timeout, False, outcome.limit))
    error = outcome.retry if isinstance(outcome, Retried) else outcome.error
    runtime = time.monotonic() - request.started_at
    if error is None:
        ended = (False, bounded_repr(outcome.value), runtime)
        yield HookCall("Request.on_success", functools.partial(request.on_success, ended))
        return
    info = ExceptionInfo(error, outcome.traceback)
    if isinstance(outcome, TimedOut):
        yield HookCall("Request.on_failure", functools.partial(request.on_failure, info))
    else:
        yield HookCall("Request.on_success", functools.partial(request.on_success, (True, info, runtime)))
