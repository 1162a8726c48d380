"""Says how a run has gone wrong, and whether its error points to something that concurrent runs share."""

from __future__ import annotations

from typing import NamedTuple

from greenworker.base.host_failures import CERTAIN, INTERRUPTED, host_failure
from greenworker.broker.limits.verdict import with_causes
from greenworker.errors import Retry
from greenworker.execution.calls.counts import Observed
from greenworker.execution.outcome import Failed, Outcome, Retried, Succeeded, TimedOut
from greenworker.execution.request import Request
from greenworker.protocol.display import safe_str

# Parts of an exception's class name or message
SIGNS_OF_SHARING = (
    "attached to a different loop",  # asyncio, like the next three
    "bound to a different event loop",
    "belongs to a different loop",
    "while another coroutine is already waiting",
    "ConcurrentObjectUseError",  # gevent's sockets
    "Second simultaneous",  # eventlet's
    "reentrant call inside",  # a buffered file or socket
    "concurrent poll() invocation",  # pika, like the next
    "_CallbackResult was already set",
    "another operation is in progress",  # asyncpg
    "while an asynchronous query is underway",  # psycopg2
    "concurrent operations are not permitted",  # SQLAlchemy
    "can only be used in that same thread",  # sqlite3 and Django
    "trio cannot run in a process with green threads",  # from ``integrations``, like the next
    "grpc.aio cannot run in green threads",
)
REJECTED_MAIL = ("SMTPDataError", "SMTPRecipientsRefused")  # the server's verdict on one message
STATUS_ERRORS = ("HTTPError", "HTTPStatusError", "ClientResponseError")  # from urllib, and from raise_for_status


class Symptom(NamedTuple):
    """How a run has gone wrong. ``kind`` is usually the name of an exception's class."""

    kind: str
    is_sign: bool = False  # of sharing. The kind is then the words in the error that point to it


REFUSAL = Symptom("a refusal by a service")
BAD_HOST = Symptom("a remote host's failure")


def symptom_of(request: Request, outcome: Outcome) -> Symptom | None:
    """Return how a run has gone wrong, even if the task has caught the error, or None if it went well."""
    observed = getattr(request.run, "observed", None)
    if observed is None:
        if type(outcome) is Succeeded:
            return None
        observed = Observed()
    if isinstance(outcome, Failed) and outcome.expected:
        return None
    if observed.has_refusal or isinstance(outcome.error, ConnectionRefusedError):
        return REFUSAL
    symptom = _own_symptom(outcome, observed)
    if symptom is None or symptom.is_sign:
        return symptom
    if request.child is not None and request.child.crashed:
        return symptom
    if _is_hosts_fault(outcome, observed):
        symptom = BAD_HOST
    is_servers_fault = observed.has_server_error or symptom.kind in REJECTED_MAIL
    return REFUSAL if is_servers_fault else symptom


def _is_hosts_fault(outcome: Outcome, observed: Observed) -> bool:
    """A failed call does not excuse whatever goes wrong later in the run, after another call has worked."""
    if observed.last_failure not in {"", INTERRUPTED}:
        return True
    if isinstance(outcome, Failed | Retried | TimedOut):
        errors = list(with_causes(outcome.error))
        kinds = [type(each).__name__ for each in errors]
        failure = host_failure(errors)
    elif observed.caught:
        kinds = [observed.caught]
        failure = observed.caught_failure
    else:
        return observed.has_host_failure
    if failure in CERTAIN:
        return True
    if observed.last_failure == INTERRUPTED or observed.unanswered:  # any error cancels the other calls of a coroutine
        return "PoolTimeout" not in kinds and any("Timeout" in kind or "TimeLimit" in kind for kind in kinds)
    return observed.has_host_failure and (bool(failure) or any(kind in STATUS_ERRORS for kind in kinds))


def _own_symptom(outcome: Outcome, observed: Observed) -> Symptom | None:
    if isinstance(outcome, Retried) and _is_polling(outcome, observed):
        return None
    if isinstance(outcome, Failed | Retried | TimedOut):
        return _sign_of(outcome.error) or Symptom(_kind_of(outcome.error))
    return swallowed_symptom(observed)


def _kind_of(error: BaseException) -> str:
    """A bare ``retry()`` in an ``except`` block says nothing by itself, so name the error that was being handled."""
    reason = next((each for each in with_causes(error) if not isinstance(each, Retry)), error)
    return type(reason).__name__


def _is_polling(outcome: Retried, observed: Observed) -> bool:
    retry = outcome.retry
    if any(each is not None for each in (retry.exc, retry.__cause__, retry.__context__)):
        return False
    return not (observed.caught or observed.has_logged_error)


def swallowed_symptom(observed: Observed) -> Symptom | None:
    if observed.caught:
        return _sign_in(observed.caught) or Symptom(f"{observed.caught}, which the task caught")
    if observed.has_logged_error or observed.has_retried:
        return Symptom("the task logged an error or sent its own retry")
    return None


def _sign_of(error: BaseException) -> Symptom | None:
    return _sign_in("\n".join(f"{type(each).__name__}: {safe_str(each)}" for each in with_causes(error)))


def _sign_in(text: str) -> Symptom | None:
    return next((Symptom(sign, is_sign=True) for sign in SIGNS_OF_SHARING if sign in text), None)
