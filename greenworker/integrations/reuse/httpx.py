"""Lets the default transports of httpx and httpx2 share their idle connections.

httpcore goes through all of a pool's connections twice for each request, which takes 11 ms with 200 of them. So each
connection here has an ordinary ``HTTPTransport`` of its own, and those transports are what is shared. httpcore still
notices a connection that its server has closed, and opens another before it sends.
"""

from __future__ import annotations

import functools
import os
import sys
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from importlib import import_module
from typing import Any, ClassVar, Self
from weakref import WeakSet

from greenworker.base.named_pool import NAMED_POOL
from greenworker.green.task_runs import reported_wait
from greenworker.integrations.calls import limits as host_limits
from greenworker.integrations.reuse.idle import (
    IDLE_TIMEOUT,
    MAX_AGE,
    file_version,
    has_read_request,
    idle_connections,
    is_connection_login,
    may_share,
    socket_functions,
)

MAX_CONTEXTS = 16
TRUST_VARIABLES = "SSL_CERT_FILE", "SSL_CERT_DIR"


class ConnectionLimit:
    """A client's ``max_connections``. A semaphore would let new calls pass the waiting ones, until those time out."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._admitted: set[threading.Event] = set()
        self._waiting: OrderedDict[threading.Event, None] = OrderedDict()  # in order of arrival
        self._lock = threading.RLock()  # a finalizer may close a response while it is held

    def acquire(self, admitted: threading.Event, timeout: float | None) -> bool:
        """Return whether the call was admitted in time. Release it in either case."""
        with self._lock:
            self._waiting[admitted] = None
            self._admit()
        if admitted.is_set():
            return True
        with reported_wait():
            return admitted.wait(timeout)

    def release(self, admitted: threading.Event) -> None:
        with self._lock:
            self._waiting.pop(admitted, None)
            self._admitted.discard(admitted)
            self._admit()

    def _admit(self) -> None:
        while self._waiting and len(self._admitted) < self._size:
            admitted, _ = self._waiting.popitem(last=False)
            self._admitted.add(admitted)
            admitted.set()


class ReleasingStream:
    """A response's body. When it is closed, ``release`` learns whether it was read to its end."""

    def __init__(self, stream: Any, release: Callable[[bool], None]) -> None:
        self._stream = stream
        self._release = release
        self._is_complete = self._is_closed = False

    def __iter__(self) -> Iterator[bytes]:
        try:
            yield from self._stream
        except BaseException:  # as in httpcore, which frees the connection of an abandoned iterator too
            self.close()
            raise
        self._is_complete = True

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            try:
                self._stream.close()
            finally:
                self._release(self._is_complete)


class SharingTransport:
    """What a Client gets in place of its ``HTTPTransport``. ``install`` adds that class as a base."""

    httpx: ClassVar[Any]
    stream_class: ClassVar[type[ReleasingStream]]

    def __init__(self, options: dict[str, Any]) -> None:
        import_module(self.httpx.__name__.replace("httpx", "httpcore"))  # as httpx does, instead of in a task
        self._options = options
        self._outside_tasks: Any = None  # the transport for calls that cannot share, such as a check at startup
        self._in_use: WeakSet[Any] = WeakSet()  # the transports of its open calls
        verify = options["verify"]
        if isinstance(verify, bool | str):
            paths = [verify] if isinstance(verify, str) else map(os.environ.get, TRUST_VARIABLES)
            self._context = _ssl_context(self.httpx, verify, options["trust_env"], tuple(map(file_version, paths)))
            self._trust: Hashable = self._context
        else:  # the project may load each customer's certificate into its context, so only this client gets them
            self._context = verify
            self._trust = object()
        limits = options["limits"]
        self._limit = ConnectionLimit(limits.max_connections)
        self._has_default_limits = limits is self.httpx._config.DEFAULT_LIMITS

    def __getattr__(self, name: str) -> Any:
        """Become an ordinary transport once its pool is asked for. Guards against internal hosts change that."""
        if name != "_pool":
            raise AttributeError(f"'HTTPTransport' object has no attribute {name!r}")
        self.httpx.HTTPTransport.__init__(self, **self._options)
        return self._pool

    def handle_request(self, request: Any) -> Any:
        return host_limits.handle_request(SharingTransport.send_admitted, self, request)  # before it takes a connection

    def send_admitted(self, request: Any) -> Any:
        if self._has_own_pool() or is_connection_login(request.headers.get("Authorization", "")):
            return self.httpx.HTTPTransport.handle_request(self, request)  # which asks for the pool
        if not may_share():
            self._outside_tasks = self._outside_tasks or self.httpx.HTTPTransport(**self._options)
            return self._outside_tasks.handle_request(request)
        url = request.url
        server = url.raw_scheme, url.raw_host, url.port, request.extensions.get("sni_hostname")
        key = server, self._trust, socket_functions()
        admitted = threading.Event() if self._is_limited() else None
        transport = None
        try:
            self._wait_for_limit(request, admitted)
            transport = idle_connections.take(key) or self._new_transport()
            self._in_use.add(transport)
            response = transport.handle_request(request)
        except BaseException:
            self._release(key, transport, admitted, is_clean=False, is_complete=False)
            raise
        if response.is_closed:  # a mock has answered
            self._release(key, transport, admitted, is_clean=False, is_complete=False)
        else:
            has_body = request.headers.get("Content-Length", "0") != "0" or "Transfer-Encoding" in request.headers
            is_clean = has_read_request(request.method, response.status_code, has_body=has_body)
            release = functools.partial(self._release, key, transport, admitted, is_clean=is_clean)
            response.stream = self.stream_class(response.stream, release)
        return response

    def _is_limited(self) -> bool:
        """The default limit is lifted, as in ``http_speedups``, unless the project has named its pool."""
        return NAMED_POOL.is_set if self._has_default_limits else self._options["limits"].max_connections is not None

    def _wait_for_limit(self, request: Any, admitted: Any) -> None:
        timeout = request.extensions.get("timeout", {}).get("pool")
        if admitted is not None and not self._limit.acquire(admitted, timeout):
            size = self._options["limits"].max_connections
            raise self.httpx.PoolTimeout(f"all {size} connections were busy for {timeout} s: raise max_connections")

    def _new_transport(self) -> Any:
        limits = self.httpx.Limits(max_connections=1, keepalive_expiry=IDLE_TIMEOUT)
        transport = self.httpx.HTTPTransport(verify=self._context, limits=limits)
        transport.greenworker_retires_at = time.monotonic() + MAX_AGE
        return transport

    def _release(self, key: Hashable, transport: Any, admitted: Any, is_complete: bool, *, is_clean: bool) -> None:
        if admitted is not None:
            self._limit.release(admitted)
        if transport is None:
            return
        self._in_use.discard(transport)
        is_usable = is_clean and is_complete and time.monotonic() < transport.greenworker_retires_at
        if is_usable and may_share() and _is_between_calls(transport):
            idle_connections.put(key, transport, type(transport).close)
        else:
            transport.close()

    def _has_own_pool(self) -> bool:
        return "_pool" in vars(self)

    def close(self) -> None:
        for transport in list(self._in_use):
            transport.close()
        if self._has_own_pool():
            self._pool.close()
        if self._outside_tasks is not None:
            self._outside_tasks.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()


def _is_between_calls(transport: Any) -> bool:
    """Return whether a transport has an idle connection, on which the server has sent no more than its response.

    httpcore would take any surplus, such as the body of a 204, for the beginning of the next response.
    """
    for connection in transport._pool.connections:
        if connection.is_idle():
            surplus, _ = connection._connection._h11_state.trailing_data
            return not surplus
    return False


@functools.lru_cache(MAX_CONTEXTS)
def _ssl_context(httpx: Any, verify: bool | str, trust_env: bool, file_versions: Hashable) -> Any:
    """Return the context that httpx would create for each client. The project never gets hold of it."""
    return httpx.create_ssl_context(verify=verify, trust_env=trust_env)


def _is_shareable(options: dict[str, Any], default_limits: Any) -> bool:
    """Return whether a client makes direct HTTP/1.1 connections as nobody, and does not limit the idle ones."""
    if options.get("proxy") or options.get("cert") or options.get("http2") or not options.get("http1"):
        return False
    limits = options["limits"]
    if limits is default_limits:
        return True
    kept = limits.max_keepalive_connections
    keeps_all = kept is None or kept >= (limits.max_connections or sys.maxsize)
    return keeps_all and bool(limits.keepalive_expiry == default_limits.keepalive_expiry)


def install(_backend: object, module: str = "httpx") -> None:
    """Change the Clients that are created from now on. ``httpx.post`` creates one for each call."""
    httpx: Any = sys.modules[module]
    ordinary = httpx._client.HTTPTransport
    if ordinary is not httpx.HTTPTransport:  # httpx2.alias_httpx() gives one module both names
        return
    stream_class = type("ReleasingStream", (ReleasingStream, httpx.SyncByteStream), {})
    sharing = type("HTTPTransport", (SharingTransport, ordinary), {"httpx": httpx, "stream_class": stream_class})

    def create_transport(**options: Any) -> Any:
        return sharing(options) if _is_shareable(options, httpx._config.DEFAULT_LIMITS) else ordinary(**options)

    httpx._client.HTTPTransport = create_transport


def install_httpx2(backend: object) -> None:
    install(backend, "httpx2")
