"""Publishes to RabbitMQ over a connection pool, waiting for the confirms of many messages at once.

A batch is written in full before we wait, so a hundred messages take one round trip. Concurrent callers share a batch
(broker/batcher.py). An iterator is written chunk by chunk while it produces the next chunk, also with a single wait at
the end. If a connection breaks, only the unconfirmed messages are published again on the next one. Messages are by
default ``mandatory``: an unroutable one is returned and raises an error, instead of being confirmed and dropped.

Only time in which the broker is silent counts towards a timeout: each reply may take all the time that was left when
the attempt began. An attempt can therefore finish well after its deadline if CPU-bound tasks slow down the event loop.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import math
import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice, takewhile
from typing import Any

from amqp.exceptions import AMQPError, ChannelError, NotFound, PreconditionFailed
from amqp.spec import Basic

from greenworker.base.clock import backoff
from greenworker.broker.amqp.codec import MAX_NAME_BYTES, FrameEncoder
from greenworker.broker.amqp.connection import AmqpConnection
from greenworker.broker.amqp.declare import MissingQueueError, declare
from greenworker.broker.amqp.delays import DelayTopology
from greenworker.broker.amqp.kombu import open_amqp
from greenworker.broker.batcher import PublishBatcher
from greenworker.broker.connection import ConnectionOptions, LoginRefusedError, open_first
from greenworker.broker.connection_pool import BlockedState, ConnectionPool, not_confirmed, not_published
from greenworker.broker.publisher import Outgoing, PublisherOptions, Replacement, publish_then_ack
from greenworker.errors import BrokerError, EncodeError, PublishError, RefusedError
from greenworker.protocol.display import preview

logger = logging.getLogger(__name__)

RETRY_DELAY, RETRY_DELAY_MAX = 0.1, 2.0
CHUNK_SIZE = 100  # messages of an iterator per write; if one of them is invalid, none is published
WRITE_BYTES = 131_072  # flush threshold; the last message may exceed it
# A refusal closes the channel, which leaves the fate of the earlier messages unknown. So a message that might be
# refused for its size (RabbitMQ 4 accepts 16 MiB by default) is sent alone.
LARGE_BYTES = 1_048_576
ALARM_INTERVAL = 10.0  # seconds per wait during an alarm, and the minimum allowed for the confirms afterwards
QUEUE_START_TIMEOUT = 2.0  # seconds; a new quorum queue usually has its leader within milliseconds
NO_MORE: Iterator[list[Outgoing]] = iter(())


class AmqpPublisher:
    """The Publisher for a failover list of RabbitMQ URLs. Safe to call from any greenlet or thread."""

    can_park = True

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, options: PublisherOptions) -> None:
        self._urls = tuple(urls)
        self._blocked_state = BlockedState()
        self._connecting = dataclasses.replace(
            connecting, on_blocked=self._blocked_state.block, on_unblocked=self._blocked_state.unblock
        )
        self._timeout = options.timeout
        self._pool: ConnectionPool[AmqpPublisherConnection] = ConnectionPool(options.connections)
        self._batcher = PublishBatcher(options.connections, self._publish)

    @property
    def blocked(self) -> str | None:
        return self._blocked_state.reason

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        timeout = self._timeout if timeout is None else timeout
        if not isinstance(messages, Sequence):
            self._publish_stream(iter(messages), time.monotonic() + timeout)
        elif messages:
            self._batcher.publish(messages, timeout)

    def _publish_stream(self, messages: Iterator[Outgoing], deadline: float) -> None:
        """Write each chunk of ``messages`` while RabbitMQ stores the previous one, then wait for all confirms."""
        errors: list[Exception] = []
        chunks = _chunks(messages, errors)
        try:
            self._publish(next(chunks, []), deadline, more=chunks)
        except PublishError as exc:
            exc.unpublished = [*(exc.unpublished or ()), *chain.from_iterable(chunks)]
            raise
        if errors:
            raise errors[0]

    def _publish(
        self,
        messages: Sequence[Outgoing],
        deadline: float,
        *,
        wait_out_alarm: bool = False,
        more: Iterator[list[Outgoing]] = NO_MORE,
    ) -> None:
        """Publish ``messages`` and then the chunks from ``more``, reconnecting as necessary.

        Raise a PublishError that lists the messages taken so far and not confirmed.
        """
        pending = list(messages)
        delays = backoff(RETRY_DELAY, RETRY_DELAY_MAX)
        in_doubt = False  # whether an attempt wrote messages that the broker never answered
        while pending:
            connection = None
            try:
                timeout = _time_left(deadline)
                with self._connected(deadline) as connection:
                    connection.publish(pending, time.monotonic() + timeout, wait_out_alarm=wait_out_alarm, more=more)
            except (OSError, AMQPError, BrokerError) as exc:
                if connection is not None:
                    pending, in_doubt = connection.unconfirmed, in_doubt or connection.in_doubt
                self._raise_if_final(exc, deadline, pending, in_doubt=in_doubt)
                logger.debug("Publishing failed, retrying: %s", exc)
                time.sleep(min(next(delays), max(0.0, deadline - time.monotonic())))
                pending = pending or next(more, [])  # an empty list would end the loop with ``more`` unpublished
            else:
                self._blocked_state.unblock()  # the connection that was notified of the alarm may have closed since
                return

    def replace(self, replacements: Sequence[Replacement], timeout: float | None = None) -> None:
        publish_then_ack(self.publish_through_alarm, replacements, timeout)

    def publish_through_alarm(self, messages: Sequence[Outgoing], timeout: float | None = None) -> None:
        """Publish ``messages``, waiting out any resource alarm.

        The replacer retries until it succeeds, and during an alarm every attempt would leave a copy that RabbitMQ
        publishes afterwards. These messages are not batched with those of other callers, who would not wait that long.
        """
        deadline = time.monotonic() + (self._timeout if timeout is None else timeout)
        self._publish(messages, deadline, wait_out_alarm=True)

    def is_empty(self, queue: str) -> bool:
        deadline = time.monotonic() + self._timeout
        while True:
            connection = self._pool.acquire(deadline)
            was_open = connection is not None
            try:
                connection = connection or AmqpPublisherConnection(self._urls, self._connecting, deadline)
                depth = connection.queue_depth(queue, deadline)
            except (OSError, AMQPError) as exc:
                self._pool.release(connection, usable=False)
                if not was_open:  # otherwise it may have died while idle, so retry
                    raise BrokerError(f"queue {queue!r}: {exc}") from exc
            except BaseException:  # as in ``_connected``
                self._pool.release(connection, usable=False)
                raise
            else:
                self._pool.release(connection, usable=True)
                return depth == 0

    def close(self) -> None:
        self._pool.close()

    @contextlib.contextmanager
    def _connected(self, deadline: float) -> Iterator[AmqpPublisherConnection]:
        """Acquire a pooled connection or open a new one. May raise BrokerError, OSError or AMQPError."""
        timeout = _time_left(deadline)
        connection, usable = self._pool.acquire(deadline), False
        try:
            connection = connection or AmqpPublisherConnection(self._urls, self._connecting, time.monotonic() + timeout)
            yield connection
            usable = True
        except EncodeError:  # nothing of its chunk was written, and earlier chunks are confirmed
            usable = True
            raise
        finally:  # any other error, such as a time limit raised in this greenlet, may leave half a frame
            self._pool.release(connection, usable=usable)

    def _raise_if_final(
        self, exc: Exception, deadline: float, unconfirmed: Sequence[Outgoing], *, in_doubt: bool
    ) -> None:
        """Raise PublishError if a retry is pointless or the deadline has passed."""
        if isinstance(exc, PublishError) and exc.unpublished is not None:
            raise exc
        if isinstance(exc, (ChannelError, MissingQueueError)):
            refusal = _refusal(f"not published: {exc}", unconfirmed)
            # A missing permission or exchange causes a different error.
            refusal.final = isinstance(exc, PreconditionFailed) and exc.method_sig == Basic.Publish
            raise refusal from exc
        if time.monotonic() < deadline and not isinstance(exc, (PublishError, LoginRefusedError)):
            return
        reason = str(exc).removeprefix("not published: ")
        if self.blocked is not None:
            reason = f"the broker is not accepting messages ({self.blocked})"
        elif isinstance(exc, TimeoutError):
            reason = "the broker did not answer in time"
        error = (not_confirmed if in_doubt else not_published)(reason, unconfirmed)
        error.temporary = isinstance(exc, LoginRefusedError)
        raise error from exc


def _chunks(messages: Iterator[Outgoing], errors: list[Exception]) -> Iterator[list[Outgoing]]:
    """Yield ``messages`` in chunks.

    If the iterator raises, stop and append the exception to ``errors``, because the earlier chunks still have to be
    confirmed.
    """
    try:
        while chunk := list(islice(messages, CHUNK_SIZE)):
            yield chunk
    except Exception as exc:
        errors.append(exc)


class AmqpPublisherConnection:
    """A publishing connection: sends a batch, waits once for all confirms, and tracks what was not confirmed.

    Used by one caller at a time.
    """

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, deadline: float) -> None:
        """Connect to the first broker that responds before the monotonic ``deadline``, or raise BrokerError."""
        # No heartbeats: none would be sent between publishes, so the broker would close the connection.
        options = dataclasses.replace(connecting, heartbeat=0)
        self._reply_timeout = connecting.reply_timeout
        self._timeout = _time_left(deadline)  # how long the broker may be silent during the current ``publish``
        self._wait_out_alarm = False
        self._connection: AmqpConnection = open_first(urls, options, deadline, open_amqp).connection
        self._sequence = 0
        self._unwritten: Sequence[Outgoing] = ()  # the next chunk
        self._sent: list[Outgoing] = []  # everything written during the current ``publish``
        self._pending: dict[int, Outgoing] = {}  # unanswered messages by confirm sequence number
        self._returned: set[tuple[str, str]] = set()  # unroutable (exchange, routing key) pairs
        self._nacked: list[Outgoing] = []
        self._connection.reply_timeout = min(self._timeout, self._reply_timeout)
        try:
            self._channel = self._connection.channel()
            self._channel.confirm_select()
        except BaseException:
            self._connection.close_nowait()
            raise
        self._encoder = FrameEncoder(self._channel.channel_id, self._connection.frame_max)
        self._channel.events["basic_ack"].add(self._on_ack)
        self._channel.events["basic_nack"].add(self._on_nack)
        self._channel.events["basic_return"].add(self._on_return)
        self._declared: set[str] = set()  # queues
        self._exchanges: set[str] = set()
        self._delays = DelayTopology(self._connection)
        self._query_channel: Any = None  # a separate channel, because asking about a missing queue closes it

    @property
    def unconfirmed(self) -> list[Outgoing]:
        """The messages of the last ``publish`` that were refused or not confirmed.

        This includes unroutable messages, although RabbitMQ acks those too.
        """
        refused = list(self._nacked)
        if self._returned:
            refused += [message for message in self._sent if self._route(message) in self._returned]
        return list(dict.fromkeys((*self._pending.values(), *self._unwritten, *refused)))

    @property
    def in_doubt(self) -> bool:
        """Whether the last ``publish`` wrote messages that the broker has not answered."""
        return bool(self._pending)

    def publish(
        self,
        messages: Sequence[Outgoing],
        deadline: float,
        *,
        wait_out_alarm: bool = False,
        more: Iterable[Sequence[Outgoing]] = (),
    ) -> None:
        """Publish ``messages``, then each chunk of ``more`` as it is produced, and wait for all confirms.

        Each reply may take as long as currently remains until the monotonic ``deadline``. With ``wait_out_alarm``, time
        does not count while an alarm keeps RabbitMQ from reading. It publishes what it was sent once the alarm clears,
        even if we have closed the connection by then.

        A queue that was declared on this connection and has since been deleted is declared again. Raises:

        * PublishError if a message is unroutable or refused.
        * EncodeError if AMQP cannot represent a message. Nothing of its chunk is published, and earlier chunks are
          confirmed.
        * TimeoutError if the broker stays silent.
        * py-amqp's errors and OSError.
        """
        self._reset()
        self._unwritten = messages  # before anything can fail: an untracked message counts as published
        self._timeout, self._wait_out_alarm = _time_left(deadline), wait_out_alarm
        self._connection.reply_timeout = min(self._timeout, self._reply_timeout)
        self._connection.sock.settimeout(self._timeout)  # for writes; this socket has no other user right now
        for chunk in chain([messages], more):
            try:
                self._send(chunk)
            except EncodeError:
                self._confirm()
                raise
        self._confirm()
        if self._returned:
            self._declared.clear()
            self._delays.invalidate_routes()
            again = [message for message in self._sent if self._route(message) in self._returned]
            self._returned.clear()
            self._send(again)
            self._confirm()
        if self._nacked:
            self._resend_to_starting_queues()
        if self._returned:
            exchange, routing_key = min(self._returned)
            raise _refusal(
                f"no queue is bound to exchange {exchange!r} with routing key {routing_key!r}: declare or bind one",
                self.unconfirmed,
            )
        if self._nacked:
            reason = "the broker refused a message (basic.nack): is its queue full, or without a leader?"
            refusal = _refusal(reason, self.unconfirmed)
            refusal.temporary = True
            raise refusal
        self._reset()  # so that an idle connection does not keep the messages alive

    def _resend_to_starting_queues(self) -> None:
        """Send the nacked messages again for a short time, unless one of their queues is full.

        While one connection creates a quorum queue, RabbitMQ already confirms another's declaration, and then nacks its
        messages. Such a queue counts as empty. A message that went through an exchange is not sent again, because other
        queues may have taken it.
        """
        if any(message.queue is None or self._route(message)[0] for message in self._nacked):
            return
        deadline = time.monotonic() + min(self._timeout, QUEUE_START_TIMEOUT)
        has_started = False
        while self._nacked and not has_started and time.monotonic() < deadline:
            queues = {message.routing_key for message in self._nacked}
            reply_deadline = time.monotonic() + min(self._timeout, self._reply_timeout)
            # A queue with messages gets one more attempt, because it may have started since the nack.
            has_started = any(self.queue_depth(queue, reply_deadline) for queue in queues)
            if not has_started:
                time.sleep(RETRY_DELAY)
            again, self._nacked = self._nacked, []
            self._send(again)
            self._confirm()

    def queue_depth(self, queue: str, deadline: float) -> int:
        """Return the number of ready messages in ``queue``, or 0 if it does not exist. Raises AMQPError and OSError."""
        self._connection.reply_timeout = _time_left(deadline)
        if self._query_channel is None:
            self._query_channel = self._connection.channel()
        try:
            return int(self._query_channel.queue_declare(queue, passive=True).message_count)
        except NotFound:  # py-amqp has reopened the channel
            return 0

    def drop(self) -> None:
        """Close the connection without waiting for the broker."""
        self._connection.close_nowait()

    def is_lost(self) -> bool:
        """See HeartbeatWriter.is_lost."""
        return self._connection.heartbeat_writer.is_lost()

    def _reset(self) -> None:
        self._sent, self._unwritten = [], ()
        self._pending.clear()
        self._returned.clear()
        self._nacked.clear()

    def _send(self, messages: Sequence[Outgoing]) -> None:
        """Declare what ``messages`` need, then write them."""
        self._unwritten = messages  # first, as in ``publish``
        self._declare(messages)
        frames = self._encode(messages)
        self._sent += messages
        self._pending.update(enumerate(messages, self._sequence + 1))
        self._sequence += len(messages)
        self._unwritten = ()
        self._write(frames)

    def _declare(self, messages: Sequence[Outgoing]) -> None:
        """Declare the queues and exchanges of ``messages`` that are new to this connection.

        Earlier messages are confirmed first, because a refused declaration ends the connection. So does publishing to a
        missing exchange, which is why exchanges that we do not declare are checked passively.
        """
        for message in messages:
            queue = message.queue
            if queue is not None and not queue.private and not self._is_declared(queue.name, message.delay):
                if len(queue.name.encode()) > MAX_NAME_BYTES:
                    raise EncodeError(f"queue: expected at most {MAX_NAME_BYTES} bytes, got {preview(queue.name)}")
                self._confirm()
                declare(self._connection, queue)
                if message.delay >= 1:
                    self._route(message)  # now, or the queue would be redeclared for every following message
                elif not queue.internal:  # internal queues never get delayed messages
                    self._delays.restore(queue.name)
                self._declared.add(queue.name)
                self._exchanges.update(binding.exchange for binding in queue.bindings)
            if message.exchange_type and message.exchange not in self._exchanges:
                self._confirm()
                self._channel.exchange_declare(message.exchange, message.exchange_type, durable=True, auto_delete=False)
                self._exchanges.add(message.exchange)
            elif message.exchange and message.exchange not in self._exchanges:
                self._confirm()
                self._channel.exchange_declare(message.exchange, "direct", passive=True)  # the type does not matter
                self._exchanges.add(message.exchange)

    def _is_declared(self, queue: str, delay: float) -> bool:
        """Return whether the declaration of a message's queue can be skipped.

        If the queue is missing, RabbitMQ returns the message and we declare it then. But a message with a ``delay`` is
        never returned.
        """
        return queue in self._declared and (delay < 1 or self._delays.has_fresh_route(queue))

    def _encode(self, messages: Sequence[Outgoing]) -> list[bytes]:
        """Return the frames of each message.

        All are encoded before the first is written, so an encoding error cannot leave them half published.
        """
        encode, route = self._encoder.publish, self._route
        return [encode(message.envelope, *route(message), mandatory=message.mandatory) for message in messages]

    def _write(self, encoded: Sequence[bytes]) -> None:
        """Write the messages in large blocks, handling the broker's replies between writes.

        This waits out an alarm, during which the broker stops reading. Otherwise the part that it had read would be
        published, and then published again when the batch is retried.
        """
        frames: list[bytes] = []
        buffered_bytes = 0
        for number, each in enumerate(encoded, self._sequence - len(encoded) + 1):
            frames.append(each)
            buffered_bytes += len(each)
            if buffered_bytes >= WRITE_BYTES:
                is_large = len(each) >= LARGE_BYTES
                if is_large and len(frames) > 1:
                    self._connection.write(b"".join(frames[:-1]))
                    frames = [each]
                    self._confirm(number)
                self._connection.write(b"".join(frames))
                if is_large:
                    self._confirm(number + 1)
                with contextlib.suppress(TimeoutError):
                    self._connection.drain_events(timeout=0)
                while self._connection.blocked:
                    self._receive()
                frames, buffered_bytes = [], 0
        self._connection.write(b"".join(frames))

    def _confirm(self, before: float = math.inf) -> None:
        """Wait until all messages with a sequence number below ``before`` are answered."""
        while self._pending and next(iter(self._pending)) < before:
            self._receive()

    def _receive(self) -> None:
        """Wait for input from the broker and handle it, or raise TimeoutError.

        Outside an alarm, a connection that is silent for ``reply_timeout`` is abandoned, because a new one may work.
        """
        connection = self._connection
        if connection.blocked and self._wait_out_alarm:
            self._timeout = max(self._timeout, ALARM_INTERVAL)
            with contextlib.suppress(TimeoutError):
                connection.drain_events(timeout=ALARM_INTERVAL)
            return
        timeout = self._timeout if connection.blocked else min(self._timeout, self._reply_timeout)
        try:
            connection.drain_events(timeout=timeout)
        except TimeoutError:
            connection.drain_events(timeout=0)  # after a blocked loop, eventlet fires timers before it polls sockets

    def _route(self, message: Outgoing) -> tuple[str, str]:
        if message.delay < 1:
            return message.exchange, message.routing_key
        if message.queue is None and message.exchange:
            raise PublishError(
                "a message to an exchange cannot be delayed: the name of its destination queue is required"
            )
        if message.queue is None:
            return self._delays.route(message.delay, message.routing_key)
        return self._delays.route(message.delay, message.queue.name, temporary=message.queue.temporary)

    def _on_ack(self, tag: int, multiple: bool) -> None:
        self._answered(tag, multiple)

    def _on_nack(self, tag: int, multiple: bool) -> None:
        self._nacked += [message for message in self._answered(tag, multiple) if not _is_broadcast(message)]

    def _answered(self, tag: int, multiple: bool) -> list[Outgoing]:
        """Remove and return the pending messages that an ack or nack covers."""
        sequences = list(takewhile(tag.__ge__, self._pending)) if multiple else [tag]
        return [self._pending.pop(sequence) for sequence in sequences if sequence in self._pending]

    def _on_return(self, exc: Exception, exchange: str, routing_key: str, message: Any) -> None:
        self._returned.add((exchange, routing_key))


def _is_broadcast(message: Outgoing) -> bool:
    """Return whether ``message`` is for whoever listens, so that a nack is no reason to send it again.

    RabbitMQ nacks it if one listener's queue fails, as those on a dead node do until it returns. The others have it.
    """
    if message.exchange_type == "fanout" and message.queue is not None:
        return message.queue.private
    return message.is_event


def _refusal(reason: str, refused: Sequence[Outgoing]) -> RefusedError:
    error = RefusedError(reason)
    error.unpublished = list(refused)
    return error


def _time_left(deadline: float) -> float:
    return max(0.1, deadline - time.monotonic())
