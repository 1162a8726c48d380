"""Makes the calls of each client wait for their turn under ``[host PATTERN]``.

Rules:

* A call waits before it takes or opens a connection, and before the client starts any timeout. An idle connection that
  it had taken first could be closed by its server meanwhile.
* An answer with an error status ends its call. Its service has done the work, and exceptions often keep it unread.
* Nothing else about a call changes.
"""

from __future__ import annotations

import queue
import time
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from typing import Any
from weakref import WeakKeyDictionary

from greenworker.base.retry_after import MAX_RETRY_AFTER, parse_retry_after
from greenworker.broker.limits.calls.gate import CallGate, Turn
from greenworker.broker.limits.calls.unread import Reading
from greenworker.green.backends import is_patched
from greenworker.green.patching import call_when_imported
from greenworker.integrations.calls.aiohttp import session_host
from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks
from greenworker.integrations.calls.http_client import connection_host
from greenworker.integrations.calls.observer import CallTiming, guarded, host_name
from greenworker.integrations.calls.reading import AiohttpReading, follow_file, follow_future, follow_stream
from greenworker.integrations.calls.smtp import mail_server

FIRST_ERROR = 400  # of the HTTP statuses
OVERLOADED = (429, 503)  # the statuses whose Retry-After concerns all calls to the host
TURN = "_greenworker_turn"  # an attribute of a connection or a response
SERVER = "_greenworker_limited_server"  # of an SMTP connection, like the next
HAS_SENT = "_greenworker_has_sent"
READING = "_greenworker_reading"  # of a response of geventhttpclient
# They call through compiled code, or have their own implementation of their protocol.
UNLIMITED_CLIENTS = (
    "aiosmtplib",
    "curl_cffi",
    "grpc",
    "grpclib",
    "primp",
    "pycurl",
    "tornado.httpclient",
    "twisted.web.client",
)


class Limits:
    """The state of the hooks."""

    gate: CallGate | None = None
    admitted: set[int] = set()  # noqa: RUF012 - the ids of httpx's requests that have their turn
    by_socket: WeakKeyDictionary[Any, Turn] = WeakKeyDictionary()  # noqa: RUF012 - gevent's take no attributes


def watch_unlimited_clients(gate: CallGate) -> None:
    """Have the worker warn of each client that has no hooks, once it is imported."""
    for module in UNLIMITED_CLIENTS:
        call_when_imported(module, partial(gate.report_unlimited, module))


def _wait(host: str | None, *, counts_as_running: bool = True, event: Any = None) -> Turn | None:
    """``host`` is None if a call's address is invalid, which its client reports."""
    gate = Limits.gate
    if gate is None or host is None or not gate.is_limited(host):
        return None
    timing = CallTiming(host)
    try:
        return gate.wait(host, counts_as_running=counts_as_running, event=event)
    finally:
        timing.end()


async def _wait_async(host: str | None) -> Turn | None:
    gate = Limits.gate
    if gate is None or host is None or not gate.is_limited(host):
        return None
    timing = CallTiming(host)
    try:
        return await gate.wait_async(host)
    finally:
        timing.end()


def _end(turn: Turn | None) -> None:
    if turn is not None:
        turn.end()


def _end_with_status(turn: Turn | None, status: int, headers: Any) -> None:
    """End a call that has its answer."""
    if turn is None:
        return
    if status in OVERLOADED and (seconds := parse_retry_after(headers.get("Retry-After"), time.time())):
        turn.note_retry_after(min(seconds, MAX_RETRY_AFTER))
    turn.end()


def _give(holder: Any, turn: Turn | None) -> None:
    if turn is not None:
        setattr(holder, TURN, turn)


def _take(holder: Any) -> Turn | None:
    turn: Turn | None = vars(holder).pop(TURN, None)
    return turn


def _close(original: Method, holder: Any, /, *args: Any, **kwargs: Any) -> Any:
    try:
        return original(holder, *args, **kwargs)
    finally:
        _end(_take(holder))


# --- http.client, and with it urllib, urllib3, requests and botocore

_connection_host = guarded(connection_host)


def _putrequest(original: Method, connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    turn = _take(connection)
    if turn is None or turn.has_ended:  # otherwise urllib3's pool has waited
        turn = _wait(_connection_host(connection, *args, **kwargs))
    try:
        result = original(connection, *args, **kwargs)
    except BaseException:
        _end(turn)
        raise
    _give(connection, turn)
    return result


def _getresponse(original: Method, connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    turn = _take(connection)  # first, because this may close the connection and leave its socket to the response
    try:
        response = original(connection, *args, **kwargs)
    except TypeError:  # urllib3 1.x tries Python 2's ``buffering=True``, and then calls again
        _give(connection, turn)
        raise
    except BaseException:
        _end(turn)
        raise
    if turn is None or response.length == 0 or response.status >= FIRST_ERROR:
        _end_with_status(turn, response.status, response.headers)
    else:
        _give(response, turn)
        turn.note_answer(follow_file(getattr(response, "fp", None)))  # geventhttpclient.httplib has none
    return response


def _pool_host(pool: Any) -> str | None:
    """Return None for the pool of a proxy that forwards requests, since only they have the host."""
    is_forwarded = pool.proxy is not None and (pool.host, pool.port) == (pool.proxy.host, pool.proxy.port)
    return None if is_forwarded else host_name(pool.host, pool.port, pool.scheme)


def _get_conn(original: Method, pool: Any, /, *args: Any, **kwargs: Any) -> Any:
    try:
        turn = _wait(_pool_host(pool))
    except BaseException:
        _make_room(pool)
        raise
    try:
        connection = original(pool, *args, **kwargs)
    except BaseException:
        _end(turn)
        raise
    _give(connection, turn)
    return connection


def _make_room(pool: Any) -> None:
    """urllib3 refills its pool after an interrupted wait, although nothing was taken, and fails if that is full."""
    if hasattr(pool, "get_response"):  # urllib3-future has no such queue
        return
    with suppress(queue.Empty):
        if pool.pool is not None and (connection := pool.pool.get(block=False)) is not None:
            connection.close()


def install_http_client() -> None:
    install_hooks(
        "http.client",
        MethodHook("HTTPConnection", "putrequest", _putrequest, ("method", "url")),
        MethodHook("HTTPConnection", "getresponse", _getresponse),
        MethodHook("HTTPConnection", "close", _close),
        MethodHook("HTTPResponse", "_close_conn", _close),
    )


def install_urllib3(package: str = "urllib3") -> None:
    pools = f"{package}.connectionpool"
    hooks = [MethodHook("HTTPConnectionPool", "_get_conn", _get_conn)]
    if hasattr(import_module(pools), "ResponsePromise"):  # urllib3-future, which niquests installs in urllib3's place
        hooks.append(MethodHook("HTTPConnectionPool", "_make_request", _make_request, REQUEST_PARAMETERS))
        install_hooks(
            import_module(f"{package}._async.connectionpool").__name__,
            MethodHook("AsyncHTTPConnectionPool", "_get_conn", _get_async_conn),
            MethodHook("AsyncHTTPConnectionPool", "_make_request", _make_async_request, REQUEST_PARAMETERS),
        )
    install_hooks(pools, *hooks)


def install_urllib3_future() -> None:
    install_urllib3("urllib3_future")


# --- urllib3-future, whose connections are not those of http.client. With HTTP/2, each carries several calls at once

REQUEST_PARAMETERS = ("conn", "method", "url")


def _make_request(original: Method, pool: Any, connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    turn = _take(connection)
    if turn is None or turn.has_ended:
        turn = _wait(_connection_host(connection, *args, **kwargs))
    try:
        response = original(pool, connection, *args, **kwargs)
    except BaseException:
        _end(turn)
        raise
    _follow_future_response(response, turn)
    return response


async def _get_async_conn(original: Method, pool: Any, /, *args: Any, **kwargs: Any) -> Any:
    turn = await _wait_async(_pool_host(pool))
    try:
        connection = await original(pool, *args, **kwargs)
    except BaseException:
        _end(turn)
        raise
    _give(connection, turn)
    return connection


async def _make_async_request(original: Method, pool: Any, connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    turn = _take(connection)
    if turn is None or turn.has_ended:
        turn = await _wait_async(_connection_host(connection, *args, **kwargs))
    try:
        response = await original(pool, connection, *args, **kwargs)
    except BaseException:
        _end(turn)
        raise
    _follow_future_response(response, turn)
    return response


def _follow_future_response(response: Any, turn: Turn | None) -> None:
    if turn is None:
        return
    is_promise = not hasattr(response, "status")
    if is_promise:  # its answer is fetched only when the task asks for it, perhaps after any number of other calls
        turn.end()
        assert Limits.gate is not None
        Limits.gate.report_unlimited("niquests with multiplexed=True")
    elif response._fp.closed or response.status >= FIRST_ERROR:
        _end_with_status(turn, response.status, response.headers)
    else:
        follow_future(response, turn)


# --- httpx


def _request_host(request: Any) -> str:
    return host_name(request.url.raw_host.decode("ascii"), request.url.port, request.url.scheme)


def handle_request(original: Method, transport: Any, /, request: Any, *args: Any, **kwargs: Any) -> Any:
    """Limit a transport's call. One that passes it on to another may use this too, and only the first waits."""
    turn = None if Limits.gate is None or id(request) in Limits.admitted else _wait(_request_host(request))
    if turn is None:
        return original(transport, request, *args, **kwargs)
    try:
        Limits.admitted.add(id(request))
        response = original(transport, request, *args, **kwargs)
    except BaseException:
        turn.end()
        raise
    finally:
        Limits.admitted.discard(id(request))
    return _follow_stream(response, turn, is_async=False)


async def _handle_async_request(original: Method, transport: Any, /, request: Any, *args: Any, **kwargs: Any) -> Any:
    turn = await _wait_async(_request_host(request))
    try:
        response = await original(transport, request, *args, **kwargs)
    except BaseException:
        _end(turn)
        raise
    return response if turn is None else _follow_stream(response, turn, is_async=True)


def _follow_stream(response: Any, turn: Turn, *, is_async: bool) -> Any:
    if response.is_closed or response.status_code >= FIRST_ERROR:
        _end_with_status(turn, response.status_code, response.headers)
    else:
        follow_stream(response, turn, is_async=is_async)
    return response


def install_httpx(module: str = "httpx") -> None:
    install_hooks(
        module,
        MethodHook("HTTPTransport", "handle_request", handle_request, ("request",)),
        MethodHook("AsyncHTTPTransport", "handle_async_request", _handle_async_request, ("request",)),
    )


def install_httpx2() -> None:
    install_httpx("httpx2")


# --- aiohttp: the session waits for the first attempt, before its timeout starts. The connector waits for each further
# one, which is a redirect or a middleware's retry


@dataclass(slots=True)
class _FirstAttempt:
    """``turn`` is None once an attempt has taken it."""

    host: str | None = None
    turn: Turn | None = None


@dataclass(slots=True)
class _Connected:
    """aiohttp releases the connection of a short response while that starts, before its headers have been looked at."""

    turn: Turn
    is_starting: bool = False
    is_released: bool = False

    def on_released(self) -> None:
        self.is_released = True
        if not self.is_starting:
            self.turn.end()


_FIRST_ATTEMPT: ContextVar[_FirstAttempt | None] = ContextVar("first_attempt", default=None)
_CONNECTED: ContextVar[_Connected | None] = ContextVar("connected_turn", default=None)  # until its response begins

_session_host = guarded(session_host)


async def _session_request(original: Method, /, *args: Any, **kwargs: Any) -> Any:
    host = _session_host(*args, **kwargs)
    first = _FirstAttempt(host, await _wait_async(host))
    outer = _FIRST_ATTEMPT.get()  # a middleware may make a request of its own
    try:
        _FIRST_ATTEMPT.set(first)
        return await original(*args, **kwargs)
    finally:
        _FIRST_ATTEMPT.set(outer)
        _end(first.turn)


async def _connect(original: Method, connector: Any, /, req: Any, *args: Any, **kwargs: Any) -> Any:
    host = host_name(req.url.raw_host or "", req.url.port, req.url.scheme)
    first = _FIRST_ATTEMPT.get() or _FirstAttempt()
    turn = first.turn
    first.turn = None
    if turn is None or turn.has_ended or host != first.host:
        _end(turn)
        turn = await _wait_async(host)
    try:
        _CONNECTED.set(None)  # a proxy's answer to CONNECT is a response too
        connection = await original(connector, req, *args, **kwargs)
    except BaseException:
        _end(turn)
        raise
    if turn is not None:
        connected = _Connected(turn)
        connection.add_callback(connected.on_released)
        _CONNECTED.set(connected)
    return connection


async def _start_response(original: Method, response: Any, /, *args: Any, **kwargs: Any) -> Any:
    connected = _CONNECTED.get()
    _CONNECTED.set(None)
    if connected is None:
        return await original(response, *args, **kwargs)
    try:
        connected.is_starting = True
        result = await original(response, *args, **kwargs)
    except BaseException:
        connected.turn.end()
        raise
    finally:
        connected.is_starting = False
    if connected.is_released or response.status >= FIRST_ERROR:
        _end_with_status(connected.turn, response.status, response.headers)
    else:
        connected.turn.note_answer(AiohttpReading(response))
    return result


def install_aiohttp() -> None:
    install_hooks(
        "aiohttp",
        MethodHook("ClientSession", "_request", _session_request, ("method", "str_or_url")),
        MethodHook("BaseConnector", "connect", _connect, ("req",)),
        MethodHook("ClientResponse", "start", _start_response, ("connection",)),
    )


# --- geventhttpclient: each attempt takes a socket from its host's pool, and gives it back when its response ends


def _get_socket(original: Method, pool: Any, /) -> Any:
    turn = _wait(host_name(pool._request_host, pool._request_port), event=_event_for_gevent())
    try:
        sock = original(pool)
    except BaseException:
        _end(turn)
        raise
    if turn is not None:
        Limits.by_socket[sock] = turn
    return sock


def _event_for_gevent() -> Any:
    """In an unpatched process, threading's event would also stop the greenlets whose calls this one waits for."""
    if is_patched():
        return None
    from greenworker.green.gevent_event import GeventEvent  # lazy: other projects do not load gevent

    return GeventEvent()


def _give_back_socket(original: Method, pool: Any, /, sock: Any) -> Any:
    turn = Limits.by_socket.pop(sock, None)
    try:
        return original(pool, sock)
    finally:
        _end(turn)


def _read_head(original: Method, response: Any, /, sock: Any, *args: Any, **kwargs: Any) -> None:
    turn = Limits.by_socket.pop(sock, None)  # first, because a short response gives its socket back at once
    try:
        original(response, sock, *args, **kwargs)
    except BaseException:
        _end(turn)
        raise
    if turn is None:
        return
    if response.message_complete or response.status_code >= FIRST_ERROR:
        pauses = response.info().getlist("Retry-After")  # ``get`` returns a list if the header is repeated
        _end_with_status(turn, response.status_code, {"Retry-After": next(iter(pauses), None)})
    else:
        Limits.by_socket[sock] = turn
        reading = Reading()
        setattr(response, READING, reading)
        turn.note_answer(reading)


def _receive_block(original: Method, response: Any, /, *args: Any, **kwargs: Any) -> Any:
    with getattr(response, READING, None) or nullcontext():
        return original(response, *args, **kwargs)


def install_geventhttpclient() -> None:
    install_hooks(
        "geventhttpclient.response",
        MethodHook("ConnectionPool", "get_socket", _get_socket),
        MethodHook("ConnectionPool", "return_socket", _give_back_socket, ("sock",)),
        MethodHook("ConnectionPool", "release_socket", _give_back_socket, ("sock",)),
        MethodHook("HTTPSocketPoolResponse", "__init__", _read_head, ("sock",)),
        MethodHook("HTTPSocketResponse", "_receive", _receive_block),
    )


# --- smtplib: a connection counts as running until it is closed, and each mail counts for the rate

_mail_server = guarded(mail_server)


def _smtp_connect(original: Method, smtp: Any, /, *args: Any, **kwargs: Any) -> Any:
    _end(_take(smtp))
    server = _mail_server(smtp, *args, **kwargs)
    vars(smtp).update({SERVER: server, HAS_SENT: False})
    _give(smtp, _wait(server))
    try:
        return original(smtp, *args, **kwargs)
    except BaseException:
        _end(_take(smtp))
        raise


def _sendmail(original: Method, smtp: Any, /, *args: Any, **kwargs: Any) -> Any:
    own = vars(smtp).get(TURN)
    has_turn = own is not None and not own.has_ended  # otherwise an earlier run has opened the connection
    turn = None
    if vars(smtp).get(HAS_SENT) or not has_turn:
        turn = _wait(vars(smtp).get(SERVER), counts_as_running=not has_turn)
    setattr(smtp, HAS_SENT, True)
    try:
        return original(smtp, *args, **kwargs)
    finally:
        _end(turn)


def install_smtp() -> None:
    install_hooks(
        "smtplib",
        MethodHook("SMTP", "connect", _smtp_connect, ("host", "port")),
        MethodHook("SMTP", "sendmail", _sendmail),
        MethodHook("SMTP", "close", _close),
    )
