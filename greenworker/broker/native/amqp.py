"""The native client for RabbitMQ. The letters that describe a method's arguments are those of py-amqp."""

import struct
from contextlib import ExitStack
from typing import Any

from amqp.serialization import dumps
from amqp.spec import Basic, Channel, Connection, Queue

from greenworker.broker.amqp.codec import FrameEncoder, PropertyDecoder
from greenworker.broker.native.peer import TIMEOUT, Peer
from greenworker.protocol.message import Envelope
from greenworker.protocol.pidbox import command_exchange

FRAME = struct.Struct(">BHI")  # type, channel, and size of the payload
METHOD, CHANNEL = 1, 1  # the type of a method's frame, and our only channel


class NativeAmqpClient:
    def __init__(self, connection: Any) -> None:
        self._peer = Peer(connection.sock)
        self._original = connection  # only its settings are read
        login = next(each for each in connection.authentication if each.mechanism in connection.mechanisms)
        self._login = login.mechanism, login.start(connection)

    def open(self, stack: ExitStack, unique_name: str, namespace: str) -> None:
        exchange = command_exchange(namespace)
        queue = f"{unique_name}.{exchange}"
        self._socket = stack.enter_context(self._peer.connect())
        self._socket.sendall(b"AMQP\0\0\x09\x01")
        self._read_frame()
        self._send(0, Connection.StartOk, "FsSs", {}, *self._login, "en_US")
        self._read_frame()
        self._send(0, Connection.TuneOk, "BlB", CHANNEL, self._original.frame_max, 0)  # no heartbeats
        self._send(0, Connection.Open, "ssb", self._original.virtual_host, "", False)
        self._read_frame()
        stack.callback(self._read_frame)  # RabbitMQ logs a warning unless we wait for the reply to the close
        stack.callback(self._send, 0, Connection.Close, "BsBB", 0, "", 0, 0)
        self._send(CHANNEL, Channel.Open, "s", "")
        self._read_frame()
        self._send(CHANNEL, Queue.Declare, "BsbbbbbF", 0, queue, False, False, True, True, True, {})  # exclusive
        self._send(CHANNEL, Queue.Bind, "BsssbF", 0, queue, exchange, "", True, {})
        self._send(CHANNEL, Basic.Consume, "BssbbbbF", 0, queue, "", False, True, False, False, {})  # without acks
        self._read_frame()  # only the last of the three asks for a reply

    def receive(self, timeout: float) -> Envelope | None:
        try:
            first_byte = self._read(1, timeout=timeout)
        except TimeoutError:  # no command
            return None
        self._read_frame(first_byte)  # basic.deliver
        header = self._read_frame()  # class, weight, size of the body, and properties
        body = b""
        while len(body) < int.from_bytes(header[4:12]):
            body += self._read_frame()
        properties = PropertyDecoder().decode(header[12:])
        return Envelope(body, properties.get("content_type"), properties.get("content_encoding"), {}, {})

    def publish(self, envelope: Envelope, exchange: str, routing_key: str) -> None:
        encoder = FrameEncoder(CHANNEL, self._original.frame_max)
        self._socket.sendall(encoder.publish(envelope, exchange, routing_key, mandatory=False))

    def _send(self, channel: int, method: tuple[int, int], types: str, *arguments: object) -> None:
        payload = dumps(f"BB{types}", (*method, *arguments))
        self._socket.sendall(FRAME.pack(METHOD, channel, len(payload)) + payload + b"\xce")

    def _read_frame(self, start: bytes = b"") -> bytes:
        kind, _, size = FRAME.unpack(self._read(FRAME.size, start))
        payload = self._read(size + 1)[:-1]
        if kind == METHOD and struct.unpack_from(">HH", payload) in (Connection.Close, Channel.Close):
            raise ConnectionError(payload[7:-4].decode(errors="replace"))  # the broker's reason
        return payload

    def _read(self, size: int, data: bytes = b"", timeout: float = TIMEOUT) -> bytes:
        self._socket.settimeout(timeout)
        while len(data) < size:
            if not (chunk := self._socket.recv(size - len(data))):
                raise ConnectionResetError("the broker closed the connection")
            data += chunk
        return data
