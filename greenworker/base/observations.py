"""What is observed inside a run, and how it reaches the pool. ``integrations/calls`` has the hooks.

A child process sends each observation to its worker. A host is ``name:port``. No URL or credential is kept.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import NamedTuple

from greenworker.base.current import current_run

BROKEN_RESPONSE = "broken response"
CONNECTION_REFUSED = "connection refused"
TOO_MANY_REQUESTS = "HTTP 429"
SSH_PREFIX = "ssh://"
LOCK_PREFIX = "Redis lock "
RATE_LIMITS = frozenset({TOO_MANY_REQUESTS, "HTTP 403"})  # a 403 is a refusal only if its headers show a rate limit
ACCOUNT_SALT = os.urandom(16)  # made here, before the fork server starts, so that child processes have the same


class CallStarted(NamedTuple):
    """A call has begun. ``number`` is unique within the run. In a sample, it stands for ``weight`` calls."""

    number: int
    host: str
    weight: int = 1


class CallEnded(NamedTuple):
    """A call has ended. ``refusal`` is empty, or a text such as "HTTP 503". ``retry_after`` is in seconds.

    ``account`` is a salted 64-bit hash of the request's credential, or 0 if it had none. ``is_error`` marks a status of
    500 or more that is no refusal. The body of an answer that ``is_streamed`` is still being produced. A call that
    ``has_body`` has only been answered: it lasts until its BodyEnded, or else until the end of the run.

    ``failure`` says why a call has got no answer, if that is the host's fault and no refusal: see ``host_failures``.
    """

    number: int
    refusal: str = ""
    retry_after: float | None = None
    account: int = 0
    is_error: bool = False
    is_streamed: bool = False
    is_client_error: bool = False  # such as a revoked key or a deleted webhook, which no load causes
    has_body: bool = False
    failure: str = ""
    status: int = 0  # of an answer that is no refusal

    @property
    def has_failed(self) -> bool:
        return bool(self.refusal or self.failure) or self.status >= 400


class Connecting(NamedTuple):
    """The run has begun or finished opening a connection, before the call for which it is meant."""

    is_finished: bool


class BodyEnded(NamedTuple):
    """The body of an answer has been read or closed. If it has broken off or timed out, ``refusal`` says so."""

    number: int
    refusal: str = ""


class MailTime(NamedTuple):
    """The run has spent ``seconds`` in smtplib."""

    host: str
    seconds: float


class SshLogin(NamedTuple):
    """The run begins to log in to ``host``, which starts with SSH_PREFIX."""

    host: str


class LockTime(NamedTuple):
    """The run has ``waited`` for a lock, or has ``held`` it, for so many seconds. ``lock`` starts with LOCK_PREFIX."""

    lock: str
    waited: float
    held: float
    timeout: float  # of the wait


class Swallowed(NamedTuple):
    """The run has logged an error, has lost a call or has sent its own retry, and may still end as a success."""

    is_retry: bool


class Caught(NamedTuple):
    """The run has logged a warning or worse while it handled an exception of the class named ``kind``."""

    kind: str
    failure: str = ""  # see ``host_failures``


class ReceiverFailed(NamedTuple):
    """A receiver of one of the run's signals has raised, which does not fail the run. ``text`` names both."""

    text: str


class ResultAwaited(NamedTuple):
    """The run has begun to wait for the result of another task."""


type CallObservation = Connecting | CallStarted | CallEnded | BodyEnded
type Observation = (
    CallObservation | MailTime | SshLogin | LockTime | Swallowed | Caught | ReceiverFailed | ResultAwaited
)
type Report = Callable[[Observation], None]


def current_report() -> Report | None:
    """Return the function that takes the current run's observations, or None if no such run is in progress."""
    run = current_run()
    if run is None or run.ended:  # a thread that a task has started may outlive it
        return None
    return getattr(run, "observe", None)


def report_swallowed(*, is_retry: bool) -> None:
    """Report a failure that the current run, if there is one, may not raise."""
    if (report := current_report()) is not None:
        report(Swallowed(is_retry))


def report_result_wait() -> None:
    """Report that the current run, if there is one, waits for the result of another task."""
    if (report := current_report()) is not None:
        report(ResultAwaited())
