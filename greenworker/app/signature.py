"""Signature: a task call to send later or after another task (``link``, ``link_error``).

It is a dict with the same six keys as Celery's, so each can read the other's in messages. Chains, groups and chords are
not supported: ``|`` raises an error that says so.
"""

from __future__ import annotations

import copy
import uuid
from collections.abc import Mapping, Sequence
from typing import Any, Generic, NoReturn, Protocol, Self, TypeVar

from greenworker.app.client import Client
from greenworker.app.generics import Returned_co
from greenworker.app.process import current_app, named_app
from greenworker.app.result import AsyncResult
from greenworker.app.send.messages import as_list, checked_signature
from greenworker.errors import AppError

Value = TypeVar("Value")

FIXED_OPTIONS = frozenset({"group_id", "stamped_headers"})  # a call cannot override these


class Callee(Protocol):
    """A task, which can be passed instead of its name."""

    name: str


class KeyAttribute(Generic[Value]):
    """Descriptor that exposes a signature's key as an attribute."""

    def __set_name__(self, owner: type[Any], name: str) -> None:
        self._name = name

    def __get__(self, signature: Signature, owner: type[Any]) -> Value:
        value: Value = signature[self._name]
        return value

    def __set__(self, signature: Signature, value: Value) -> None:
        signature[self._name] = value


class Signature(dict[str, Any], Generic[Returned_co]):
    """A task name, with the arguments and options to send it with.

    Arguments passed when sending are prepended to its own; an ``immutable`` signature ignores them. The keys are
    ``task``, ``args``, ``kwargs``, ``options``, ``subtask_type`` (None for a single task) and ``immutable``. Each is
    also an attribute.
    """

    def __init__(
        self,
        task: Callee | str | Mapping[str, Any],
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
        *,
        immutable: bool = False,
        app: Client | None = None,
        **more_options: Any,
    ) -> None:
        """``task`` may also be a signature or its dict form. Raises MalformedSignatureError if that is malformed.

        If neither ``app`` nor ``task`` provides an App, the one that is current when sending is used (App.set_current).
        """
        self.app: Client | None = app or getattr(task, "app", None)
        if isinstance(task, Mapping):
            super().__init__(checked_signature(task))
            return
        if not isinstance(task, str):
            task = task.name
        super().__init__(
            task=task,
            args=tuple(args or ()),
            kwargs=dict(kwargs or {}),
            options={**(options or {}), **more_options},
            subtask_type=None,
            immutable=immutable,
        )

    _app_name = ""  # for an unpickled signature: the name of its App

    task = KeyAttribute[str]()
    args = KeyAttribute[Sequence[Any]]()
    kwargs = KeyAttribute[dict[str, Any]]()
    options = KeyAttribute[dict[str, Any]]()
    subtask_type = KeyAttribute[str | None]()
    immutable = KeyAttribute[bool]()

    @property
    def name(self) -> str:
        """Celery's alias for ``task``."""
        return self.task

    def __repr__(self) -> str:
        given = [*map(repr, self.args), *(f"{name}={value!r}" for name, value in self.kwargs.items())]
        return f"{self.task}({', '.join(given)})"

    # --- sending and calling -------------------------------------------------------------------------------------

    @property
    def type(self) -> Any:
        """The task. Raises NotRegistered if the App does not have it, and AppError if there is no App."""
        return self._app().tasks[self.task]

    def delay(self, *args: Any, **kwargs: Any) -> AsyncResult[Returned_co]:
        """Send the task, with ``args`` prepended to the signature's own."""
        return self.apply_async(args, kwargs)

    def apply_async(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> AsyncResult[Returned_co]:
        """Send the task and return once the broker has confirmed it. Options set to None are ignored.

        Raises the same errors as ``Task.apply_async``, and AppError if there is no App.
        """
        app = self._app()
        merged_args, merged_kwargs, merged_options = self.merged(args, kwargs, options)
        task = app.tasks.find(self.task)
        if task is None:
            return app.send_task(self.task, merged_args, merged_kwargs, **merged_options)
        result: AsyncResult[Returned_co] = task.apply_async(merged_args, merged_kwargs, **merged_options)
        return result

    def apply(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> AsyncResult[Returned_co]:
        """Run the task eagerly, like ``Task.apply``."""
        merged_args, merged_kwargs, merged_options = self.merged(args, kwargs, options)
        result: AsyncResult[Returned_co] = self.type.apply(merged_args, merged_kwargs, **merged_options)
        return result

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the task's function directly."""
        merged_args, merged_kwargs, _ = self.merged(args, kwargs)
        return self.type(*merged_args, **merged_kwargs)

    # --- copying and modifying ------------------------------------------------------------------------------------

    def merged(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
    ) -> tuple[Sequence[Any], dict[str, Any], dict[str, Any]]:
        """Return the signature's arguments and options, merged with the given ones."""
        own = self.options
        given = {
            name: value
            for name, value in (options or {}).items()
            if value is not None and not (name in FIXED_OPTIONS and name in own)
        }
        if self.immutable:
            return self.args, self.kwargs, {**own, **given}
        return (*(args or ()), *self.args), {**self.kwargs, **(kwargs or {})}, {**own, **given}

    def clone(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> Signature[Returned_co]:
        """Return a copy with additional arguments and options, and its own list of links."""
        merged_args, merged_kwargs, merged_options = self.merged(args, kwargs, options)
        copied = {**self, "args": tuple(merged_args), "kwargs": dict(merged_kwargs)}
        copied["options"] = copy.deepcopy(merged_options)
        return Signature(copied, app=self.app)

    partial = clone

    def set(self, immutable: bool | None = None, **options: Any) -> Self:
        """Set ``apply_async`` options and return self."""
        if immutable is not None:
            self["immutable"] = immutable
        self.options.update(options)
        return self

    def set_immutable(self, immutable: bool) -> None:
        """Set whether arguments passed when sending are ignored."""
        self["immutable"] = immutable

    def freeze(self, task_id: str | None = None) -> AsyncResult[Returned_co]:
        """Assign the task's id, unless it already has one, and return the result for that id."""
        return self._app().AsyncResult(self.options.setdefault("task_id", task_id or str(uuid.uuid4())))

    # --- links ---------------------------------------------------------------------------------------------------

    def link(self, callback: Mapping[str, Any]) -> Mapping[str, Any]:
        """Send ``callback`` when this task succeeds, with the result as its first argument. Return ``callback``."""
        return self._add_link("link", callback)

    def link_error(self, errback: Mapping[str, Any]) -> Mapping[str, Any]:
        """Send or call ``errback`` when this task fails (see app/links.py). Return ``errback``."""
        return self._add_link("link_error", errback)

    def on_error(self, errback: Mapping[str, Any]) -> Self:
        """Like ``link_error``, but return self."""
        self.link_error(errback)
        return self

    def _add_link(self, option: str, link: Mapping[str, Any]) -> Mapping[str, Any]:
        links = as_list(self.options.get(option)) or []
        self.options[option] = links if link in links else [*links, link]
        return link

    # --- as a dict -----------------------------------------------------------------------------------------------

    def __or__(self, other: Any) -> NoReturn:
        """Raise TypeError: ``|`` would merge the two dicts, but users write it to build a chain."""
        raise TypeError("chains (a | b) are not supported; to run one task after another: a.link(b), or link=b")

    __ror__ = __ior__ = __or__

    def __deepcopy__(self, memo: dict[int, Any]) -> Signature[Returned_co]:
        return Signature(copy.deepcopy(dict(self), memo), app=self.app)

    def __reduce__(self) -> tuple[Any, ...]:
        # Pickle only the App's name: the process that reads the message may only have an App with a different name.
        return Signature, (dict(self),), {"_app_name": self._app_name if self.app is None else self.app.name}

    def _app(self) -> Client:
        app = self.app or named_app(self._app_name) or current_app()
        if app is None:
            raise AppError(
                f"the signature of {self.task} has no App, and none exists yet: import a module that creates one"
            )
        return app


signature = Signature  # Celery's alias


def read_signature(value: Any, app: Client) -> Signature:
    """Parse a signature from a message. Raises MalformedSignatureError."""
    return Signature(checked_signature(value), app=app)
