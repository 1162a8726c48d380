"""Applies a project's overrides of ``apply_async`` and ``send_task`` for code that publishes messages directly.

Projects override these methods to add something to every message, such as a tenant or a trace id. Beat, links and
retries do their own publishing and cannot simply call them. Instead, the override runs and the calls that it finally
makes are recorded and returned, not sent.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, Protocol

from greenworker.app.send.messages import new_id
from greenworker.base.records import record

_MARK = "__greenworker_original__"


@record
class SendCall:
    """The arguments of ``Client.send_task``."""

    name: str
    args: Sequence[Any] | None
    kwargs: Mapping[str, Any] | None
    options: Mapping[str, Any]


class TaskSender(Protocol):
    """The part of an App that this module uses."""

    @property
    def send_task(self) -> Callable[..., Any]:
        """Sends a task by name."""


class SendingTask(Protocol):
    """The part of a task that this module uses."""

    @property
    def apply_async(self) -> Callable[..., Any]:
        """Sends the task."""


class CallRecorder:
    """While set in RECORDER, records the calls made through ``app`` instead of sending them."""

    def __init__(self, app: TaskSender) -> None:
        self.app = app
        self.calls: list[SendCall] = []

    def record(
        self, name: str, args: Sequence[Any] | None, kwargs: Mapping[str, Any] | None, options: Mapping[str, Any]
    ) -> str:
        """Record a call and return its task id."""
        task_id = str(options.get("task_id") or new_id())
        self.calls.append(SendCall(name, args, kwargs, {**options, "task_id": task_id}))
        return task_id


RECORDER: ContextVar[CallRecorder | None] = ContextVar("greenworker_call_recorder", default=None)


def original[Function: Callable[..., Any]](function: Function) -> Function:
    """Decorator: mark greenworker's own method, so that any replacement is detected, even one that wraps it."""
    setattr(function, _MARK, function)
    return function


def is_overridden(app: TaskSender, task: SendingTask | None) -> bool:
    """Return True if the project overrides how ``task`` is sent. ``task`` is None if it is not registered."""
    return not is_original(app, "send_task") or (task is not None and not is_original(task, "apply_async"))


def is_original(owner: object, name: str) -> bool:
    """Return whether the named method is greenworker's own, rather than an override or a mock."""
    found = vars(owner).get(name)
    if found is None:
        found = next(vars(each)[name] for each in type(owner).__mro__ if name in vars(each))
    return getattr(found, _MARK, None) is found


def apply_overrides(app: TaskSender, task: SendingTask | None, call: SendCall) -> Sequence[SendCall]:
    """Run ``call`` through the project's overrides and return the resulting calls: usually one, but any number.

    Errors from the project's code propagate.
    """
    recorder = CallRecorder(app)
    token = RECORDER.set(recorder)
    try:
        if task is None:
            app.send_task(call.name, call.args, call.kwargs, **call.options)
        else:
            task.apply_async(call.args, call.kwargs, **call.options)
    finally:
        RECORDER.reset(token)
    return recorder.calls
