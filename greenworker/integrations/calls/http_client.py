"""Observes the calls of ``http.client``, which urllib, urllib3, requests and botocore use."""

from __future__ import annotations

import sys
from typing import Any
from urllib.parse import urlsplit

from greenworker.base.observations import Connecting, current_report
from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks
from greenworker.integrations.calls.observer import (
    OPEN_CALL,
    CallTiming,
    OpenCall,
    begin_call,
    guarded,
    host_name,
    is_error_answer,
    is_sampled,
    objects_passed,
    report_answer,
    report_body_end,
    report_end,
)

LAST_ERROR = "_greenworker_error"  # an attribute of a connection
READING_MODULES = frozenset({"http.client", "urllib3.response"})
# urllib3's wrappers, and what an empty line in place of a chunk's size raises
READ_ERRORS = frozenset({"ProtocolError", "ReadTimeoutError", "SSLError", "IncompleteRead", "ValueError"})


def connection_host(connection: Any, method: str = "", url: str = "", *args: Any, **kwargs: Any) -> str:
    if url and url.startswith(("http://", "https://")):  # only a proxy is sent a whole URL
        parts = urlsplit(url)
        return host_name(parts.hostname or "", parts.port, parts.scheme)
    if tunnel := getattr(connection, "_tunnel_host", None):  # no public name has it
        return host_name(tunnel, connection._tunnel_port)
    return host_name(connection.host.rpartition("@")[2], connection.port)


def _take_call(connection: Any) -> OpenCall | None:
    call: OpenCall | None = vars(connection).pop(OPEN_CALL, None)
    return call


def _begin_late(connection: Any, error: BaseException | None = None) -> OpenCall | None:
    """Begin a call that has failed outside the sample, unless a hook further in has reported this error."""
    if is_sampled() or (error is not None and vars(connection).get(LAST_ERROR) == id(error)):
        return None
    vars(connection)[LAST_ERROR] = id(error)
    return begin_call(connection_host, connection)


def _putrequest(original: Method, connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    result = original(connection, *args, **kwargs)
    if (unread := _take_call(connection)) is not None:
        report_end(unread)
    if is_sampled() and (call := begin_call(connection_host, connection, *args, **kwargs)) is not None:
        setattr(connection, OPEN_CALL, call)
    return result


def _send(original: Method, connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    try:
        return original(connection, *args, **kwargs)
    except BrokenPipeError:  # a server may refuse before it has read the body, and urllib3 then reads that response
        raise
    except BaseException as exc:
        report_end(_take_call(connection) or _begin_late(connection, exc), exc)
        raise


def _connect(original: Method, connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    """urllib3 opens an HTTPS connection before it begins the request."""
    if not is_sampled():
        try:
            return original(connection, *args, **kwargs)
        except BaseException as exc:
            report_end(_begin_late(connection, exc), exc)
            raise
    timing = _time_call(connection)
    _report_connecting(is_finished=False)
    try:
        return original(connection, *args, **kwargs)
    except BaseException as exc:
        report_end(_take_call(connection) or begin_call(connection_host, connection), exc)
        raise
    finally:
        _report_connecting(is_finished=True)
        if timing is not None:
            timing.end()


@guarded
def _report_connecting(*, is_finished: bool) -> None:
    if (report := current_report()) is not None:
        report(Connecting(is_finished))


@guarded
def _time_call(connection: Any) -> CallTiming:
    return CallTiming(connection_host(connection))


def _getresponse(original: Method, connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    call = _take_call(connection)
    try:
        response = original(connection, *args, **kwargs)
    except TypeError:  # urllib3 1.x tries Python 2's ``buffering=True``, and then calls again
        setattr(connection, OPEN_CALL, call)
        raise
    except BaseException as exc:
        report_end(call or _begin_late(connection, exc), exc)
        raise
    if call is not None:
        report_answer(call, response, _follow_body)
    elif is_error_answer(response):
        report_answer(_begin_late(connection), response)
    return response


@guarded
def _follow_body(call: OpenCall, response: Any) -> bool:
    if response.length == 0:
        return False
    setattr(response, OPEN_CALL, call)
    return True


def _close_conn(original: Method, response: Any, /) -> Any:
    """Every body ends here: at its last byte, when its response is closed, and when urllib3 fails to read it."""
    try:
        return original(response)
    finally:
        if (call := _take_call(response)) is not None:
            report_body_end(call, _read_error(response))


@guarded
def _read_error(response: Any) -> BaseException | None:
    """Return the exception that is being handled, if it comes from reading this response and not from the task."""
    if response.length and not response.closed:
        return EOFError()  # the body is shorter than its Content-Length, which only the caller will notice
    error = sys.exception()
    if error is None or not (isinstance(error, OSError) or type(error).__name__ in READ_ERRORS):
        return None
    readers = objects_passed(error, READING_MODULES)
    return error if any(getattr(each, "_fp", each) is response for each in readers) else None


def install() -> None:
    install_hooks(
        "http.client",
        MethodHook("HTTPConnection", "putrequest", _putrequest, ("method", "url")),
        MethodHook("HTTPConnection", "send", _send),
        MethodHook("HTTPConnection", "getresponse", _getresponse),
        MethodHook("HTTPResponse", "_close_conn", _close_conn),
    )


def install_urllib3() -> None:
    install_hooks("urllib3.connection", MethodHook("HTTPSConnection", "connect", _connect))
