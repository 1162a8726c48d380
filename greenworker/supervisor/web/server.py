"""A small HTTP server in its own thread, built on h11 and asyncio.

No client may be able to stall the supervisor, so:

* There are at most MAX_CONNECTIONS. A new one evicts the least recently active, so a client that holds many open cannot
  lock others out.
* Connections are served round-robin, one request at a time.
* Every wait for a client has a timeout, and every request has a size limit.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import logging
import os
import socket
import ssl
import threading
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import field
from http import HTTPStatus
from pathlib import Path
from typing import NoReturn
from urllib.parse import parse_qsl, urlsplit

import h11

from greenworker.base.records import record
from greenworker.errors import SettingsError
from greenworker.settings.kinds import SocketAddress

logger = logging.getLogger(__name__)

MAX_CONNECTIONS = 64
BACKLOG = 128  # the listen backlog
MAX_HEADER_BYTES = 16 * 1024
BODY_BYTES = 64 * 1024
IDLE_TIMEOUT = 60.0  # seconds for the next request to begin
REQUEST_TIMEOUT = 10.0  # seconds to receive a whole request, and for the client to read the response
HANDSHAKE_TIMEOUT = 5.0
BIND_INTERVAL = 10.0  # seconds between attempts to bind the address
LINGER = 1.0  # seconds
STOP_TIMEOUT = 2.0
SOCKET_MODE = 0o660


@record
class HttpRequest:
    """An HTTP request. Header names are lower case. ``client`` is the peer's address, for the log."""

    method: str
    path: str
    query: Mapping[str, str]
    headers: Mapping[str, str]
    body: bytes
    client: str


@record
class HttpResponse:
    """An HTTP response."""

    body: bytes
    content_type: str = "text/plain; charset=utf-8"
    status: int = HTTPStatus.OK
    headers: Mapping[str, str] = field(default_factory=dict)


class BadRequestError(Exception):
    """A request was refused, with the HTTP ``status``."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


def error_response(status: int, text: str) -> HttpResponse:
    """Return a JSON error response."""
    headers = {"WWW-Authenticate": "Bearer"} if status == HTTPStatus.UNAUTHORIZED else {}
    return HttpResponse(json.dumps({"error": text}).encode() + b"\n", "application/json", status, headers)


class Certificate:
    """The server's TLS certificate. It is reloaded when its file changes, since certificates are renewed often."""

    def __init__(self, certificate: str, key: str | None) -> None:
        """Load the certificate and key. Raise SettingsError if they are unusable."""
        self._files = (certificate, key)
        try:
            self._changed_at = self._last_change()
            self._context = self._read()
        except (OSError, ssl.SSLError) as exc:
            names = " and ".join(filter(None, self._files))
            raise SettingsError([f"[http] tls_cert: expected a certificate and its key in {names}: {exc}"]) from None

    def context(self) -> ssl.SSLContext:
        """Return the SSL context for the next connection."""
        try:
            if self._changed_at != (changed_at := self._last_change()):
                self._changed_at = changed_at
                self._context = self._read()
                logger.info("Reloaded [http] tls_cert")
        except (OSError, ssl.SSLError) as exc:  # perhaps only one of the two files has been replaced so far
            logger.warning("[http] tls_cert has changed but cannot be loaded; keeping the old certificate: %s", exc)
        return self._context

    def _read(self) -> ssl.SSLContext:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(*self._files)
        return context

    def _last_change(self) -> float:
        return max(Path(file).stat().st_mtime for file in self._files if file is not None)


class HttpServer:
    """The server. ``answer`` runs in its thread and must not block.

    ``url`` is empty until it is listening. ``tls`` returns the SSL context for each new connection. ``background``
    runs in its thread for as long as it listens.
    """

    def __init__(
        self,
        address: SocketAddress,
        answer: Callable[[HttpRequest], Awaitable[HttpResponse]],
        tls: Callable[[], ssl.SSLContext] | None = None,
        background: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0),
    ) -> None:
        self.url = ""
        self._address = address
        self._answer = answer
        self._tls = tls
        self._background = background
        self._connections: dict[asyncio.Task[None], None] = {}  # least recently active first
        self._serving: asyncio.Task[None] | None = None
        self._thread = threading.Thread(target=self._run, name="http", daemon=True)

    def start(self) -> None:
        """Start the server's thread.

        If the address is in use, binding is retried while the workers run: unmonitored tasks are better than none.
        """
        self._thread.start()

    def stop(self) -> None:
        """Close all connections and stop. Idempotent."""
        if self._serving is not None:
            with contextlib.suppress(RuntimeError):  # its loop is closed
                self._serving.get_loop().call_soon_threadsafe(self._serving.cancel)
            self._thread.join(STOP_TIMEOUT)

    # --- in the server's thread -------------------------------------------------------------------------------------

    def _run(self) -> None:
        with contextlib.suppress(asyncio.CancelledError):
            try:
                asyncio.run(self._serve())
            except Exception:  # the supervisor and its workers keep running
                logger.exception("The HTTP server has crashed and is no longer available")

    async def _serve(self) -> None:
        self._serving = asyncio.current_task()
        with await self._listen() as listener:
            scheme = "unix" if self._address.path else "http" if self._tls is None else "https"
            self.url = f"{scheme}://{self._address.path or SocketAddress(*listener.getsockname()[:2])}"
            logger.info("Serving HTTP at %s", self.url)
            try:
                await asyncio.gather(self._accept(listener), self._background())
            finally:
                if self._address.path and Path(self._address.path).is_socket():
                    Path(self._address.path).unlink(missing_ok=True)

    async def _accept(self, listener: socket.socket) -> NoReturn:
        loop = asyncio.get_running_loop()
        while True:
            try:
                connection, client = await loop.sock_accept(listener)
            except OSError as exc:  # the client disconnected at once, or this process is out of file descriptors
                logger.warning("Cannot accept an HTTP connection: %s", exc)
                await asyncio.sleep(1.0)
                continue
            task = loop.create_task(self._serve_connection(connection, str(client[0]) if client else "unix"))
            self._connections[task] = None
            task.add_done_callback(lambda task: self._connections.pop(task, None))
            if len(self._connections) > MAX_CONNECTIONS:
                oldest = next(iter(self._connections))
                del self._connections[oldest]
                oldest.cancel()
            await asyncio.sleep(0)  # ``sock_accept`` does not yield while connections are pending

    async def _listen(self) -> socket.socket:
        logged = ""
        while True:
            try:
                return _bind(self._address)
            except OSError as exc:
                text = exc.strerror or str(exc)
                if text != logged:
                    logger.error(
                        "[http] listen: cannot listen on %s: %s. Tasks still run; retrying every %g s",
                        self._address,
                        text,
                        BIND_INTERVAL,
                    )
                logged = text
                await asyncio.sleep(BIND_INTERVAL)

    async def _serve_connection(self, connection: socket.socket, client: str) -> None:
        """Serve one connection until it closes."""
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(limit=MAX_HEADER_BYTES)
        protocol = asyncio.StreamReaderProtocol(reader)
        timeouts = {"ssl_handshake_timeout": HANDSHAKE_TIMEOUT, "ssl_shutdown_timeout": 1.0} if self._tls else {}
        transport = None
        try:
            tls = None if self._tls is None else self._tls()
            transport, _ = await loop.connect_accepted_socket(lambda: protocol, connection, ssl=tls, **timeouts)
            transport.set_write_buffer_limits(high=0)  # ``drain`` then waits until all is sent
            await self.serve_requests(reader, asyncio.StreamWriter(transport, protocol, reader, loop), client)
            transport.close()
        except (OSError, TimeoutError, h11.LocalProtocolError) as exc:  # the client's fault
            logger.debug("HTTP connection from %s closed: %r", client, exc)
        finally:
            if transport is None:
                connection.close()
            elif not transport.is_closing():
                transport.abort()

    async def serve_requests(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, client: str) -> None:
        """Answer the requests of one connection in order, until either side closes it."""
        protocol = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_HEADER_BYTES)
        while True:
            request = None
            try:
                request = await _read(protocol, reader, client)
                if request is None:
                    return
                response = await self._respond(request)
            except BadRequestError as exc:
                response = error_response(exc.status, str(exc))
            except h11.RemoteProtocolError as exc:
                response = error_response(exc.error_status_hint, str(exc))
            async with asyncio.timeout(REQUEST_TIMEOUT):
                writer.write(_serialize(protocol, response, with_body=request is None or request.method != "HEAD"))
                await writer.drain()
            if protocol.our_state is not h11.DONE or protocol.their_state is not h11.DONE:
                async with asyncio.timeout(LINGER):  # otherwise a client that is still sending may miss the response
                    while await reader.read(MAX_HEADER_BYTES):
                        pass
                return
            protocol.start_next_cycle()
            task = asyncio.current_task()
            if task is not None and task in self._connections:
                self._connections[task] = self._connections.pop(task)
            await asyncio.sleep(0)  # nothing above yields if a client pipelines requests and reads fast

    async def _respond(self, request: HttpRequest) -> HttpResponse:
        try:
            return await self._answer(request)
        except BadRequestError as exc:
            return error_response(exc.status, str(exc))
        except Exception:  # our bug; keep serving
            logger.exception("Error while handling %s %s", request.method, request.path)
            return error_response(HTTPStatus.INTERNAL_SERVER_ERROR, "internal error; see the supervisor's log")


async def _read(protocol: h11.Connection, reader: asyncio.StreamReader, client: str) -> HttpRequest | None:
    """Return the next request, or None at EOF. Raise BadRequestError, RemoteProtocolError or TimeoutError."""
    if not protocol.trailing_data[0]:
        async with asyncio.timeout(IDLE_TIMEOUT):
            protocol.receive_data(await reader.read(MAX_HEADER_BYTES))
    head, body = None, b""
    async with asyncio.timeout(REQUEST_TIMEOUT):
        while True:
            event = protocol.next_event()
            if event is h11.NEED_DATA:
                protocol.receive_data(await reader.read(MAX_HEADER_BYTES))
            elif isinstance(event, h11.Request):
                head = event
            elif isinstance(event, h11.Data):
                body += event.data
                if len(body) > BODY_BYTES:
                    raise BadRequestError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"expected at most {BODY_BYTES} bytes")
            elif isinstance(event, h11.EndOfMessage) and head is not None:
                break
            else:
                return None
    try:
        target = urlsplit(head.target.decode("latin-1"))
    except ValueError as exc:
        raise BadRequestError(HTTPStatus.BAD_REQUEST, f"invalid request target: {exc}") from None
    return HttpRequest(
        method=head.method.decode("ascii"),
        path=target.path,
        query=dict(parse_qsl(target.query, keep_blank_values=True)),
        headers={name.decode("latin-1"): value.decode("latin-1") for name, value in head.headers},
        body=body,
        client=client,
    )


def _serialize(protocol: h11.Connection, response: HttpResponse, *, with_body: bool) -> bytes:
    """Serialize a response."""
    headers = {"Content-Type": response.content_type, "Content-Length": str(len(response.body)), **response.headers}
    if protocol.their_state is not h11.DONE:
        headers["Connection"] = "close"  # the rest of the request is not read
    reason = HTTPStatus(response.status).phrase.encode()
    events: list[h11.Event] = [h11.Response(status_code=response.status, headers=list(headers.items()), reason=reason)]
    if with_body:
        events.append(h11.Data(data=response.body))
    return b"".join(protocol.send(event) or b"" for event in (*events, h11.EndOfMessage()))


def _bind(address: SocketAddress) -> socket.socket:
    """Return a socket that listens on ``address``. Raise OSError if it cannot be bound."""
    if address.path:
        return _bind_unix(address.path)
    # An empty host means all addresses, including IPv6 where available.
    family = (
        socket.AF_INET6 if ":" in address.host or (not address.host and socket.has_dualstack_ipv6()) else socket.AF_INET
    )
    listener = socket.create_server(
        (address.host, address.port),
        family=family,
        backlog=BACKLOG,
        dualstack_ipv6=not address.host and family is socket.AF_INET6,
    )
    listener.setblocking(False)
    return listener


def _bind_unix(path: str) -> socket.socket:
    # Check first: connecting to a regular file fails with the same error as a stale socket, which is deleted below.
    if Path(path).exists() and not Path(path).is_socket():
        raise OSError(
            errno.ENOTSOCK, "expected a socket or nothing at this path, found another file: choose another path"
        )
    listener = socket.socket(socket.AF_UNIX)
    try:
        with contextlib.suppress(FileNotFoundError), socket.socket(socket.AF_UNIX) as client:
            client.settimeout(1.0)
            try:
                client.connect(path)
            except ConnectionRefusedError:  # a stale socket, left by a killed process
                Path(path).unlink()
            else:
                raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        listener.bind(path)
        Path(path).chmod(SOCKET_MODE)
        listener.listen(BACKLOG)
        listener.setblocking(False)
    except BaseException:
        listener.close()
        raise
    return listener
