"""Hooks that observe a task's HTTP and SMTP calls and its logged errors, which its outcome does not show.

Rules:

* A hook never alters, delays or repeats a call. It passes on the arguments, the result and the exception as they are.
* A hook is installed only on a method with the expected parameters, and its own errors never reach the task.

An HTTP call lasts until the headers of its response have arrived.
"""

from __future__ import annotations

import functools
import inspect
import itertools
import logging
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, ParamSpec, TypeVar
from urllib.parse import urlsplit

from greenworker.base.observations import (
    CONNECTION_REFUSED,
    CallEnded,
    CallStarted,
    Caught,
    MailTime,
    Observation,
    Report,
    Swallowed,
    current_report,
    report_swallowed,
)
from greenworker.base.retry_after import parse_retry_after
from greenworker.green.patching import call_when_imported
from greenworker.integrations.calls.accounts import account_of

logger = logging.getLogger("greenworker.execution.observer")  # the released name

REFUSING_STATUSES = frozenset({429, 502, 503, 504, 529})  # the last is Anthropic's "overloaded"
REMAINING_HEADERS = ("X-RateLimit-Remaining", "X-Rate-Limit-Remaining", "RateLimit-Remaining")
MAX_HOST_CHARS = 253  # the longest name in DNS
MAX_CAUSES = 8  # libraries wrap the socket's error in up to four of their own
OPEN_CALL = "_greenworker_call"  # an attribute of a connection, while it has a call in progress
MAIL_SERVER = "_greenworker_server"  # an attribute of an SMTP connection
# Loggers whose errors say nothing about the run. Celery goes on after a signal's receiver has failed, and some projects
# have one that always does.
IGNORED_LOGGERS = ("greenworker.", "celery.utils.dispatch.")

Method = Callable[..., Any]
Parameters = ParamSpec("Parameters")
Returned = TypeVar("Returned")

_next_number = itertools.count().__next__


class OpenCall:
    """A call in progress. ``account`` is set once its headers are known."""

    def __init__(self, report: Report, number: int) -> None:
        self.report = report
        self.number = number
        self.account = 0


def _guarded(function: Callable[Parameters, Returned]) -> Callable[Parameters, Returned | None]:
    """Make ``function`` return None if a library's objects are not what it expects, and log that once."""
    has_warned = False

    def guarded(*args: Parameters.args, **kwargs: Parameters.kwargs) -> Returned | None:
        nonlocal has_warned
        try:
            return function(*args, **kwargs)
        except Exception as exc:
            if not _is_own_error(exc):
                raise
            if not has_warned:
                has_warned = True
                logger.warning(
                    "Cannot observe a task's call (%s in %s). The call is unaffected, but its refusal would not lower "
                    "the concurrency: set max_running if its service has a limit",
                    type(exc).__name__,  # its text may quote the URL
                    function.__name__,
                )
            return None

    return guarded


def _is_own_error(error: Exception) -> bool:
    """Return False for what a soft time limit or the project's alarm handler raises, which belongs to the task."""
    if isinstance(error, AttributeError | LookupError | TypeError | ValueError):
        return True
    return type(error).__module__ == "builtins" and type(error) not in (Exception, TimeoutError)


@_guarded
def _begin(destination: Callable[..., str], /, *args: Any, **kwargs: Any) -> OpenCall | None:
    report = current_report()
    if report is None:
        return None
    call = OpenCall(report, _next_number())
    report(CallStarted(call.number, destination(*args, **kwargs)))
    return call


@_guarded
def _answered(call: OpenCall | None, response: Any) -> None:
    if call is None:
        return
    status = getattr(response, "status_code", None) or response.status
    headers = getattr(response, "headers", None) or {}
    if status in REFUSING_STATUSES or (status == 403 and _shows_rate_limit(headers)):
        retry_after = parse_retry_after(headers.get("Retry-After"), time.time())
        call.report(CallEnded(call.number, f"HTTP {status}", retry_after, call.account))
    else:
        call.report(CallEnded(call.number, account=call.account, is_error=status >= 500))


def _shows_rate_limit(headers: Any) -> bool:
    return "Retry-After" in headers or any(headers.get(name, "").strip() == "0" for name in REMAINING_HEADERS)


@_guarded
def _ended(call: OpenCall | None, error: BaseException | None = None) -> None:
    if call is None:
        return
    call.report(CallEnded(call.number, _refusal_in(error), account=call.account))
    if any(map(_may_be_overload, itertools.islice(_causes(error), MAX_CAUSES))):
        call.report(Swallowed(is_retry=False))


def _may_be_overload(error: BaseException) -> bool:
    """Return whether a call was dropped or given up, as by ``asyncio.wait_for``. That has harmless causes too."""
    names = {"CancelledError", "SoftTimeLimitExceeded", "RemoteProtocolError", "ServerDisconnectedError"}
    return isinstance(error, ConnectionResetError) or type(error).__name__ in names


def _refusal_in(error: BaseException | None) -> str:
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


def _host(name: str, port: int | None, scheme: str = "") -> str:
    name = name.lower().strip("[]")[:MAX_HOST_CHARS].encode("ascii", "backslashreplace").decode()
    if ":" in name:
        name = f"[{name}]"
    default_port = 443 if scheme in {"https", "wss"} else 80
    return f"{name}:{port or default_port}"


# --- http.client, which urllib, urllib3, requests and botocore use ----------------------------------------------------


def _connection_host(connection: Any, method: str = "", url: str = "", *args: Any, **kwargs: Any) -> str:
    if url and url.startswith(("http://", "https://")):  # only a proxy is sent a whole URL
        parts = urlsplit(url)
        return _host(parts.hostname or "", parts.port, parts.scheme)
    if tunnel := getattr(connection, "_tunnel_host", None):  # no public name has it
        return _host(tunnel, connection._tunnel_port)
    return _host(connection.host.rpartition("@")[2], connection.port)


def _take_call(connection: Any) -> OpenCall | None:
    call: OpenCall | None = vars(connection).pop(OPEN_CALL, None)
    return call


def _putrequest(original: Method, connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    result = original(connection, *args, **kwargs)
    _ended(_take_call(connection))  # its response was never read
    if (call := _begin(_connection_host, connection, *args, **kwargs)) is not None:
        setattr(connection, OPEN_CALL, call)
    return result


def _putheader(original: Method, connection: Any, /, header: Any, *values: Any) -> Any:
    if values and (call := vars(connection).get(OPEN_CALL)) is not None:
        _note_header(call, header, values[0])
    return original(connection, header, *values)


@_guarded
def _note_header(call: OpenCall, name: object, value: object) -> None:
    call.account = account_of([(name, value)], call.account)


def _send(original: Method, connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    try:
        return original(connection, *args, **kwargs)
    except BrokenPipeError:  # a server may refuse before it has read the body, and urllib3 then reads that response
        raise
    except BaseException as exc:
        _ended(_take_call(connection), exc)
        raise


def _connect(original: Method, connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    """urllib3 opens an HTTPS connection before it begins the request."""
    try:
        return original(connection, *args, **kwargs)
    except Exception as exc:
        _ended(_take_call(connection) or _begin(_connection_host, connection), exc)
        raise


def _getresponse(original: Method, connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    call = _take_call(connection)
    try:
        response = original(connection, *args, **kwargs)
    except TypeError:  # urllib3 1.x tries Python 2's ``buffering=True``, and then calls again
        setattr(connection, OPEN_CALL, call)
        raise
    except BaseException as exc:
        _ended(call, exc)
        raise
    _answered(call, response)
    return response


# --- httpx and aiohttp ------------------------------------------------------------------------------------------------


def _url_host(holder: Any) -> str:
    return _host(holder.url.host, holder.url.port, holder.url.scheme)


@_guarded
def _begin_request(request: Any) -> OpenCall | None:
    account = account_of(request.headers.raw)
    call = _begin(_url_host, request)
    if call is not None:
        call.account = account
    return call


def _handle_request(original: Method, transport: Any, /, request: Any, *args: Any, **kwargs: Any) -> Any:
    call = _begin_request(request)
    try:
        response = original(transport, request, *args, **kwargs)
    except BaseException as exc:
        _ended(call, exc)
        raise
    _answered(call, response)
    return response


async def _handle_async_request(original: Method, transport: Any, /, request: Any, *args: Any, **kwargs: Any) -> Any:
    return await _await_response(_begin_request(request), original(transport, request, *args, **kwargs))


def _session_host(session: Any, method: str, str_or_url: Any, **options: Any) -> str:
    parts = urlsplit(str(str_or_url))
    if not parts.hostname:
        parts = urlsplit(str(session._base_url))
    return _host(parts.hostname or "", parts.port, parts.scheme)


@_guarded
def _session_account(session: Any, *args: Any, headers: Any = None, auth: Any = None, **options: Any) -> int:
    merged = session.headers.copy()
    if isinstance(headers, Mapping | list | tuple):  # reading an iterator would take them from the request
        merged.update(headers)
    if auth := auth or getattr(session, "auth", None):
        merged["Authorization"] = auth.encode()
    return account_of(merged.items())


async def _session_request(original: Method, /, *args: Any, **kwargs: Any) -> Any:
    """aiohttp's public hooks would have to be added to each session, and the project may have made one at import."""
    call = _begin(_session_host, *args, **kwargs)
    if call is not None:
        call.account = _session_account(*args, **kwargs) or 0
    return await _await_response(call, original(*args, **kwargs))


async def _await_response(call: OpenCall | None, pending: Any) -> Any:
    try:
        response = await pending
    except BaseException as exc:
        status = getattr(exc, "status", None)  # aiohttp's raise_for_status=True
        if isinstance(status, int) and status >= 400:
            _answered(call, exc)
        else:
            _ended(call, exc)
        raise
    _answered(call, response)
    return response


# --- smtplib and logging ----------------------------------------------------------------------------------------------


@_guarded
def _note_server(smtp: Any, host: str = "localhost", port: int = 0, *args: Any, **kwargs: Any) -> None:
    if not port and host.count(":") == 1:
        host, _, given = host.partition(":")
        port = int(given)
    setattr(smtp, MAIL_SERVER, _host(host, port or smtp.default_port))


@_guarded
def _report_mail(report: Report, seen: Observation) -> None:
    report(seen)


def _smtp_connect(original: Method, smtp: Any, /, *args: Any, **kwargs: Any) -> Any:
    _note_server(smtp, *args, **kwargs)
    return _smtp_command(True, original, smtp, *args, **kwargs)


def _smtp_command(is_call: bool, original: Method, smtp: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Time the outermost command. Connecting and sending are calls; any other command is one only if it is refused."""
    report = current_report()
    if report is None or OPEN_CALL in vars(smtp):
        return original(smtp, *args, **kwargs)
    server = vars(smtp).get(MAIL_SERVER, "smtp")  # it may have connected before the hooks were installed
    number = _next_number()
    if is_call:
        _report_mail(report, CallStarted(number, server))
    refusals: list[str] = []  # ``_smtp_getreply`` adds to it
    began = time.monotonic()
    try:
        setattr(smtp, OPEN_CALL, refusals)
        return original(smtp, *args, **kwargs)
    except OSError as exc:
        refusals.append(_refusal_in(exc))
        raise
    finally:
        vars(smtp).pop(OPEN_CALL, None)
        _report_mail(report, MailTime(server, time.monotonic() - began))
        refusal = refusals[0] if refusals else ""
        if refusal and not is_call:
            _report_mail(report, CallStarted(number, server))
        if refusal or is_call:
            _report_mail(report, CallEnded(number, refusal))


def _smtp_getreply(original: Method, smtp: Any, /) -> Any:
    reply = original(smtp)
    if 400 <= reply[0] < 500:
        vars(smtp).get(OPEN_CALL, []).append(f"SMTP {reply[0]}")
    return reply


def _filter_record(original: Method, log: logging.Logger, /, record: logging.LogRecord) -> Any:
    """A handler would miss the loggers that do not propagate, and would turn ``logging.basicConfig`` off."""
    _note_record(log, record)
    return original(log, record)


@_guarded
def _note_record(log: logging.Logger, record: logging.LogRecord) -> None:
    level = record.levelno or 0
    if level >= logging.WARNING and not str(log.name).startswith(IGNORED_LOGGERS):
        error = sys.exception()
        if error is not None and (report := current_report()) is not None:
            report(Caught(type(error).__name__))
        if level >= logging.ERROR:
            report_swallowed(is_retry=False)


# --- installing -------------------------------------------------------------------------------------------------------


class MethodHook(NamedTuple):
    """``call`` gets the original method, and then its arguments. ``parameters`` are the first ones after ``self``."""

    owner: str
    method: str
    call: Method
    parameters: tuple[str, ...] = ()


HTTPX_HOOKS = (
    MethodHook("HTTPTransport", "handle_request", _handle_request, ("request",)),
    MethodHook("AsyncHTTPTransport", "handle_async_request", _handle_async_request, ("request",)),
)
HOOKS = {
    "http.client": (
        MethodHook("HTTPConnection", "putrequest", _putrequest, ("method", "url")),
        MethodHook("HTTPConnection", "putheader", _putheader),
        MethodHook("HTTPConnection", "send", _send),
        MethodHook("HTTPConnection", "getresponse", _getresponse),
    ),
    "urllib3.connection": (MethodHook("HTTPSConnection", "connect", _connect),),
    "httpx": HTTPX_HOOKS,
    "httpx2": HTTPX_HOOKS,
    "aiohttp": (MethodHook("ClientSession", "_request", _session_request, ("method", "str_or_url")),),
    "smtplib": (
        MethodHook("SMTP", "connect", _smtp_connect, ("host", "port")),
        MethodHook("SMTP", "getreply", _smtp_getreply),
        MethodHook("SMTP", "sendmail", functools.partial(_smtp_command, True)),
        *(
            MethodHook("SMTP", command, functools.partial(_smtp_command, False))
            for command in ("docmd", "ehlo", "helo", "starttls", "login", "mail", "rcpt", "data")
        ),
    ),
    "logging": (MethodHook("Logger", "filter", _filter_record, ("record",)),),
}


@functools.cache
def observe_calls() -> None:
    """Install the hooks of each library once it is imported. Idempotent."""
    for module, hooks in HOOKS.items():
        call_when_imported(module, functools.partial(_install, module, hooks))


def _install(module: str, hooks: tuple[MethodHook, ...]) -> None:
    for hook in hooks:
        owner = getattr(sys.modules[module], hook.owner, None)
        original: Any = getattr(owner, hook.method, None)
        if not _has_parameters(original, hook.parameters):
            logger.warning(
                "Calls through %s are not observed: this version has no %s.%s(%s). Refusals that tasks catch will not "
                "lower their concurrency: set max_running for those whose service has a limit",
                module,
                hook.owner,
                hook.method,
                ", ".join(hook.parameters),
            )
            return
        setattr(owner, hook.method, _wrap(original, hook.call))


def _has_parameters(method: Any, expected: tuple[str, ...]) -> bool:
    try:
        parameters = inspect.signature(method).parameters
    except (TypeError, ValueError):  # it is missing, or no function
        return False
    if any(each.kind is each.VAR_POSITIONAL for each in parameters.values()):  # an APM agent's wrapper
        return True
    names = tuple(name for name in parameters if name != "self")
    return names[: len(expected)] == expected


def _wrap(original: Method, call: Method) -> Method:
    def observed(*args: Any, **kwargs: Any) -> Any:
        return call(original, *args, **kwargs)

    async def observed_async(*args: Any, **kwargs: Any) -> Any:
        return await call(original, *args, **kwargs)

    return functools.wraps(original)(observed_async if inspect.iscoroutinefunction(call) else observed)
