"""What a project's own ``apply_async`` or ``send_task`` makes of a call, for those who publish messages by themselves.

People override these two to add what each of their messages must have, such as a tenant or a trace. Beat, links and
retries publish in ways of their own, and so cannot just call them. So the override runs, and the calls that it makes in
the end are returned, not sent.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, Protocol, TypeVar

from greenworker.app.send.messages import new_id
from greenworker.base.records import record

Function = TypeVar("Function", bound=Callable[..., Any])

_MARK = "__greenworker_original__"


@record
class Call:
    """The arguments of ``Client.send_task``."""

    name: str
    args: Sequence[Any] | None
    kwargs: Mapping[str, Any] | None
    options: Mapping[str, Any]


class Sender(Protocol):
    """What is asked of an App here."""

    @property
    def send_task(self) -> Callable[..., Any]:
        """Sends a task by its name."""


class SendingTask(Protocol):
    """What is asked of a task here."""

    @property
    def apply_async(self) -> Callable[..., Any]:
        """Sends the task."""


class Keeper:
    """Keeps what is sent with ``app`` while it is in force."""

    def __init__(self, app: Sender) -> None:
        self.app = app
        self.calls: list[Call] = []

    def keep(
        self, name: str, args: Sequence[Any] | None, kwargs: Mapping[str, Any] | None, options: Mapping[str, Any]
    ) -> str:
        """Keep a call; returns the id of its task."""
        task_id = str(options.get("task_id") or new_id())
        self.calls.append(Call(name, args, kwargs, {**options, "task_id": task_id}))
        return task_id


KEEPER: ContextVar[Keeper | None] = ContextVar("greenworker_keeper", default=None)


def original(function: Function) -> Function:
    """Marks greenworker's own method, so that any other in its place is recognised, one that wraps it included."""
    setattr(function, _MARK, function)
    return function


def is_overridden(app: Sender, task: SendingTask | None) -> bool:
    """Whether the project has its own way to send ``task``; None: one that it does not know."""
    return not _is_original(app, "send_task") or (task is not None and not _is_original(task, "apply_async"))


def _is_original(owner: object, name: str) -> bool:
    found = vars(owner).get(name)
    if found is None:
        found = next(vars(each)[name] for each in type(owner).__mro__ if name in vars(each))
    return getattr(found, _MARK, None) is found


def calls_made(app: Sender, task: SendingTask | None, call: Call) -> Sequence[Call]:
    """What the project's own way to send makes of ``call``: usually one call, but it may be none, or several.

    Raises what the project's code raises.
    """
    keeper = Keeper(app)
    token = KEEPER.set(keeper)
    try:
        if task is None:
            app.send_task(call.name, call.args, call.kwargs, **call.options)
        else:
            task.apply_async(call.args, call.kwargs, **call.options)
    finally:
        KEEPER.reset(token)
    return keeper.calls
