"""The possible outcomes of a run, as data that says what it means: to whoever stores, tells, logs or repeats it.

Each has a ``state``, by Celery's names, and what it leaves behind: a ``value``, or an ``error`` with its ``traceback``.
``settlement`` has a table of what becomes of the delivery.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any, ClassVar

from greenworker.base.records import record
from greenworker.errors import Reject, Retry, TaskRevokedError, TimeLimitExceeded, WorkerLostError
from greenworker.protocol.results import FAILURE, IGNORED, PENDING, REJECTED, RETRY, REVOKED, SUCCESS


class Outcome:
    """What all outcomes have in common.

    ``state``: what hooks and receivers of signals are told. ``result_state``: the one of the stored result; None: no
    result is stored. ``runs_again``: whether the same work comes again, so that nobody may take it for done.
    """

    __slots__ = ()

    state: ClassVar[str]
    result_state: str | None = None
    runs_again: bool = False

    @property
    def value(self) -> Any:
        """What the body has returned, if it has."""
        return None

    @property
    def error(self) -> BaseException | None:
        """Why there is no value: what results and monitors show. None if that is no fault."""
        return None

    @property
    def traceback(self) -> str:
        """Where ``error`` came from, as text; empty if that says nothing."""
        return ""


@record
class Succeeded(Outcome):
    """The body returned ``value``."""

    value: Any = field()

    state = result_state = SUCCESS


@record
class Failed(Outcome):
    """The body raised ``error``. ``expected``: the task's ``throws`` lists such exceptions."""

    error: BaseException = field()
    traceback: str = field()
    expected: bool = False

    state = result_state = FAILURE


@record
class TimedOut(Outcome):
    """The hard limit of ``limit`` seconds ended the body."""

    limit: float
    traceback: str = field(default="")

    state = result_state = FAILURE

    @property
    def error(self) -> BaseException:
        return TimeLimitExceeded(self.limit)


@record
class Retried(Outcome):
    """The body asked to run again; ``retry`` says when and with what."""

    retry: Retry
    traceback: str = field()

    state = result_state = RETRY
    runs_again = True

    @property
    def error(self) -> BaseException:
        """The reason, if the body gave one."""
        return self.retry if self.retry.exc is None else self.retry.exc


@record
class Rejected(Outcome):
    """The message goes back to its queue, or to the dead-letter queue with ``reason``, because the body raised Reject.

    With ``crashes`` it was not the body: so many processes have died while it ran that the worker does not run it
    again.
    """

    reason: str
    requeue: bool
    crashes: int = 0

    state = REJECTED

    @property
    def result_state(self) -> str | None:  # type: ignore[override]
        """As in Celery 5.7: what never runs again has failed."""
        return None if self.requeue else FAILURE

    @property
    def runs_again(self) -> bool:  # type: ignore[override]
        return self.requeue

    @property
    def error(self) -> BaseException:
        return WorkerLostError(self.reason) if self.crashes else Reject(self.reason, self.requeue)


@record
class Ignored(Outcome):
    """The body raised Ignore: no result is stored."""

    state = IGNORED


@record
class Revoked(Outcome):
    """The task was not run, or was ended. ``reason`` is "expired", "revoked" or "terminated"."""

    reason: str

    state = result_state = REVOKED

    @property
    def error(self) -> BaseException:
        return TaskRevokedError(self.reason)


@record
class PutBack(Outcome):
    """The worker stops: the body was interrupted, and its message goes back to the queue without counting as a try."""

    state = PENDING
    runs_again = True
