"""Signature, a task call to send later, and the workflows that are made of signatures: chain, group, chord, chunks.

A signature is a dict with the same six keys as Celery's, so each can read the other's in messages. A workflow is a
signature with a ``subtask_type``, and has its parts in ``kwargs``. How it runs is in app/workflow.py.
"""

from __future__ import annotations

import copy
import uuid
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Generic, Protocol, Self, cast

from greenworker.app import workflow
from greenworker.app.client import Client
from greenworker.app.generics import Returned_co
from greenworker.app.process import current_app, named_app
from greenworker.app.result import AsyncResult, GroupResult
from greenworker.app.send import workflows
from greenworker.app.send.messages import as_list, checked_signature
from greenworker.app.send.routes import route
from greenworker.app.workflow import CHAIN, CHORD, GROUP
from greenworker.errors import AppError
from greenworker.protocol.locks import TYPES_HEADER

FIXED_OPTIONS = frozenset({"group_id", "stamped_headers"})  # a call cannot override these


class Callee(Protocol):
    """A task, which can be passed instead of its name."""

    name: str


class KeyAttribute[Value]:
    """Descriptor that exposes a signature's key as an attribute."""

    def __set_name__(self, owner: type[Any], name: str) -> None:
        self._name = name

    def __get__(self, signature: Signature, owner: type[Any]) -> Value:
        value: Value = signature[self._name]
        return value

    def __set__(self, signature: Signature, value: Value) -> None:
        signature[self._name] = value


class Signature(dict[str, Any], Generic[Returned_co]):  # noqa: UP046 - see app/generics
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

    @property
    def id(self) -> str | None:
        """The task's id, if it has been assigned."""
        return self.options.get("task_id")

    def __repr__(self) -> str:
        if self.subtask_type in {CHAIN, GROUP, CHORD}:
            parts = [repr(Signature(each)) for each in workflow.members(self)]
            text = " | ".join(parts) if self.subtask_type == CHAIN else f"group({', '.join(parts)})"
            return f"{text} | {Signature(body)!r}" if (body := self.kwargs.get("body")) else text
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

        Raises the same errors as ``Task.apply_async``, and AppError if there is no App or a chord cannot be counted.
        """
        app = self._app()
        if self.subtask_type is not None:
            node = workflow.normalize(self, args, kwargs, options)
            if app.settings.task.always_eager:
                return cast("AsyncResult[Returned_co]", workflows.send_eagerly(app, node))
            return cast("AsyncResult[Returned_co]", workflows.send(app, node))
        merged_args, merged_kwargs, merged_options = self.merged(args, kwargs, options)
        task = app.tasks.find(self.task)
        if task is None:
            return app.send_task(self.task, merged_args, merged_kwargs, **merged_options)
        result: AsyncResult[Returned_co] = task.apply_async(merged_args, merged_kwargs, **merged_options)
        return result

    async def adelay(self, *args: Any, **kwargs: Any) -> AsyncResult[Returned_co]:
        """Like ``delay``, without blocking the event loop."""
        return await self.aapply_async(args, kwargs)

    async def aapply_async(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> AsyncResult[Returned_co]:
        """Like ``apply_async``, without blocking the event loop."""
        return await self._app().send_in_thread(lambda: self.apply_async(args, kwargs, **options))

    def apply(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> AsyncResult[Returned_co]:
        """Run the task eagerly, like ``Task.apply``."""
        if self.subtask_type is not None:
            throw = options.pop("throw", None)
            node = workflow.normalize(self, args, kwargs, options)
            return cast("AsyncResult[Returned_co]", self._app().apply_workflow(node, throw=throw))
        merged_args, merged_kwargs, merged_options = self.merged(args, kwargs, options)
        result: AsyncResult[Returned_co] = self.type.apply(merged_args, merged_kwargs, **merged_options)
        return result

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the task's function directly. As in Celery, calling a workflow sends it."""
        if self.subtask_type is not None:
            return self.apply_async(args, kwargs)
        merged_args, merged_kwargs, _ = self.merged(args, kwargs)
        headers = self.options.get("headers") or {}
        if TYPES_HEADER in headers and (typed := self.type.typed_call):
            merged_args, merged_kwargs = typed.load_arguments(merged_args, merged_kwargs, headers)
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

    def clone(self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any) -> Self:
        """Return a copy with additional arguments and options, and its own list of links."""
        merged_args, merged_kwargs, merged_options = self.merged(args, kwargs, options)
        copied = {**self, "args": tuple(merged_args), "kwargs": dict(merged_kwargs)}
        copied["options"] = copy.deepcopy(merged_options)
        if self.subtask_type is not None:  # its keyword arguments have their own key, beside its parts
            added = {} if self.immutable else kwargs or {}
            copied["kwargs"] = {**self.kwargs, "kwargs": {**self.kwargs.get("kwargs", {}), **added}}
            for name in self.kwargs.keys() & {"tasks", "header", "body"}:
                copied["kwargs"][name] = _copies(self.kwargs[name])
        return self._like(copied)

    def _like(self, content: Mapping[str, Any]) -> Self:
        """Return a signature of the same class and App, with this content."""
        other = type(self).__new__(type(self))
        other.update(content)
        vars(other).update(vars(self))
        return other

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
        if self.subtask_type is not None:
            workflow.end_of(self)["options"].setdefault("task_id", task_id or self.id)
            workflow.assign_ids(self)
            node = workflow.normalize(self)
            workflow.assign_ids(node)
            return cast("AsyncResult[Returned_co]", workflows.result_of(self._app(), node))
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

    def __or__(self, other: Any) -> Signature[Any]:  # type: ignore[override]
        """Return the chain of the two. If this is a group, that is a chord."""
        if not isinstance(other, Mapping) or "task" not in other:
            raise TypeError(f"a | b: expected a signature, such as task.s(), after {self!r}; got {other!r}")
        if self.subtask_type == GROUP:
            return chord(self, other)
        is_plain_chain = self.subtask_type == CHAIN and not (self.args or self.options or self.immutable)
        if is_plain_chain and not self.kwargs.get("kwargs"):  # so that a long chain is not deeply nested
            return chain(*workflow.members(self), other, app=self.app)
        return chain(self, other)

    def __ror__(self, other: Any) -> Signature[Any]:  # type: ignore[override]
        return Signature(other, app=self.app) | self

    __ior__ = __or__

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self._like(copy.deepcopy(dict(self), memo))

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


def _copies(parts: Any) -> Any:
    """Copy a signature or a list of them, so that ids assigned in a workflow do not reach the caller's objects."""
    if isinstance(parts, (list, tuple)):
        return [_copies(checked_signature(each) if not isinstance(each, Signature) else each) for each in parts]
    return parts if parts is None else (parts if isinstance(parts, Signature) else Signature(parts)).clone()


class Workflow(Signature[Any]):
    """The base of chain, group and chord. Its App is that of its first part."""

    def __init__(self, kind: str, options: dict[str, Any], **parts: Any) -> None:
        app, immutable = options.pop("app", None), options.pop("immutable", False)
        super().__init__(workflow.new_node(kind, options, **{name: _copies(each) for name, each in parts.items()}))
        self.immutable = immutable
        found = [*workflow.members(self), self.kwargs.get("body")]
        self.app = app or next((each.app for each in found if each is not None and each.app is not None), None)

    @property
    def tasks(self) -> list[Signature]:
        """The steps of a chain, the members of a group, or the header of a chord."""
        return workflow.members(self)


def _listed(tasks: tuple[Any, ...]) -> list[Any]:
    """Return the signatures, which were passed one by one or as one iterable."""
    is_iterable = len(tasks) == 1 and isinstance(tasks[0], Iterable) and not isinstance(tasks[0], (Mapping, str))
    return list(tasks[0] if is_iterable else tasks)


class chain(Workflow):  # noqa: N801 - Celery's name
    """Tasks that run one after another, each with the result of the one before: ``chain(a, b)`` or ``a | b``."""

    def __init__(self, *tasks: Any, **options: Any) -> None:
        super().__init__(CHAIN, options, tasks=_listed(tasks))


class group(Workflow):  # noqa: N801 - Celery's name
    """Tasks that run in parallel: ``group(a, b)`` or ``group(add.s(n, n) for n in numbers)``."""

    def __init__(self, *tasks: Any, **options: Any) -> None:
        super().__init__(GROUP, options, tasks=_listed(tasks))

    def delay(self, *args: Any, **kwargs: Any) -> GroupResult:  # type: ignore[override]
        """Send all members, with ``args`` prepended to their own."""
        return self.apply_async(args, kwargs)

    def apply_async(  # type: ignore[override]
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> GroupResult:
        """Send all members with these arguments and options. ``task_id`` is the id of the group."""
        if options.get("link") is not None:
            raise TypeError("a group takes no link; to run a task after all its members: group(...) | task.s()")
        return cast(GroupResult, super().apply_async(args, kwargs, **options))

    async def adelay(self, *args: Any, **kwargs: Any) -> GroupResult:  # type: ignore[override]
        """Like ``delay``, without blocking the event loop."""
        return await self.aapply_async(args, kwargs)

    async def aapply_async(  # type: ignore[override]
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> GroupResult:
        """Like ``apply_async``, without blocking the event loop."""
        return cast(GroupResult, await super().aapply_async(args, kwargs, **options))

    def __call__(self, *args: Any, **options: Any) -> GroupResult:
        """Send the group. As in Celery, keyword arguments are options."""
        return self.apply_async(args, **options)

    def skew(self, start: float = 1.0, stop: float | None = None, step: float = 1.0) -> Self:
        """Give the members countdowns that grow by ``step`` from ``start`` to at most ``stop``. Return self."""
        for index, task in enumerate(self.tasks):
            task.set(countdown=min(start + index * step, stop or float("inf")))
        return self


class chord(Workflow):  # noqa: N801 - Celery's name
    """A group, the header, and a body that gets the list of its results: ``chord(header, body)`` or ``group | body``.

    If a member fails, the body fails with ChordError instead of running, and its errbacks are called.
    """

    def __init__(self, header: Any, body: Mapping[str, Any] | None = None, **options: Any) -> None:
        is_group = isinstance(header, Mapping) and header.get("subtask_type") == GROUP
        super().__init__(CHORD, options, header=header if is_group else _listed((header,)), body=body)
        self.kwargs["kwargs"] = {}  # Celery requires the key

    @property
    def body(self) -> Signature | None:
        """The signature that follows the header."""
        return self.kwargs["body"]  # type: ignore[no-any-return]

    def __call__(self, body: Mapping[str, Any] | None = None, **options: Any) -> AsyncResult:
        """Send the chord, as in ``chord(header)(body)``."""
        whole = self.clone()
        whole.kwargs["body"] = _copies(body or self.body)
        return whole.apply_async(**options)


class chunks(group):  # noqa: N801 - Celery's name
    """A group whose members each call ``task`` ``n`` times, with the next argument tuples from ``it``."""

    def __init__(self, task: Signature, it: Iterable[Sequence[Any]], n: int, **options: Any) -> None:
        if not isinstance(n, int) or n < 1:
            raise ValueError(f"chunks of {task.task}: expected a size of 1 or more, got {n!r}")
        items = list(it)
        parts = [mapped("celery.starmap", task, items[start : start + n]) for start in range(0, len(items), n)]
        super().__init__(parts, **{"app": task.app, **options})

    def group(self) -> Self:
        """Return self. In Celery, chunks must first be converted to a group."""
        return self


def mapped(name: str, task: Signature, it: Iterable[Any]) -> Signature[list[Any]]:
    """Return a call of the built-in task ``name``, which calls ``task`` for each item. It goes to that task's queue."""
    app = task._app()
    routed = route(app.router, app.settings.routes, task.task, (), {}, {})
    queue = task.options.get("queue") or routed.get("queue") or getattr(app.tasks.find(task.task), "queue", None)
    options = {"queue": queue} if queue else {}
    return Signature(name, (), {"task": dict(task), "it": list(it)}, options, immutable=True, app=task.app)


def read_signature(value: Any, app: Client) -> Signature:
    """Parse a signature from a message. Raises MalformedSignatureError."""
    return Signature(checked_signature(value), app=app)
