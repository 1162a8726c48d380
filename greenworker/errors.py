"""The exceptions that greenworker raises or understands, grouped by who is at fault and what can be done about it.

Names that end in ``Error`` say that something failed. Plain nouns (Retry, Reject, Ignore) are raised by tasks to ask
for something. Exit codes follow sysexits.h, so that systemd and scripts can tell the cases apart.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any

EXIT_OK = 0
EXIT_USAGE = 64  # EX_USAGE: the command line is wrong
EXIT_UNAVAILABLE = 69  # EX_UNAVAILABLE: the broker or the results store cannot be used
EXIT_SOFTWARE = 70  # EX_SOFTWARE: a fault of greenworker's own, or of the app at import
EXIT_OUTPUT = 74  # EX_IOERR: what a command printed could not be written
EXIT_PUT_BACK = 75  # EX_TEMPFAIL: stopped, and running tasks were put back on the broker
EXIT_CONFIG = 78  # EX_CONFIG: settings are wrong
EXIT_INTERRUPTED = 130  # Ctrl-C, as shells have it: 128 and the signal's number


class GreenworkerError(Exception):
    """Base of all errors that greenworker raises itself. A command that ends with one exits with ``exit_code``."""

    exit_code = EXIT_SOFTWARE


class SettingsError(GreenworkerError):
    """One or more mistakes in INI files, environment or command line; ``problems`` has a line of text for each."""

    exit_code = EXIT_CONFIG

    def __init__(self, problems: Sequence[str]) -> None:
        self.problems = tuple(problems)
        super().__init__("\n".join(self.problems))


class UsageError(GreenworkerError):
    """The command line asks for something that cannot be done."""

    exit_code = EXIT_USAGE


class AppError(GreenworkerError):
    """The app named by ``[worker] app`` cannot be imported or is not an App."""

    exit_code = EXIT_CONFIG


class AppImportError(AppError):
    """A module of the app raised while it was imported. Something that it needs may be away, and there again later."""

    exit_code = EXIT_SOFTWARE


class PatchError(GreenworkerError):
    """Modules that must be patched were imported before patching, and ``[worker] strict`` is on."""

    exit_code = EXIT_CONFIG


class BrokerError(GreenworkerError):
    """The broker cannot be reached, refuses us, or closed the connection; the work can be tried again later."""

    exit_code = EXIT_UNAVAILABLE


class PublishError(BrokerError):
    """The broker has not confirmed a message in time. The message may or may not be on its queue.

    ``unpublished`` has the messages of the call that were not confirmed; None: none of them was. ``temporary``: the
    broker refused them for a reason that may pass, such as a leader election, so they can be published again.
    """

    unpublished: Sequence[Any] | None = None
    temporary = False


class RefusedError(PublishError):
    """The broker is there, and refuses messages.

    ``final``: it will never take one of them, such as one that is too large. Otherwise something is missing that an
    operator can mend: a right, an exchange, a queue, or room in it.
    """

    final = False


class BulkError(PublishError):
    """``App.bulk`` stopped because the broker has not confirmed some tasks in time.

    ``sent`` has the results of the tasks that were confirmed. ``unsent`` has the others of the same round trip, as
    signatures with their ids, so that ``app.bulk(error.unsent)`` sends each again as the same task. Calls after that
    round trip were not looked at.
    """

    def __init__(self, message: str, sent: list[Any], unsent: list[Any]) -> None:
        self.sent = sent
        self.unsent = unsent
        super().__init__(message)


class ResultsError(GreenworkerError):
    """The results store cannot be used."""

    exit_code = EXIT_UNAVAILABLE


class ResultsAwayError(ResultsError):
    """The results store cannot be reached at the moment; it can be tried again."""


class LimitStoreError(GreenworkerError):
    """The store of limits that processes share cannot be used at the moment; it can be tried again."""

    exit_code = EXIT_UNAVAILABLE


class LimitBrokerError(LimitStoreError, PublishError):
    """The broker cannot be reached whose limits are wanted, so no task with one can be sent, either."""


class StateFolderError(GreenworkerError):
    """A file in the state folder cannot be opened; the message says which user may do so, and how to mend it."""

    exit_code = EXIT_UNAVAILABLE


class MalformedMessage(GreenworkerError):  # noqa: N818 - it names the message, which is what failed
    """A message is not a valid task message. ``reason`` says what was expected and what came."""

    def __init__(self, reason: str) -> None:
        self.reason = reason
        super().__init__(reason)


class UnsignedMessage(MalformedMessage):
    """A message has no valid signature by any of ``[security] keys``."""


class NotRegistered(GreenworkerError):  # noqa: N818 - Celery's name, seen by its clients in stored results
    """No task of this name is registered with the app.

    Celery's class makes a sentence of its argument, which has to be the name, so stored results have no more there.
    Where one is read, ``explanation`` says what the worker has found out.
    """

    explanation: str | None = None

    def __str__(self) -> str:
        return self.explanation or super().__str__()


class EncodeError(GreenworkerError):
    """A value cannot be encoded with the chosen serializer."""


class ResultTimeoutError(GreenworkerError, TimeoutError):
    """No result came within the ``timeout`` of ``AsyncResult.get``. ``found`` says what the store had instead."""

    found = ""


class MaxRetriesExceededError(GreenworkerError):
    """A task asked for a retry when ``max_retries`` were used up."""


class SoftTimeLimitExceeded(Exception):  # noqa: N818 - Celery's name
    """Raised inside a task when its soft time limit (seconds in ``args[0]``) is over. It may catch it."""

    def __str__(self) -> str:
        return f"the soft time limit of {self.args[0]:g} s is over" if _is_limit(self.args) else super().__str__()


class TimeLimitExceeded(Exception):  # noqa: N818 - Celery's name; what the stored result of a timed-out task holds
    """The hard time limit (seconds in ``args[0]``) ended the task."""

    def __str__(self) -> str:
        return f"the time limit of {self.args[0]:g} s is over" if _is_limit(self.args) else super().__str__()


def _is_limit(args: tuple[Any, ...]) -> bool:
    return len(args) == 1 and isinstance(args[0], (int, float))


class TaskRevokedError(Exception):
    """The task was revoked, or expired before it could start. Stored as its result."""


class TaskFailedError(Exception):
    """A task's state was set to FAILURE without an exception, as ``update_state`` can do; ``args[1]`` is its ``meta``.

    Raised by ``AsyncResult.get``.
    """


class TaskLostError(Exception):
    """The worker stopped while the task ran, and its message was already acked, so nobody runs it again."""


class WorkerLostError(Exception):
    """The process died while an early-acked task ran, or each time a late-acked one ran. Stored as its result."""


class UnstorableResultError(Exception):
    """A task's return value or exception could not be encoded. Stored in its place."""


class StopTask(BaseException):
    """Raised inside a running task by the worker: its hard time limit is over, or it is put back or revoked.

    A BaseException, so that ``except Exception`` in task code does not swallow it. Never raised by task code.
    """


class Ignore(Exception):  # noqa: N818 - Celery's name
    """Raised by a task: store no result, acknowledge the message."""


class Reject(Exception):  # noqa: N818 - Celery's name
    """Raised by a task: give the message back (``requeue=True``) or send it to the dead-letter queue."""

    def __init__(self, reason: Any = None, requeue: bool = False) -> None:
        self.reason = reason
        self.requeue = requeue
        super().__init__(reason, requeue)

    def __str__(self) -> str:
        return "" if self.reason is None else str(self.reason)


class Retry(Exception):  # noqa: N818 - Celery's name
    """Raised by ``Task.retry``: run again at ``when`` (aware UTC datetime, seconds from now, or None: at once).

    ``exc`` is the reason. ``signature`` has the message options of the next try; ``Task.retry`` fills it in. ``sent``
    is True if the next message was sent already (``Task.retry(throw=False)``), so that the worker does not send it
    again.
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
