"""One connection to Redis, which sends several commands in one write; and explanations of Redis' errors.

redis-py connects, logs in and writes the commands; ``replies`` reads. Its clients are not used, because they reconnect
and repeat commands by themselves: a script that takes messages would then take twice.
"""

from __future__ import annotations

import re
import ssl
from collections.abc import Callable, Sequence
from typing import Any

from redis.backoff import NoBackoff
from redis.connection import (  # type: ignore[attr-defined]
    Connection,
    Encoder,
    PythonRespSerializer,
    SSLConnection,
    UnixDomainSocketConnection,
)
from redis.exceptions import (
    AuthenticationError,
    BusyLoadingError,
    InvalidResponse,
    NoPermissionError,
    NoScriptError,
    OutOfMemoryError,
    ReadOnlyError,
    RedisError,
    ResponseError,
)
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import TimeoutError as RedisTimeoutError
from redis.retry import Retry
from redis.sentinel import MasterNotFoundError, Sentinel

from greenworker.broker.connection import ConnectionOptions, LoginRefusedError, reason_of, with_parameters
from greenworker.broker.heartbeat_writer import Lifeline
from greenworker.broker.redis.address import Address, Login, parse_address
from greenworker.broker.redis.keys import KOMBUS, Layout
from greenworker.broker.redis.replies import Replies
from greenworker.broker.redis.scripts import Argument, ScriptCall
from greenworker.errors import BrokerError
from greenworker.settings.secrets import mask_url

CLIENT_NAME = "greenworker"
_Sentinel: Any = Sentinel  # annotated in some of redis-py's releases, and not in others
# It leaves texts of more than 6,000 bytes as they are. Where hiredis is installed, redis-py would have that copy them
# twice, which stops everything else for a second if one has 140 MB.
_PACKER = PythonRespSerializer(6_000, Encoder("utf-8", "strict", False).encode)  # type: ignore[no-untyped-call]
SILENCE_LIMIT = 30.0  # seconds to wait for a reply before a connection counts as broken, if heartbeats are off

Command = ScriptCall | tuple[Argument, ...]

# A connection that raised one of these is of no use any more. Redis may or may not have run the commands sent last.
LINK_ERRORS = (OSError, RedisConnectionError, RedisTimeoutError, InvalidResponse)

_CODE = re.compile(r"^(?:.*[:\s]-)?([A-Z]{3,}) ")  # in a script's error, Redis before 7 has other text before the code
_ADVICE = {
    "OOM": "its memory is full: raise maxmemory, or make room",
    "READONLY": "it is a read-only replica",
    "MISCONF": "it cannot save to its disk, and is configured to take no writes then",
    "NOREPLICAS": "it has fewer replicas than min-replicas-to-write asks for",
    "BUSY": "it is busy with somebody's script",
    "MASTERDOWN": "it is a replica that has lost its master",
    "NOPERM": "the user's rights (ACL) do not allow it; greenworker needs +@all -@dangerous, and all its keys and "
    "channels (~* &*)",
    "MOVED": "it is a node of a Redis Cluster, which kombu and greenworker do not work on",
    "CLUSTERDOWN": "it is a node of a Redis Cluster, which kombu and greenworker do not work on",
}
# Codes of errors that pass by themselves, or when the operator mends their cause. The command is then tried again.
TEMPORARY = frozenset({"OOM", "READONLY", "MISCONF", "NOREPLICAS", "BUSY", "MASTERDOWN", "TRYAGAIN"})
_CODES_OF_CLASSES = {OutOfMemoryError: "OOM", ReadOnlyError: "READONLY", NoPermissionError: "NOPERM"}


def code_of(error: ResponseError) -> str:
    """The code of an error reply, such as OOM; an empty text where it has none."""
    for kind, code in _CODES_OF_CLASSES.items():  # redis-py removes the code from errors that it has a class for
        if isinstance(error, kind):
            return code
    match = _CODE.match(f"{error} ")
    return match[1] if match and match[1] != "ERR" else ""


def is_from_replica(reply: Any) -> bool:
    """Whether ``reply`` is the refusal of a read-only replica. After a failover the old master answers so."""
    return isinstance(reply, ResponseError) and code_of(reply) == "READONLY"


def meaning_of(error: ResponseError) -> str:
    """The text of an error reply for people, with what to do about it if that is known."""
    advice = _ADVICE.get(code_of(error))
    return f"{advice} ({error})" if advice else str(error)


def checked(replies: Sequence[Any]) -> Sequence[Any]:
    """Return ``replies``, or raise the first of them that is an error."""
    for reply in replies:
        if isinstance(reply, ResponseError):
            raise reply
    return replies


_WITHOUT_KEY = frozenset({"CLIENT", "CONFIG", "INFO", "PING", "SCAN", "SUBSCRIBE"})  # all others begin with a key


class Link:
    """A connection, used by one caller at a time. After one of LINK_ERRORS it must be dropped."""

    def __init__(self, connection: Any, layout: Layout = KOMBUS) -> None:
        self.layout = layout
        self._connection = connection
        self._replies = Replies(connection._sock)
        self._lifeline = Lifeline()
        self._lifeline.attach(connection._sock)

    def call(
        self, commands: Sequence[Command], timeout: float, meanwhile: Callable[[], object] = lambda: None
    ) -> list[Any]:
        """Send all commands in one write; returns their replies. For a command that failed, that is a ResponseError.

        ``meanwhile`` is called while Redis works on them.

        A script is sent by its hash, and with its text if Redis does not know the hash. Raises one of LINK_ERRORS, also
        if no reply comes for ``timeout`` seconds.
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
        return command if name in _WITHOUT_KEY else (name, prefix + str(rest[0]), *rest[1:])

    def ask(self, command: Command, timeout: float) -> Any:
        """Send one command and return its reply. Raises as ``call``, and ResponseError if Redis refuses it."""
        return checked(self.call([command], timeout))[0]

    @property
    def database(self) -> int:
        """The number of the Redis database that this connection uses."""
        return int(self._connection.db)

    @property
    def socket(self) -> Any:
        """The socket, for callers that read it themselves. Raises one of LINK_ERRORS if it is closed."""
        socket = self._connection._sock  # redis-py has no public name for it
        if socket is None:
            raise RedisConnectionError("the connection is closed")
        return socket

    def send(self, command: tuple[Argument, ...]) -> None:
        """Send a command without waiting for its reply. One caller at a time; another one may be in ``receive``."""
        _ = self.socket
        self._connection.send_packed_command(self._connection.pack_command(*command), check_health=False)

    def receive(self, timeout: float) -> Any:
        """The next reply or message; None if none came for ``timeout`` seconds. Raises one of LINK_ERRORS."""
        _ = self.socket
        return self._replies.read() if self._replies.begin_within(timeout) else None

    def do_unanswered(self, command: ScriptCall) -> None:
        """Have Redis run a script and send no reply. A native thread may call it at any time; it never waits.

        It may come between the commands and the replies of a ``call``, which is why there must be no reply.
        """
        prefixed = self._prefixed(command)
        assert isinstance(prefixed, ScriptCall)
        packed = self._connection.pack_commands([("CLIENT", "REPLY", "SKIP"), prefixed.by_sha])
        self._lifeline.send(b"".join(packed))

    def drop(self) -> None:
        """Close the connection. Harmless twice."""
        self._lifeline.detach()
        self._connection.disconnect()

    def is_lost(self) -> bool:
        """See Lifeline."""
        return self._lifeline.is_lost()

    def __del__(self) -> None:
        if hasattr(self, "_lifeline"):
            self.is_lost()  # before redis-py closes what has the socket's number now

    def _exchange(
        self,
        commands: Sequence[tuple[Argument, ...]],
        timeout: float,
        meanwhile: Callable[[], object] = lambda: None,
    ) -> list[Any]:
        connection = self._connection
        self.socket.settimeout(timeout)  # raises if the socket is closed, where redis-py would silently reconnect
        with self._lifeline:
            connection.send_packed_command(connection.pack_commands(commands), check_health=False)
        try:
            meanwhile()
            return [self._replies.read() for _ in commands]
        except BaseException:
            self.drop()  # or the next caller would take our replies for its own
            raise


def open_link(url: str, options: ConnectionOptions) -> Link:
    """Connect and log in.

    Raises BrokerError if Redis cannot be reached, and LoginRefusedError if it refuses the login or its certificate is
    not trusted. The texts of these errors do not contain the password.
    """
    try:
        address = parse_address(url)
    except ValueError as exc:
        raise BrokerError(f"{options.section} {mask_url(url)}: not a URL that can be read: {exc}") from None
    try:
        connection = _connection(address, with_parameters(options, url))
        connection.connect()
    except MasterNotFoundError as exc:
        raise BrokerError(
            f"{options.section} {mask_url(url)}: no sentinel knows a master {address.master_name!r} that is up: {exc}"
        ) from exc
    except (OSError, RedisError) as exc:
        raise refusal(url, options, exc) from exc
    return Link(connection, Layout.of(options))


def refusal(url: str, options: ConnectionOptions, exc: Exception) -> BrokerError:
    """The error to raise when redis-py could not connect to ``url``, or was refused, by ``exc``."""
    reason = _reason(exc, options.section, tls=parse_address(url).tls)
    return _kind(exc)(f"{options.section} {mask_url(url)}: {reason}")


def _connection(address: Address, options: ConnectionOptions) -> Any:
    """redis-py's connection, not connected yet."""
    arguments: dict[str, Any] = {
        "db": address.database,
        "client_name": CLIENT_NAME,
        "command_packer": _PACKER,
        "protocol": 2,  # with 3, Redis would send CLIENT TRACKING's messages among the replies
        **_connecting(options, address.login),
    }
    if address.path is not None:
        return UnixDomainSocketConnection(path=address.path, **arguments)  # type: ignore[no-untyped-call, abstract]
    host, port = address.hosts[0] if address.master_name is None else _master(address, options)
    kind = SSLConnection if address.tls else Connection
    return kind(host=host, port=port, socket_keepalive=True, **arguments, **_tls(address, options))


def _connecting(options: ConnectionOptions, login: Login) -> dict[str, Any]:
    return {
        "username": login.username,
        "password": login.password,
        "socket_connect_timeout": options.connect_timeout,
        "socket_timeout": options.connect_timeout,  # for the login; later each call sets its own
        "retry": Retry(NoBackoff(), 0),
    }


def _tls(address: Address, options: ConnectionOptions) -> dict[str, Any]:
    if not address.tls:
        return {}
    return {
        "ssl_cert_reqs": "required" if options.tls_verify else "none",
        "ssl_check_hostname": options.tls_verify,
        "ssl_ca_certs": options.tls_ca,  # None means the system's
        "ssl_certfile": options.tls_cert,
        "ssl_keyfile": options.tls_key,
    }


def _master(address: Address, options: ConnectionOptions) -> tuple[str, int]:
    """Host and port of the master, as the sentinels tell them."""
    assert address.master_name is not None
    arguments = {**_connecting(options, address.sentinel_login), **_tls(address, options), "protocol": 2}
    if address.tls:
        arguments["ssl"] = True
    sentinel = _Sentinel(address.hosts, sentinel_kwargs=arguments)
    try:
        host, port = sentinel.discover_master(address.master_name)
    finally:
        for client in sentinel.sentinels:
            client.connection_pool.disconnect()
    return host, port


def _kind(exc: Exception) -> type[BrokerError]:
    refused = isinstance(exc, (AuthenticationError, NoPermissionError))
    untrusted = any(isinstance(cause, ssl.SSLCertVerificationError) for cause in (exc.__cause__, exc.__context__))
    return LoginRefusedError if refused or untrusted else BrokerError


def _reason(exc: Exception, section: str, *, tls: bool) -> str:
    if isinstance(exc, BusyLoadingError):
        return "it is starting, and loads its data from the disk"
    if isinstance(exc, AuthenticationError):
        return f"login refused: check the user and password in [{section}] url ({exc})"
    if isinstance(exc, ResponseError):
        return meaning_of(exc)
    if isinstance(exc, RedisTimeoutError):
        reason = reason_of(TimeoutError(), section)
        # A port without TLS does not answer the TLS handshake: it waits for the rest of what it takes for a command.
        return f"{reason} Is this Redis' TLS port?" if tls else reason
    if isinstance(exc, InvalidResponse):
        return "what answers there is no Redis: is this its port, 6379?"
    cause = exc.__cause__ or exc.__context__  # the operating system's error, which redis-py rewords
    if "closed by server" in str(exc):
        cause = ConnectionResetError("no answer")
    return reason_of(cause if isinstance(cause, OSError) else exc, section)
