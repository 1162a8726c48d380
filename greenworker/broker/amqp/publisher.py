"""Publishes to RabbitMQ over a limited set of connections, and waits for the confirms of many messages at once.

A batch is written as a whole, and then there is one wait, so that a hundred messages take one round trip. Callers that
publish at the same moment share a trip (``round_trips``). An iterator is written part by part, while it makes the next
one, and then there is one wait, too. What was not confirmed when a connection broke is published again on the next one,
what was confirmed is not. Every message is ``mandatory``: one that no queue took comes back and is an error, never a
confirmed nothing.

Only the broker's silence counts towards a timeout: every reply that a try waits for may take all the time that was left
when the try began. A try may therefore end well after its deadline, if CPU-bound tasks slow the event loop down.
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
from greenworker.broker.amqp.codec import LONGEST_NAME, make_encoder
from greenworker.broker.amqp.connection import Connection
from greenworker.broker.amqp.declare import MissingQueueError, declare
from greenworker.broker.amqp.delays import DelayTopology
from greenworker.broker.amqp.kombu import open_amqp
from greenworker.broker.connection import ConnectionOptions, LoginRefusedError, open_first
from greenworker.broker.connection_pool import Blockade, Links, not_confirmed, not_published
from greenworker.broker.publisher import Outgoing, PublisherOptions, Replacement, publish_then_ack
from greenworker.broker.round_trips import RoundTrips
from greenworker.errors import BrokerError, EncodeError, PublishError, RefusedError
from greenworker.protocol.display import shown

logger = logging.getLogger(__name__)

RETRY_DELAY, RETRY_DELAY_MAX = 0.1, 2.0
PART = 100  # messages that are written together while others are being made; if one of them is wrong, none is published
WRITE_BYTES = 131_072  # written at once, once there are as many; the last message may exceed it
# A refusal closes the channel, and then nobody knows which of the messages before it were published. So one that may be
# refused for its size (RabbitMQ 4 takes 16 MiB, unless told otherwise) travels alone.
LARGE_BYTES = 1_048_576
ALARM_INTERVAL = 10.0  # seconds in one wait during an alarm; as many are left for the confirms after it
NO_MORE: Iterator[list[Outgoing]] = iter(())


class AmqpPublisher:
    """The Publisher of a failover list of RabbitMQ URLs. Any greenlet or thread may call it."""

    can_park = True

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, options: PublisherOptions) -> None:
        self._urls = tuple(urls)
        self._blockade = Blockade()
        self._connecting = dataclasses.replace(
            connecting, on_blocked=self._blockade.begin, on_unblocked=self._blockade.end
        )
        self._timeout = options.timeout
        self._links: Links[Link] = Links(options.connections)
        self._trips = RoundTrips(options.connections, self._publish)

    @property
    def blocked(self) -> str | None:
        return self._blockade.reason

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        timeout = self._timeout if timeout is None else timeout
        if not isinstance(messages, Sequence):
            self._publish_as_made(iter(messages), time.monotonic() + timeout)
        elif messages:
            self._trips.publish(messages, timeout)

    def _publish_as_made(self, messages: Iterator[Outgoing], deadline: float) -> None:
        """Write each part of ``messages`` while RabbitMQ stores the one before, and wait for all confirms together."""
        errors: list[Exception] = []
        parts = _parts(messages, errors)
        try:
            self._publish(next(parts, []), deadline, more=parts)
        except PublishError as exc:
            exc.unpublished = [*(exc.unpublished or ()), *chain.from_iterable(parts)]
            raise
        if errors:
            raise errors[0]

    def _publish(
        self,
        messages: Sequence[Outgoing],
        deadline: float,
        *,
        patient: bool = False,
        more: Iterator[list[Outgoing]] = NO_MORE,
    ) -> None:
        """Publish ``messages``, then what ``more`` gives, over several connections if need be.

        Raises PublishError, which has those that were given and not confirmed.
        """
        left = list(messages)
        delays = backoff(RETRY_DELAY, RETRY_DELAY_MAX)
        in_doubt = False  # whether a try has written messages that got no answer
        while left:
            link = None
            try:
                timeout = _left(deadline)
                with self._connected(deadline) as link:
                    link.publish(left, time.monotonic() + timeout, patient=patient, more=more)
            except (OSError, AMQPError, BrokerError) as exc:
                if link is not None:
                    left, in_doubt = link.unconfirmed, in_doubt or link.in_doubt
                self._raise_if_final(exc, deadline, left, in_doubt=in_doubt)
                logger.debug("Publishing failed, trying again: %s", exc)
                time.sleep(min(next(delays), max(0.0, deadline - time.monotonic())))
                left = left or next(more, [])  # an empty list would end it, with the rest of ``more`` unpublished
            else:
                self._blockade.end()  # the connection that was notified of the alarm may have been closed since
                return

    def replace(self, replacements: Sequence[Replacement], timeout: float | None = None) -> None:
        publish_then_ack(self._publish_patiently, replacements, timeout)

    def _publish_patiently(self, messages: Sequence[Outgoing], timeout: float | None) -> None:
        """Publish ``messages``, and wait for the end of an alarm if there is one.

        The replacer tries again until it succeeds, and during an alarm, each try would leave a copy that RabbitMQ
        publishes afterwards. This shares no round trip with other callers, who would not wait as long.
        """
        deadline = time.monotonic() + (self._timeout if timeout is None else timeout)
        self._publish(messages, deadline, patient=True)

    def is_empty(self, queue: str) -> bool:
        deadline = time.monotonic() + self._timeout
        while True:
            link = self._links.take(deadline)
            was_open = link is not None
            try:
                link = link or Link(self._urls, self._connecting, deadline)
                depth = link.queue_depth(queue, deadline)
            except (OSError, AMQPError) as exc:
                self._links.give_back(link, usable=False)
                if not was_open:  # else it may have died while it was idle
                    raise BrokerError(f"queue {queue!r}: {exc}") from exc
            except BaseException:  # as in ``_connected``
                self._links.give_back(link, usable=False)
                raise
            else:
                self._links.give_back(link, usable=True)
                return depth == 0

    def close(self) -> None:
        self._links.close()

    @contextlib.contextmanager
    def _connected(self, deadline: float) -> Iterator[Link]:
        """Borrow a connection, or open one. Raises BrokerError, OSError, AMQPError."""
        timeout = _left(deadline)
        link, usable = self._links.take(deadline), False
        try:
            link = link or Link(self._urls, self._connecting, time.monotonic() + timeout)
            yield link
            usable = True
        except EncodeError:  # nothing of its part was written, and what was written before is confirmed
            usable = True
            raise
        finally:  # after anything else, such as a time limit thrown into this greenlet, half a frame may be written
            self._links.give_back(link, usable=usable)

    def _raise_if_final(
        self, exc: Exception, deadline: float, unconfirmed: Sequence[Outgoing], *, in_doubt: bool
    ) -> None:
        """Raise PublishError if another try is of no use, or if it is too late for one."""
        if isinstance(exc, PublishError) and exc.unpublished is not None:
            raise exc
        if isinstance(exc, (ChannelError, MissingQueueError)):
            refusal = _refusal(f"not published: {exc}", unconfirmed)
            # Of a right or an exchange that is missing, RabbitMQ says something else.
            refusal.final = isinstance(exc, PreconditionFailed) and exc.method_sig == Basic.Publish
            raise refusal from exc
        if time.monotonic() < deadline and not isinstance(exc, (PublishError, LoginRefusedError)):
            return
        reason = str(exc).removeprefix("not published: ")
        if self.blocked is not None:
            reason = f"the broker takes no messages at the moment ({self.blocked})"
        elif isinstance(exc, TimeoutError):
            reason = "the broker did not answer in time"
        error = (not_confirmed if in_doubt else not_published)(reason, unconfirmed)
        error.temporary = isinstance(exc, LoginRefusedError)
        raise error from exc


def _parts(messages: Iterator[Outgoing], errors: list[Exception]) -> Iterator[list[Outgoing]]:
    """``messages`` in parts. An error of ``messages`` ends them and is put into ``errors``, since what was published
    before it has yet to be confirmed.
    """
    try:
        while part := list(islice(messages, PART)):
            yield part
    except Exception as exc:
        errors.append(exc)


class Link:
    """A connection for publishing: sends a batch, waits once for all confirms, and knows what was not confirmed.

    Used by one caller at a time.
    """

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, deadline: float) -> None:
        """Connect to the first broker that answers, by the monotonic ``deadline``. Raises BrokerError."""
        # No heartbeats: nobody would send them between two publishes, and the broker would close the connection.
        options = dataclasses.replace(connecting, heartbeat=0)
        self._reply_timeout = connecting.reply_timeout
        self._timeout = _left(deadline)  # how long the broker may be silent, during the current ``publish``
        self._patient = False
        self._connection: Connection = open_first(urls, options, deadline, open_amqp).connection
        self._sequence = 0
        self._unwritten: Sequence[Outgoing] = ()  # the part that comes next
        self._sent: list[Outgoing] = []  # all that is on its way, or was
        self._pending: dict[int, Outgoing] = {}  # those without an answer, by confirm sequence number
        self._returned: set[tuple[str, str]] = set()  # exchange and routing key that no queue took
        self._nacked: list[Outgoing] = []
        self._connection.reply_timeout = min(self._timeout, self._reply_timeout)
        try:
            self._channel = self._connection.channel()
            self._channel.confirm_select()
        except BaseException:
            self._connection.leave()
            raise
        self._encoder = make_encoder(self._channel.channel_id, self._connection.frame_max)
        self._channel.events["basic_ack"].add(self._on_ack)
        self._channel.events["basic_nack"].add(self._on_nack)
        self._channel.events["basic_return"].add(self._on_return)
        self._declared: set[str] = set()  # queues
        self._exchanges: set[str] = set()
        self._delays = DelayTopology(self._connection)
        self._query_channel: Any = None  # a separate channel, because asking about a missing queue closes it

    @property
    def unconfirmed(self) -> list[Outgoing]:
        """The messages of the last ``publish`` that were not confirmed, or were refused.

        Those that no queue took are among them, although RabbitMQ acks these, too.
        """
        refused = list(self._nacked)
        if self._returned:
            refused += [message for message in self._sent if self._route(message) in self._returned]
        return list(dict.fromkeys((*self._pending.values(), *self._unwritten, *refused)))

    @property
    def in_doubt(self) -> bool:
        """Whether the last ``publish`` has written messages to which the broker has not answered."""
        return bool(self._pending)

    def publish(
        self,
        messages: Sequence[Outgoing],
        deadline: float,
        *,
        patient: bool = False,
        more: Iterable[Sequence[Outgoing]] = (),
    ) -> None:
        """Publish ``messages``, and each part of ``more`` as soon as it is made, then wait for all confirms. Each
        reply may take as long as there is until the monotonic ``deadline`` now.

        ``patient``: the time does not count while RabbitMQ, in an alarm, reads nothing from us. What it was sent it
        publishes afterwards, also over a connection that was given up.

        A queue that was declared here once and is gone is declared again. Raises PublishError for a message that no
        queue took or that was refused, EncodeError for one that AMQP cannot carry (then nothing of its part is
        published, and the parts before it are confirmed), TimeoutError if the broker stays silent, py-amqp's errors and
        OSError.
        """
        self._forget()
        self._unwritten = messages  # before anything can fail: what is nowhere here is taken for published
        self._timeout, self._patient = _left(deadline), patient
        self._connection.reply_timeout = min(self._timeout, self._reply_timeout)
        self._connection.sock.settimeout(self._timeout)  # for writing: nobody else uses this socket now
        for part in chain([messages], more):
            try:
                self._send(part)
            except EncodeError:
                self._confirm()
                raise
        self._confirm()
        if self._returned:
            self._declared.clear()
            self._delays.distrust()
            again = [message for message in self._sent if self._route(message) in self._returned]
            self._returned.clear()
            self._send(again)
            self._confirm()
        if self._returned:
            exchange, routing_key = min(self._returned)
            raise _refusal(
                f"no queue takes what is published to exchange {exchange!r} with routing key {routing_key!r}: "
                "declare the queue, or bind it",
                self.unconfirmed,
            )
        if self._nacked:
            reason = "the broker refused a message (basic.nack): is its queue full, or without a leader?"
            refusal = _refusal(reason, self.unconfirmed)
            refusal.temporary = True
            raise refusal
        self._forget()  # so that an idle connection does not keep them in memory

    def queue_depth(self, queue: str, deadline: float) -> int:
        """Return the number of ready messages in ``queue``, or 0 if it does not exist. Raises AMQPError and OSError."""
        self._connection.reply_timeout = _left(deadline)
        if self._query_channel is None:
            self._query_channel = self._connection.channel()
        try:
            return int(self._query_channel.queue_declare(queue, passive=True).message_count)
        except NotFound:  # py-amqp has reopened the channel
            return 0

    def drop(self) -> None:
        """Close the connection without waiting for the broker."""
        self._connection.leave()

    def is_lost(self) -> bool:
        """See Lifeline."""
        return self._connection.lifeline.is_lost()

    def _forget(self) -> None:
        self._sent, self._unwritten = [], ()
        self._pending.clear()
        self._returned.clear()
        self._nacked.clear()

    def _send(self, messages: Sequence[Outgoing]) -> None:
        """Declare what ``messages`` need, and write them."""
        self._unwritten = messages  # first, as in ``publish``
        self._declare(messages)
        frames = self._encode(messages)
        self._sent += messages
        self._pending.update(enumerate(messages, self._sequence + 1))
        self._sequence += len(messages)
        self._unwritten = ()
        self._write(frames)

    def _declare(self, messages: Sequence[Outgoing]) -> None:
        """Declare the queues and exchanges of ``messages`` that are new here.

        What was written before is confirmed first, since a declaration that is refused ends the connection. So does
        publishing to an exchange that is not there, which is why others are looked for.
        """
        for message in messages:
            queue = message.queue
            if queue is not None and not queue.private and not self._is_there(queue.name, message.delay):
                if len(queue.name.encode()) > LONGEST_NAME:
                    raise EncodeError(f"queue: expected at most {LONGEST_NAME} bytes, got {shown(queue.name)}")
                self._confirm()
                declare(self._connection, queue)
                if message.delay >= 1:
                    self._route(message)  # now, or the queue would be declared for each of the others, too
                elif not queue.own:  # nothing is delayed for a queue of ours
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

    def _is_there(self, queue: str, delay: float) -> bool:
        """Whether a queue that a message goes to need not be declared. If it is missing, RabbitMQ returns the message,
        and it is declared then; but it does not return one with a ``delay``.
        """
        return queue in self._declared and (delay < 1 or self._delays.trusts(queue))

    def _encode(self, messages: Sequence[Outgoing]) -> list[bytes]:
        """The frames of each message: all, before the first is written, so that one that cannot be encoded does not
        leave them half published.
        """
        encode, route = self._encoder.publish, self._route
        return [encode(message.envelope, *route(message), mandatory=message.mandatory) for message in messages]

    def _write(self, encoded: Sequence[bytes]) -> None:
        """Write messages, many at a time; between two writes, handle what the broker has sent.

        This waits for the end of an alarm, in which the broker does not read what is written: the part that it has read
        would be published, and published again when the batch is tried again.
        """
        frames: list[bytes] = []
        waiting = 0
        for number, each in enumerate(encoded, self._sequence - len(encoded) + 1):
            frames.append(each)
            waiting += len(each)
            if waiting >= WRITE_BYTES:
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
                frames, waiting = [], 0
        self._connection.write(b"".join(frames))

    def _confirm(self, before: float = math.inf) -> None:
        """Wait until no message is pending whose sequence number is lower than ``before``."""
        while self._pending and next(iter(self._pending)) < before:
            self._receive()

    def _receive(self) -> None:
        """Wait for the broker to send something, and handle it. Raises TimeoutError.

        Outside of an alarm, a connection that is silent for ``reply_timeout`` is given up, since a new one may work.
        """
        connection = self._connection
        if connection.blocked and self._patient:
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
            raise PublishError("a message to an exchange cannot be parked: only its queue's name says where it ends")
        if message.queue is None:
            return self._delays.route(message.delay, message.routing_key)
        return self._delays.route(message.delay, message.queue.name, temporary=message.queue.temporary)

    def _on_ack(self, tag: int, multiple: bool) -> None:
        self._answered(tag, multiple)

    def _on_nack(self, tag: int, multiple: bool) -> None:
        self._nacked += self._answered(tag, multiple)

    def _answered(self, tag: int, multiple: bool) -> list[Outgoing]:
        """Take the messages that an ack or nack is for out of those pending, and return them."""
        sequences = list(takewhile(tag.__ge__, self._pending)) if multiple else [tag]
        return [self._pending.pop(sequence) for sequence in sequences if sequence in self._pending]

    def _on_return(self, exc: Exception, exchange: str, routing_key: str, message: Any) -> None:
        self._returned.add((exchange, routing_key))


def _refusal(reason: str, refused: Sequence[Outgoing]) -> RefusedError:
    error = RefusedError(reason)
    error.unpublished = list(refused)
    return error


def _left(deadline: float) -> float:
    return max(0.1, deadline - time.monotonic())
