"""CeleryRequest: a request for a task of a Celery project, with the Request that Celery's worker would have for it.

Celery's Request knows what its worker does when a task has ended, was too slow or is not wanted: what is stored, which
chord fails, which links and hooks are called, whether the message is acked. So the bridge asks it, and does not do the
same again. Only the ack is ours: Celery's Request tells what it wants, and the settler does it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import ref

from celery.app.task import Context
from celery.exceptions import SoftTimeLimitExceeded
from celery.worker.strategy import hybrid_to_proto2

from greenworker.app.context import CURRENT
from greenworker.app.task import Task
from greenworker.bridge.client import CeleryClient
from greenworker.consumer.handlers import ReceivedMessage
from greenworker.errors import StopTask
from greenworker.execution.request import RUNNING, Request, look_up
from greenworker.protocol.message import Envelope, TaskMessage, embed, encode_task

if TYPE_CHECKING:
    from greenworker.execution.interruption import TimeLimits
    from greenworker.execution.links import Link
    from greenworker.pool.base import Run
    from greenworker.results.record import Record


class CeleryTask(Task):
    """A task of the worker's registry that stands for ``celery``, the project's own (``tasks`` makes it)."""

    app: CeleryClient
    celery: Any
    request_class: Any  # celery.worker.request.Request, or the project's own


class CeleryRequest(Request):
    """``told``: Celery's code knows how the task has ended, and has stored what there is to store.

    ``requeue`` is set if Celery's Request has rejected the message: whether it is to go back to its queue. ``results``
    sets it, too, for a result that cannot be stored.
    ``announced``: Celery's strategy has logged that it came, and sent the signal.
    ``start_limits`` is set by the executor for a run that has not reached the body yet, and starts its time limits.
    ``runs_plainly``: it runs without Celery's tracer (``plain``), from before the body until all have heard of its end.
    ``record``: its result, which the settler has to store (``written_results``).
    ``successors``: the retry or replacement that the task has sent, which the settler has to publish (``sending``).
    """

    __slots__ = (
        "__weakref__",
        "_celery",
        "_seen",
        "announced",
        "record",
        "requeue",
        "runs_plainly",
        "start_limits",
        "successors",
        "told",
    )

    task: CeleryTask

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.told = self.announced = self.runs_plainly = False
        self.requeue: bool | None = None
        self.start_limits: Callable[[Request, Run], TimeLimits | None] | None = None
        self._celery: Any = None
        self._seen: Any = None
        self.record: Record | None = None
        self.successors: tuple[Link, ...] = ()

    def __getattr__(self, name: str) -> Any:
        """What else Celery's Request has, for those who find this one in ``celery.worker.state``."""
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.celery, name)

    @property
    def soft_time_limit(self) -> float | None:
        """See Request. For Celery, 0 is no limit: neither in the message, whose task's limit then holds, nor there."""
        return self.message.soft_time_limit or (self.task.for_runs or look_up(self.task)).soft_time_limit or None

    @property
    def time_limit(self) -> float | None:
        """The same."""
        return self.message.time_limit or (self.task.for_runs or look_up(self.task)).time_limit or None

    @property
    def celery(self) -> Any:
        """The Request of Celery, or the task's own subclass of it; made when it is first needed."""
        if self._celery is None:
            self._celery = self._make()
        return self._celery

    def use(self, celery: Any) -> None:
        """Take the Request that Celery's strategy has made."""
        celery._on_ack, celery.on_reject = _acked, partial(_rejected, ref(self))
        self._celery = celery
        self.announced = True

    def _make(self) -> Any:
        task = self.task.celery
        message, envelope = self.message, self.delivery.envelope
        body = (list(message.args), message.kwargs, embed(message))
        return self.task.request_class(
            ReceivedMessage(message, self.delivery, envelope),
            on_ack=_acked,
            on_reject=partial(_rejected, ref(self)),
            hostname=self.task.app.hostname,
            app=task.app,
            task=task,
            body=body,
            headers=headers_of(message, envelope),
            decoded=True,
        )

    def arguments(self) -> dict[str, Any]:
        """What Celery's tracer makes ``self.request`` of."""
        request: dict[str, Any] = self.celery.request_dict
        request.update(embed(self.message), is_eager=False)
        return request

    @property
    def seen(self) -> Any:
        """What a plain task sees as ``self.request``, made when it first looks."""
        if self._seen is None:
            message = self.message
            self._seen = Context(self.arguments(), args=message.args, kwargs=message.kwargs, called_directly=False)
        return self._seen

    @property
    def has_children(self) -> bool:
        """Whether a plain task may have called others."""
        return self._seen is not None and bool(self._seen.children)

    # --- in the slot, around the body ---------------------------------------------------------------------------

    def awaits(self, task: Any) -> bool:
        """Whether the body of ``task`` (Celery's), which is about to be called, is what this request is there for."""
        return self.start_limits is not None and task is self.task.celery

    def begin_body(self) -> None:
        """From now on a time limit, a revoke and the end of the worker may raise exceptions here."""
        run, start_limits = self.run, self.start_limits
        assert run is not None
        assert start_limits is not None
        self.start_limits = None
        run.interruptible = True
        if self.stopping is not None:  # while hooks and receivers ran before the body
            run.raise_here(StopTask(self.stopping))
        self.limits = start_limits(self, run)

    def end_body(self) -> None:
        """They may not any more. Raises StopTask again if the body has swallowed it: it has not succeeded."""
        run, limits = self.run, self.limits
        assert run is not None
        run.interruptible = False
        if limits is not None:
            limits.end()
            self.limits = None
        if isinstance(run.interrupted, StopTask):
            raise run.interrupted
        if isinstance(run.interrupted, SoftTimeLimitExceeded):
            self.celery.on_timeout(True, self.soft_time_limit)


def own_request(task_id: str | None) -> CeleryRequest | None:
    """The request that runs here, if it has this id and is not settled yet."""
    request = CURRENT.get()
    return (
        request if isinstance(request, CeleryRequest) and request.id == task_id and request.stage is RUNNING else None
    )


def _acked(logger: Any, errors: Any) -> None:
    """Celery's Request wants the message acked, as nearly always: the settler does it."""


def _rejected(request: ref[CeleryRequest], logger: Any, errors: Any, requeue: bool) -> None:
    """It wants it rejected. The reference is weak: two that know each other are left to the garbage collector."""
    if (found := request()) is not None:
        found.requeue = requeue


def headers_of(message: TaskMessage, envelope: Envelope) -> Mapping[str, Any]:
    """The headers of protocol 2. For a message of protocol 1, they are what Celery's worker makes of its body."""
    if message.protocol == 2:
        return envelope.headers
    bare = replace(message, args=(), kwargs={}, callbacks=None, errbacks=None, chord=None)  # those need not be JSON
    body = json.loads(encode_task(bare, protocol=1).body)
    headers: dict[str, Any] = hybrid_to_proto2(envelope, body)[1]
    return headers
