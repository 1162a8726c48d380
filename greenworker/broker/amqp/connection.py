"""kombu's pyamqp connection with a faster reader.

The reader takes large chunks off the socket and passes deliveries to our own consumers on a fast path that bypasses
py-amqp.

Invariants (breaking any of them has killed a connection):

* Every frame goes unchanged to py-amqp's ``on_inbound_frame``, except deliveries to our consumers and the replies to
  ``round_trip``.
* One call of the reader handles at most one such ordinary method, because py-amqp's ``wait`` checks for its reply after
  each call. A reader that continued past a reply would lose it, and the connection would die of a missed heartbeat. The
  reader continues only after fast-path deliveries.
* Every write takes the frame writer's lock. Otherwise two greenlets' frames interleave (FrameError 501).
* While a task blocks the event loop, a native thread sends heartbeats through ``heartbeat_writer``, so every write
  takes that lock too.
* With a waiter, the socket has no timeout, because a timeout could also abort another greenlet's write in the middle of
  a frame. We wait until the socket is readable and then read. Without a waiter (a publisher's connection, used by one
  greenlet at a time) the socket's timeout is used.
* Every wait is bounded. If a reply does not arrive within ``reply_timeout``, the connection is considered lost. The
  kernel bounds writes with TCP_USER_TIMEOUT, except during a RabbitMQ resource alarm.
"""

from __future__ import annotations

import contextlib
import io
import math
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable
from typing import Any, Protocol

from amqp import VERSION as AMQP_VERSION
from amqp import spec
from amqp.exceptions import AMQPError, ChannelError, RecoverableConnectionError, UnexpectedFrame
from amqp.method_framing import frame_writer
from amqp.transport import SSLTransport
from kombu.messaging import Consumer
from kombu.transport import pyamqp

from greenworker.base.catalog import guard
from greenworker.base.platforms import IS_LINUX
from greenworker.base.units import DAY
from greenworker.broker.heartbeat_writer import HeartbeatWriter
from greenworker.green.base import LoopWaiter

CHUNK_BYTES = 32_768  # about 40 typical messages; at four times this size, each costs 25 % more CPU time
USER_TIMEOUT_MS = 30_000  # py-amqp's default of 1,000 drops a peer that stops reading for 1.3 s
CLOSE_TIMEOUT = 2.0  # seconds to wait for the reply to a close, which only keeps a warning out of RabbitMQ's log

# The wire format of AMQP 0-9-1. A frame is a header of 7 bytes, a payload, and one byte that ends it.
_FRAME_HEADER = struct.Struct(">BHI")  # frame type, channel id, and size of the payload
_DELIVERY_TAG = struct.Struct(">QB")  # in basic.deliver: the tag, and whether the message is redelivered
_BODY_SIZE = struct.Struct(">Q")  # in a content header, after the class id and the weight
_METHOD = 1  # the type of the frame that begins a delivery
_CONTENT_HEADER = 2  # the type of its second frame, which has the size of the body and the properties
_BODY = 3  # the type of its remaining frames
_BASIC_DELIVER = b"\0\x3c\0\x3c"  # class 60 and method 60, with which the payload of basic.deliver begins
_FLOW_OK = b"\0\x14\0\x15"  # likewise for channel.flow-ok: class 20 and method 21
_FLOW_FRAME = struct.Struct(">BHIHH?B")  # frame header, class and method, whether the flow is active, frame end
_FLOW_BYTES = 5  # the size of its payload
_FRAME_END = 0xCE  # the last byte of every frame
_HEARTBEAT = b"\x08\0\0\0\0\0\0\xce"  # a whole frame: type 8, on channel 0, without a payload


class DeliverySink(Protocol):
    """One of our consumers. It is called with each complete, undecoded message."""

    def __call__(self, tag: int, redelivered: bool, route: bytes, properties: bytes, body: bytes) -> None:
        """``route`` holds the exchange and routing key as short strings. ``properties`` starts at the flags."""


class _PartialDelivery:
    """A delivery whose header or body frames have not all arrived."""

    __slots__ = ("body", "chunks", "missing", "properties", "redelivered", "route", "sink", "tag")

    def __init__(self, sink: DeliverySink, tag: int, redelivered: bool, route: bytes) -> None:
        self.sink = sink
        self.tag = tag
        self.redelivered = redelivered
        self.route = route
        self.properties = b""
        self.body = b""
        self.chunks: io.BytesIO | None = None  # for multi-frame bodies; joining them at the end would be slow
        self.missing = 0

    def add(self, kind: int, payload: bytes) -> bool:
        """Add the next frame and return whether the message is complete."""
        if kind == _CONTENT_HEADER:
            self.missing = _BODY_SIZE.unpack_from(payload, 4)[0]
            self.properties = payload[12:]
        elif kind != _BODY:
            raise UnexpectedFrame(f"expected a content frame of delivery {self.tag}, got frame type {kind}")
        else:
            self.missing -= len(payload)
            if self.missing == 0 and self.chunks is None:
                self.body = payload
                return True
            if self.chunks is None:
                self.chunks = io.BytesIO()
            self.chunks.write(payload)
        if self.missing > 0:
            return False
        if self.chunks is not None:
            self.body = self.chunks.getvalue()
        return True


def _locked_frame_writer(connection: AmqpConnection, transport: Any) -> Callable[..., None]:
    write_frame = frame_writer(connection, transport)
    lock = connection.write_lock
    heartbeats = connection.heartbeat_writer

    def write(*args: Any) -> None:
        with lock, heartbeats:
            write_frame(*args)

    return write


class ChannelLostError(RecoverableConnectionError):  # type: ignore[misc]
    """The broker closed a channel on its own initiative, as RabbitMQ does after its consumer_timeout.

    This is deliberately not a ChannelError. py-amqp raises it in whichever caller is waiting for a reply, possibly on
    another channel, and that caller would mistake a ChannelError for its reply.
    """


class AmqpChannel(pyamqp.Channel):
    """kombu's channel, extended to raise ChannelLostError."""

    def _on_close(self, reply_code: int, reply_text: str, class_id: int, method_id: int) -> None:
        try:
            super()._on_close(reply_code, reply_text, class_id, method_id)
        except ChannelError as exc:
            if class_id:  # the broker refused one of our methods
                raise
            raise ChannelLostError(reply_text) from exc


class _TimedTlsTransport(SSLTransport):  # type: ignore[misc]
    """For amqp 5.1, which has no timeout for the TLS handshake."""

    def _setup_transport(self) -> None:
        self.sock.settimeout(self.connect_timeout)
        super()._setup_transport()


class AmqpConnection(pyamqp.Connection):
    """A py-amqp connection that reads in chunks.

    * ``waiter``: what the owning loop uses to wait until the socket is readable. None means the socket's own timeout.
    * ``sinks``: maps (channel id, consumer tag) to the receiver of its deliveries. Written by the consumer's channels
      and read here.
    * ``reply_timeout``: seconds to wait for a reply from the broker.
    * ``blocked``: whether RabbitMQ has a resource alarm. It then stops reading from connections that have published,
      and processes what they sent once the alarm clears.
    """

    Channel = AmqpChannel

    def __init__(
        self, *args: Any, waiter: LoopWaiter | None = None, reply_timeout: float = 30.0, **kwargs: Any
    ) -> None:
        guard.require("amqp")
        self.write_lock = threading.RLock()
        self.heartbeat_writer = HeartbeatWriter()
        self.sinks: dict[tuple[int, bytes], DeliverySink] = {}
        self.reply_timeout = reply_timeout
        self.blocked = False
        self._blocked_at = time.monotonic()
        self._waiter = waiter
        self._init_args = args, kwargs.copy()
        self._partial: dict[int, _PartialDelivery] = {}
        self._flow_channel: int | None = None  # the channel on which ``round_trip`` waits for its reply
        self._data = b""
        self._at = 0  # offset of the first unhandled byte in _data
        self._received_at = 0.0  # when the last chunk was read (monotonic)
        self._heartbeat_at = 0.0  # when keep_alive sends the next heartbeat (monotonic)
        self._decrypted: Callable[[], int] | None = None  # TLS only: returns the number of decrypted, unread bytes
        if IS_LINUX:
            socket_settings = kwargs.get("socket_settings") or {}
            kwargs["socket_settings"] = {socket.TCP_USER_TIMEOUT: USER_TIMEOUT_MS, **socket_settings}
        super().__init__(*args, frame_writer=_locked_frame_writer, **kwargs)

    @property
    def transport(self) -> Any:
        """py-amqp's socket transport.

        Raises RecoverableConnectionError if the connection is closed, whereas py-amqp's property would reconnect.
        """
        if self._transport is None:
            raise RecoverableConnectionError("the connection is closed")
        return self._transport

    @transport.setter
    def transport(self, transport: Any) -> None:
        self._transport = transport

    def Transport(self, *args: Any, **kwargs: Any) -> Any:  # noqa: N802 - py-amqp's name
        transport = super().Transport(*args, **kwargs)
        if AMQP_VERSION[:2] < (5, 2) and isinstance(transport, SSLTransport):
            transport.__class__ = _TimedTlsTransport
        return transport

    def connect(self, callback: Callable[[], None] | None = None) -> Any:
        result = super().connect(callback)
        sock = self.transport.sock
        sock.settimeout(None)  # py-amqp leaves connect_timeout on TLS sockets
        self._decrypted = getattr(sock, "pending", None)
        self.heartbeat_writer.attach(sock)
        return result

    def clone(self) -> AmqpConnection:
        """Open another connection to the same broker, without a waiter, for requests that might kill this one."""
        args, kwargs = self._init_args
        connection = type(self)(*args, reply_timeout=self.reply_timeout, **kwargs)
        connection.connect()
        return connection

    def keep_alive(self) -> None:
        """Send a heartbeat if one is due. Called from a native thread while a task blocks the owning thread."""
        now = time.monotonic()
        if self.heartbeat and now >= self._heartbeat_at:
            self._heartbeat_at = now + self.heartbeat / 4
            self.heartbeat_writer.send(_HEARTBEAT)
            self.bytes_recv += 1  # stands in for the broker's heartbeats, which cannot be read right now

    def collect(self) -> None:
        """Close the socket without waiting for the broker."""
        self.heartbeat_writer.detach()
        if self._transport is not None and self._transport.sock is not None:
            # py-amqp would shut down TLS first, which waits for the broker and fails if we broke the connection.
            sock = self._transport.sock
            self._transport.sock = None
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            with contextlib.suppress(OSError):  # already closed by other code: see HeartbeatWriter.is_lost
                sock.close()
        super().collect()

    def close_gracefully(self) -> None:
        """Close, and wait briefly for the reply: RabbitMQ logs a warning otherwise. Does not raise."""
        self.reply_timeout = CLOSE_TIMEOUT
        try:
            if not self.blocked:
                self.close()
        except (OSError, AMQPError):
            pass  # the connection is already broken
        finally:
            self.close_nowait()

    def close_nowait(self) -> None:
        """Send connection.close, then close the socket without waiting for the reply.

        Does not raise if the connection is broken.
        """
        try:
            if self.connected:
                self.sock.settimeout(0)
                self.send_method(spec.Connection.Close, "BsBB", (0, "", 0, 0))
        except (OSError, AMQPError):
            pass  # the connection is already broken
        finally:
            self.collect()

    def write(self, data: bytes) -> None:
        """Write complete frames in a single call."""
        heartbeats = self.heartbeat_writer
        with self.write_lock, heartbeats.lock:  # ``with heartbeat_writer``, inlined: this runs for almost every task
            if heartbeats.tail:
                heartbeats.finish()
            self.transport.write(data)
        self.bytes_sent += 1

    def round_trip(self, channel_id: int, frames: bytes) -> None:
        """Write ``frames``, and wait until the broker has processed everything written to that channel.

        channel.flow is the cheapest method that has a reply, and changes nothing. It bypasses py-amqp, because nearly
        every task in a child process would pay for its encoding, its dispatch and a write of its own.
        """
        flow = _FLOW_FRAME.pack(_METHOD, channel_id, _FLOW_BYTES, *spec.Channel.Flow, True, _FRAME_END)
        self._flow_channel = channel_id
        self.write(frames + flow)
        while self._flow_channel is not None:
            self.drain_events()

    def _on_blocked(self) -> None:
        self.blocked = True
        self._blocked_at = time.monotonic()
        self._set_user_timeout(0)  # no limit, or the kernel would close the connection during a long alarm
        super()._on_blocked()

    def _on_unblocked(self) -> None:
        self.blocked = False
        # The kernel counts from when the broker stopped reading, and would drop the connection at its next probe.
        alarm_seconds = min(time.monotonic() - self._blocked_at, DAY)
        self._set_user_timeout(USER_TIMEOUT_MS + int(1_000 * alarm_seconds))
        super()._on_unblocked()

    def _set_user_timeout(self, milliseconds: int) -> None:
        """Set how long written data may stay unread by the broker before the kernel drops the connection."""
        if IS_LINUX:
            self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, milliseconds)

    # --- reading ----------------------------------------------------------------------------------------------------

    @property
    def buffered(self) -> bool:
        """Whether there is input to handle without waiting for the socket: a complete frame or decrypted bytes."""
        data = self._data
        at = self._at
        left = len(data) - at
        has_whole_frame = left > 7 and left >= 8 + _FRAME_HEADER.unpack_from(data, at)[2]
        if has_whole_frame:
            return True
        return self._decrypted is not None and self._decrypted() > 0

    def drain_events(self, timeout: float | None = None) -> None:
        """Wait for and handle one ordinary method, or all fast-path deliveries that have arrived.

        Raise TimeoutError after ``timeout`` seconds. Without a timeout, py-amqp is waiting for a reply. Then close the
        connection and raise RecoverableConnectionError after ``reply_timeout``, or if the broker misses two heartbeats.
        """
        if timeout is not None:
            self._read_method(timeout)
            return
        started_at = time.monotonic()
        try:
            self._read_method(self.reply_timeout, heartbeat=self.heartbeat or math.inf)
        except TimeoutError:
            self.collect()
            waited = time.monotonic() - started_at
            raise RecoverableConnectionError(f"no answer from the broker within {waited:.3g} s") from None

    def _read_method(self, timeout: float, heartbeat: float = math.inf) -> None:
        """Read until a method has been handled. Unlike in py-amqp, heartbeats do not extend the timeout."""
        deadline = time.monotonic() + timeout
        is_handled = False
        while not is_handled:
            now = time.monotonic()
            left = max(0.0, deadline - now)
            # The silence before the request counts too, but the broker always gets half a heartbeat to answer.
            max_silence = max(self._received_at + 2 * heartbeat - now, heartbeat / 2)
            try:
                is_handled = self.blocking_read(min(left, max_silence))
            except TimeoutError:
                if left <= max_silence:
                    raise
                is_handled = self.blocking_read(0.0)  # after a blocked loop, eventlet fires timers before it polls

    def blocking_read(self, timeout: float | None = None) -> bool:
        """Handle buffered input, or else read once and handle that. Return False if no method was complete.

        Raise TimeoutError if nothing arrives within ``timeout`` seconds (default: ``reply_timeout``).
        """
        if self._handle_buffered():
            return True
        if timeout is None:
            timeout = self.reply_timeout
        self._receive_within(timeout)
        return self._handle_buffered()

    def read_ready(self) -> None:
        """Read and handle available data without blocking. Call it if ``buffered``, or if the socket is readable."""
        at = self._at
        if self._handle_buffered() or self._at != at:  # even after a mere heartbeat: the socket may have nothing
            return
        try:
            if self._decrypted is None:
                self._receive()
            else:
                with self.transport.having_timeout(0):  # an incomplete TLS record must not block the loop
                    self._receive()
        except TimeoutError:
            return
        self._handle_buffered()

    def _receive_within(self, timeout: float) -> None:
        if self._waiter is None or not self._handshake_complete:
            with self.transport.having_timeout(timeout):
                self._receive()
            return
        deadline = time.monotonic() + timeout
        has_decrypted_bytes = self._decrypted is not None and self._decrypted()
        if not has_decrypted_bytes:
            fd = self.transport.sock.fileno()
            if not self._waiter.wait_for_reply(fd, timeout):  # settlements are written after this reply
                raise TimeoutError("timed out")
        if self._decrypted is None:
            self._receive()
            return
        try:
            with self.transport.having_timeout(0):
                self._receive()
        except TimeoutError:
            if time.monotonic() >= deadline:
                raise

    def _receive(self) -> None:
        transport = self.transport
        sock = transport.sock
        if sock is None:  # another thread is in ``collect``
            raise ConnectionResetError("the connection was shut down")
        read = sock.recv
        if self._decrypted is not None:
            read = sock.read  # after a shutdown, a TLS socket's ``recv`` would return encrypted bytes
        try:
            chunk = read(CHUNK_BYTES)
        except TimeoutError as exc:
            if exc.errno is None:
                raise
            transport.connected = False  # the kernel's ETIMEDOUT, which is fatal to the connection
            raise ConnectionError("the broker or the network is not responding") from exc
        except (BlockingIOError, InterruptedError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise TimeoutError("timed out") from None
        except ValueError as exc:  # raised by a TLS socket that another thread has shut down
            transport.connected = False
            raise ConnectionResetError("the connection was shut down") from exc
        except OSError as exc:
            if "timed out" in str(exc):  # gevent's TLS sockets: SSLError('The read operation timed out')
                raise TimeoutError("timed out") from None
            transport.connected = False
            raise
        if not chunk:
            transport.connected = False
            raise ConnectionResetError("the broker closed the connection")
        if self._at < len(self._data):
            self._data = self._data[self._at :] + chunk
        else:
            self._data = chunk
        self._at = 0
        self._received_at = time.monotonic()
        self.bytes_recv += 1  # shows py-amqp that the broker is alive, even during a large body

    def _handle_buffered(self) -> bool:
        """Handle buffered frames up to and including one ordinary method. Return whether a method was handled."""
        try:
            return self._handle_frames()
        except (struct.error, LookupError, TypeError, ValueError) as exc:  # py-amqp raises these for malformed data too
            if _raised_by_handler(exc):
                raise
            raise UnexpectedFrame(f"the broker sent a malformed frame: {exc!r}") from exc

    def _handle_frames(self) -> bool:
        handled = False
        data = self._data
        at = self._at
        partial = self._partial
        length = len(data)
        while length - at > 7:
            kind, channel_id, size = _FRAME_HEADER.unpack_from(data, at)
            start = at + 7
            end = start + size
            if end >= length:
                if size > self.frame_max:
                    raise UnexpectedFrame(f"expected a frame of at most {self.frame_max} bytes, got one of {size}")
                break
            if data[end] != _FRAME_END:
                raise UnexpectedFrame(f"expected frame end 0xce, got {data[end]:#04x}")
            at = end + 1
            self._at = at
            if channel_id in partial:
                delivery = partial[channel_id]
                is_complete = delivery.add(kind, data[start:end])
                if not is_complete:
                    continue
                del partial[channel_id]
                handled = True
                delivery.sink(delivery.tag, delivery.redelivered, delivery.route, delivery.properties, delivery.body)
            else:
                is_delivery = kind == _METHOD and data.startswith(_BASIC_DELIVER, start)
                if is_delivery and self._begin_delivery(channel_id, data, start, end):
                    continue
                if channel_id == self._flow_channel and kind == _METHOD and data.startswith(_FLOW_OK, start):
                    self._flow_channel = None
                    return True
                if self.on_inbound_frame((kind, channel_id, data[start:end])):
                    return True
            has_input_moved = self._data is not data or self._at != at
            if has_input_moved:
                data = self._data
                at = self._at
                length = len(data)
        return handled

    def _begin_delivery(self, channel_id: int, data: bytes, start: int, end: int) -> bool:
        """Start a delivery if this basic.deliver is for one of ``sinks``, and return whether it is."""
        # The payload has the class and method (4 bytes), the consumer tag's length (1 byte), and the consumer tag.
        tag_at = start + 5 + data[start + 4]
        consumer_tag = data[start + 5 : tag_at]
        sink = self.sinks.get((channel_id, consumer_tag))
        if sink is None:
            return False
        tag, redelivered = _DELIVERY_TAG.unpack_from(data, tag_at)
        route = data[tag_at + _DELIVERY_TAG.size : end]
        self._partial[channel_id] = _PartialDelivery(sink, tag, redelivered == 1, route)
        return True


class AmqpTransport(pyamqp.Transport):
    """kombu's pyamqp transport with our AmqpConnection."""

    Connection = AmqpConnection


class AmqpSSLTransport(pyamqp.SSLTransport):
    """The TLS variant of AmqpTransport."""

    Connection = AmqpConnection


def _raised_by_handler(exc: BaseException) -> bool:
    """Return whether ``exc`` was raised by a message handler that kombu called."""
    trace = exc.__traceback__
    while trace is not None and trace.tb_frame.f_code is not Consumer._receive_callback.__code__:
        trace = trace.tb_next
    return trace is not None
