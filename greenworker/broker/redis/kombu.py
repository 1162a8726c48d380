"""kombu connections to Redis, for everything that goes through kombu: remote control, events and custom consumers."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Sequence
from queue import Empty
from typing import Any
from urllib.parse import quote

from kombu.connection import Connection
from redis.exceptions import RedisError

from greenworker.base.catalog import guard
from greenworker.broker.connection import ConnectionOptions, with_url_parameters
from greenworker.broker.driver import KombuAddress
from greenworker.broker.listening import POLL_TIMEOUT, ListeningConnection
from greenworker.broker.native.redis import NativeRedisClient
from greenworker.broker.redis.address import Login, RedisAddress, parse_address
from greenworker.broker.redis.connection import connect_error, following, master_of, open_redis_connection, tls_options
from greenworker.broker.redis.keys import Layout
from greenworker.broker.redis.scripts import TAKE_ONE

REPLY_TIMEOUT = 60.0  # seconds until a popped message is redelivered if the reply that carried it was lost
READ_TIMEOUT = 0.1  # seconds that a BRPOP blocks. Closing a channel has to wait for it; kombu's default is 1 s


class KombuConnection(Connection):
    """A kombu connection that closes all its sockets even if Redis is down.

    kombu's own class leaks them, because its channels abort closing at the first command that fails.
    """

    def collect(self, socket_timeout: float | None = None) -> None:
        opened = self._connection
        channels = [] if opened is None else list(opened.channels)
        super().collect(socket_timeout)  # type: ignore[no-untyped-call]
        for channel in channels:
            channel._disconnect_pools()


def lossless_channel(channel: type[Any]) -> type[Any]:
    """Return a subclass of kombu's Redis ``channel`` whose consumers never lose a message.

    kombu pops a message with BRPOP and records it as unacked in a second step. If the connection fails between the two,
    or while the reply is in flight, the message is lost. Here a script does both atomically. Scripts cannot block, so
    the script alternates with a BLMOVE that only waits: it moves the last message of a list onto itself.
    """

    class LosslessChannel(channel):  # type: ignore[misc]
        _is_waiting = False  # whether the pending command is the wait, not the script
        _has_blmove = True  # False before Redis 6.2 or without permission for BLMOVE; the wait is then a plain sleep

        def __init__(self, *args: Any, **options: Any) -> None:
            self._unacked_queues: set[str] = set()  # the queues whose messages need an ack
            super().__init__(*args, **options)

        def basic_consume(self, queue: str, no_ack: bool, *args: Any, **options: Any) -> Any:
            (self._unacked_queues.discard if no_ack else self._unacked_queues.add)(queue)
            return super().basic_consume(queue, no_ack, *args, **options)

        def _brpop_start(self, timeout: float | None = None) -> None:
            queues = self._queue_cycle.consume(len(self.active_queues))
            if not queues:
                return
            lists = [(self._q_for_pri(queue, step), queue) for step in self.priority_steps for queue in queues]
            self._in_poll = self.client.connection
            self._brpop_sent_at = time.monotonic()
            self._is_waiting = not self._is_waiting
            command: Sequence[Any]
            if self._is_waiting:
                key = self.global_keyprefix + lists[0][0]
                seconds = timeout or self.connection.brpop_timeout
                moves = ("BLMOVE", key, key, "RIGHT", "RIGHT", seconds)
                command = moves if self._has_blmove else ("BRPOP", f"{key}{self.sep}none", seconds)
            else:
                names = [self.unacked_key, self.unacked_index_key, *(key for key, _ in lists)]
                score = time.time() - self.visibility_timeout + REPLY_TIMEOUT
                queued = [f"{'' if queue in self._unacked_queues else '-'}{json.dumps(queue)}" for _, queue in lists]
                command = TAKE_ONE([self.global_keyprefix + name for name in names], score, *queued).by_text
            self.client.connection.send_command(*command)

        def _brpop_read(self, **options: Any) -> bool:
            try:
                reply = self.client.parse_response(self.client.connection, "EVAL", **options)
            except self.connection_errors:
                self.client.connection.disconnect()  # the next poll reconnects
                raise
            except self.ResponseError:
                if not self._is_waiting or not self._has_blmove:
                    raise
                self._has_blmove = False
                raise Empty from None
            finally:
                self._in_poll = None
                if hasattr(self, "_flush_brpop_reauth"):  # since kombu 5.7
                    self._flush_brpop_reauth()
            if not reply:  # kombu itself restores unacked messages only when a poll gets no reply at all
                self.connection.cycle.maybe_restore_messages()
            if self._is_waiting or not reply:
                raise Empty
            queue, item = json.loads(reply[0].removeprefix(b"-")), json.loads(reply[1])
            self._queue_cycle.rotate(queue)
            self.connection._deliver(item, queue)
            return True

    return LosslessChannel


def _tidy_channel(channel: type[Any]) -> type[Any]:
    """Return a subclass of kombu's Redis ``channel`` that calls ``_forget_closed_sockets`` after each disconnect."""

    class TidyChannel(channel):  # type: ignore[misc]
        def _on_connection_disconnect(self, connection: Any) -> None:
            super()._on_connection_disconnect(connection)
            if self.connection and self.connection.cycle:
                _forget_closed_sockets(self.connection.cycle, self)

    return TidyChannel


def _forget_closed_sockets(cycle: Any, channel: Any) -> None:
    """Remove the closed sockets of ``channel`` from kombu's poller.

    kombu tries that only when redis-py has already dropped the socket. In a green process it then goes on selecting on
    the descriptor, and once any other socket has that number, takes its input for a reply to this channel.
    """
    if not (hasattr(cycle, "_chan_to_sock") and hasattr(cycle, "_fd_to_chan")):  # private, so a later kombu may differ
        return
    still_open = set()
    for key, sock in list(cycle._chan_to_sock.items()):
        if sock.fileno() >= 0:
            still_open.add(sock.fileno())
        elif key[0] is channel:
            cycle._chan_to_sock.pop(key, None)
    for descriptor, (owner, _) in list(cycle._fd_to_chan.items()):
        if owner is channel and descriptor not in still_open:
            cycle._fd_to_chan.pop(descriptor, None)
            with contextlib.suppress(KeyError, OSError):  # epoll forgets closed descriptors by itself
                cycle.poller.unregister(descriptor)


class RedisListening(ListeningConnection):
    """See ListeningConnection. ``kombu`` may also be a plain kombu connection."""

    copies_per_consumer = True

    @property
    def errors(self) -> tuple[type[Exception], ...]:
        return (*super().errors, AttributeError)  # kombu may use a connection that redis-py has just closed

    def claim(self, channel: Any, queue: Any) -> bool:
        """Bind the queue to its fanout exchange. SADD is atomic, so only one caller is the first."""
        member = channel.sep.join(["", "", queue.name])
        with channel.conn_or_acquire() as client:
            return bool(client.sadd(channel.keyprefix_queue % queue.exchange.name, member))

    def begin(self) -> None:
        self.kombu.transport.cycle.on_poll_start()

    def native_client(self) -> NativeRedisClient | None:
        channel = self.kombu.default_channel
        if not self.sockets() or getattr(channel.subclient.connection, "credential_provider", None):  # green code
            return None
        return NativeRedisClient(channel, self.sockets()[0])

    def count_others(self, mailbox: Any) -> int:
        """Count the subscribers by publishing an empty message, which kombu ignores."""
        channel = self.kombu.default_channel
        with channel.conn_or_acquire() as client:
            return int(client.publish(channel._get_publish_topic(mailbox.exchange.name, ""), ""))

    def check_alive(self) -> float:
        self.kombu.transport.cycle.maybe_check_subclient_health()  # kombu does this itself only if it has a Hub
        return POLL_TIMEOUT

    def sockets(self) -> list[Any]:
        opened = self.kombu._connection  # the ``connection`` property would reconnect
        channels = [] if opened is None else opened.channels
        conns = [conn for channel in channels for conn in (channel.subclient.connection, channel._in_poll)]
        return [conn._sock for conn in conns if conn and conn._sock]


def open_kombu(url: str, options: ConnectionOptions) -> Any:
    """Connect and return a ``kombu.Connection``. Raises the same errors as ``open_kombu``."""
    guard.require("kombu")
    guard.require("kombu_redis")
    options = with_url_parameters(options, url)
    open_redis_connection(url, options).drop()  # try our own connection first: its errors are more helpful than kombu's
    address = parse_address(url)
    connection = KombuConnection(  # type: ignore[no-untyped-call]
        kombu_redis_url(address),
        ssl=tls_options(options) if address.tls else False,
        connect_timeout=options.connect_timeout,
        transport_options=_transport_options(address, options),
    )
    channel = _tidy_channel(connection.transport.Channel)
    if guard.is_usable("kombu_redis_consumers"):
        channel = lossless_channel(channel)
    connection.transport.Channel = channel
    master = master_of(address, options)
    channel.connection_class = following(channel.connection_class, master)
    channel.connection_class_ssl = following(channel.connection_class_ssl, master)
    try:
        connection.ensure_connection(max_retries=0, reraise_as_library_errors=False)  # type: ignore[no-untyped-call]
    except (OSError, RedisError) as exc:  # kombu needs more than a login, or Redis has just gone down
        connection.collect()
        raise connect_error(url, options, exc) from exc
    transport = connection.transport
    for reader in (transport, *transport.channels):  # the first channel was created while connecting
        reader.brpop_timeout = READ_TIMEOUT
    return connection


def address_for_kombu(urls: Sequence[str], options: ConnectionOptions) -> KombuAddress:
    """See Driver.for_kombu."""
    addresses = [parse_address(url) for url in urls]
    first, options = addresses[0], with_url_parameters(options, urls[0])
    tls = tls_options(options) if first.tls else False
    return KombuAddress([kombu_redis_url(address) for address in addresses], tls, sentinel_options(first, options))


def sentinel_options(address: RedisAddress, options: ConnectionOptions) -> dict[str, Any]:
    """Return the transport options that kombu and Celery's result backend need to find the master via sentinels.

    The result is empty without sentinels. ``sentinel_kwargs`` go to ``redis.Redis``, which rejects kombu's own options.
    """
    if address.master_name is None:
        return {}
    login = {"username": address.sentinel_login.username, "password": address.sentinel_login.password}
    arguments = {
        "socket_connect_timeout": options.connect_timeout,
        "socket_timeout": options.connect_timeout,
        **{name: value for name, value in login.items() if value},
        **({"ssl": True, **tls_options(options)} if address.tls else {}),
    }
    return {"master_name": address.master_name, "sentinel_kwargs": arguments}


def kombu_redis_url(address: RedisAddress) -> str:
    """Return the address as a kombu URL. With sentinels, that is a list with one URL for each."""
    login = _user_part(address.login)
    provider = f"credential_provider={address.login.provider}" if address.login.provider else ""
    if address.path is not None:
        return (
            f"redis+socket://{login}{quote(address.path)}?virtual_host={address.database}{provider and '&'}{provider}"
        )
    scheme = "redis" if address.master_name is None else "sentinel"
    end = f"{address.database}{provider and '?'}{provider}"
    return ";".join(f"{scheme}://{login}{_in_url(host)}:{port}/{end}" for host, port in address.hosts)


def _user_part(login: Login) -> str:
    if login.username is None and login.password is None:
        return ""
    return f"{quote(login.username or '', safe='')}:{quote(login.password or '', safe='')}@"


def _in_url(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _transport_options(address: RedisAddress, options: ConnectionOptions) -> dict[str, Any]:
    layout = Layout.of(options)
    timeout = options.heartbeat or options.reply_timeout
    return {
        "socket_connect_timeout": options.connect_timeout,
        "socket_timeout": timeout,
        "health_check_interval": timeout / 3,  # a listening connection is closed after two missed checks
        "global_keyprefix": layout.prefix,
        "sep": layout.separator,
        "priority_steps": list(layout.steps),
        **sentinel_options(address, options),
    }
