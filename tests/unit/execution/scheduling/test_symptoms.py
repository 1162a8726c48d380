"""The errors that clients with one socket have raised when green threads shared them are signs of sharing."""

import errno
import ssl
from http.client import ResponseNotReady
from types import SimpleNamespace

import httpx
import pytest

from greenworker.base.host_failures import INTERRUPTED
from greenworker.base.observations import CallEnded, CallStarted
from greenworker.errors import Retry
from greenworker.execution.calls.callers import Caller
from greenworker.execution.calls.counts import CallCounts, Observed
from greenworker.execution.outcome import Failed, Retried
from greenworker.execution.scheduling.symptoms import BAD_HOST, symptom_of
from greenworker.integrations.calls.observer import failure_in

ERRORS = {
    "pika": "concurrent poll() invocation",
    "pika with confirms": "Stream connection lost: AssertionError('_CallbackResult was already set')",
    "ftplib": "reentrant call inside <_io.BufferedReader name=3>",
    "pymemcache with eventlet": "Second simultaneous read on fileno 4 detected.",
}


@pytest.mark.parametrize("client", ERRORS)
def test_the_error_of_a_shared_client_is_a_sign(client):
    assert symptom_of(SimpleNamespace(run=None), Failed(RuntimeError(ERRORS[client]), "")).is_sign


def test_a_retry_without_a_reason_is_named_after_the_error_that_was_being_handled():
    retry = Retry("in 5 s")
    retry.__context__ = KeyError("sender")
    assert symptom_of(SimpleNamespace(run=None, child=None), Retried(retry, "")).kind == "KeyError"


def request_after(*observations):
    """Return a request whose run has made one call to its task's only service."""
    counts, task, observed = CallCounts(), Caller("task"), Observed()
    for seen in CallStarted(0, "api:443"), *observations:
        counts.on_observed(task, observed, seen, 1.0)
    return SimpleNamespace(run=SimpleNamespace(observed=observed), child=None)


@pytest.mark.parametrize(
    ("cause", "is_hosts"),
    [
        (OSError(errno.EHOSTUNREACH, "No route to host"), True),
        (OSError(errno.EBADF, "Bad file descriptor"), False),
        (OSError(errno.EMFILE, "Too many open files"), False),
        (OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address"), False),
        (ssl.SSLError(1, "[SSL: DECRYPTION_FAILED_OR_BAD_RECORD_MAC]"), False),
        (ssl.SSLWantReadError(), False),
        (ResponseNotReady(), False),
        (httpx.PoolTimeout(""), False),
        (RecursionError(), False),
    ],
)
def test_a_call_that_fails_in_the_worker_itself_is_not_blamed_on_its_host(cause, is_hosts):
    error = httpx.ConnectError("")
    error.__cause__ = cause
    request = request_after(CallEnded(0, failure=failure_in(error)))
    assert (symptom_of(request, Failed(error, "")) is BAD_HOST) == is_hosts


@pytest.mark.parametrize(
    ("end", "error", "is_hosts"),
    [
        ({"status": 404, "is_client_error": True}, httpx.HTTPError(""), True),
        ({"status": 404, "is_client_error": True}, KeyError(), False),
        ({"status": 400}, httpx.HTTPError(""), False),
        ({"status": 200}, ConnectionResetError(), False),
        ({"failure": INTERRUPTED}, TimeoutError(), True),
        ({"failure": INTERRUPTED}, KeyError(), False),
        ({"failure": "invalid response"}, RuntimeError(ERRORS["ftplib"]), False),
    ],
)
def test_a_failed_call_excuses_only_the_errors_that_it_explains(end, error, is_hosts):
    assert (symptom_of(request_after(CallEnded(0, **end)), Failed(error, "")) is BAD_HOST) == is_hosts
