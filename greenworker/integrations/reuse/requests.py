"""Lets the default adapters of requests share their idle connections.

Each Session keeps its own adapters and pools, and so its cookies, retries and proxies. A pool looks among the idle
connections before it opens one, and offers them the one that it releases. If no call takes that, the pool gets it back:
a global Session then keeps it as it always does, and the pool of a closed Session closes it.
"""

from __future__ import annotations

import time
from collections.abc import Hashable, Mapping
from typing import Any, ClassVar

import requests
import urllib3
from urllib3.util import connection as urllib3_sockets

from greenworker.green.base import Backend
from greenworker.integrations.calls.hooks import Method, MethodHook, install_hooks
from greenworker.integrations.http_speedups import NativePolling
from greenworker.integrations.reuse.idle import (
    MAX_AGE,
    file_version,
    has_read_request,
    idle_connections,
    is_connection_login,
    may_share,
    socket_functions,
)

KEY = "greenworker_key"  # an attribute of the connections that may be shared
OPENED_AT = "greenworker_opened_at"  # another, like the next
REQUEST = "greenworker_request"  # the method of its last request, and whether that had a body; None if it was unusual
DEFAULT_POOL_OPTIONS = {"maxsize": requests.adapters.DEFAULT_POOLSIZE, "block": False}
# Guards against requests to internal hosts replace these, and must see each connection.
DEFAULT_CONNECTORS = {
    (urllib3.connection.HTTPConnection, urllib3_sockets.create_connection),
    (urllib3.connection.HTTPSConnection, urllib3_sockets.create_connection),
}


class HTTPConnectionPool(urllib3.HTTPConnectionPool):
    """A pool that shares its idle connections. It has urllib3's name, which error messages show."""

    polling: ClassVar[NativePolling]
    _has_logged_in = False

    def _make_request(self, conn: Any, method: str, *args: Any, **kwargs: Any) -> Any:
        headers = {_text(name).lower(): _text(value) for name, value in (kwargs.get("headers") or {}).items()}
        if is_connection_login(headers.get("authorization", "")):
            self._has_logged_in = True
        body = kwargs.get("body")
        # urllib3 2 may read the whole response and release its connection before it returns.
        is_framed = _is_well_framed(headers, body, is_chunked=bool(kwargs.get("chunked")))
        setattr(conn, REQUEST, (method, body not in (None, b"", "")) if is_framed else None)
        return super()._make_request(conn, method, *args, **kwargs)

    def _key(self) -> Hashable:
        """Return None if the next connection must be this pool's own."""
        if self._has_logged_in or getattr(self, "cert_file", None) or not may_share():
            return None
        if (self.ConnectionCls, urllib3_sockets.create_connection) not in DEFAULT_CONNECTORS:
            return None
        # requests before 2.32 has one pool for all values of ``verify``, and sets these for each call.
        authorities = [file_version(getattr(self, name, None)) for name in ("ca_certs", "ca_cert_dir")]
        lookup = socket_functions(), urllib3_sockets.allowed_gai_family()  # tasks replace that to use only IPv4
        return self.scheme, self.host, self.port, getattr(self, "cert_reqs", None), *authorities, lookup

    def _new_conn(self) -> Any:
        key = self._key()
        while (connection := idle_connections.take(key)) is not None:
            if not self.polling.is_readable(connection.sock):  # otherwise its server has closed it
                return connection
            connection.close()
        connection = super()._new_conn()
        vars(connection).update({KEY: key, OPENED_AT: time.monotonic()})
        return connection

    def _put_conn(self, conn: Any) -> None:
        key = getattr(conn, KEY, None)
        if key is not None and not self._has_logged_in and _is_between_calls(conn) and may_share():
            idle_connections.put(key, conn, self._keep)
        else:
            self._keep(conn)

    def _keep(self, connection: Any) -> None:
        """Take a connection back for good. urllib3 may open it again, when its key no longer describes it."""
        if connection is not None:
            setattr(connection, KEY, None)
        super()._put_conn(connection)


class HTTPSConnectionPool(HTTPConnectionPool, urllib3.HTTPSConnectionPool):
    """The same for HTTPS."""


SHARING_POOLS = {urllib3.HTTPConnectionPool: HTTPConnectionPool, urllib3.HTTPSConnectionPool: HTTPSConnectionPool}


class PoolManager(urllib3.PoolManager):
    """Decides for each new pool, because a project may change the manager's options and classes at any time."""

    def _new_pool(self, *args: Any, **kwargs: Any) -> Any:
        pool = super()._new_pool(*args, **kwargs)
        options = dict(self.connection_pool_kw)
        options.pop("strict", None)  # from requests before 2.30
        if options == DEFAULT_POOL_OPTIONS and type(pool) in SHARING_POOLS:
            pool.__class__ = SHARING_POOLS[type(pool)]
        return pool


def _text(value: object) -> str:
    return value.decode("latin-1") if isinstance(value, bytes) else str(value)


def _is_well_framed(headers: Mapping[str, str], body: Any, *, is_chunked: bool) -> bool:
    """Return whether the server is sure to see where a request ends, and to expect another after it."""
    if "close" in headers.get("connection", "").lower() or "upgrade" in headers or "expect" in headers:
        return False
    length = headers.get("content-length")
    if is_chunked or "transfer-encoding" in headers:
        return is_chunked and length is None
    data = body.encode(errors="replace") if isinstance(body, str) else b"" if body is None else body
    return isinstance(data, bytes) and length in (None, str(len(data)))  # a file may not have the length that was given


def _is_between_calls(connection: Any) -> bool:
    """Return whether a connection is open, and has nothing more to deliver. urllib3 closes an interrupted one."""
    response = getattr(connection, "_HTTPConnection__response", None)
    request = vars(connection).pop(REQUEST, None)
    if connection.sock is None or response is None or request is None:
        return False
    method, has_body = request
    is_too_old = time.monotonic() > getattr(connection, OPENED_AT) + MAX_AGE
    if is_too_old or not has_read_request(method, response.status, has_body=has_body):
        return False
    if hasattr(connection.sock, "pending") and connection.sock.pending():  # decrypted bytes, which no poll sees
        return False
    # http.client takes "103 Early Hints" for the response, and the real one would go to the next call.
    return bool(response.isclosed() and not response.length and response.status >= 200)


def _init_session(original: Method, session: Any, /, *args: Any, **kwargs: Any) -> None:
    original(session, *args, **kwargs)
    for adapter in session.adapters.values():
        if type(adapter) is requests.adapters.HTTPAdapter and type(adapter.poolmanager) is urllib3.PoolManager:
            adapter.poolmanager.__class__ = PoolManager


def install(backend: Backend) -> None:
    """Change the Sessions that are created from now on. ``requests.post`` creates one for each call."""
    HTTPConnectionPool.polling = NativePolling(backend)
    install_hooks("requests", MethodHook("Session", "__init__", _init_session))
