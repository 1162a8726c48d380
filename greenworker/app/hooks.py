"""Task hooks: the methods of a task class that are called before and after each run, and their order.

A worker calls them in the task's slot and context (execution/middleware/hooks.py); an eager run calls them in the
caller's. Each class lists the hooks that it overrides in ``hooks``, so tasks without hooks cost nothing.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from greenworker.protocol.message import TaskMessage
from greenworker.protocol.results import FAILURE, RETRY, SUCCESS

AFTER = {SUCCESS: "on_success", FAILURE: "on_failure", RETRY: "on_retry"}
HOOKS = ("before_start", *AFTER.values(), "after_return")
FINAL = (SUCCESS, FAILURE)  # the task has finished in these states; after RETRY it runs again


@dataclass(frozen=True, slots=True)
class ExceptionInfo:
    """A run's exception, with its traceback as text, as stored in results."""

    exception: BaseException
    traceback: str

    @property
    def type(self) -> type[BaseException]:
        """The exception's class."""
        return type(self.exception)

    def __str__(self) -> str:
        return self.traceback


class TaskHooks:
    """The hooks, as no-ops. A Task subclass overrides the ones that it needs."""

    hooks: frozenset[str] = frozenset()  # the names of the hooks that the class overrides

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        cls.hooks = frozenset(name for name in HOOKS if getattr(cls, name) is not getattr(TaskHooks, name))

    def before_start(self, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Called before the body runs and before its time limits start. If it raises, the body does not run."""

    def on_success(self, retval: Any, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Called when the body has returned ``retval``."""

    def on_failure(
        self,
        exc: BaseException,
        task_id: str,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        einfo: ExceptionInfo,
    ) -> None:
        """Called when the task has failed with ``exc``, for example TimeLimitExceeded."""

    def on_retry(
        self,
        exc: BaseException | None,
        task_id: str,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        einfo: ExceptionInfo,
    ) -> None:
        """Called when the task will be retried. ``exc`` is the reason, if any."""

    def after_return(  # noqa: PLR0917 - the order is Celery's
        self,
        status: str,
        retval: Any,
        task_id: str,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        einfo: ExceptionInfo | None,
    ) -> None:
        """Called last, with SUCCESS and the return value, or with FAILURE and the exception."""


class HookCall(NamedTuple):
    """A hook bound to its arguments."""

    name: str
    call: Callable[[], Any]


def before(task: TaskHooks, message: TaskMessage) -> Iterator[HookCall]:
    """Yield the hooks to call before running ``message``."""
    if "before_start" in task.hooks:
        yield _call(task, "before_start", message.id, message.args, message.kwargs)


def after(
    task: TaskHooks, message: TaskMessage, state: str, value: Any, einfo: ExceptionInfo | None
) -> Iterator[HookCall]:
    """Yield the hooks to call after a run ended in ``state``. ``value`` is its return value or exception."""
    run = (message.id, message.args, message.kwargs)
    name = AFTER[state]
    if name in task.hooks:
        yield _call(task, name, value, *run, *(() if einfo is None else (einfo,)))
    if "after_return" in task.hooks and state in FINAL:
        yield _call(task, "after_return", state, value, *run, einfo)


def _call(task: TaskHooks, name: str, *args: Any) -> HookCall:
    return HookCall(name, functools.partial(getattr(task, name), *args))
