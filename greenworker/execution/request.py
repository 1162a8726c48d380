"""One message on its way through this worker: what came, which task it is for, and how far it is.

The rule this file keeps: everything that changes a request's stage goes through ``Request.move``, which looks it up in
one table. An illegal move is a fault of the worker and names event and stage.
"""

from __future__ import annotations

import enum
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Protocol

from greenworker.app.context import TaskContext
from greenworker.app.hooks import ExceptionInfo
from greenworker.app.options import RunOptions
from greenworker.broker.delivery import Delivery, Settlement
from greenworker.errors import Retry
from greenworker.protocol.message import Envelope, TaskMessage, as_sent
from greenworker.protocol.redelivery import RETURNED, returned

if TYPE_CHECKING:
    from greenworker.app.task import Task
    from greenworker.base.clock import TimerEntry
    from greenworker.execution.inflight import Entry
    from greenworker.execution.outcome import Outcome
    from greenworker.pool.base import Run


class Stage(enum.Enum):
    """How far a request is."""

    __hash__ = object.__hash__  # Enum's own is Python code, and every move looks two members up

    RECEIVED = "received"
    DEFERRED = "deferred"  # waits here for its ETA or its rate limit
    WAITING = "waiting"  # in the pool's line
    RUNNING = "running"  # in a slot, where its body runs unless it is unwanted
    FINISHED = "finished"  # has an outcome that is being settled
    SETTLED = "settled"  # acked, requeued, replaced or dropped


class Move(enum.Enum):
    """What can happen to a request."""

    __hash__ = object.__hash__

    DEFER = "defer"
    SUBMIT = "submit"
    START = "start"
    FINISH = "finish"
    SETTLE = "settle"


MOVES: Mapping[Stage, Mapping[Move, Stage]] = {
    Stage.RECEIVED: {
        Move.DEFER: Stage.DEFERRED,
        Move.SUBMIT: Stage.WAITING,
        Move.SETTLE: Stage.SETTLED,  # parked on the broker, given back
    },
    Stage.DEFERRED: {
        Move.DEFER: Stage.DEFERRED,  # its ETA is over, now its rate limit holds it
        Move.SUBMIT: Stage.WAITING,
        Move.SETTLE: Stage.SETTLED,
    },
    Stage.WAITING: {
        Move.START: Stage.RUNNING,  # also if it is expired or revoked: that outcome, too, needs a slot
        Move.SETTLE: Stage.SETTLED,  # given back
    },
    Stage.RUNNING: {Move.FINISH: Stage.FINISHED},
    Stage.FINISHED: {Move.SETTLE: Stage.SETTLED},
    Stage.SETTLED: {},
}


HOOKS = ("on_accepted", "on_timeout", "on_success", "on_failure", "on_retry")  # methods of a Request

Identity = str | tuple[str, int, str | None, int]


def identity_of(message: TaskMessage) -> Identity:
    """What makes two deliveries the same work: task id and retries. (A tuple only where the id is not enough.)

    Celery's ``Task.replace`` keeps both, so the parent and the nesting level tell a replacement from the replaced task.
    """
    if message.retries or message.parent_id:
        return message.id, message.retries, message.parent_id, message.replaced_task_nesting
    return message.id


# An enum's members are slow to reach in Python 3.11. These are reached for every task.
WAITING, RUNNING, FINISHED, SETTLED = Stage.WAITING, Stage.RUNNING, Stage.FINISHED, Stage.SETTLED
SUBMIT, START, FINISH, SETTLE = Move.SUBMIT, Move.START, Move.FINISH, Move.SETTLE
_RECEIVED = Stage.RECEIVED


class IllegalStageError(RuntimeError):
    """A request was asked for something that its stage does not allow."""


class RunningLimits(Protocol):
    """The time limits of a body that runs now, as those see them who watch the loop: see interruption.TimeLimits."""

    due_at: float

    def end(self) -> None: ...

    def raise_due(self, *, locking: bool = False) -> None: ...


class Request:
    """A task's message in this worker. A task may name a subclass as its ``Request``.

    Immutable: message, identity (see ``identity_of``), task, received_at, acks_late. Written by the loop: delivery (a
    redelivery replaces it), returned (whether the message came back to a queue, be it the one it is from now, or one it
    was in before), timer, and run, which the slot sets, too. Written by the slot that runs it: started_at, hostname,
    limits, and runtime (seconds) when it has its outcome. ``stopping`` is written by whoever interrupts the body (time
    limit, shutdown, revoke), or drops the request before it runs; the slot reads it. ``stage`` is written by ``move``.
    """

    hooks: ClassVar[frozenset[str]] = frozenset()  # those of HOOKS that a subclass overrides

    __slots__ = (
        "_context",
        "acks_late",
        "delivery",
        "hostname",
        "identity",
        "inflight",
        "limits",
        "message",
        "received_at",
        "returned",
        "run",
        "runtime",
        "stage",
        "started_at",
        "stopping",
        "task",
        "timer",
    )

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        cls.hooks = frozenset(name for name in HOOKS if getattr(cls, name) is not getattr(Request, name))

    def __init__(
        self, message: TaskMessage, task: Task, delivery: Delivery, received_at: float, acks_late: bool
    ) -> None:
        self.message = message
        self.identity = identity_of(message)
        self.task = task
        self.delivery = delivery
        self.returned = delivery.redelivered or RETURNED in message.headers
        self.received_at = received_at
        self.acks_late = acks_late
        self.started_at = 0.0
        self.runtime = 0.0
        self.stage = _RECEIVED
        self.run: Run | None = None
        self.timer: TimerEntry | None = None
        self.stopping: Outcome | None = None
        self.limits: RunningLimits | None = None  # None: there are none, or its body does not run
        self.inflight: Entry | None = None  # its entry in the in-flight file, if it was acked early
        self.hostname = ""  # the node that runs it
        self._context: TaskContext | None = None

    def move(self, move: Move) -> None:
        """Go on to the next stage. Raises IllegalStageError where the table has no way."""
        try:
            self.stage = MOVES[self.stage][move]
        except KeyError:
            raise IllegalStageError(f"{self} cannot {move.value}: it is {self.stage.value}") from None

    def settle(self, settlement: Settlement) -> None:
        """Settle its delivery, and one that the loop puts in the place of that at this very moment (Ledger.adopt).

        Nobody else settles the delivery of a request, for where slots are threads the loop may come in between.
        """
        settled = None
        while settled is not self.delivery:
            settled = self.delivery
            settled.settle(settlement)

    def leave_inflight(self) -> None:
        """Remove it from the in-flight file: a crash can no longer lose it."""
        entry, self.inflight = self.inflight, None
        if entry is not None:
            entry.remove()

    def moved(self) -> Envelope:
        """The message to send in place of its own, so that the same work comes again from another queue."""
        envelope = as_sent(self.delivery.envelope)
        return returned(envelope) if self.delivery.redelivered else envelope

    # What receivers of the signal task_received know from Celery's request.

    @property
    def id(self) -> str:
        """The task's id."""
        return self.message.id

    @property
    def name(self) -> str:
        """The task's name."""
        return self.message.task

    @property
    def args(self) -> Sequence[Any]:
        """What the body is called with."""
        return self.message.args

    @property
    def kwargs(self) -> Mapping[str, Any]:
        """What the body is called with, by name."""
        return self.message.kwargs

    @property
    def time_start(self) -> float | None:
        """When its body began, in Unix time; None if it has not."""
        return time.time() - (time.monotonic() - self.started_at) if self.started_at else None

    @property
    def soft_time_limit(self) -> float | None:
        """Seconds: the message's own, else the task's."""
        own = self.message.soft_time_limit
        return (self.task.for_runs or look_up(self.task)).soft_time_limit if own is None else own

    @property
    def time_limit(self) -> float | None:
        """Seconds: the message's own, else the task's."""
        own = self.message.time_limit
        return (self.task.for_runs or look_up(self.task)).time_limit if own is None else own

    @property
    def ignore_result(self) -> bool:
        """Whether no result is stored: the message's own word, else the task's."""
        own = self.message.ignore_result
        return (self.task.for_runs or look_up(self.task)).ignore_result if own is None else own

    @property
    def delivery_info(self) -> dict[str, Any]:
        """How it came, by Celery's names."""
        delivery = self.delivery
        return {
            "exchange": delivery.exchange,
            "routing_key": delivery.routing_key,
            "priority": self.message.priority,
            "redelivered": delivery.redelivered,
        }

    def task_context(self) -> TaskContext:
        """What the body sees as ``self.request``, made when it first looks."""
        if self._context is None:
            self._context = self.context(self.hostname)
        return self._context

    def context(self, hostname: str) -> TaskContext:
        """A new context for the run on the node ``hostname``."""
        context = TaskContext.of(
            self.message,
            hostname=hostname,
            delivery_info=self.delivery_info,
            acks_late=self.acks_late,
            queue=self.delivery.queue,
            ignore_result=self.ignore_result,
        )
        context.time_limit, context.soft_time_limit = self.time_limit, self.soft_time_limit
        delivery = self.delivery  # not this request: the two would be a circle, and stay until the next collection
        context.envelope = lambda: delivery.envelope
        return context

    # What a subclass may override, with Celery's arguments. Called in the slot, as the hooks of tasks are.

    def on_accepted(self, pid: int, time_accepted: float) -> None:
        """The body is about to run. ``time_accepted`` is monotonic."""

    def on_timeout(self, soft: bool, timeout: float) -> None:
        """The soft or the hard time limit of ``timeout`` seconds has ended the body."""

    def on_success(self, failed__retval__runtime: tuple[bool, Any, float], **others: Any) -> None:
        """The body has ended: whether it failed, what it returned, as text, or an ExceptionInfo, and the seconds."""
        failed, value, _ = failed__retval__runtime
        if failed:
            self.on_failure(value, return_ok=True)

    def on_failure(self, exc_info: ExceptionInfo, send_failed_event: bool = True, return_ok: bool = False) -> None:
        """The body has raised something, perhaps a Retry."""
        if isinstance(exc_info.exception, Retry):
            self.on_retry(exc_info)

    def on_retry(self, exc_info: ExceptionInfo) -> None:
        """The task will run again."""

    def __str__(self) -> str:
        return f"{self.message.task}[{self.message.id}]"


def look_up(task: Task) -> RunOptions:
    """The options of ``task`` as they are now, which it keeps until one is changed."""
    found = task.for_runs = RunOptions(task.ignore_result, task.time_limit, task.soft_time_limit)
    return found
