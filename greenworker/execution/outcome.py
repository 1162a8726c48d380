"""The possible outcomes of a run, as data for the code that stores, reports, logs or retries it.

Each has a ``state``, named as in Celery, and either a ``value`` or an ``error`` with its ``traceback``. The table in
disposal.py says what happens to the message.
"""

from __future__ import annotations

from dataclasses import field
from signal import SIGTERM
from typing import TYPE_CHECKING, Any, ClassVar

from greenworker.base.records import record
from greenworker.errors import REPLACED, Reject, Retry, TaskRevokedError, TimeLimitExceeded, WorkerLostError
from greenworker.protocol.results import FAILURE, IGNORED, PENDING, REJECTED, RETRY, REVOKED, SUCCESS

if TYPE_CHECKING:
    from greenworker.broker.limits.verdict import Verdict


class Outcome:
    """Base class of outcomes.

    ``state`` is passed to task hooks and signal receivers. ``result_state`` is the state of the stored result, or None
    if no result is stored. ``runs_again`` is true if the same work will run again, so it must not be treated as done.
    """

    __slots__ = ()

    state: ClassVar[str]
    result_state: str | None = None
    runs_again: bool = False

    @property
    def value(self) -> Any:
        """The body's return value, if it returned."""
        return None

    @property
    def error(self) -> BaseException | None:
        """The exception that results and monitors show instead of a value, or None."""
        return None

    @property
    def traceback(self) -> str:
        """The formatted traceback of ``error``, or an empty string if there is no useful one."""
        return ""


@record
class Succeeded(Outcome):
    """The body returned ``value``."""

    value: Any = field()

    state = result_state = SUCCESS


@record
class Failed(Outcome):
    """The body raised ``error``. ``expected`` is true if the task lists its type in ``throws``."""

    error: BaseException = field()
    traceback: str = field()
    expected: bool = False
    verdict: Verdict | None = None  # for the circuit breaker, from a child process

    state = result_state = FAILURE


@record
class TimedOut(Outcome):
    """The hard time limit of ``limit`` seconds stopped the body."""

    limit: float
    traceback: str = field(default="")

    state = result_state = FAILURE

    @property
    def error(self) -> BaseException:
        return TimeLimitExceeded(self.limit)


@record
class Retried(Outcome):
    """The body asked for a retry. ``retry`` has its time and arguments."""

    retry: Retry
    traceback: str = field()
    verdict: Verdict | None = None  # as in Failed

    state = result_state = RETRY
    runs_again = True

    @property
    def error(self) -> BaseException:
        """The exception that caused the retry, if the body gave one."""
        return self.retry if self.retry.exc is None else self.retry.exc


@record
class Rejected(Outcome):
    """The body raised Reject: the message is requeued, or dead-lettered with ``reason``.

    If ``crashes`` is not 0, the worker rejected it instead: that many processes died while running it.
    """

    reason: str
    requeue: bool
    crashes: int = 0

    state = REJECTED

    @property
    def result_state(self) -> str | None:  # type: ignore[override]
        """FAILURE unless the message is requeued, as in Celery 5.7."""
        return None if self.requeue else FAILURE

    @property
    def runs_again(self) -> bool:  # type: ignore[override]
        return self.requeue

    @property
    def error(self) -> BaseException:
        return WorkerLostError(self.reason) if self.crashes else Reject(self.reason, self.requeue)


@record
class Ignored(Outcome):
    """The body raised Ignore: no result is stored. ``Task.replace`` raises it too, in Celery and here."""

    is_replaced: bool = False

    state = IGNORED

    @classmethod
    def of(cls, exc: BaseException) -> Ignored:
        """Return the outcome of a body that has raised this Ignore."""
        return cls(is_replaced=exc.args == (REPLACED,))


@record
class Revoked(Outcome):
    """The task was skipped or terminated. ``reason`` is "expired", "revoked", "terminated" or "superseded by ID".

    ``signum`` is the signal that the command ``terminate`` has named. ``with_job`` has the revoked ids and stamps that
    cover the task as a part or a descendant: see protocol/lineage.
    """

    reason: str
    signum: int | None = None
    with_job: tuple[str, ...] = ()

    state = result_state = REVOKED

    @property
    def by_sigterm(self) -> bool:
        """Whether the project's handler for SIGTERM decides what happens, if the task's child has one."""
        return self.signum == SIGTERM

    @property
    def error(self) -> BaseException:
        return TaskRevokedError(self.reason)


@record
class Requeued(Outcome):
    """Shutdown interrupted the body. Its message is requeued, which does not count as a retry.

    If an operator has ``terminated`` it instead, a message that was acked early is published again.
    ``at_checkpoint`` means that the body stopped by itself, after storing how far it has come.
    """

    terminated: bool = False
    at_checkpoint: bool = False

    state = PENDING
    runs_again = True
