"""Calls the hooks of a task and of its request (``on_success`` and the like) before and after the body, in the slot and
context of the task.

Rules this file keeps:

* An exception in a hook is logged and changes nothing: the outcome is that of the body.
* The task's time limits do not hold here. A hook is ended after HOOK_TIMEOUT, and also when a shutdown does not wait
  any longer, if the pool can interrupt its jobs.
* If ``before_start`` times out, the task fails without running: it may depend on what the hook had left to do.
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
from greenworker.execution.interruption import OvertimeError, TimedCalls, let_throws_pass
from greenworker.execution.middleware import Companion
from greenworker.execution.outcome import Failed, Outcome, Retried, TimedOut
from greenworker.execution.request import Request
from greenworker.protocol.display import bounded_repr
from greenworker.protocol.tracebacks import traceback_text

logger = logging.getLogger(__name__)

HOOK_TIMEOUT = 30.0  # seconds; hooks are meant for notes, not for work


class Hooks(Companion):
    """Calls the hooks of all tasks that have any."""

    def __init__(
        self,
        tasks: Registry[Task],
        timer: Timer,
        coroutines: CoroutineRunner,
        *,
        limits: bool,
        timeout: float = HOOK_TIMEOUT,
    ) -> None:
        """``limits``: whether the pool can interrupt a running job."""
        self._tasks = tasks
        self._calls = TimedCalls(timer, timeout, limits=limits)
        self._coroutines = coroutines

    @property
    def in_force(self) -> bool:
        return any(task.hooks or _may_have_hooks(task.Request) for task in self._tasks.values())

    def began(self, request: Request) -> None:
        if request.hooks:
            accepted = functools.partial(request.on_accepted, os.getpid(), request.started_at)
            self._call_all([HookCall("Request.on_accepted", accepted)], request)
        if request.task.hooks:
            self._call_all(hooks.before(request.task, request.message), request)

    def ended(self, request: Request, outcome: Outcome) -> None:
        if not request.task.hooks and not request.hooks:
            return
        let_throws_pass()  # a limit may have fired as the body ended
        if outcome.state not in hooks.AFTER:
            return
        if request.task.hooks:
            self._call_tasks(request, outcome)
        if request.hooks:
            self._call_all(_after(request, outcome), request)

    def _call_tasks(self, request: Request, outcome: Outcome) -> None:
        error, value, info = outcome.error, outcome.value, None
        if error is not None:
            value, info = error, ExceptionInfo(error, outcome.traceback)
        if isinstance(outcome, Retried):
            value = outcome.retry.exc  # None if the task gave no reason
        self._call_all(hooks.after(request.task, request.message, outcome.state, value, info), request)

    def _call_all(self, calls: Iterable[HookCall], request: Request) -> None:
        run = request.run
        assert run is not None
        for name, call in calls:
            try:
                self._calls.call(lambda call=call: self._call(call), run)  # type: ignore[misc]
            except OvertimeError as exc:
                logger.error("Task %s: its hook %s was ended: %s", request, name, exc)
                if name == "before_start" and request.stopping is None:
                    error = before_start_timed_out(exc)
                    request.stopping = Failed(error, traceback_text(error, exc.__traceback__))
            except StopTask:
                logger.warning("Task %s: its hook %s was ended: the worker stops", request, name)
            except BaseException:  # even SystemExit must not change the task's outcome
                logger.exception("Task %s: its hook %s failed", request, name)

    def _call(self, call: Callable[[], Any]) -> None:
        returned = call()
        if inspect.iscoroutine(returned):
            self._coroutines.run(returned)


def before_start_timed_out(exc: OvertimeError) -> TimeoutError:
    """The error that a task fails with if its ``before_start`` hook has timed out."""
    return TimeoutError(f"the task was not run: its before_start hook was {exc}. Move slow work into the task's body")


def _may_have_hooks(request_class: Any) -> bool:
    """``request_class`` is a task's option: None, a class or the name of one."""
    return isinstance(request_class, str) or bool(getattr(request_class, "hooks", ()))


def _after(request: Request, outcome: Outcome) -> Iterator[HookCall]:
    """The hooks of the request, in the order in which Celery's pool calls them."""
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
