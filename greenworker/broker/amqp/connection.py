"""kombu's pyamqp connection with a faster reader, which takes large chunks off the socket and passes deliveries to our
own consumers by a short path, without py-amqp.

Rules this file keeps (each was paid for with a dead connection):

* Everything that is not a delivery to one of our own consumers goes to py-amqp's ``on_inbound_frame``, unchanged.
* One call of the reader handles at most one such ordinary method, because py-amqp's ``wait`` looks after each call
  whether its reply has come. A reader that went on after a reply would lose it, and the connection would die when a
  heartbeat is missing. Only after deliveries on the short path the reader goes on.
* If ``_wire.c`` was compiled, it reads deliveries that are complete in the buffer. It leaves all others, and everything
  that is malformed, to the Python code here.
* Every write takes the lock that the frame writer takes, or frames of two greenlets mix (FrameError 501).
* While a task keeps the loop from running, a native thread sends the heartbeats. It does so through ``lifeline``, which
  therefore every write takes, too.
* With a waiter, there is no timeout on the socket, since that could also end another greenlet's write in the middle of
  a frame. Instead, wait until the socket is readable, then read. Without a waiter (the connection of a publisher, used
  by one greenlet at a time) the socket's timeout is used.
* No wait is endless: if a reply does not come within ``reply_timeout``, the connection counts as lost. Writes are
  limited by TCP_USER_TIMEOUT, which the kernel enforces, except during an alarm.
"""

from __future__ import annotations

import contextlib
import io
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable
from typing import Any, Protocol

from amqp import spec
from amqp.exceptions import AMQPError, ChannelError, RecoverableConnectionError, UnexpectedFrame
from amqp.method_framing import frame_writer
from kombu.messaging import Consumer
from kombu.transport import pyamqp

from greenworker.broker.amqp.codec import wire
from greenworker.broker.heartbeat_writer import Lifeline
from greenworker.green.base import LoopWaiter

CHUNK_BYTES = 32_768  # some forty ordinary messages; with four times as many, each takes a quarter more CPU time
USER_TIMEOUT_MS = 30_000  # py-amqp's own 1,000 kills a peer that stops reading for 1.3 s

_FRAME_HEADER = struct.Struct(">BHI")
_DELIVERY_TAG = struct.Struct(">QB")
_BODY_SIZE = struct.Struct(">Q")
_METHOD, _CONTENT_HEADER, _BODY = 1, 2, 3
_BASIC_DELIVER = b"\0\x3c\0\x3c"
_FRAME_END = 0xCE
_HEARTBEAT = b"\x08\0\0\0\0\0\0\xce"


class DeliverySink(Protocol):
    """One of our consumers: it is called with each complete message, undecoded."""

    def __call__(self, tag: int, redelivered: bool, route: bytes, properties: bytes, body: bytes) -> None:
        """``route`` is exchange and routing key, two short strings; ``properties`` begins at the property flags."""


class _PartialDelivery:
    """A delivery of which some header or body frames have not come yet."""

    __slots__ = ("body", "chunks", "missing", "properties", "redelivered", "route", "sink", "tag")

    def __init__(self, sink: DeliverySink, tag: int, redelivered: bool, route: bytes) -> None:
        self.sink = sink
        self.tag = tag
        self.redelivered = redelivered
        self.route = route
        self.properties = b""
        self.body = b""
        self.chunks: io.BytesIO | None = None  # of a body in several frames; to join them at the end would take long
        self.missing = 0

    def add(self, kind: int, payload: bytes) -> bool:
        """Add the next frame; returns whether the message is complete."""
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
            self.chunks = self.chunks or io.BytesIO()
            self.chunks.write(payload)
        if self.missing > 0:
            return False
        if self.chunks is not None:
            self.body = self.chunks.getvalue()
        return True


def _locked_frame_writer(connection: Connection, transport: Any) -> Callable[..., None]:
    write_frame, lock, lifeline = frame_writer(connection, transport), connection.write_lock, connection.lifeline

    def write(*args: Any) -> None:
        with lock, lifeline:
            write_frame(*args)

    return write


class ChannelLostError(RecoverableConnectionError):  # type: ignore[misc]
    """The broker has closed a channel of its own accord, as RabbitMQ does after its consumer_timeout.

    This is no ChannelError, because py-amqp raises it in whoever is waiting for a reply just then, perhaps on another
    channel, and would take a ChannelError for that reply.
    """


class Channel(pyamqp.Channel):
    """kombu's channel, which raises ChannelLostError, too."""

    def _on_close(self, reply_code: int, reply_text: str, class_id: int, method_id: int) -> None:
        try:
            super()._on_close(reply_code, reply_text, class_id, method_id)
        except ChannelError as exc:
            if class_id:  # the method that was refused
                raise
            raise ChannelLostError(reply_text) from exc


class Connection(pyamqp.Connection):
    """A py-amqp connection that reads in chunks.

    ``waiter``: what the loop that owns the connection waits with until the socket is readable (None: the socket's own
    timeout is used). ``sinks``: (channel id, consumer tag) -> where its deliveries go; written by the consumer's
    channels and read here. ``reply_timeout``: how many seconds a reply of the broker may take. ``blocked``: whether
    RabbitMQ has an alarm. Then it reads nothing from connections that have published; what they send meanwhile, it
    publishes after the alarm.
    """

    Channel = Channel

    def __init__(
        self, *args: Any, waiter: LoopWaiter | None = None, reply_timeout: float = 30.0, **kwargs: Any
    ) -> None:
        self.write_lock = threading.RLock()
        self.lifeline = Lifeline()
        self.sinks: dict[tuple[int, bytes], DeliverySink] = {}
        self.reply_timeout = reply_timeout
        self.blocked = False
        self.take_delivery = None if wire is None else wire.take_delivery
        self._waiter = waiter
        self._made_with = args, kwargs.copy()
        self._partial: dict[int, _PartialDelivery] = {}
        self._data = b""
        self._at = 0  # how many bytes of _data have been handled
        self._beat_at = 0.0  # when keep_alive sends the next heartbeat (monotonic)
        self._decrypted: Callable[[], int] | None = None  # for TLS: how many bytes are decrypted, but not read yet
        kwargs["socket_settings"] = {socket.TCP_USER_TIMEOUT: USER_TIMEOUT_MS, **(kwargs.get("socket_settings") or {})}
        super().__init__(*args, frame_writer=_locked_frame_writer, **kwargs)

    @property
    def transport(self) -> Any:
        """py-amqp's socket transport. Raises RecoverableConnectionError if the connection is closed; in py-amqp this
        property would connect again.
        """
        if self._transport is None:
            raise RecoverableConnectionError("the connection is closed")
        return self._transport

    @transport.setter
    def transport(self, transport: Any) -> None:
        self._transport = transport

    def connect(self, callback: Callable[[], None] | None = None) -> Any:
        result = super().connect(callback)
        sock = self.transport.sock
        sock.settimeout(None)  # py-amqp leaves connect_timeout on TLS sockets
        self._decrypted = getattr(sock, "pending", None)
        self.lifeline.attach(sock)
        return result

    def twin(self) -> Connection:
        """A new connection to the same broker, without a waiter: for what might end this one."""
        args, kwargs = self._made_with
        twin = type(self)(*args, reply_timeout=self.reply_timeout, **kwargs)
        twin.connect()
        return twin

    def keep_alive(self) -> None:
        """Send a heartbeat if it is time. Called by a native thread, while a task blocks the connection's thread."""
        now = time.monotonic()
        if self.heartbeat and now >= self._beat_at:
            self._beat_at = now + self.heartbeat / 4
            self.lifeline.send(_HEARTBEAT)
            self.bytes_recv += 1  # counts as a sign of life from the broker, whose real ones nobody can read now

    def collect(self) -> None:
        """Close the socket, without waiting for anybody."""
        self.lifeline.detach()
        if self._transport is not None and self._transport.sock is not None:
            # py-amqp would end TLS first: that waits for the broker, and fails if the connection was broken by us.
            sock, self._transport.sock = self._transport.sock, None
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            with contextlib.suppress(OSError):  # the process has closed it behind our back: see Lifeline
                sock.close()
        super().collect()

    def leave(self) -> None:
        """Tell the broker that we close the connection, and close it without waiting for the reply.

        Does not raise if the connection is broken.
        """
        try:
            if self.connected:
                self.sock.settimeout(0)
                self.send_method(spec.Connection.Close, "BsBB", (0, "", 0, 0))
        except (OSError, AMQPError):
            pass  # the connection is broken, so there is nobody to tell
        finally:
            self.collect()

    def write(self, data: bytes) -> None:
        """Write whole frames, in one go."""
        lifeline = self.lifeline
        with self.write_lock, lifeline.lock:  # as ``with lifeline``, but this is done for nearly every task
            if lifeline.tail:
                lifeline.finish()
            self.transport.write(data)
        self.bytes_sent += 1

    def _on_blocked(self) -> None:
        self.blocked = True
        self._limit_silence(0)  # no limit: else the kernel would close the connection if the alarm lasts longer
        super()._on_blocked()

    def _on_unblocked(self) -> None:
        self.blocked = False
        self._limit_silence(USER_TIMEOUT_MS)
        super()._on_unblocked()

    def _limit_silence(self, milliseconds: int) -> None:
        """Set how long the broker may leave unread what was written."""
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, milliseconds)

    # --- reading ------------------------------------------------------------------------------------------------

    @property
    def buffered(self) -> bool:
        """Whether there is something to handle without waiting for the socket: a complete frame, or decrypted bytes."""
        data, at = self._data, self._at
        left = len(data) - at
        if left > 7 and left >= 8 + _FRAME_HEADER.unpack_from(data, at)[2]:
            return True
        return self._decrypted is not None and self._decrypted() > 0

    def drain_events(self, timeout: float | None = None) -> None:
        """Wait for something to handle: one ordinary method, or all short-path deliveries that have come.

        Raises TimeoutError after ``timeout`` seconds. If ``timeout`` is None, it closes the connection and raises
        RecoverableConnectionError after ``reply_timeout``. Heartbeats do not prolong the wait, as they do in py-amqp.
        """
        deadline = time.monotonic() + (self.reply_timeout if timeout is None else timeout)
        try:
            while not self.blocking_read(max(0.0, deadline - time.monotonic())):
                pass
        except TimeoutError:
            if timeout is not None:
                raise
            self.collect()
            raise RecoverableConnectionError(f"no answer from the broker within {self.reply_timeout:g} s") from None

    def blocking_read(self, timeout: float | None = None) -> bool:
        """Handle what is buffered, or else read once and handle that; False if it was no complete method.

        Raises TimeoutError if nothing comes within ``timeout`` seconds (None: ``reply_timeout``).
        """
        if self._handle_buffered():
            return True
        self._receive_within(self.reply_timeout if timeout is None else timeout)
        return self._handle_buffered()

    def read_ready(self) -> None:
        """Read what the socket has, without waiting, and handle it. For a loop that knows the socket to be readable."""
        if self._handle_buffered():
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
        if self._decrypted is None or not self._decrypted():
            fd = self.transport.sock.fileno()
            while not self._waiter.wait(fd, max(0.0, deadline - time.monotonic())):
                if time.monotonic() >= deadline:  # else a new settlement ended the wait; it is written after this reply
                    raise TimeoutError("timed out")
            self._waiter.ring()  # this wait may have taken a ring that was meant for the loop's own next wait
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
        try:
            chunk = transport._quick_recv(CHUNK_BYTES)
        except TimeoutError as exc:
            if exc.errno is None:
                raise
            transport.connected = False  # it is the kernel's ETIMEDOUT, which ends the connection
            raise ConnectionError("neither the broker nor the network answers") from exc
        except (BlockingIOError, InterruptedError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise TimeoutError("timed out") from None
        except ValueError as exc:  # TLS sockets raise it if another thread has shut them down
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
        self._data = self._data[self._at :] + chunk if self._at < len(self._data) else chunk
        self._at = 0
        self.bytes_recv += 1  # by which py-amqp knows that the broker is alive, also during a large body

    def _handle_buffered(self) -> bool:
        """Handle buffered frames up to and including one ordinary method; True if a method was handled."""
        try:
            return self._handle_frames()
        except (struct.error, LookupError, TypeError, ValueError) as exc:  # py-amqp raises them for malformed data, too
            if _is_handlers(exc):
                raise
            raise UnexpectedFrame(f"the broker sent a frame that cannot be read: {exc!r}") from exc

    def _handle_frames(self) -> bool:
        handled = False
        data, at, partial, take_delivery = self._data, self._at, self._partial, self.take_delivery
        length = len(data)
        while length - at > 7:
            found = None if take_delivery is None or partial else take_delivery(data, at, self.sinks)
            if found is not None:
                at, sink, tag, redelivered, route, properties, body = found
                self._at = at
                handled = True
                sink(tag, redelivered, route, properties, body)
                if self._data is not data or self._at != at:  # the callee has waited for a reply, and read on meanwhile
                    data, at = self._data, self._at
                    length = len(data)
                continue
            kind, channel_id, size = _FRAME_HEADER.unpack_from(data, at)
            start = at + 7
            end = start + size
            if end >= length:
                if size > self.frame_max:
                    raise UnexpectedFrame(f"expected a frame of at most {self.frame_max} bytes, got one of {size}")
                break
            if data[end] != _FRAME_END:
                raise UnexpectedFrame(f"expected frame end 0xce, got {data[end]:#04x}")
            self._at = at = end + 1
            if channel_id in partial:
                delivery = partial[channel_id]
                if not delivery.add(kind, data[start:end]):
                    continue
                del partial[channel_id]
                handled = True
                delivery.sink(delivery.tag, delivery.redelivered, delivery.route, delivery.properties, delivery.body)
            elif (
                kind == _METHOD
                and data.startswith(_BASIC_DELIVER, start)
                and self._begin_delivery(channel_id, data, start, end)
            ):
                continue
            elif self.on_inbound_frame((kind, channel_id, data[start:end])):
                return True
            if self._data is not data or self._at != at:  # as above
                data, at = self._data, self._at
                length = len(data)
        return handled

    def _begin_delivery(self, channel_id: int, data: bytes, start: int, end: int) -> bool:
        """Start a delivery if a basic.deliver is for one of ``sinks``; returns whether it is."""
        tag_at = start + 5 + data[start + 4]
        sink = self.sinks.get((channel_id, data[start + 5 : tag_at]))
        if sink is None:
            return False
        tag, redelivered = _DELIVERY_TAG.unpack_from(data, tag_at)
        self._partial[channel_id] = _PartialDelivery(sink, tag, redelivered == 1, data[tag_at + 9 : end])
        return True


class Transport(pyamqp.Transport):
    """kombu's pyamqp transport over our Connection."""

    Connection = Connection


class SSLTransport(pyamqp.SSLTransport):
    """The same over TLS."""

    Connection = Connection


def _is_handlers(exc: BaseException) -> bool:
    """Whether it comes out of the handler of a message, which kombu has called."""
    trace = exc.__traceback__
    while trace is not None and trace.tb_frame.f_code is not Consumer._receive_callback.__code__:
        trace = trace.tb_next
    return trace is not None
