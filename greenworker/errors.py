"""The exceptions that greenworker raises or handles, grouped by who is at fault and what can be done about it.

Names ending in ``Error`` report a failure. Plain nouns (Retry, Reject, Ignore) are raised by tasks to request an
action. Exit codes follow sysexits.h, so that systemd and scripts can tell the cases apart.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any

EXIT_OK = 0
EXIT_USAGE = 64  # EX_USAGE: invalid command line
EXIT_UNAVAILABLE = 69  # EX_UNAVAILABLE: the broker or the results store is unavailable
EXIT_SOFTWARE = 70  # EX_SOFTWARE: a bug in greenworker, or the app failed to import
EXIT_OUTPUT = 74  # EX_IOERR: a command's output could not be written
EXIT_PUT_BACK = 75  # EX_TEMPFAIL: the worker stopped and requeued running tasks
EXIT_CONFIG = 78  # EX_CONFIG: invalid settings
EXIT_INTERRUPTED = 130  # Ctrl-C, by shell convention: 128 + the signal number

MAX_SHOWN_PROBLEMS = 20  # a file of another kind has a mistake on each line


class GreenworkerError(Exception):
    """Base class of greenworker's own errors. A command that fails with one exits with its ``exit_code``."""

    exit_code = EXIT_SOFTWARE


class SettingsError(GreenworkerError):
    """Invalid settings in INI files, the environment or the command line. ``problems`` has one line per mistake."""

    exit_code = EXIT_CONFIG

    def __init__(self, problems: Sequence[str]) -> None:
        self.problems = tuple(problems)
        more = len(self.problems) - MAX_SHOWN_PROBLEMS
        rest = [f"and {more:,} more, which are not shown"] if more > 0 else []
        super().__init__("\n".join([*self.problems[:MAX_SHOWN_PROBLEMS], *rest]))


class UsageError(GreenworkerError):
    """The command line is invalid or asks for something impossible."""

    exit_code = EXIT_USAGE


class AppError(GreenworkerError):
    """The app named by ``[worker] app`` cannot be imported or is not an App."""

    exit_code = EXIT_CONFIG


class AppImportError(AppError):
    """One of the app's modules raised on import. The cause may be temporary, such as an unavailable service."""

    exit_code = EXIT_SOFTWARE


class PatchError(GreenworkerError):
    """The project patches for another pool, or it imported modules too early and ``[worker] strict`` is on."""

    exit_code = EXIT_CONFIG


class VersionError(GreenworkerError):
    """The installed version of Python or of a package lacks something that greenworker cannot do without."""

    exit_code = EXIT_CONFIG


class BrokerError(GreenworkerError):
    """The broker is unreachable, refused access or closed the connection. The operation can be retried later."""

    exit_code = EXIT_UNAVAILABLE


class PublishError(BrokerError):
    """The broker did not confirm a message in time. The message may or may not have reached its queue.

    ``unpublished`` lists the call's unconfirmed messages; None means all of them. ``temporary`` is True if the broker
    refused them for a transient reason, such as a leader election, so they can be published again.
    """

    unpublished: Sequence[Any] | None = None
    temporary = False


class RefusedError(PublishError):
    """The broker is reachable but refuses messages.

    ``final`` is True if it will never accept one of them, for example because it is too large. Otherwise an operator
    can fix the cause: a missing permission, exchange or queue, or a full queue.
    """

    final = False


class BulkError(PublishError):
    """``App.bulk`` stopped because the broker did not confirm some tasks in time.

    ``sent`` holds the results of the confirmed tasks. ``unsent`` holds the rest of the same round trip, as signatures
    with their ids, so ``app.bulk(error.unsent)`` resends each as the same task. Calls after that round trip were not
    processed.
    """

    def __init__(self, message: str, sent: list[Any], unsent: list[Any]) -> None:
        self.sent = sent
        self.unsent = unsent
        super().__init__(message)


class ResultsError(GreenworkerError):
    """The results store cannot be used."""

    exit_code = EXIT_UNAVAILABLE


class ResultsAwayError(ResultsError):
    """The results store is temporarily unreachable. The operation can be retried."""


class LimitStoreError(GreenworkerError):
    """The store for limits shared between processes is temporarily unavailable. The operation can be retried."""

    exit_code = EXIT_UNAVAILABLE


class LimitBrokerError(LimitStoreError, PublishError):
    """The broker that stores the limits is unreachable, so tasks that have a limit cannot be sent either."""


class StateFolderError(GreenworkerError):
    """A file in the state directory cannot be opened. The message says which user has access and how to fix it."""

    exit_code = EXIT_UNAVAILABLE


class MalformedMessage(GreenworkerError):  # noqa: N818 - named after the message, which is what is at fault
    """A message is not a valid task message. ``reason`` says what was expected and what was received."""

    def __init__(self, reason: str) -> None:
        self.reason = reason
        super().__init__(reason)


class UnsignedMessage(MalformedMessage):
    """A message is not validly signed with any of ``[security] keys``."""


class NotRegistered(GreenworkerError):  # noqa: N818 - Celery's name, seen by its clients in stored results
    """No task with this name is registered with the app.

    Celery's class builds its message from its argument, which must be the task name, so stored results have no other
    argument. When such a result is read, ``explanation`` holds the worker's diagnosis.
    """

    explanation: str | None = None

    def __str__(self) -> str:
        return self.explanation or super().__str__()


class EncodeError(GreenworkerError):
    """A value cannot be encoded with the chosen serializer."""


class ConversionError(GreenworkerError, TypeError):
    """An argument or the result of a task with ``pydantic=True`` does not match its annotation. Never autoretried."""


class ResultTimeoutError(GreenworkerError, TimeoutError):
    """``AsyncResult.get`` timed out. ``found`` describes what the store held instead of a result."""

    found = ""


class MaxRetriesExceededError(GreenworkerError):
    """A task asked to be retried after ``max_retries`` was exhausted."""


class SoftTimeLimitExceeded(Exception):  # noqa: N818 - Celery's name
    """Raised inside a task that exceeds its soft time limit (seconds in ``args[0]``). The task may catch it."""

    def __str__(self) -> str:
        return f"soft time limit of {self.args[0]:g} s exceeded" if _is_limit(self.args) else super().__str__()


class TimeLimitExceeded(Exception):  # noqa: N818 - Celery's name, stored as the result of a timed-out task
    """The task was terminated by its hard time limit (seconds in ``args[0]``)."""

    def __str__(self) -> str:
        return f"time limit of {self.args[0]:g} s exceeded" if _is_limit(self.args) else super().__str__()


def _is_limit(args: tuple[Any, ...]) -> bool:
    return len(args) == 1 and isinstance(args[0], (int, float))


class TaskRevokedError(Exception):
    """The task was revoked, or expired before it could start. Stored as its result."""


class ChordError(Exception):
    """A chord's body was not run, usually because a part of the chord failed. Stored as the body's result."""


class TaskFailedError(Exception):
    """A task's state was set to FAILURE without an exception, e.g. by ``update_state``. ``args[1]`` is its ``meta``.

    Raised by ``AsyncResult.get``.
    """


class TaskLostError(Exception):
    """The worker stopped while the task was running. Its message was already acked, so it will not run again."""


class WorkerLostError(Exception):
    """The process died while running an early-acked task, or on every run of a late-acked one. Stored as the result."""


class UnstorableResultError(Exception):
    """A task's return value or exception could not be serialized. This is stored instead."""


class StopTask(BaseException):
    """Raised by the worker inside a running task that has hit its hard time limit, or is being requeued or revoked.

    It is a BaseException so that ``except Exception`` in task code does not swallow it. Task code never raises it.
    """


class TerminateTask(StopTask, SystemExit):
    """The StopTask for ``terminate``. Tasks written for Celery's prefork pool expect a SystemExit with this code."""

    code = -241


REPLACED = "Replaced by new task"  # the argument of the Ignore that ``Task.replace`` raises, also in Celery


class Ignore(Exception):  # noqa: N818 - Celery's name
    """Raised by a task to acknowledge the message without storing a result."""


class Reject(Exception):  # noqa: N818 - Celery's name
    """Raised by a task to requeue the message (``requeue=True``) or dead-letter it."""

    def __init__(self, reason: Any = None, requeue: bool = False) -> None:
        self.reason = reason
        self.requeue = requeue
        super().__init__(reason, requeue)

    def __str__(self) -> str:
        return "" if self.reason is None else str(self.reason)


class Retry(Exception):  # noqa: N818 - Celery's name
    """Raised by ``Task.retry`` to run again at ``when``: an aware UTC datetime, seconds from now, or None for now.

    ``exc`` is the reason. ``signature`` holds the message options for the next attempt, filled in by ``Task.retry``.
    ``sent`` is True if that message has already been published (``Task.retry(throw=False)``), so the worker must not
    publish it again.
    """

    def __init__(
        self,
        message: str | None = None,
        exc: BaseException | None = None,
        when: datetime | float | None = None,
        *,
        signature: dict[str, Any] | None = None,
    ) -> None:
        self.message = message
        self.exc = exc
        self.when = when
        self.signature = signature or {}
        self.sent = False
        super().__init__(message, exc, when)

    def __str__(self) -> str:
        due = "now"
        if self.when is not None:
            due = f"in {self.when}s" if isinstance(self.when, (int, float)) else f"at {self.when}"
        return self.message or f"Retry {due}" + (f": {self.exc!r}" if self.exc else "")
