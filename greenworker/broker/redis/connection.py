"""A single pipelining connection to Redis, and readable explanations of Redis errors.

redis-py connects, authenticates and sends; ReplyReader reads the replies. redis-py's clients are not used because they
reconnect and retry on their own: a script that takes messages would then run twice.
"""

from __future__ import annotations

import functools
import re
import ssl
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from kombu.utils.imports import symbol_by_name
from redis.connection import Connection, DefaultParser, SSLConnection, UnixDomainSocketConnection
from redis.exceptions import (
    AuthenticationError,
    BusyLoadingError,
    InvalidResponse,
    NoPermissionError,
    NoScriptError,
    RedisError,
    ResponseError,
)
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import TimeoutError as RedisTimeoutError
from redis.sentinel import MasterNotFoundError

from greenworker.base.catalog import guard
from greenworker.broker.connection import (
    ConnectionOptions,
    LoginRefusedError,
    describe_connect_error,
    with_url_parameters,
)
from greenworker.broker.heartbeat_writer import HeartbeatWriter
from greenworker.broker.redis.address import Login, RedisAddress, parse_address
from greenworker.broker.redis.keys import DEFAULT_LAYOUT, Layout
from greenworker.broker.redis.master import (
    Connections,
    Master,
    SentinelMaster,
    SlotOwner,
    has_hash_tag,
    timeouts,
)
from greenworker.broker.redis.scripts import Argument, ScriptCall
from greenworker.errors import BrokerError
from greenworker.settings.secrets import mask_url

CLIENT_NAME = "greenworker"
SILENCE_LIMIT = 30.0  # seconds without a reply after which a connection counts as broken, if heartbeats are off
FROZEN_AFTER = 5.0  # seconds without a reply after which the other connections to the server are given up too

type Command = ScriptCall | tuple[Argument, ...]

# After one of these, a connection is unusable. Redis may or may not have run the last commands.
CONNECTION_ERRORS = (OSError, RedisConnectionError, RedisTimeoutError, InvalidResponse)

_NEEDS_TAG = (
    "on a Redis Cluster, all keys must be in one slot: put a hash tag such as {celery} in global_keyprefix, in "
    "[broker] and [results] or in a Celery project's broker_transport_options and result_backend_transport_options"
)
_CODE = re.compile(r"^(?:.*[:\s]-)?([A-Z]{3,}) ")  # Redis < 7 puts other text before the code in a script's error
_ADVICE = {
    "OOM": "its memory is full: raise maxmemory, or free some memory",
    "READONLY": "it is a read-only replica",
    "MISCONF": "it cannot save to disk, and is configured to reject writes in that case",
    "NOREPLICAS": "it has fewer replicas than min-replicas-to-write requires",
    "BUSY": "it is busy running a script",
    "MASTERDOWN": "it is a replica that has lost its master",
    "NOPERM": "the user's ACL does not allow it; greenworker needs +@all -@dangerous, and access to all its keys and "
    "channels (~* &*)",
    "MOVED": f"another node has the key. Unless it has just moved, note that {_NEEDS_TAG}",
    "CROSSSLOT": _NEEDS_TAG,
    "ASK": "the cluster is moving the keys to another node",
    "CLUSTERDOWN": "the cluster is down, or has not yet replaced a failed node",
}
# Codes of errors that are transient, or that an operator can fix. The command is retried.
TRANSIENT_CODES = frozenset(
    {"OOM", "READONLY", "MISCONF", "NOREPLICAS", "BUSY", "MASTERDOWN", "TRYAGAIN", "MOVED", "ASK", "CLUSTERDOWN"}
)
# redis-py strips the code from errors that have their own class. Which ones do depends on its version.
_CODE_BY_CLASS = {
    "OutOfMemoryError": "OOM",
    "ReadOnlyError": "READONLY",
    "NoPermissionError": "NOPERM",
    "MasterDownError": "MASTERDOWN",
    "MovedError": "MOVED",
    "AskError": "ASK",
    "TryAgainError": "TRYAGAIN",
    "ClusterDownError": "CLUSTERDOWN",
    "ClusterCrossSlotError": "CROSSSLOT",
}

CHUNK_BYTES = 65_536
MAX_LINE_BYTES = 1024 * 1024  # the longest lines are errors, which may quote a command
MAX_DEPTH = 16  # levels of nested arrays; our scripts return two
CLOSED = "Redis closed the connection"

_END = b"\r\n"
_BULK, _INTEGER, _ARRAY, _STATUS, _ERROR = b"$:*+-"
_CONNECTIONS = Connections()  # all of this process, over TCP
_MASTERS: dict[str, Master] = {}  # shared by the whole process, so that one failover is noticed once
_parse_error: Any = DefaultParser.parse_error  # only some releases of redis-py annotate it


def error_code(error: ResponseError) -> str:
    """Return the code of an error reply, such as OOM, or an empty string if it has none."""
    if code := _CODE_BY_CLASS.get(type(error).__name__):
        return code
    match = _CODE.match(f"{error} ")
    return match[1] if match and match[1] != "ERR" else ""


def is_misdirected(reply: Any) -> bool:
    """Return whether ``reply`` says that another server is the master now, so that a new connection is needed."""
    return isinstance(reply, ResponseError) and error_code(reply) in {"READONLY", "MOVED"}


def describe_error(error: ResponseError) -> str:
    """Return a readable description of an error reply, with advice if there is any."""
    advice = _ADVICE.get(error_code(error))
    return f"{advice} ({error})" if advice else str(error)


def check_replies(replies: Sequence[Any]) -> Sequence[Any]:
    """Return ``replies``, or raise the first error among them."""
    for reply in replies:
        if isinstance(reply, ResponseError):
            raise reply
    return replies


_KEYLESS_COMMANDS = frozenset({"CLIENT", "CONFIG", "INFO", "PING", "SCAN", "SUBSCRIBE"})  # others start with a key


class RedisConnection:
    """A connection for one caller at a time. It must be dropped after one of CONNECTION_ERRORS."""

    def __init__(self, connection: Any, layout: Layout = DEFAULT_LAYOUT) -> None:
        self.layout = layout
        self._connection = connection
        self._replies = ReplyReader(connection._sock)
        self._heartbeat_writer = HeartbeatWriter()
        self._heartbeat_writer.attach(connection._sock)
        self._unread = 0  # replies to ``send_without_reply`` since the last call; guarded by the writer's lock

    def call(
        self, commands: Sequence[Command], timeout: float, meanwhile: Callable[[], object] = lambda: None
    ) -> list[Any]:
        """Pipeline the commands and return their replies. The reply to a failed command is a ResponseError.

        ``meanwhile`` is called while Redis executes them. Scripts are sent by hash, and resent as text if Redis does
        not know the hash. Raise one of CONNECTION_ERRORS if the connection fails or is silent for ``timeout`` seconds.
        """
        if self.layout.prefix:
            commands = [self._prefixed(command) for command in commands]
        sent = [command.by_sha if isinstance(command, ScriptCall) else command for command in commands]
        replies = self._exchange(sent, timeout, meanwhile)
        unknown = [index for index, reply in enumerate(replies) if isinstance(reply, NoScriptError)]
        if unknown:
            texts = [command.by_text for index in unknown if isinstance(command := commands[index], ScriptCall)]
            for index, reply in zip(unknown, self._exchange(texts, timeout), strict=True):
                replies[index] = reply
        return replies

    def _prefixed(self, command: Command) -> Command:
        prefix = self.layout.prefix
        if isinstance(command, ScriptCall):
            count, *rest = command.arguments
            keys = [prefix + str(key) for key in rest[: int(count)]]
            return ScriptCall(command.script, (count, *keys, *rest[int(count) :]))
        name, *rest = command
        return command if name in _KEYLESS_COMMANDS else (name, prefix + str(rest[0]), *rest[1:])

    def execute(self, command: Command, timeout: float) -> Any:
        """Send one command and return its reply. Like ``call``, but raise an error reply as ResponseError."""
        return check_replies(self.call([command], timeout))[0]

    def call_checked(self, commands: Sequence[Command], timeout: float, context: str) -> Sequence[Any]:
        """Like ``call``, but raise BrokerError for any failure or error reply. ``context`` prefixes its message."""
        try:
            return check_replies(self.call(commands, timeout))
        except ResponseError as exc:
            raise BrokerError(f"{context}: Redis refused a command: {describe_error(exc)}") from exc
        except CONNECTION_ERRORS as exc:
            raise BrokerError(f"{context}: lost the connection to Redis: {exc}") from exc

    @property
    def database(self) -> int:
        """The number of the Redis database that this connection uses."""
        return int(self._connection.db)

    @property
    def socket(self) -> Any:
        """The socket, for callers that read it directly. Raises one of CONNECTION_ERRORS if it is closed."""
        socket = self._connection._sock  # redis-py has no public accessor
        if socket is None:
            raise RedisConnectionError("the connection is closed")
        return socket

    def send(self, command: tuple[Argument, ...]) -> None:
        """Send a command without waiting for the reply. One sender at a time, but ``receive`` may run concurrently."""
        _ = self.socket
        self._connection.send_packed_command(self._connection.pack_command(*command), check_health=False)

    def send_commands(self, commands: Sequence[Command], timeout: float) -> None:
        """Pipeline the commands, for ``read_replies``. Scripts go as text, so Redis needs nothing more to run them."""
        prefixed = map(self._prefixed, commands)
        sent = [command.by_text if isinstance(command, ScriptCall) else command for command in prefixed]
        self.socket.settimeout(timeout)
        self._connection.send_packed_command(pack_commands(sent), check_health=False)

    def read_replies(self, count: int) -> list[Any]:
        """Wait for the replies to ``send_commands``, within its timeout. Raises CONNECTION_ERRORS."""
        return [self._replies.read() for _ in range(count)]

    def receive(self, timeout: float) -> Any:
        """Return the next reply or pub/sub message, or None after ``timeout`` seconds. Raises CONNECTION_ERRORS."""
        _ = self.socket
        return self._replies.read() if self._replies.wait_readable(timeout) else None

    def send_without_reply(self, command: ScriptCall) -> None:
        """Run a script and ignore its reply. Never blocks, and is safe to call from a native thread at any time.

        The next ``call`` skips the reply. CLIENT REPLY SKIP is not used, because some servers do not have it.
        """
        prefixed = self._prefixed(command)
        assert isinstance(prefixed, ScriptCall)
        writer = self._heartbeat_writer
        if writer.lock.acquire(blocking=False):
            try:
                self._unread += not writer.tail  # with a tail, the writer only continues the previous script
                writer.send(b"".join(self._connection.pack_command(*prefixed.by_sha)))
            finally:
                writer.lock.release()

    def drop(self) -> None:
        """Close the connection. Idempotent."""
        self._heartbeat_writer.detach()
        self._connection.disconnect()

    def is_lost(self) -> bool:
        """See ``HeartbeatWriter.is_lost``."""
        return self._heartbeat_writer.is_lost()

    def __del__(self) -> None:
        if hasattr(self, "_heartbeat_writer"):
            self.is_lost()  # before redis-py closes the descriptor, which may have been reused

    def _exchange(
        self,
        commands: Sequence[tuple[Argument, ...]],
        timeout: float,
        meanwhile: Callable[[], object] = lambda: None,
    ) -> list[Any]:
        connection = self._connection
        self.socket.settimeout(timeout)  # raises if the socket is closed; redis-py would silently reconnect
        with self._heartbeat_writer:
            unread, self._unread = self._unread, 0
            connection.send_packed_command(pack_commands(commands), check_health=False)
        try:
            meanwhile()
            for _ in range(unread):
                self._replies.read()
            return [self._replies.read() for _ in commands]
        except BaseException as exc:
            self.drop()  # otherwise the next caller would read our replies
            if isinstance(exc, TimeoutError) and timeout >= FROZEN_AFTER and hasattr(connection, "port"):
                # The address may lead to a new master by now. Each pool would find that out by its own timeout.
                _CONNECTIONS.shut_down(lambda address: address == (connection.host, connection.port))
            raise


def pack_commands(commands: Sequence[tuple[Argument, ...]]) -> list[bytes]:
    """Encode commands as chunks to send, without copying large arguments. redis-py takes twice as long."""
    chunks: list[bytes] = []
    parts: list[bytes] = []
    for command in commands:
        parts.append(b"*%d\r\n" % len(command))
        for argument in command:
            data = argument if isinstance(argument, bytes) else str(argument).encode()
            if len(data) < CHUNK_BYTES:
                parts.append(b"$%d\r\n%b\r\n" % (len(data), data))
            else:
                chunks += b"".join([*parts, b"$%d\r\n" % len(data)]), data
                parts = [_END]
    return [*chunks, b"".join(parts)]


def open_redis_connection(url: str, options: ConnectionOptions) -> RedisConnection:
    """Connect and authenticate.

    Raise BrokerError if Redis is unreachable, and LoginRefusedError if it refuses the login or its certificate is not
    trusted. The errors never contain the password.
    """
    guard.require("redis_sockets")
    try:
        address = parse_address(url)
    except ValueError as exc:
        raise BrokerError(f"{options.section} {mask_url(url)}: invalid URL: {exc}") from None
    try:
        options = with_url_parameters(options, url)
        connection = _connection(address, options)
        connection.connect()
        conn = RedisConnection(connection, Layout.of(options))
        conn.call([("CLIENT", "SETNAME", CLIENT_NAME)], options.connect_timeout)  # managed services may refuse it
    except MasterNotFoundError as exc:
        raise BrokerError(
            f"{options.section} {mask_url(url)}: no sentinel knows a live master {address.master_name!r}: {exc}"
        ) from exc
    except (OSError, RedisError) as exc:
        raise connect_error(url, options, exc) from exc
    return conn


def connect_error(url: str, options: ConnectionOptions, exc: Exception) -> BrokerError:
    """Return the error to raise when redis-py failed to connect or log in to ``url`` with ``exc``."""
    reason = _reason(exc, options.section, tls=parse_address(url).tls)
    return _error_class(exc)(f"{options.section} {mask_url(url)}: {reason}")


def _connection(address: RedisAddress, options: ConnectionOptions) -> Any:
    """Create a redis-py connection, without connecting it. Its timeout is for the login; each call sets its own."""
    arguments = {"db": address.database, **_login(address.login), **timeouts(options.connect_timeout)}
    if address.path is not None:
        return UnixDomainSocketConnection(path=address.path, **arguments)  # type: ignore[no-untyped-call, abstract]
    host, port = address.hosts[0]
    kind, tls = (SSLConnection, tls_options(options)) if address.tls else (Connection, {})
    return following(kind, master_of(address, options))(host=host, port=port, socket_keepalive=True, **arguments, **tls)


def master_of(address: RedisAddress, options: ConnectionOptions) -> Master | None:
    """Return what finds the master, or None if it is always at the address in the URL."""
    prefix, tls = Layout.of(options).prefix, tls_options(options) if address.tls else {}
    master: Master
    if address.master_name is not None:
        arguments = {**_login(address.sentinel_login), "ssl": address.tls, **tls}
        master, prefix = SentinelMaster(address.hosts, address.master_name, arguments), ""
    elif address.hosts and has_hash_tag(prefix):
        make = functools.partial(SSLConnection if address.tls else Connection, **_login(address.login), **tls)
        master = SlotOwner(address.hosts[0], prefix, make)
    else:
        return None
    return _MASTERS.setdefault(repr((address, prefix, tls)), master)


@functools.cache
def following(kind: type[Any], master: Master | None) -> type[Any]:
    """Return a subclass of redis-py's connection class ``kind`` that does not stay with a former master.

    Without ``master`` it reconnects to the same address, which a managed service points to the new one.
    """

    class FollowingConnection(kind):  # type: ignore[misc]
        def _connect(self) -> Any:  # abstract in redis-py's base class; ``connect`` is not always called
            if hasattr(self, "port"):
                _CONNECTIONS.add(self)
            if master is not None:
                self.host, self.port = master.locate(self.socket_connect_timeout or SILENCE_LIMIT)
                master.track(self)
            return super()._connect()

        def read_response(self, *args: Any, **options: Any) -> Any:
            try:
                return super().read_response(*args, **options)
            except ResponseError as exc:
                if not is_misdirected(exc):
                    raise
                self.disconnect()
                raise RedisConnectionError(describe_error(exc)) from exc

    return FollowingConnection


def _login(login: Login) -> dict[str, Any]:
    if login.provider:
        return {"credential_provider": _credential_provider(login.provider)}
    return {"username": login.username, "password": login.password}


@functools.cache  # a provider caches its tokens
def _credential_provider(name: str) -> Any:
    try:
        return symbol_by_name(name)()  # type: ignore[no-untyped-call]
    except (ImportError, AttributeError, ValueError, TypeError) as exc:
        raise LoginRefusedError(
            f"credential_provider in a Redis URL: expected module.Class of a CredentialProvider that takes no "
            f"arguments, got {name!r}: {exc}"
        ) from exc


def tls_options(options: ConnectionOptions) -> dict[str, Any]:
    """Return the TLS options for redis-py, which kombu's transport and Celery's result backend pass on to it."""
    others = options.redis_tls or {}
    check_hostname = options.tls_check_hostname and others.get("ssl_check_hostname", True)
    is_folder = options.tls_ca is not None and Path(options.tls_ca).is_dir()
    return {
        **others,
        "ssl_cert_reqs": ssl.CERT_REQUIRED if options.tls_verify else ssl.CERT_NONE,
        "ssl_check_hostname": options.tls_verify and check_hostname,
        "ssl_ca_path" if is_folder else "ssl_ca_certs": options.tls_ca,  # None: the system's CA certificates
        "ssl_certfile": options.tls_cert,
        "ssl_keyfile": options.tls_key,
    }


def _error_class(exc: Exception) -> type[BrokerError]:
    refused = isinstance(exc, (AuthenticationError, NoPermissionError))
    untrusted = any(isinstance(cause, ssl.SSLCertVerificationError) for cause in (exc.__cause__, exc.__context__))
    return LoginRefusedError if refused or untrusted else BrokerError


def _reason(exc: Exception, section: str, *, tls: bool) -> str:
    if isinstance(exc, BusyLoadingError):
        return "it is still starting and loading its data from disk"
    if isinstance(exc, AuthenticationError):
        return f"login refused: check the user and password in [{section}] url ({exc})"
    if isinstance(exc, ResponseError):
        return describe_error(exc)
    if isinstance(exc, RedisTimeoutError):
        reason = describe_connect_error(TimeoutError(), section)
        # A plaintext port never answers the TLS handshake: it takes it for the start of a command.
        return f"{reason} Is this Redis' TLS port?" if tls else reason
    if isinstance(exc, InvalidResponse):
        return "the server there is not Redis: check the port (usually 6379)"
    cause = exc.__cause__ or exc.__context__  # the underlying OS error, which redis-py rewords
    if "closed by server" in str(exc) or str(exc) == CLOSED:  # before 5.0, redis-py may send nothing when it connects
        cause = ConnectionResetError("no answer")
    return describe_connect_error(cause if isinstance(cause, OSError) else exc, section)


class ReplyReader:
    """Reads RESP2 replies from a socket, for one caller at a time. After an exception, its position is undefined.

    redis-py's parser is not used: without hiredis it takes 40 % longer for a batch of messages, and twice as long for a
    small reply.
    """

    def __init__(self, socket: Any) -> None:
        self._socket = socket
        self._data = b""
        self._offset = 0  # read offset in ``_data``

    def wait_readable(self, timeout: float) -> bool:
        """Return whether the next reply starts to arrive within ``timeout`` seconds. Raises like ``read``."""
        if self._offset == len(self._data):
            previous = self._socket.gettimeout()
            self._socket.settimeout(timeout)
            try:
                self._data, self._offset = self._receive(), 0
            except TimeoutError as exc:
                if exc.errno is not None:  # the kernel's ETIMEDOUT: the connection is dead
                    raise
                return False
            finally:
                self._socket.settimeout(previous)
        return True

    def read(self, depth: int = 0) -> Any:
        """Return the next reply: bytes, an integer, None, a ResponseError, or a list of these.

        Raise TimeoutError if the socket times out, or another OSError, InvalidResponse, or redis-py's ConnectionError.
        The latter includes the error replies that redis-py classifies as such, like LOADING.
        """
        line = self._line()
        kind = line[0] if line else None
        if kind == _STATUS:
            return line[1:]
        if kind == _ERROR:
            return _error(line[1:])
        try:
            number = int(line[1:])
        except ValueError:
            raise _invalid(line) from None
        if kind == _BULK:
            return None if number < 0 else self._bulk(number)
        if kind == _INTEGER:
            return number
        if kind == _ARRAY and depth < MAX_DEPTH:
            return None if number < 0 else [self.read(depth + 1) for _ in range(number)]
        raise _invalid(line)

    def _line(self) -> bytes:
        while (end := self._data.find(_END, self._offset)) < 0:
            if len(self._data) - self._offset > MAX_LINE_BYTES:
                raise _invalid(self._data[self._offset :])
            self._data, self._offset = self._data[self._offset :] + self._receive(), 0
        line, self._offset = self._data[self._offset : end], end + len(_END)
        return line

    def _bulk(self, size: int) -> bytes:
        start, end = self._offset, self._offset + size
        if self._data.startswith(_END, end):
            self._offset = end + len(_END)
            return self._data[start:end]
        text = b"".join(self._chunks(size))
        if more := self._line():
            raise InvalidResponse(f"expected the end of a string of {size} bytes, got {more[:50]!r}")
        return text

    def _chunks(self, size: int) -> Iterator[memoryview]:
        """Yield the next ``size`` bytes as they arrive."""
        while size > (buffered := len(self._data) - self._offset):
            yield memoryview(self._data)[self._offset :]
            size -= buffered
            self._data, self._offset = self._receive(), 0
        start, self._offset = self._offset, self._offset + size
        yield memoryview(self._data)[start : self._offset]

    def _receive(self) -> bytes:
        try:
            chunk: bytes = self._socket.recv(CHUNK_BYTES)
        except OSError as exc:
            # No errno means the socket's own timeout, which green TLS sockets raise as an SSLError.
            if isinstance(exc, (BlockingIOError, ssl.SSLWantReadError)) or (
                exc.errno is None and "timed out" in str(exc)
            ):
                raise TimeoutError("timed out waiting for Redis") from None
            raise
        if not chunk:
            raise RedisConnectionError(CLOSED)
        return chunk


def _error(text: bytes) -> ResponseError:
    error = _parse_error(text.decode(errors="replace"))
    if not isinstance(error, ResponseError):
        raise error
    return error


def _invalid(line: bytes) -> InvalidResponse:
    return InvalidResponse(f"expected a Redis reply, got {line[:50]!r}")
