"""Publishes to RabbitMQ over a limited set of connections, and waits for the confirms of many messages at once.

A batch is written as a whole, and then there is one wait, so that a hundred messages take one round trip. Callers that
publish at the same moment share a trip (``round_trips``). An iterator is written part by part, while it makes the next
one, and then there is one wait, too. What was not confirmed when a connection broke is published again on the next one,
what was confirmed is not. Every message is ``mandatory``: one that no queue took comes back and is an error, never a
confirmed nothing.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice, takewhile
from typing import Any, TypeVar

from amqp.exceptions import AMQPError, ChannelError, PreconditionFailed
from amqp.spec import Basic

from greenworker.broker.amqp.codec import LONGEST_NAME, make_encoder
from greenworker.broker.amqp.connection import Connection
from greenworker.broker.amqp.declare import MissingQueueError, declare
from greenworker.broker.amqp.delays import DelayTopology
from greenworker.broker.amqp.kombu import open_amqp
from greenworker.broker.amqp.peek import Peeker
from greenworker.broker.amqp.round_trips import RoundTrips
from greenworker.broker.amqp.search import Searches
from greenworker.broker.connection import ConnectionOptions, LoginRefusedError, open_first
from greenworker.broker.links import Blockade, Links, not_published
from greenworker.broker.publisher import PEEK_TIMEOUT, Outgoing, PublisherOptions, Replacement, publish_then_ack
from greenworker.clock import backoff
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

Answer = TypeVar("Answer")


class AmqpPublisher:
    """The Publisher of a failover list of RabbitMQ URLs. Any greenlet or thread may call it."""

    can_park = True
    shows_messages = False

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, options: PublisherOptions) -> None:
        self._urls = tuple(urls)
        self._blockade = Blockade()
        self._connecting = dataclasses.replace(
            connecting, on_blocked=self._blockade.begin, on_unblocked=self._blockade.end
        )
        self._timeout = options.timeout
        self._links: Links[Link] = Links(options.connections)
        self._trips = RoundTrips(options.connections, self._publish)
        self.peek = Searches(self._ask).may_wait

    @property
    def blocked(self) -> str | None:
        return self._blockade.reason

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        deadline = time.monotonic() + (self._timeout if timeout is None else timeout)
        if not isinstance(messages, Sequence):
            self._publish_as_made(iter(messages), deadline)
        elif messages:
            self._trips.publish(messages, deadline)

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
        while left:
            try:
                left = self._try(left, deadline, patient=patient, more=more)
            except PublishError as exc:
                if exc.unpublished is None:
                    exc.unpublished = left
                raise
            if left:
                time.sleep(min(next(delays), max(0.0, deadline - time.monotonic())))

    def replace(self, replacements: Sequence[Replacement], timeout: float | None = None) -> None:
        publish_then_ack(self._publish_patiently, replacements, timeout)

    def _publish_patiently(self, messages: Sequence[Outgoing], timeout: float | None) -> None:
        """Publish ``messages``, and wait for the end of an alarm if there is one.

        The replacer tries again until it succeeds, and during an alarm, each try would leave a copy that RabbitMQ
        publishes afterwards. This shares no round trip with other callers, who would not wait as long.
        """
        deadline = time.monotonic() + (self._timeout if timeout is None else timeout)
        self._publish(messages, deadline, patient=True)

    def may_wait(self, queue: str, task_id: str, sent_at: float) -> bool:
        return self._ask(queue, lambda peeker: peeker.waiting(queue).messages > 0)

    def _ask(self, queue: str, question: Callable[[Peeker], Answer]) -> Answer:
        deadline = time.monotonic() + min(self._timeout, PEEK_TIMEOUT)
        while True:
            link = self._links.take(deadline)
            was_open = link is not None
            try:
                link = link or Link(self._urls, self._connecting, deadline)
                found = question(link.peeker(deadline))
            except (OSError, AMQPError) as exc:
                self._links.give_back(link, usable=False)
                if not was_open:  # else it may have died while it was idle
                    raise BrokerError(f"queue {queue!r}: {exc}") from exc
            except BaseException:  # as in ``_try``
                self._links.give_back(link, usable=False)
                raise
            else:
                self._links.give_back(link, usable=True)
                return found

    def close(self) -> None:
        self._links.close()

    def _try(
        self,
        messages: list[Outgoing],
        deadline: float,
        *,
        patient: bool,
        more: Iterator[list[Outgoing]],
    ) -> list[Outgoing]:
        """Publish over one connection; returns the messages that have to be published again, over another one.

        Raises PublishError if another try is of no use, or if it is too late for one.
        """
        link = self._links.take(deadline)
        try:
            if link is None:
                link = Link(self._urls, self._connecting, deadline)
            link.publish(messages, deadline, patient=patient, more=more)
        except (OSError, AMQPError, BrokerError) as exc:
            unconfirmed = link.unconfirmed if link is not None else messages
            self._links.give_back(link, usable=False)
            self._raise_if_final(exc, deadline, unconfirmed)
            logger.debug("Publishing failed, trying again: %s", exc)
            return unconfirmed or next(more, [])  # an empty list would end it, with the rest of ``more`` unpublished
        except EncodeError:  # nothing of its part was written, and what was written before is confirmed
            self._links.give_back(link, usable=True)
            raise
        except BaseException:  # such as a time limit thrown into this greenlet: half a frame may have been written
            self._links.give_back(link, usable=False)
            raise
        self._links.give_back(link, usable=True)
        self._blockade.end()  # the connection that was told of the alarm may be closed, and not learn of its end
        return []

    def _raise_if_final(self, exc: Exception, deadline: float, unconfirmed: Sequence[Outgoing]) -> None:
        if isinstance(exc, PublishError) and exc.unpublished is not None:
            raise exc
        if isinstance(exc, (ChannelError, MissingQueueError)):
            refusal = _refusal(f"not published: {exc}", unconfirmed)
            # Of a right or an exchange that is missing, RabbitMQ says something else.
            refusal.final = isinstance(exc, PreconditionFailed) and exc.method_sig == Basic.Publish
            raise refusal from exc
        if isinstance(exc, (PublishError, LoginRefusedError)):
            raise not_published(str(exc), unconfirmed) from exc
        if time.monotonic() < deadline:
            return
        reason = "the broker did not confirm in time" if isinstance(exc, TimeoutError) else str(exc)
        if self.blocked is not None:
            reason = f"the broker takes no messages at the moment ({self.blocked})"
        raise not_published(reason, unconfirmed) from exc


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
        self._connection: Connection = open_first(urls, options, deadline, open_amqp).connection
        self._sequence = 0
        self._unwritten: Sequence[Outgoing] = ()  # the part that comes next
        self._sent: list[Outgoing] = []  # all that is on its way, or was
        self._pending: dict[int, Outgoing] = {}  # those without an answer, by confirm sequence number
        self._returned: set[tuple[str, str]] = set()  # exchange and routing key that no queue took
        self._nacked: list[Outgoing] = []
        self._connection.reply_timeout = _left(deadline)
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
        self._peeker: Peeker | None = None

    @property
    def unconfirmed(self) -> list[Outgoing]:
        """The messages of the last ``publish`` that were not confirmed, or were refused.

        Those that no queue took are among them, although RabbitMQ acks these, too.
        """
        refused = list(self._nacked)
        if self._returned:
            refused += [message for message in self._sent if self._route(message) in self._returned]
        return list(dict.fromkeys((*self._pending.values(), *self._unwritten, *refused)))

    def publish(
        self,
        messages: Sequence[Outgoing],
        deadline: float,
        *,
        patient: bool = False,
        more: Iterable[Sequence[Outgoing]] = (),
    ) -> None:
        """Publish ``messages``, and each part of ``more`` as soon as it is made, then wait for all confirms, until the
        monotonic ``deadline``.

        ``patient``: the time does not count while RabbitMQ, in an alarm, reads nothing from us. What it was sent it
        publishes afterwards, also over a connection that was given up.

        A queue that was declared here once and is gone is declared again. Raises PublishError for a message that no
        queue took or that was refused, EncodeError for one that AMQP cannot carry (then nothing of its part is
        published, and the parts before it are confirmed), TimeoutError when the deadline is over, py-amqp's errors and
        OSError.
        """
        self._forget()
        self._unwritten = messages  # before anything can fail: what is nowhere here is taken for published
        self._connection.reply_timeout = _left(deadline)
        self._connection.sock.settimeout(_left(deadline))  # for writing: nobody else uses this socket now
        for part in chain([messages], more):
            try:
                deadline = self._send(part, deadline, patient)
            except EncodeError:
                self._confirm(deadline, patient)
                raise
        deadline = self._confirm(deadline, patient)
        if self._returned:
            self._declared.clear()
            self._delays.distrust()
            again = [message for message in self._sent if self._route(message) in self._returned]
            self._returned.clear()
            self._confirm(self._send(again, deadline, patient), patient)
        if self._returned:
            exchange, routing_key = min(self._returned)
            raise _refusal(
                f"no queue takes what is published to exchange {exchange!r} with routing key {routing_key!r}: "
                "declare the queue, or bind it",
                self.unconfirmed,
            )
        if self._nacked:
            raise _refusal("the broker refused a message (basic.nack): is its queue full?", self.unconfirmed)
        self._forget()  # so that an idle connection does not keep them in memory

    def peeker(self, deadline: float) -> Peeker:
        """For questions about queues, which are answered by the monotonic ``deadline``. Raises AMQPError, OSError."""
        self._connection.reply_timeout = _left(deadline)
        if self._peeker is None:
            self._peeker = Peeker(self._connection)
        return self._peeker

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

    def _send(self, messages: Sequence[Outgoing], deadline: float, patient: bool) -> float:
        """Declare what ``messages`` need, and write them. Returns the deadline, which is later after an alarm."""
        self._unwritten = messages  # first, as in ``publish``
        deadline = self._declare(messages, deadline, patient)
        frames = self._encode(messages)
        self._sent += messages
        self._pending.update(enumerate(messages, self._sequence + 1))
        self._sequence += len(messages)
        self._unwritten = ()
        return self._write(frames, deadline, patient)

    def _declare(self, messages: Sequence[Outgoing], deadline: float, patient: bool) -> float:
        """Declare the queues and exchanges of ``messages`` that are new here. Returns the deadline, as ``_write``.

        What was written before is confirmed first, since a declaration that is refused ends the connection. So does
        publishing to an exchange that is not there, which is why others are looked for.
        """
        for message in messages:
            queue = message.queue
            if queue is not None and not queue.private and not self._is_there(queue.name, message.delay):
                if len(queue.name.encode()) > LONGEST_NAME:
                    raise EncodeError(f"queue: expected at most {LONGEST_NAME} bytes, got {shown(queue.name)}")
                deadline = self._confirm(deadline, patient)
                declare(self._connection, queue)
                if message.delay >= 1:
                    self._route(message)  # now, or the queue would be declared for each of the others, too
                elif not queue.own:  # nothing is delayed for a queue of ours
                    self._delays.restore(queue.name)
                self._declared.add(queue.name)
                self._exchanges.update(binding.exchange for binding in queue.bindings)
            if message.exchange_type and message.exchange not in self._exchanges:
                deadline = self._confirm(deadline, patient)
                self._channel.exchange_declare(message.exchange, message.exchange_type, durable=True, auto_delete=False)
                self._exchanges.add(message.exchange)
            elif message.exchange and message.exchange not in self._exchanges:
                deadline = self._confirm(deadline, patient)
                self._channel.exchange_declare(message.exchange, "direct", passive=True)  # the type does not matter
                self._exchanges.add(message.exchange)
        return deadline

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

    def _write(self, encoded: Sequence[bytes], deadline: float, patient: bool) -> float:
        """Write messages, many at a time; between two writes, handle what the broker has sent.

        If ``patient``, this waits for the end of an alarm, in which the broker does not read what is written: the part
        that it has read would be published, and published again when the batch is tried again. Returns the deadline,
        which is later after an alarm.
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
                    deadline = self._confirm(deadline, patient, number)
                self._connection.write(b"".join(frames))
                if is_large:
                    deadline = self._confirm(deadline, patient, number + 1)
                with contextlib.suppress(TimeoutError):
                    self._connection.drain_events(timeout=0)
                while patient and self._connection.blocked:
                    deadline = self._wait_in_alarm(deadline)
                frames, waiting = [], 0
        self._connection.write(b"".join(frames))
        return deadline

    def _confirm(self, deadline: float, patient: bool, before: float = math.inf) -> float:
        """Wait until no message is pending whose sequence number is lower than ``before``. Returns as ``_write``."""
        while self._pending and next(iter(self._pending)) < before:
            if patient and self._connection.blocked:
                deadline = self._wait_in_alarm(deadline)
                continue
            left = deadline - time.monotonic()
            if left <= 0:
                raise TimeoutError("timed out")
            self._connection.drain_events(timeout=left)
        return deadline

    def _wait_in_alarm(self, deadline: float) -> float:
        """Wait for the broker to send something, such as the end of the alarm.

        Returns a new deadline, which leaves time for the confirms after it.
        """
        with contextlib.suppress(TimeoutError):
            self._connection.drain_events(timeout=ALARM_INTERVAL)
        return max(deadline, time.monotonic() + ALARM_INTERVAL)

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
