"""The context of a running task (what ``self.request`` returns), and how to find the current one.

The worker sets CURRENT in a new ``contextvars.Context`` for every run. Calling a task as a function sets it for the
duration of that call, so ``self.request`` can distinguish the two. In a worker, CURRENT holds the run itself, which
creates its TaskContext lazily: most tasks never ask for it, and this saves 4 MB for 10,000 sleeping tasks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Protocol

from greenworker.base.current import CURRENT as ANY_CURRENT
from greenworker.protocol.locks import forwardable
from greenworker.protocol.message import Envelope, TaskMessage, decode_again


@dataclass(slots=True, eq=False)
class TaskContext:
    """One run of one task. Names are Celery's; ``eta`` and ``expires`` are aware UTC datetimes, limits are seconds.

    The code that starts the run fills it in, except for ``max_retries`` (set by ``Task.retry``) and ``entered`` (set by
    ``Task.__call__``). app/checkpoints.py sets ``checkpoint_json`` and ``stopped_at_checkpoint``.
    """

    id: str | None = None
    task: str | None = None
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    retries: int = 0
    eta: datetime | None = None
    expires: datetime | None = None
    delivery_info: dict[str, Any] = field(default_factory=dict)  # exchange, routing_key, priority, redelivered
    hostname: str | None = None
    headers: Mapping[str, Any] = field(default_factory=dict)
    root_id: str | None = None
    parent_id: str | None = None
    group: str | None = None
    group_index: int | None = None
    shadow: str | None = None
    correlation_id: str | None = None
    reply_to: str | None = None
    callbacks: list[Any] | None = None
    errbacks: list[Any] | None = None
    chain: list[Any] | None = None
    chord: Any = None
    time_limit: float | None = None
    soft_time_limit: float | None = None
    ignore_result: bool = False
    is_eager: bool = False
    called_directly: bool = False
    origin: str | None = None
    acks_late: bool = True
    queue: str | None = None  # the queue that the message came from
    max_retries: int | None = None  # the value that this run passed to Task.retry; autoretry in the same run honors it
    entered: bool = False  # a subclass's __call__ has called Task.__call__, which runs the body
    caller: TaskContext | None = None  # for a direct call: the caller's context
    outer: HasContext | None = None  # for a direct or eager call: the value of CURRENT that it hides
    message: TaskMessage | None = None  # the message that the worker received; None for a direct call
    envelope: Callable[[], Envelope] | None = None  # re-reads that message
    cached_original: TaskMessage | None = None  # the cache of ``original_message``
    checkpoints: CheckpointReader | None = None  # None for a direct call
    checkpoint_json: str | None = None  # None until it has been read or saved
    stopped_at_checkpoint: bool = False

    def task_context(self) -> TaskContext:
        """Return self (see HasContext)."""
        return self

    @property
    def stopwatch(self) -> Any:
        """For a direct or eager call in a worker: the stopwatch of the run that has made it (``base/stopwatch``)."""
        return getattr(self.outer, "stopwatch", None)

    @property
    def timelimit(self) -> tuple[float | None, float | None]:
        """The hard and soft time limits in seconds, as Celery's messages carry them."""
        return self.time_limit, self.soft_time_limit

    @property
    def checkpoint(self) -> Any:
        """The last value that this or an earlier run has stored with ``Task.checkpoint``, or None.

        The first use in a run reads the result store, and raises like ``Task.checkpoint``.
        """
        return None if self.checkpoints is None else self.checkpoints.read(self)

    def original_message(self) -> TaskMessage | None:
        """Return ``message`` as it arrived, before the task mutated any lists or dicts in its arguments."""
        if self.cached_original is None and self.message is not None and self.envelope is not None:
            self.cached_original = decode_again(self.envelope(), self.message)
        return self.cached_original or self.message

    def get(self, name: str, default: Any = None) -> Any:
        """Return the named attribute, or ``default``."""
        return getattr(self, name, default)

    @classmethod
    def of(
        cls,
        message: TaskMessage,
        *,
        hostname: str | None = None,
        delivery_info: Mapping[str, Any] | None = None,
        acks_late: bool = True,
        queue: str | None = None,
        ignore_result: bool | None = None,
    ) -> TaskContext:
        """Build the context for a worker's run of ``message``.

        If ``ignore_result`` is None, the message's own value is used.
        """
        return cls(
            id=message.id,
            task=message.task,
            args=message.args,
            kwargs=message.kwargs,
            retries=message.retries,
            eta=message.eta,
            expires=message.expires,
            delivery_info=dict(delivery_info or {}),
            hostname=hostname,
            headers=forwardable(message.headers),
            root_id=message.root_id,
            parent_id=message.parent_id,
            group=message.group,
            group_index=message.group_index,
            shadow=message.shadow,
            correlation_id=message.correlation_id,
            reply_to=message.reply_to,
            callbacks=message.callbacks,
            errbacks=message.errbacks,
            chain=message.chain,
            chord=message.chord,
            time_limit=message.time_limit,
            soft_time_limit=message.soft_time_limit,
            ignore_result=bool(message.ignore_result) if ignore_result is None else ignore_result,
            origin=message.origin,
            acks_late=acks_late,
            queue=queue,
            message=message,
        )


class CheckpointReader(Protocol):
    """The part of ``checkpoints.Checkpoints`` that a context uses."""

    def read(self, context: TaskContext) -> Any: ...


class HasContext(Protocol):
    """The value of CURRENT: a TaskContext, or a worker's run, which creates its context lazily."""

    def task_context(self) -> TaskContext:
        """Return the context, which is the same object on every call."""


CURRENT: ContextVar[HasContext | None] = ANY_CURRENT


def current_context() -> TaskContext | None:
    """Return the context of the innermost running or directly called task, or None outside a task."""
    current = CURRENT.get()
    return None if current is None else current.task_context()


def worker_context() -> TaskContext | None:
    """Return the context of the task that the worker is running, skipping direct calls. None outside a worker."""
    context = current_context()
    while context is not None and context.called_directly:
        context = context.caller
    return context


@contextmanager
def direct_call(task: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Iterator[TaskContext]:
    """Make a direct call of ``task`` the current context within the block."""
    context = TaskContext(task=task, args=args, kwargs=kwargs, called_directly=True, caller=current_context())
    with running(context):
        yield context


@contextmanager
def running(context: TaskContext) -> Iterator[None]:
    """Make ``context`` the current context within the block."""
    if (outer := CURRENT.get()) is not context:
        context.outer = outer
    token = CURRENT.set(context)
    try:
        yield
    finally:
        CURRENT.reset(token)
