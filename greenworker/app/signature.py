"""Signature: a call of a task, to be sent later or after another task (``link``, ``link_error``).

It is a dict with the same six keys as Celery's, so that each can read the other's in messages. There are no chains,
groups and chords: ``|`` raises an error that says so.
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

KEPT_OPTIONS = frozenset({"group_id", "stamped_headers"})  # a call cannot override these


class Callee(Protocol):
    """The task of a signature, which may be given in place of its name."""

    name: str


class Key(Generic[Value]):
    """Descriptor that makes a key of a signature an attribute."""

    def __set_name__(self, owner: type[Any], name: str) -> None:
        self._name = name

    def __get__(self, signature: Signature, owner: type[Any]) -> Value:
        value: Value = signature[self._name]
        return value

    def __set__(self, signature: Signature, value: Value) -> None:
        signature[self._name] = value


class Signature(dict[str, Any], Generic[Returned_co]):
    """A task's name, with the arguments and options to send it with.

    Arguments given at sending are put before its own; an ``immutable`` signature ignores them. Keys: ``task``,
    ``args``, ``kwargs``, ``options``, ``subtask_type`` (None for a single task) and ``immutable``. Each is also an
    attribute.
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
        """``task`` may also be a signature, or a dict that holds one. Raises MalformedSignatureError if that is
        malformed.

        If neither ``app`` nor ``task`` gives an App, the one that is current at sending is used (App.set_current).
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

    _app_name = ""  # of the App that a pickled signature had

    task = Key[str]()
    args = Key[Sequence[Any]]()
    kwargs = Key[dict[str, Any]]()
    options = Key[dict[str, Any]]()
    subtask_type = Key[str | None]()
    immutable = Key[bool]()

    @property
    def name(self) -> str:
        """The task's name, under Celery's other name."""
        return self.task

    def __repr__(self) -> str:
        given = [*map(repr, self.args), *(f"{name}={value!r}" for name, value in self.kwargs.items())]
        return f"{self.task}({', '.join(given)})"

    # --- sending and calling -------------------------------------------------------------------------------------

    @property
    def type(self) -> Any:
        """The task. Raises NotRegistered if its App does not have it, AppError if there is no App."""
        return self._app().tasks[self.task]

    def delay(self, *args: Any, **kwargs: Any) -> AsyncResult[Returned_co]:
        """Send it, with ``args`` before its own."""
        return self.apply_async(args, kwargs)

    def apply_async(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> AsyncResult[Returned_co]:
        """Send it; returns when the broker has confirmed the message. Options that are None count as not given.

        Raises what ``Task.apply_async`` raises, and AppError if there is no App.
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
        """Run it here and now, as ``Task.apply`` does."""
        merged_args, merged_kwargs, merged_options = self.merged(args, kwargs, options)
        result: AsyncResult[Returned_co] = self.type.apply(merged_args, merged_kwargs, **merged_options)
        return result

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the task's function here."""
        merged_args, merged_kwargs, _ = self.merged(args, kwargs)
        return self.type(*merged_args, **merged_kwargs)

    # --- making others of it -------------------------------------------------------------------------------------

    def merged(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
    ) -> tuple[Sequence[Any], dict[str, Any], dict[str, Any]]:
        """Its arguments and options, merged with those given."""
        own = self.options
        given = {
            name: value
            for name, value in (options or {}).items()
            if value is not None and not (name in KEPT_OPTIONS and name in own)
        }
        if self.immutable:
            return self.args, self.kwargs, {**own, **given}
        return (*(args or ()), *self.args), {**self.kwargs, **(kwargs or {})}, {**own, **given}

    def clone(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> Signature[Returned_co]:
        """A copy with additional arguments and options, and with its own list of links."""
        merged_args, merged_kwargs, merged_options = self.merged(args, kwargs, options)
        copied = {**self, "args": tuple(merged_args), "kwargs": dict(merged_kwargs)}
        copied["options"] = copy.deepcopy(merged_options)
        return Signature(copied, app=self.app)

    partial = clone

    def set(self, immutable: bool | None = None, **options: Any) -> Self:
        """Set options, as ``apply_async`` takes them; returns itself."""
        if immutable is not None:
            self["immutable"] = immutable
        self.options.update(options)
        return self

    def set_immutable(self, immutable: bool) -> None:
        """Set whether it ignores arguments given at sending."""
        self["immutable"] = immutable

    def freeze(self, task_id: str | None = None) -> AsyncResult[Returned_co]:
        """Fix the id of the task to be sent, unless it has one already. Returns the result with that id."""
        return self._app().AsyncResult(self.options.setdefault("task_id", task_id or str(uuid.uuid4())))

    # --- links ---------------------------------------------------------------------------------------------------

    def link(self, callback: Mapping[str, Any]) -> Mapping[str, Any]:
        """Send ``callback`` when this task succeeds, with its result as the first argument; returns ``callback``."""
        return self._add_link("link", callback)

    def link_error(self, errback: Mapping[str, Any]) -> Mapping[str, Any]:
        """Send or call ``errback`` when this task fails (app/links.py says which); returns ``errback``."""
        return self._add_link("link_error", errback)

    def on_error(self, errback: Mapping[str, Any]) -> Self:
        """As ``link_error``, but returns itself."""
        self.link_error(errback)
        return self

    def _add_link(self, option: str, link: Mapping[str, Any]) -> Mapping[str, Any]:
        links = as_list(self.options.get(option)) or []
        self.options[option] = links if link in links else [*links, link]
        return link

    # --- as a dict -----------------------------------------------------------------------------------------------

    def __or__(self, other: Any) -> NoReturn:
        """Raises TypeError: ``|`` would merge the two dicts, but people write it to make a chain."""
        raise TypeError("chains (a | b) are not here; to run one task after another: a.link(b), or link=b")

    __ror__ = __ior__ = __or__

    def __deepcopy__(self, memo: dict[int, Any]) -> Signature[Returned_co]:
        return Signature(copy.deepcopy(dict(self), memo), app=self.app)

    def __reduce__(self) -> tuple[Any, ...]:
        # Not with the App itself: whoever reads a signature in a message may have only one of another name.
        return Signature, (dict(self),), {"_app_name": self._app_name if self.app is None else self.app.name}

    def _app(self) -> Client:
        app = self.app or named_app(self._app_name) or current_app()
        if app is None:
            raise AppError(
                f"the signature of {self.task} knows no App, and there is none yet: import the module of one"
            )
        return app


signature = Signature  # Celery's other name


def read_signature(value: Any, app: Client) -> Signature:
    """The signature that a message carries as ``value``. Raises MalformedSignatureError."""
    return Signature(checked_signature(value), app=app)
