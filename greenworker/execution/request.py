"""Request: one task message in this worker, with its task and its current stage.

Rule: every change of stage goes through ``Request.move``, which looks it up in one table. An illegal move is a bug in
the worker, and its error names the move and the stage.
"""

from __future__ import annotations

import enum
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, ClassVar, Protocol

from greenworker.app.context import CURRENT, TaskContext
from greenworker.app.hooks import ExceptionInfo
from greenworker.app.options import RunOptions
from greenworker.broker.delivery import Delivery, Settlement
from greenworker.errors import Retry
from greenworker.execution.inflight import BODY_RETURNED, InflightEntry
from greenworker.protocol.display import bounded_repr
from greenworker.protocol.message import Envelope, TaskMessage, as_sent
from greenworker.protocol.redelivery import RETURNED, mark_returned

if TYPE_CHECKING:
    from greenworker.app.task import Task
    from greenworker.base.clock import TimerEntry
    from greenworker.base.stopwatch import Breakdown, Stopwatch
    from greenworker.execution.outcome import Outcome
    from greenworker.pool.base import Run


class Stage(enum.Enum):
    """The stage of a request."""

    __hash__ = object.__hash__  # Enum's own is written in Python, and every move hashes two members

    RECEIVED = "received"
    DEFERRED = "deferred"  # waiting in memory for its ETA, or for the quiet time of ``debounce``
    WAITING = "waiting"  # due, and with the scheduler
    RUNNING = "running"  # in a slot, where its body runs unless it is skipped
    FINISHED = "finished"  # has an outcome that is being settled
    SETTLED = "settled"  # acked, requeued, replaced or dropped


class Move(enum.Enum):
    """An event that changes a request's stage."""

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
        Move.SETTLE: Stage.SETTLED,  # parked on the broker, or requeued
    },
    Stage.DEFERRED: {
        Move.DEFER: Stage.DEFERRED,  # the wall clock has been set back
        Move.SUBMIT: Stage.WAITING,
        Move.SETTLE: Stage.SETTLED,
    },
    Stage.WAITING: {
        Move.START: Stage.RUNNING,  # even if expired or revoked: settling that outcome needs a slot too
        Move.SETTLE: Stage.SETTLED,  # requeued
    },
    Stage.RUNNING: {Move.FINISH: Stage.FINISHED},
    Stage.FINISHED: {Move.SETTLE: Stage.SETTLED},
    Stage.SETTLED: {},
}


# The methods of Request that a subclass may override, as it may in Celery.
HOOKS = ("on_accepted", "on_timeout", "on_success", "on_failure", "on_retry")

type Identity = str | tuple[str, int, str | None, int]


def identity_of(message: TaskMessage) -> Identity:
    """Return the key under which two deliveries are the same work: the task id, or a tuple if that is not enough.

    Retries share an id and differ in their count. Celery's ``Task.replace`` keeps both, so the parent and the nesting
    level distinguish a replacement from the task that it replaced.
    """
    if message.retries or message.parent_id:
        return message.id, message.retries, message.parent_id, message.replaced_task_nesting
    return message.id


class IllegalStageError(RuntimeError):
    """A move is not allowed in the request's current stage."""


class RunningLimits(Protocol):
    """The time limits of a running body, as the watchdog sees them. See ``interruption.TimeLimits``."""

    due_at: float

    def end(self) -> None: ...

    def paused(self) -> AbstractContextManager[None]: ...

    def raise_due(self, *, locking: bool = False) -> None: ...


class Child(Protocol):
    """The child process that runs a request. See ``isolation.children.process.ChildProcess``."""

    pid: int
    crashed: bool
    stack: Sequence[tuple[str, int, str]]
    thread_stacks: Sequence[Sequence[tuple[str, int, str]]]

    def execute(self, request: Request, hooks: Any) -> Outcome: ...

    def throw(self, exc: BaseException) -> bool: ...

    def is_computing(self) -> bool: ...


class Request:
    """A task message in this worker. A task may name a subclass as its ``Request``.

    * Immutable: ``message``, ``identity`` (see ``identity_of``), ``task``, ``received_at``, ``acks_late``.
    * Written by the loop: ``delivery`` (a redelivery replaces it), ``returned`` (the message was redelivered, on this
      queue or an earlier one), and ``timer``. The scheduler writes ``run``, ``line`` and ``number``.
    * Written by its slot: ``started_at``, ``hostname``, ``limits``, ``child``, ``stopwatch``, and once there is an
      outcome, ``runtime`` (seconds) and ``breakdown``.
    * ``stopping`` is written by whatever interrupts the body (time limit, shutdown, revoke) or drops the request before
      it runs. The slot reads it.
    * ``stage`` is written by ``move``.
    """

    hooks: ClassVar[frozenset[str]] = frozenset()  # the HOOKS that a subclass overrides

    __slots__ = (
        "_context",
        "acks_late",
        "breakdown",
        "call_weight",
        "child",
        "delivery",
        "finalizers",
        "has_succeeded",
        "hostname",
        "identity",
        "inflight",
        "limits",
        "line",
        "message",
        "number",
        "queries",
        "received_at",
        "returned",
        "run",
        "runtime",
        "stage",
        "started_at",
        "stopping",
        "stopwatch",
        "subprocesses",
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
        self.stopwatch: Stopwatch | None = None  # while it runs in this process
        self.breakdown: Breakdown | None = None  # of its runtime
        self.queries = 0  # that Django and SQLAlchemy have made for it
        self.call_weight = 1  # the runs that its calls stand for: see execution/scheduling/sampling
        self.stage = Stage.RECEIVED
        self.line: Any = None  # the line in which it waits: see execution/scheduling/queue
        self.number = 0  # decides its position in that line
        self.run: Run | None = None
        self.child: Child | None = None  # None if it runs in the worker's own process
        self.timer: TimerEntry | None = None
        self.stopping: Outcome | None = None
        self.limits: RunningLimits | None = None  # None unless the body is running with limits
        self.inflight: InflightEntry | None = None  # its entry in the in-flight file, if it was acked early
        self.has_succeeded = False  # see ``note_success``
        self.subprocesses: tuple[tuple[int, bytes], ...] = ()  # see execution/subprocesses
        self.finalizers: tuple[Callable[[], None], ...] = ()  # called in its slot after all else; must not raise
        self.hostname = ""  # the node that runs it
        self._context: TaskContext | None = None

    def move(self, move: Move) -> None:
        """Advance to the next stage. Raise IllegalStageError if the table has no such move."""
        try:
            self.stage = MOVES[self.stage][move]
        except KeyError:
            raise IllegalStageError(f"{self} cannot {move.value}: it is {self.stage.value}") from None

    def settle(self, settlement: Settlement) -> None:
        """Settle the delivery, and any redelivery that the loop swaps in concurrently (``Ledger.adopt``).

        Always settle a request's delivery through this method: with thread slots, the loop can run at any point.
        """
        settled = None
        while settled is not self.delivery:
            settled = self.delivery
            settled.settle(settlement)

    @property
    def has_successor(self) -> bool:
        """Whether the body of an early-acked task has sent a retry or a replacement, which carries its work on."""
        return False

    def note_success(self) -> None:
        """Record that the body of a task with links has returned, so that no later crash or stop calls its errbacks."""
        self.has_succeeded = True
        if self.inflight is not None:
            self.inflight.mark(BODY_RETURNED)

    def leave_inflight(self) -> None:
        """Remove the request from the in-flight file, once a crash can no longer lose it."""
        entry = self.inflight
        self.inflight = None
        if entry is not None:
            entry.remove()

    def moved(self) -> Envelope:
        """Return the message to publish in place of this one, so that the same work arrives from another queue."""
        envelope = as_sent(self.delivery.envelope)
        if self.delivery.redelivered:
            return mark_returned(envelope)
        return envelope

    # The attributes of Celery's request that receivers of the task_received signal use.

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
        """The body's positional arguments."""
        return self.message.args

    @property
    def kwargs(self) -> Mapping[str, Any]:
        """The body's keyword arguments."""
        return self.message.kwargs

    def result_repr(self, value: Any) -> str:
        """Return the text that monitors show for the task's return value."""
        return bounded_repr(value)

    @property
    def time_start(self) -> float | None:
        """The Unix time at which the body started, or None if it has not."""
        if not self.started_at:
            return None
        return time.time() - (time.monotonic() - self.started_at)

    @property
    def soft_time_limit(self) -> float | None:
        """The soft time limit in seconds: the message's, or else the task's."""
        if self.message.soft_time_limit is not None:
            return self.message.soft_time_limit
        options = self.task.for_runs or cache_run_options(self.task)
        return options.soft_time_limit

    @property
    def time_limit(self) -> float | None:
        """The hard time limit in seconds: the message's, or else the task's."""
        if self.message.time_limit is not None:
            return self.message.time_limit
        options = self.task.for_runs or cache_run_options(self.task)
        return options.time_limit

    @property
    def ignore_result(self) -> bool:
        """Whether to skip storing the result: the message's option, or else the task's."""
        if self.message.ignore_result is not None:
            return self.message.ignore_result
        options = self.task.for_runs or cache_run_options(self.task)
        return options.ignore_result

    @property
    def delivery_info(self) -> dict[str, Any]:
        """How the message was delivered, with Celery's keys."""
        delivery = self.delivery
        return {
            "exchange": delivery.exchange,
            "routing_key": delivery.routing_key,
            "priority": self.message.priority,
            "redelivered": delivery.redelivered,
        }

    def task_context(self) -> TaskContext:
        """Return what the body sees as ``self.request``, creating it on first use."""
        if self._context is None:
            self._context = self.context(self.hostname)
        return self._context

    def context(self, hostname: str) -> TaskContext:
        """Return a new context for a run on the node ``hostname``."""
        context = TaskContext.of(
            self.message,
            hostname=hostname,
            delivery_info=self.delivery_info,
            acks_late=self.acks_late,
            queue=self.delivery.queue,
            ignore_result=self.ignore_result,
        )
        context.time_limit = self.time_limit
        context.soft_time_limit = self.soft_time_limit
        context.checkpoints = self.task.run_checkpoints
        delivery = self.delivery  # capturing self would create a cycle that lasts until the next collection
        context.envelope = lambda: delivery.envelope
        return context

    # Hooks that a subclass may override, with Celery's arguments. Like task hooks, they are called in the slot.

    def on_accepted(self, pid: int, time_accepted: float) -> None:
        """Called before the body runs. ``time_accepted`` is monotonic."""

    def on_timeout(self, soft: bool, timeout: float) -> None:
        """Called when the soft or hard time limit of ``timeout`` seconds has stopped the body."""

    def on_success(self, failed__retval__runtime: tuple[bool, Any, float], **others: Any) -> None:
        """Called after the body with: whether it failed, its result as text or an ExceptionInfo, and its runtime."""
        failed, value, _ = failed__retval__runtime
        if failed:
            self.on_failure(value, return_ok=True)

    def on_failure(self, exc_info: ExceptionInfo, send_failed_event: bool = True, return_ok: bool = False) -> None:
        """Called when the body has raised an exception, which may be a Retry."""
        if isinstance(exc_info.exception, Retry):
            self.on_retry(exc_info)

    def on_retry(self, exc_info: ExceptionInfo) -> None:
        """Called when the task will be retried."""

    def __str__(self) -> str:
        return f"{self.message.task}[{self.message.id}]"


def current_request() -> Request | None:
    """Return the request that the calling code runs for, even inside a direct call of another task."""
    current = CURRENT.get()
    while isinstance(current, TaskContext):
        current = current.outer
    if isinstance(current, Request):
        return current
    return None


def cache_run_options(task: Task) -> RunOptions:
    """Return the current options of ``task``, and cache them on it until one changes."""
    options = RunOptions(task.ignore_result, task.time_limit, task.soft_time_limit)
    task.for_runs = options
    return options
