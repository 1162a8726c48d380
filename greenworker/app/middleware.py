"""The public interface of a project's middleware. ``execution/middleware/project`` calls it from the worker's own."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class TaskCall:
    """One run of a task, as middleware sees it. ``headers`` are the custom ones.

    ``args``, ``kwargs`` and ``headers`` are shallow copies, so the values in them are the task's own.
    """

    id: str
    name: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    headers: dict[str, Any]
    queue: str
    retries: int
    parent_id: str | None
    root_id: str | None


@dataclass(frozen=True, slots=True)
class TaskOutcome:
    """How a run ended, after ``runtime`` seconds: with the returned ``value``, or with an ``error``.

    ``state`` is SUCCESS, FAILURE, RETRY, REVOKED, REJECTED or IGNORED, or PENDING if a shutdown interrupted the task.
    """

    state: str
    value: Any
    error: BaseException | None
    runtime: float


class TaskMiddleware:
    """Base class of a project's middleware, which overrides any of these hooks. They may be ``async def``.

    Concurrent tasks share one instance, so keep the state of a run in a ``ContextVar``. A hook that raises, or takes
    more than 30 seconds, is logged and changes nothing for the task. Eager calls and batches have no middleware.
    """

    def before_task(self, call: TaskCall) -> None:
        """Called in the task's process and context, before its signals, hooks and time limits."""

    def after_task(self, call: TaskCall, outcome: TaskOutcome) -> None:
        """Called there after them, whatever the outcome. If a child process dies, the worker calls it instead."""

    def on_skipped(self, call: TaskCall, outcome: TaskOutcome) -> None:
        """Called in the worker, instead of the other two, for a task that is revoked, expired or lost in a crash."""


HOOKS = ("before_task", "after_task", "on_skipped")


def overridden_hooks(cls: type[TaskMiddleware]) -> frozenset[str]:
    """Return the names of the hooks that ``cls`` overrides. Raise TypeError if there are none, as after a typo."""
    names = frozenset(name for name in HOOKS if getattr(cls, name) is not getattr(TaskMiddleware, name))
    if not names:
        raise TypeError(f"{cls.__qualname__} has no hooks: define at least one of {', '.join(HOOKS)}")
    return names
