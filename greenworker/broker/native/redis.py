"""The native client for Redis. It has two connections, because one that has subscribed cannot publish."""

from contextlib import ExitStack
from typing import Any

from greenworker.broker.native.peer import Peer
from greenworker.broker.redis.connection import ReplyReader, check_replies, pack_commands
from greenworker.broker.redis.keys import fanout_channel
from greenworker.broker.redis.message import body_of, pack
from greenworker.broker.virtual import decode_message, envelope_of
from greenworker.protocol.message import Envelope
from greenworker.protocol.pidbox import REPLY_EXPIRES, command_exchange, reply_exchange


class NativeRedisClient:
    def __init__(self, channel: Any, sock: Any) -> None:
        connection = channel.subclient.connection
        self._peer = Peer(sock)
        self._prefix = channel.global_keyprefix
        self._database = int(connection.db)
        self._login: list[tuple[str, ...]] = []
        if connection.username:  # a user with nopass has to log in too, with any password
            self._login = [("AUTH", connection.username, connection.password or "")]
        elif connection.password:
            self._login = [("AUTH", connection.password)]

    def open(self, stack: ExitStack, unique_name: str, namespace: str) -> None:
        self._reply_exchange = reply_exchange(namespace)
        channel = self._prefix + fanout_channel(self._database, command_exchange(namespace), "")
        self._commands = _call(stack.enter_context(self._peer.connect()), *self._login, ("PSUBSCRIBE", channel))
        self._socket = stack.enter_context(self._peer.connect())
        _call(self._socket, *self._login, ("SELECT", self._database) if self._database else ("PING",))

    def receive(self, timeout: float) -> Envelope | None:
        if not self._commands.wait_readable(timeout):
            return None
        try:  # not ``unpack``, which logs
            message = decode_message(self._commands.read()[-1].decode())
            return envelope_of(message, body_of(message))
        except (ValueError, KeyError, TypeError, AttributeError):  # the listener gets it too, and reports it
            return None

    def publish(self, envelope: Envelope, exchange: str, routing_key: str) -> None:
        text = pack(envelope, exchange, routing_key)
        if exchange == self._reply_exchange:
            key = f"{self._prefix}{routing_key}.{exchange}"
            _call(self._socket, ("LPUSH", key, text), ("EXPIRE", key, REPLY_EXPIRES))
        else:
            _call(self._socket, ("PUBLISH", self._prefix + fanout_channel(self._database, exchange, routing_key), text))


def _call(sock: Any, *commands: tuple[Any, ...]) -> ReplyReader:
    sock.sendall(b"".join(pack_commands(commands)))
    replies = ReplyReader(sock)
    check_replies([replies.read() for _ in commands])
    return replies
