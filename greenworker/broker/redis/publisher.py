"""Publishes to Redis. One script publishes a batch of messages; once Redis has replied, they are on their queues.
Callers that publish at the same moment share a batch (``round_trips``).

If the reply is lost, it is not known whether the script was run. So the script stores its result in a note, a key with
the batch's id, and when the same batch is sent again, the script only returns that note. The note is deleted with the
next batch over the same connection. If there were several tries, it is left to expire, since one of them may still
arrive.

The same script replaces deliveries: it takes a delivery out of ``unacked`` and puts the new message on its queue, or
does neither.

Messages to a fanout exchange are broadcast, as kombu does: only those who listen at that moment get them.

If there are several URLs, all connections lead to the server that worked last. One that was away may come back as a
replica, or without what has happened meanwhile. Deliveries are replaced on the server that they came from, since no
other one knows their tags.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from uuid import uuid4

from redis.exceptions import ResponseError

from greenworker.base.clock import backoff
from greenworker.base.records import record
from greenworker.broker.connection import ConnectionOptions, LoginRefusedError, open_first
from greenworker.broker.connection_pool import Blockade, Links, not_confirmed, not_published
from greenworker.broker.delivery import Delivery, Settlement
from greenworker.broker.publisher import Outgoing, PublisherOptions, Replacement
from greenworker.broker.redis.connection import (
    LINK_ERRORS,
    TEMPORARY,
    Command,
    Link,
    checked,
    code_of,
    is_from_replica,
    meaning_of,
    open_link,
)
from greenworker.broker.redis.consumer.source import RedisSource
from greenworker.broker.redis.keys import (
    PARKED,
    UNACKED,
    UNACKED_INDEX,
    bindings_key,
    fanout_channel,
    published_key,
    queue_key,
    queue_keys,
)
from greenworker.broker.redis.message import pack, priority_of
from greenworker.broker.redis.routing import FANOUT, bind_calls, matching_queues
from greenworker.broker.redis.scripts import PUBLISH, Argument
from greenworker.broker.round_trips import RoundTrips
from greenworker.errors import BrokerError, PublishError

logger = logging.getLogger(__name__)

CHUNK = 500  # messages in one script
RETRY_DELAY, RETRY_DELAY_MAX = 0.1, 2.0
SHORTEST_TRY = 0.1  # seconds that a try may take even if the deadline has passed
MAX_TRY = 30.0  # seconds of silence after which another connection is tried, however much time is left
NOTE_TIMEOUT = 60  # seconds that a batch's note is kept after its deadline


@dataclass(frozen=True, slots=True, eq=False)
class _Parcel:
    """A message, its encoded text, and the delivery that it replaces, if any.

    ``text`` is empty if the delivery's message is moved unchanged: the script then takes it from ``unacked``.
    """

    outgoing: Outgoing
    text: bytes
    delivery: Delivery | None = None


@dataclass(slots=True)
class _Batch:
    """Parcels that are published by one script, and the key of the note for its result.

    ``origin``: the URL of the server that the deliveries to replace came from, None if there are none.
    """

    parcels: Sequence[_Parcel]
    deadline: float  # monotonic
    origin: str | None
    note: str = field(default_factory=lambda: published_key(uuid4().hex))
    tries: int = 0
    in_doubt: bool = False  # whether a try got no reply, so that Redis may have run the script, or may still run it

    @property
    def timeout(self) -> float:
        """Seconds for the next try: half of the time that is left, so that there is time for another connection."""
        left = self.deadline - time.monotonic()
        return max(SHORTEST_TRY, min(left, max(1.0, left / 2), MAX_TRY))

    def error(self, reason: str) -> PublishError:
        """The error with which the batch is given up."""
        return (not_confirmed if self.in_doubt else not_published)(reason, ())


class _Producer:
    """A link to ``url``, and the key of its last batch's note if that may be deleted, because the reply arrived."""

    def __init__(self, url: str, options: ConnectionOptions) -> None:
        self.url = url
        self.link = open_link(url, options)
        self.answered_note: str | None = None

    def drop(self) -> None:
        self.link.drop()

    def is_lost(self) -> bool:
        return self.link.is_lost()


class RedisPublisher:
    """Implements broker/publisher.Publisher for a failover list of Redis URLs. Any greenlet or thread may call it."""

    can_park = True

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, options: PublisherOptions) -> None:
        self._urls = list(urls)  # the one that worked last comes first; replaced as a whole, never changed
        self._connecting = connecting
        self._timeout = options.timeout
        self._links: Links[_Producer] = Links(options.connections)
        self._trips = RoundTrips(options.connections, self._publish_together)
        self._blockade = Blockade()

    @property
    def blocked(self) -> str | None:
        return self._blockade.reason

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        if messages := list(messages):
            self._trips.publish(messages, self._timeout if timeout is None else timeout)

    def _publish_together(self, messages: Sequence[Outgoing], deadline: float) -> None:
        timeout = deadline - time.monotonic()
        self._publish([_Parcel(message, _pack(message)) for message in messages], timeout)

    def replace(self, replacements: Sequence[Replacement], timeout: float | None = None) -> None:
        """As Publisher.replace, in one script.

        If a delivery's lease has run out and another consumer has its message, it is not replaced and stays unsettled:
        that consumer decides what becomes of it.
        """
        self._publish(
            [
                _Parcel(each.outgoing, b"" if _only_moves(each) else _pack(each.outgoing), each.delivery)
                for each in replacements
            ],
            self._timeout if timeout is None else timeout,
            _origin(replacements),
        )

    def is_empty(self, queue: str) -> bool:
        batch = _Batch((), time.monotonic() + self._timeout, None)
        while True:
            idle = self._links.take(batch.deadline)
            producer = idle
            try:
                producer = self._connected(idle, batch)
                empty = _is_empty(producer.link, queue, batch.timeout)
            except LINK_ERRORS as exc:
                self._links.give_back(producer, usable=False)
                if producer is not idle or idle is None:  # else it may have died while it was idle
                    raise BrokerError(f"queue {queue!r}: Redis does not answer: {exc}") from exc
            except BaseException:  # as in ``_try``
                self._links.give_back(producer, usable=False)
                raise
            else:
                self._links.give_back(producer, usable=True)
                return empty

    def close(self) -> None:
        self._links.close()

    def _publish(self, parcels: Sequence[_Parcel], timeout: float, origin: str | None = None) -> None:
        for start in range(0, len(parcels), CHUNK):
            chunk = parcels[start : start + CHUNK]
            try:
                result = self._deliver(_Batch(chunk, time.monotonic() + timeout, origin))
            except PublishError as exc:
                exc.unpublished = [parcel.outgoing for parcel in parcels[start:]]
                raise
            for parcel, done in zip(chunk, result, strict=True):
                _settle(parcel, done)

    def _deliver(self, batch: _Batch) -> list[bool]:
        """Publish a batch, with as many tries as needed until its deadline.

        Returns for each parcel whether it was published; False if the delivery that it was to replace is not ours any
        more. Raises PublishError.
        """
        for delay in backoff(RETRY_DELAY, RETRY_DELAY_MAX):
            try:
                result = self._try(batch)
            except LINK_ERRORS as exc:
                self._raise_if_late(batch, exc)
                logger.debug("Publishing failed, trying again: %s", exc)
            except PublishError:
                raise
            except BrokerError as exc:
                if isinstance(exc, LoginRefusedError):
                    error = batch.error(str(exc))
                    error.temporary = True
                    raise error from exc
                self._raise_if_late(batch, exc)
            except ResponseError as exc:
                if code_of(exc) not in TEMPORARY:
                    raise batch.error(meaning_of(exc)) from exc
                self._blockade.begin(meaning_of(exc))
                self._raise_if_late(batch, exc)
            else:
                self._blockade.end()
                return result
            time.sleep(min(delay, max(0.0, batch.deadline - time.monotonic())))
        raise AssertionError("delays never end")

    def _try(self, batch: _Batch) -> list[bool]:
        """One try of ``_deliver``, over one connection. Raises LINK_ERRORS, ResponseError, BrokerError."""
        timeout = batch.timeout  # now: what waiting for a connection takes on a busy event loop is not Redis's silence
        producer = self._links.take(batch.deadline)
        try:
            producer = self._connected(producer, batch)
            result = _send(producer, batch, timeout)
        except ResponseError as exc:
            # The connection can still be used, unless the server is not the master any more.
            replica = is_from_replica(exc)
            if replica and producer is not None:
                refused = producer.url
                self._urls = sorted(self._urls, key=lambda url: url == refused)  # try it last
            self._links.give_back(producer, usable=not replica)
            raise
        except BaseException:  # the link broke, or a time limit was thrown into this greenlet in the middle of a write
            self._links.give_back(producer, usable=False)
            raise
        self._links.give_back(producer, usable=True)
        return result

    def _connected(self, producer: _Producer | None, batch: _Batch) -> _Producer:
        """Return ``producer`` if it leads to the right server for ``batch``, else a new one. Raises BrokerError."""
        urls = [batch.origin] if batch.origin in self._urls else self._urls
        if producer is not None:
            if producer.url == urls[0]:
                return producer
            producer.drop()
        opened: _Producer = open_first(urls, self._connecting, batch.deadline, _Producer)
        self._urls = sorted(self._urls, key=lambda url: url != opened.url)  # try it first from now on
        return opened

    def _raise_if_late(self, batch: _Batch, exc: Exception) -> None:
        if time.monotonic() < batch.deadline:
            return
        reason = str(exc) if isinstance(exc, BrokerError) else f"Redis did not answer in time: {exc}"
        if self.blocked is not None:
            reason = f"the broker takes no messages at the moment ({self.blocked})"
        raise batch.error(reason) from exc


def _pack(message: Outgoing) -> bytes:
    return pack(message.envelope, message.exchange, message.routing_key)


def _is_empty(link: Link, queue: str, timeout: float) -> bool:
    """Return True if the queue's lists are empty and no parked message is due. Raises LINK_ERRORS and BrokerError.

    A due message stays parked until a worker moves it to its queue. All queues share one set of parked messages.
    """
    due = ("ZCOUNT", PARKED, "-inf", int(time.time() * 1000))
    try:
        return not any(checked(link.call([due, *(("LLEN", key) for key in queue_keys(queue, link.layout))], timeout)))
    except ResponseError as exc:
        raise BrokerError(f"queue {queue!r}: Redis refused the command: {meaning_of(exc)}") from exc


def _origin(replacements: Sequence[Replacement]) -> str | None:
    """The URL of the server that has the messages of these deliveries; None if none is to be settled on a Redis."""
    sources = (each.delivery.channel for each in replacements if each.delivery.settled is None)
    return next((source.url for source in sources if isinstance(source, RedisSource)), None)


def _only_moves(replacement: Replacement) -> bool:
    """Whether the message goes to another queue with its text unchanged, so that the script can take it from Redis.

    The text of a redelivered message has a mark that it must lose, so it is encoded anew.
    """
    delivery, outgoing = replacement.delivery, replacement.outgoing
    return (
        replacement.moves
        and isinstance(delivery.channel, RedisSource)
        and not (delivery.redelivered or delivery.settled or outgoing.exchange)
    )


def _settle(parcel: _Parcel, done: bool) -> None:
    """Settle the delivery that ``parcel`` replaces, if any. ``done``: whether the script has replaced it."""
    delivery = parcel.delivery
    if delivery is None:
        return
    if not done:
        logger.warning("A message of %s is not replaced: it is no longer ours", delivery.queue)
        if isinstance(delivery.channel, RedisSource):
            delivery.channel.disown(delivery)
    elif isinstance(delivery.channel, RedisSource):
        delivery.channel.forget(delivery)
    else:
        delivery.ack()


# --- one batch over one connection


def _send(producer: _Producer, batch: _Batch, timeout: float) -> list[bool]:
    """Send a batch once; returns as ``_deliver``. Raises LINK_ERRORS, ResponseError, PublishError."""
    routes = _Routes(producer.link, timeout)
    lists: list[str] = []
    arguments: list[Argument] = []
    broadcasts: list[Command] = []
    for parcel in batch.parcels:
        message = parcel.outgoing
        priority = priority_of(message.envelope.properties)
        if _is_fanout(message):
            channel = fanout_channel(producer.link.database, message.exchange, message.routing_key)
            broadcasts.append(("PUBLISH", channel, parcel.text))
            targets = []
        else:
            targets = [queue_key(queue, priority, producer.link.layout) for queue in routes.queues(message)]
        lists += targets
        held, tag = _replaced(parcel)
        arguments += [held, tag, int(message.delay * 1000), _expires(message), parcel.text, len(targets)]
    keys = [batch.note, PARKED, UNACKED, UNACKED_INDEX, *lists]
    expires = math.ceil(max(0.0, batch.deadline - time.monotonic())) + NOTE_TIMEOUT
    clean_up: list[Command] = [] if producer.answered_note is None else [("DEL", producer.answered_note)]
    if not lists and len(broadcasts) == len(batch.parcels):  # only broadcasts: the script has nothing to do
        checked(producer.link.call(broadcasts, timeout))
        return [True] * len(broadcasts)
    batch.tries += 1
    try:
        replies = checked(producer.link.call([PUBLISH(keys, expires, *arguments), *clean_up, *broadcasts], timeout))
    except LINK_ERRORS:
        batch.in_doubt = True
        raise
    producer.answered_note = batch.note if batch.tries == 1 else None  # an earlier try that arrives late must find it
    return [digit == ord("1") for digit in replies[0]]


def _replaced(parcel: _Parcel) -> tuple[str, str]:
    """The held key and the tag of the delivery to take out of ``unacked``; two empty texts if there is none."""
    delivery = parcel.delivery
    if delivery is None or not isinstance(delivery.channel, RedisSource):
        return "", ""
    if parcel.text and delivery.settled is Settlement.ACK:
        return "", ""  # acked when its task started
    return delivery.channel.held_key, str(delivery.tag)


def _is_fanout(message: Outgoing) -> bool:
    if not message.exchange:
        return False
    return FANOUT in (message.exchange_type, message.queue.exchange_type if message.queue is not None else "")


def _expires(message: Outgoing) -> int:
    """After how many milliseconds without a new message its list expires, from the queue's ``x-expires``; 0: never."""
    arguments = message.queue.arguments if message.queue is not None else {}
    return int(arguments.get("x-expires") or 0)


class _Routes:
    """Finds the queues for the messages of one batch. Each exchange and routing key is looked up once."""

    def __init__(self, link: Link, timeout: float) -> None:
        self._link = link
        self._timeout = timeout
        self._found: dict[tuple[str, str, str | None], list[str]] = {}

    def queues(self, message: Outgoing) -> list[str]:
        """The queues that ``message`` goes to. Raises PublishError if there are none and the message is mandatory."""
        if not message.exchange:
            return [message.routing_key]
        target = (message.exchange, message.routing_key, message.queue.name if message.queue else None)
        if target not in self._found:
            self._found[target] = self._look_up(message)
        return self._found[target]

    def _look_up(self, message: Outgoing) -> list[str]:
        for call in bind_calls(message.queue, self._link.layout) if message.queue is not None else ():
            self._link.ask(call, self._timeout)
        bindings = self._link.ask(("SMEMBERS", bindings_key(message.exchange)), self._timeout)
        queues = matching_queues(bindings, message.routing_key, self._link.layout)
        if not queues and message.mandatory:
            raise PublishError(
                f"not published: no queue takes exchange {message.exchange!r}, routing key {message.routing_key!r}: "
                "declare the queue, or bind it"
            )
        return queues


# --- for callers that publish with a script of their own


@record
class Addressed:
    """An encoded message, and where it goes: to ``lists``, or to the ``channel`` of a fanout exchange ("": none).

    ``expires``: milliseconds after which the lists expire, 0: never.
    """

    text: bytes
    lists: Sequence[str]
    expires: int
    channel: str


def addressed(link: Link, messages: Sequence[Outgoing], timeout: float) -> list[Addressed]:
    """Encode and route ``messages``. Raises PublishError for one that no queue takes, EncodeError, LINK_ERRORS."""
    routes = _Routes(link, timeout)
    return [_addressed(message, link, routes) for message in messages]


def _addressed(message: Outgoing, link: Link, routes: _Routes) -> Addressed:
    if _is_fanout(message):
        channel = link.layout.prefix + fanout_channel(link.database, message.exchange, message.routing_key)
        return Addressed(_pack(message), (), 0, channel)
    priority = priority_of(message.envelope.properties)
    lists = [queue_key(queue, priority, link.layout) for queue in routes.queues(message)]
    return Addressed(_pack(message), lists, _expires(message), "")
