"""What is observed inside a run, and how it reaches the pool. ``integrations/calls`` has the hooks.

A child process sends each observation to its worker. A host is ``name:port``. No URL or credential is kept.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, TypeGuard

from greenworker.base.current import current_run

BROKEN_RESPONSE = "broken response"
CONNECTION_REFUSED = "connection refused"
TOO_MANY_REQUESTS = "HTTP 429"
RATE_LIMITS = frozenset({TOO_MANY_REQUESTS, "HTTP 403"})  # a 403 is a refusal only if its headers show a rate limit


class CallStarted(NamedTuple):
    """A call has begun. ``number`` is unique within the run. In a sample, it stands for ``weight`` calls."""

    number: int
    host: str
    weight: int = 1


class CallEnded(NamedTuple):
    """A call has ended. ``refusal`` is empty, or a text such as "HTTP 503".

    ``is_error`` marks a status of 500 or more that is no refusal. A call that ``has_body`` has only been answered: it
    lasts until its BodyEnded, or else until the end of the run.

    ``failure`` says why a call has got no answer, if that is the host's fault and no refusal: see ``host_failures``.
    """

    number: int
    refusal: str = ""
    is_error: bool = False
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


class Earlier(NamedTuple):
    """Steps of successful calls, which a child has held back, each with its monotonic time."""

    steps: list[tuple[CallObservation, float]]


type CallObservation = Connecting | CallStarted | CallEnded | BodyEnded
type Observation = CallObservation | Swallowed | Caught | ReceiverFailed | ResultAwaited | Earlier
type Report = Callable[[Observation], None]


def is_routine(seen: Observation) -> TypeGuard[CallObservation]:
    """Return whether this is a step of a call in which nothing has gone wrong so far."""
    if isinstance(seen, CallEnded):
        return not seen.has_failed
    if isinstance(seen, BodyEnded):
        return not seen.refusal
    return isinstance(seen, CallStarted | Connecting)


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
