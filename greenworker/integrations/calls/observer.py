"""What the hooks of all clients share: reporting a call to its run, and recognizing a refusal.

Rules:

* A hook never alters, delays or repeats a call. It passes on the arguments, the result and the exception as they are.
* A hook is installed only on a method with the expected parameters, and its own errors never reach the task.
* No hook runs for each chunk of a body.
* In a run that is not in the sample (``execution/scheduling/sampling``), the hooks only look for a call that has
  failed.

An HTTP call with a status of 200 to 399 lasts until its body has been read, closed or lost. Any other ends at the
headers.
"""

from __future__ import annotations

import itertools
import logging
import traceback
from collections.abc import Callable, Iterator
from typing import Any

from greenworker.base.current import CURRENT
from greenworker.base.host_failures import INTERRUPTED, host_failure
from greenworker.base.observations import (
    BROKEN_RESPONSE,
    CONNECTION_REFUSED,
    BodyEnded,
    CallEnded,
    CallStarted,
    Report,
    Swallowed,
    current_report,
)
from greenworker.base.signal_errors import is_from_signal_handler
from greenworker.base.stopwatch import current_stopwatch
from greenworker.broker.limits.hosts import ascii_name

logger = logging.getLogger(__name__)

CLIENT_ERRORS = frozenset({401, 402, 404, 405, 410})  # not 400 or 403, with which AWS and Google also throttle
REFUSING_STATUSES = frozenset({429, 502, 503, 504, 529})  # the last is Anthropic's "overloaded"
REMAINING_HEADERS = ("X-RateLimit-Remaining", "X-Rate-Limit-Remaining", "RateLimit-Remaining")
MAX_HOST_CHARS = 253  # the longest name in DNS
MAX_CAUSES = 8  # libraries wrap the socket's error in up to four of their own
OPEN_CALL = "_greenworker_call"  # an attribute of a connection or a response, while it has a call in progress

next_number = itertools.count().__next__


class OpenCall:
    """A call in progress."""

    def __init__(self, report: Report, number: int, host: str) -> None:
        self.report = report
        self.number = number
        self.host = host
        self.has_open_body = False
        self.timing = CallTiming(host)


# Takes a call and its response, and returns whether it has arranged for ``report_body_end`` to be called.
type FollowBody = Callable[[OpenCall, Any], bool | None]


class CallTiming:
    """Counts the time until ``end`` as the current run's call to ``host``."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._stopwatch = current_stopwatch()
        self._since = 0.0 if self._stopwatch is None else self._stopwatch.mark()

    def end(self) -> None:
        stopwatch, self._stopwatch = self._stopwatch, None
        if stopwatch is not None:
            stopwatch.add_call(self._since, self._host)


def guarded[**Parameters, Returned](function: Callable[Parameters, Returned]) -> Callable[Parameters, Returned | None]:
    """Make ``function`` return None if a library's objects are not what it expects, and log that once."""
    has_warned = False

    def call(*args: Parameters.args, **kwargs: Parameters.kwargs) -> Returned | None:
        nonlocal has_warned
        try:
            return function(*args, **kwargs)
        except Exception as exc:
            if not _is_own_error(exc):
                raise
            if not has_warned:
                has_warned = True
                logger.warning(
                    "Cannot observe a task's call (%s in %s). The call is unaffected, but inspect services and the "
                    "doctor may miss it",
                    type(exc).__name__,  # its text may quote the URL
                    function.__name__,
                )
            return None

    return call


def _is_own_error(error: Exception) -> bool:
    """Return False for what a soft time limit or the project's signal handler raises, which belongs to the task."""
    if is_from_signal_handler(error):
        return False
    if isinstance(error, AttributeError | LookupError | TypeError | ValueError):
        return True
    return type(error).__module__ == "builtins" and type(error) not in (Exception, TimeoutError)


def report_for_call() -> Report | None:
    """Like ``current_report``, but a run that is only timed gets one that does nothing."""
    return current_report() or (None if current_stopwatch() is None else lambda observation: None)


def is_sampled() -> bool:
    """Return whether all calls of the current run are to be reported. Otherwise, begin a call once it has failed."""
    return bool(getattr(CURRENT.get(), "call_weight", 1))


@guarded
def begin_call(destination: Callable[..., str], /, *args: Any, **kwargs: Any) -> OpenCall | None:
    report = report_for_call()
    if report is None:
        return None
    host = destination(*args, **kwargs)
    call = OpenCall(report, next_number(), host)
    report(CallStarted(call.number, host, getattr(CURRENT.get(), "call_weight", 1) or 1))
    return call


@guarded
def report_answer(call: OpenCall | None, response: Any, follow_body: FollowBody | None = None) -> None:
    if call is None:
        return
    call.timing.end()  # this much counts even if the task never closes the response
    status = getattr(response, "status_code", None) or response.status
    headers = getattr(response, "headers", None) or {}
    if status in REFUSING_STATUSES or (status == 403 and _shows_rate_limit(headers)):
        call.report(CallEnded(call.number, f"HTTP {status}"))
    else:
        if follow_body is not None and 200 <= status < 400 and follow_body(call, response):
            call.has_open_body = True
            call.timing = CallTiming(call.host)
        answer = CallEnded(
            call.number,
            is_error=status >= 500,
            is_client_error=status in CLIENT_ERRORS,
            has_body=call.has_open_body,
            status=status,
        )
        call.report(answer)


@guarded
def report_body_end(call: OpenCall | None, error: BaseException | None = None) -> None:
    """End a call whose body is still open. ``error`` is the client's failure to read it, never the task's own."""
    if call is None or not call.has_open_body:
        return
    call.has_open_body = False
    call.timing.end()
    refusal = "" if error is None else refusal_in(error) or BROKEN_RESPONSE
    call.report(BodyEnded(call.number, refusal))


def _shows_rate_limit(headers: Any) -> bool:
    return "Retry-After" in headers or any(headers.get(name, "").strip() == "0" for name in REMAINING_HEADERS)


@guarded
def report_end(call: OpenCall | None, error: BaseException | None = None) -> None:
    if call is None:
        return
    call.timing.end()
    refusal = refusal_in(error)
    failure = "" if refusal or error is None else _call_failure(error)
    call.report(CallEnded(call.number, refusal, failure=failure))
    if any(map(_may_be_overload, itertools.islice(_causes(error), MAX_CAUSES))):
        call.report(Swallowed(is_retry=False))


def _call_failure(error: BaseException) -> str:
    is_interrupted = not isinstance(error, Exception) or type(error).__name__.endswith("TimeLimitExceeded")
    return INTERRUPTED if is_interrupted else failure_in(error)


def failure_in(error: BaseException) -> str:
    return host_failure(itertools.islice(_causes(error), MAX_CAUSES))


def _may_be_overload(error: BaseException) -> bool:
    """Return whether a call was dropped or given up, as by ``asyncio.wait_for``. That has harmless causes too."""
    names = {"CancelledError", "SoftTimeLimitExceeded", "RemoteProtocolError", "ServerDisconnectedError"}
    return isinstance(error, ConnectionResetError) or type(error).__name__ in names


def refusal_in(error: BaseException | None) -> str:
    for cause in itertools.islice(_causes(error), MAX_CAUSES):
        name = type(cause).__name__
        if name == "PoolTimeout":  # the service was never asked
            break
        if isinstance(cause, TimeoutError) or name in {"ConnectTimeout", "ReadTimeout", "WriteTimeout"}:
            return "timeout"
        if isinstance(cause, ConnectionRefusedError):
            return CONNECTION_REFUSED
    return ""


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        is_group = isinstance(error, BaseExceptionGroup)  # with one error for each address of the host
        error = error.exceptions[0] if is_group else error.__cause__ or error.__context__  # type: ignore[attr-defined]


def objects_passed(error: BaseException, modules: frozenset[str]) -> Iterator[Any]:
    """Yield ``self`` of each method of those modules that the error has passed through."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if frame.f_globals.get("__name__") in modules:
            yield frame.f_locals.get("self")


def host_name(name: str, port: int | None, scheme: str = "") -> str:
    name = ascii_name(name.strip("[]")[:MAX_HOST_CHARS])
    if ":" in name:
        name = f"[{name}]"
    default_port = 443 if scheme in {"https", "wss"} else 80
    return f"{name}:{port or default_port}"


async def await_response(begin: Callable[[], OpenCall | None], pending: Any, follow_body: FollowBody) -> Any:
    """Await and report a call, which ``begin`` begins."""
    is_in_sample = is_sampled()
    call = begin() if is_in_sample else None
    try:
        response = await pending
    except BaseException as exc:
        call = call if is_in_sample else begin()
        status = getattr(exc, "status", None)  # aiohttp's raise_for_status=True
        if isinstance(status, int) and status >= 400 and exc.__cause__ is None:  # it also gives garbage a 400
            report_answer(call, exc)
        else:
            report_end(call, exc)
        raise
    if is_in_sample:
        report_answer(call, response, follow_body)
    elif is_error_answer(response):
        report_answer(begin(), response)
    return response


@guarded
def is_error_answer(response: Any) -> bool:
    return bool((getattr(response, "status_code", None) or response.status) >= 400)
