"""The Redis publisher. One script publishes a batch of messages; once Redis has replied, they are on their queues.

Concurrent callers share a batch (broker/batcher.py).

If the reply is lost, there is no telling whether the script ran. To make retries idempotent, the script stores its
result in a receipt, a key named after the batch's id, and only returns that receipt if the batch is sent again. The
receipt is deleted with the next batch on the same connection. After several attempts it is left to expire instead,
because one of them may still arrive.

The same script replaces deliveries: it removes a delivery from ``unacked`` and queues the new message, atomically.

Messages to a fanout exchange are broadcast, as in kombu: only current subscribers get them.

With several URLs, all connections go to the server that worked last, because a server that was down may return as a
replica or with stale data. Deliveries are replaced on the server they came from, since no other knows their tags.
"""

from __future__ import annotations

import json
import logging
import math
import os
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from redis.exceptions import ResponseError

from greenworker.base.clock import backoff
from greenworker.broker.batcher import PublishBatcher
from greenworker.broker.connection import ConnectionOptions, LoginRefusedError, open_first
from greenworker.broker.connection_pool import BlockedState, ConnectionPool, not_confirmed, not_published
from greenworker.broker.delivery import Delivery, Settlement
from greenworker.broker.limits.store import is_ordered_queue
from greenworker.broker.publisher import Outgoing, PublisherOptions, Replacement
from greenworker.broker.redis.connection import (
    CONNECTION_ERRORS,
    TRANSIENT_CODES,
    Command,
    RedisConnection,
    check_replies,
    describe_error,
    error_code,
    is_misdirected,
    open_redis_connection,
)
from greenworker.broker.redis.consumer.source import RedisSource
from greenworker.broker.redis.keys import PARKED, UNACKED, UNACKED_INDEX, published_key, queue_keys
from greenworker.broker.redis.message import new_tag, pack
from greenworker.broker.redis.routing import Router, list_ttl
from greenworker.broker.redis.scripts import PUBLISH, Argument
from greenworker.errors import BrokerError, PublishError, RefusedError
from greenworker.protocol.waiting import WAITING_SINCE

logger = logging.getLogger(__name__)

MOVED = b"+"  # see scripts.PUBLISH
FIRST = -1  # in place of a delay: likewise
CHUNK = 500  # messages per script call
RETRY_DELAY, RETRY_DELAY_MAX = 0.1, 2.0
MIN_ATTEMPT_TIMEOUT = 0.1  # seconds that an attempt gets even if the deadline has passed
MAX_ATTEMPT_TIMEOUT = 10.0  # seconds of silence before switching connections, however much time is left
RECEIPT_TTL = 60  # seconds that a batch's receipt outlives its deadline


@dataclass(frozen=True, slots=True, eq=False)
class _BatchEntry:
    """A message, its encoded text, and the delivery that it replaces, if any.

    ``text`` starts with MOVED if the delivery's message only moves: the script then takes it from ``unacked``.
    """

    outgoing: Outgoing
    text: bytes
    delivery: Delivery | None = None


@dataclass(slots=True)
class _Batch:
    """The messages that one script call publishes, and the key of its receipt.

    ``origin`` is the URL of the server that the replaced deliveries came from, or None if there are none. A batch
    that only ``parks`` deliveries takes no more memory, so it also works on a full Redis.
    """

    entries: Sequence[_BatchEntry]
    deadline: float  # monotonic
    origin: str | None
    parks: bool = False
    receipt: str = field(default_factory=lambda: published_key(os.urandom(16).hex()))
    attempts: int = 0
    in_doubt: bool = False  # whether an attempt got no reply, so that Redis may have run the script, or may yet

    @property
    def timeout(self) -> float:
        """Seconds for the next attempt: half of the remaining time, which leaves time to try another connection."""
        remaining = self.deadline - time.monotonic()
        return max(MIN_ATTEMPT_TIMEOUT, min(remaining, max(1.0, remaining / 2), MAX_ATTEMPT_TIMEOUT))

    def error(self, reason: str) -> PublishError:
        """Return the error with which the batch fails."""
        return (not_confirmed if self.in_doubt else not_published)(reason, ())


class _Producer:
    """A connection to ``url``, and the receipt of its last batch if that is safe to delete."""

    def __init__(self, url: str, options: ConnectionOptions) -> None:
        self.url = url
        self.conn = open_redis_connection(url, options)
        self.confirmed_receipt: str | None = None

    def drop(self) -> None:
        self.conn.drop()

    def is_lost(self) -> bool:
        return self.conn.is_lost()


class RedisPublisher:
    """Implements broker/publisher.Publisher for a failover list of Redis URLs. Thread-safe and greenlet-safe."""

    can_park = True

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, options: PublisherOptions) -> None:
        self._urls = list(urls)  # the last one that worked comes first; replaced, never mutated
        self._connecting = connecting
        self._timeout = options.timeout
        self._pool: ConnectionPool[_Producer] = ConnectionPool(options.connections)
        self._batcher = PublishBatcher(options.connections, self._publish_batch)
        self._blocked_state = BlockedState()
        self._is_full = False  # why it was last blocked

    @property
    def blocked(self) -> str | None:
        return self._blocked_state.reason

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        if messages := list(messages):
            self._batcher.publish(messages, self._timeout if timeout is None else timeout)

    def _publish_batch(self, messages: Sequence[Outgoing], deadline: float) -> None:
        timeout = deadline - time.monotonic()
        prefix = new_tag()  # for all of them, which saves each a system call
        entries = [_BatchEntry(each, _pack(each, f"{prefix}-{number}")) for number, each in enumerate(messages)]
        self._publish(entries, timeout)

    def replace(self, replacements: Sequence[Replacement], timeout: float | None = None) -> None:
        """Like ``Publisher.replace``, in one script.

        If a delivery's lease has expired and another consumer has the message, it is not replaced and stays unsettled:
        its fate is up to that consumer.
        """
        self._publish(
            [
                _BatchEntry(each.outgoing, _moved(each) if _only_moves(each) else _pack(each.outgoing), each.delivery)
                for each in replacements
            ],
            self._timeout if timeout is None else timeout,
            _origin(replacements),
            parks=all(each.parks for each in replacements),
        )

    def is_empty(self, queue: str) -> bool:
        batch = _Batch((), time.monotonic() + self._timeout, None)
        while True:
            idle = self._pool.acquire(batch.deadline)
            producer = idle
            try:
                producer = self._connected(idle, batch)
                empty = _is_empty(producer.conn, queue, batch.timeout)
            except CONNECTION_ERRORS as exc:
                self._pool.release(producer, usable=False)
                if producer is not idle or idle is None:  # otherwise it may just have died while idle
                    raise BrokerError(f"queue {queue!r}: Redis is not responding: {exc}") from exc
            except BaseException:  # as in ``_attempt``
                self._pool.release(producer, usable=False)
                raise
            else:
                self._pool.release(producer, usable=True)
                return empty

    def close(self) -> None:
        self._pool.close()

    def _publish(
        self, entries: Sequence[_BatchEntry], timeout: float, origin: str | None = None, *, parks: bool = False
    ) -> None:
        for start in range(0, len(entries), CHUNK):
            chunk = entries[start : start + CHUNK]
            try:
                result = self._deliver(_Batch(chunk, time.monotonic() + timeout, origin, parks))
            except PublishError as exc:
                exc.unpublished = [entry.outgoing for entry in entries[start:]]
                raise
            for entry, done in zip(chunk, result, strict=True):
                _settle(entry, done)

    def _deliver(self, batch: _Batch) -> list[bool]:
        """Publish a batch, retrying until its deadline. Raises PublishError.

        Return whether each message was published: False if the delivery it was to replace is no longer ours.
        """
        for delay in backoff(RETRY_DELAY, RETRY_DELAY_MAX):
            try:
                result = self._attempt(batch)
            except CONNECTION_ERRORS as exc:
                self._raise_if_late(batch, exc)
                logger.debug("Publishing failed, retrying: %s", exc)
            except PublishError:
                raise
            except BrokerError as exc:
                if isinstance(exc, LoginRefusedError):
                    error = batch.error(str(exc))
                    error.temporary = True
                    raise error from exc
                self._raise_if_late(batch, exc)
            except ResponseError as exc:
                if error_code(exc) not in TRANSIENT_CODES:
                    if batch.parks and not batch.in_doubt:
                        raise RefusedError(describe_error(exc)) from exc
                    raise batch.error(describe_error(exc)) from exc
                self._is_full = error_code(exc) == "OOM"
                self._blocked_state.block(describe_error(exc))
                self._raise_if_late(batch, exc)
            else:
                if not (batch.parks and self._is_full):
                    self._blocked_state.unblock()
                return result
            time.sleep(min(delay, max(0.0, batch.deadline - time.monotonic())))
        raise AssertionError("unreachable: backoff is infinite")

    def _attempt(self, batch: _Batch) -> list[bool]:
        """Make one attempt on one connection. Raises CONNECTION_ERRORS, ResponseError or BrokerError."""
        timeout = batch.timeout  # read first: waiting for the pool on a busy event loop must not shorten it
        producer = self._pool.acquire(batch.deadline)
        try:
            producer = self._connected(producer, batch)
            result = _send(producer, batch, timeout)
        except ResponseError as exc:
            # The connection is still usable, unless the server is no longer the master.
            moved = is_misdirected(exc)
            if moved and producer is not None:
                refused = producer.url
                self._urls = sorted(self._urls, key=lambda url: url == refused)  # try it last
            self._pool.release(producer, usable=not moved)
            raise
        except BaseException:  # the connection failed, or a time limit interrupted this greenlet in mid-write
            self._pool.release(producer, usable=False)
            raise
        self._pool.release(producer, usable=True)
        return result

    def _connected(self, producer: _Producer | None, batch: _Batch) -> _Producer:
        """Return ``producer`` if it is connected to the right server for ``batch``, else a new one.

        Raises BrokerError.
        """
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
        reason = str(exc) if isinstance(exc, BrokerError) else f"Redis did not respond in time: {exc}"
        if self.blocked is not None:
            reason = f"the broker is not accepting messages ({self.blocked})"
        raise batch.error(reason) from exc


def _pack(message: Outgoing, tag: str = "") -> bytes:
    return pack(message.envelope, message.exchange, message.routing_key, tag)


def _is_empty(conn: RedisConnection, queue: str, timeout: float) -> bool:
    """Return True if the queue's lists are empty and no parked message is due. Raise CONNECTION_ERRORS or BrokerError.

    A due message stays parked until a worker moves it to its queue. All queues share one set of parked messages.
    """
    due = ("ZCOUNT", PARKED, "-inf", int(time.time() * 1000))
    try:
        return not any(
            check_replies(conn.call([due, *(("LLEN", key) for key in queue_keys(queue, conn.layout))], timeout))
        )
    except ResponseError as exc:
        raise BrokerError(f"queue {queue!r}: Redis refused the command: {describe_error(exc)}") from exc


def _origin(replacements: Sequence[Replacement]) -> str | None:
    """Return the URL of the server that holds these deliveries, or None if none is unsettled on Redis."""
    sources = (each.delivery.channel for each in replacements if each.delivery.settled is None)
    return next((source.url for source in sources if isinstance(source, RedisSource)), None)


def _only_moves(replacement: Replacement) -> bool:
    """Return whether the message only moves to another queue, so that the script can reuse its text in Redis.

    A redelivered message must lose its redelivery flag, so it is encoded again. So is a retry that has the
    WAITING_SINCE of its earlier attempt, because the script can only add a header. So is one for a side queue of
    ``ordered``, which loses its priority.
    """
    delivery, outgoing = replacement.delivery, replacement.outgoing
    if not replacement.moves or not isinstance(delivery.channel, RedisSource):
        return False
    if delivery.redelivered or delivery.settled or outgoing.exchange or is_ordered_queue(outgoing.routing_key):
        return False
    headers = outgoing.envelope.headers
    if not headers.get("retries"):
        return True
    return delivery.envelope.headers.get(WAITING_SINCE) in (None, headers.get(WAITING_SINCE))


def _moved(replacement: Replacement) -> bytes:
    """Return the text of a message that only moves. It may gain one header."""
    since = replacement.outgoing.envelope.headers.get(WAITING_SINCE)
    return MOVED + f'"{WAITING_SINCE}":{json.dumps(since)},'.encode() if isinstance(since, str) else MOVED


def _settle(entry: _BatchEntry, done: bool) -> None:
    """Settle the delivery that ``entry`` replaces, if any. ``done`` is whether the script replaced it."""
    delivery = entry.delivery
    if delivery is None:
        return
    if not done:
        logger.warning("A message from %s was not replaced: this worker no longer holds it", delivery.queue)
        if isinstance(delivery.channel, RedisSource):
            delivery.channel.settle(delivery, Settlement.REPLACED)  # only frees its share of the prefetch
    elif isinstance(delivery.channel, RedisSource):
        delivery.settle(Settlement.REPLACED)
    else:
        delivery.ack()


# --- sending one batch on one connection


def _send(producer: _Producer, batch: _Batch, timeout: float) -> list[bool]:
    """Send a batch once. Returns like ``_deliver``. Raises CONNECTION_ERRORS, ResponseError or PublishError."""
    router = Router(producer.conn, timeout)
    lists: list[str] = []
    arguments: list[Argument] = []
    broadcasts: list[Command] = []
    for _, alike in groupby(batch.entries, _destination):
        entries = list(alike)
        placement = _placement(router, entries[0])
        texts = [entry.text for entry in entries]
        if placement.channel:
            broadcasts += [("PUBLISH", placement.channel, text) for text in texts]
        lists += placement.lists
        arguments += placement.script_arguments(texts)
    keys = [batch.receipt, PARKED, UNACKED, UNACKED_INDEX, *lists]
    expires = math.ceil(max(0.0, batch.deadline - time.monotonic())) + RECEIPT_TTL
    clean_up: list[Command] = [] if producer.confirmed_receipt is None else [("DEL", producer.confirmed_receipt)]
    if not lists and len(broadcasts) == len(batch.entries):  # only broadcasts: the script has nothing to do
        check_replies(producer.conn.call(broadcasts, timeout))
        return [True] * len(broadcasts)
    batch.attempts += 1
    try:
        replies = check_replies(
            producer.conn.call([PUBLISH(keys, expires, int(batch.parks), *arguments), *clean_up, *broadcasts], timeout)
        )
    except CONNECTION_ERRORS:
        batch.in_doubt = True
        raise
    # After a retry, keep the receipt: an earlier attempt may still arrive, and must find it.
    producer.confirmed_receipt = batch.receipt if batch.attempts == 1 else None
    return [digit == ord("1") for digit in replies[0]]


class _Placement(NamedTuple):
    """Where a message goes, and when. The script takes consecutive messages with the same placement as one series."""

    lists: list[str]
    channel: str  # for a broadcast
    held_key: str  # of the delivery that it replaces, like the next
    tag: str
    delay: int  # milliseconds for which it is parked, or FIRST
    list_ttl: int  # milliseconds

    def script_arguments(self, texts: Sequence[bytes]) -> list[Argument]:
        """Return a series' arguments, in the order in which PUBLISH reads them."""
        return [self.held_key, self.tag, self.delay, self.list_ttl, len(self.lists), len(texts), *texts]


def _destination(entry: _BatchEntry) -> object:
    """Return all that decides the entry's placement, which is quicker to compare than that is to work out."""
    if entry.delivery is not None:
        return entry  # it equals no other
    message = entry.outgoing
    priority = message.envelope.properties.get("priority")
    when = (message.delay, message.is_first)
    return (
        message.exchange,
        message.exchange_type,
        message.routing_key,
        message.queue,
        message.mandatory,
        priority,
        when,
    )


def _placement(router: Router, entry: _BatchEntry) -> _Placement:
    message = entry.outgoing
    lists, channel = router.route(message)
    held_key, tag = _replaced(entry)
    delay = max(0, int(message.delay * 1000))
    if message.is_first:
        delay = FIRST
    return _Placement(lists, channel, held_key, tag, delay, list_ttl(message))


def _replaced(entry: _BatchEntry) -> tuple[str, str]:
    """Return the held key and tag of the delivery to remove from ``unacked``, or two empty strings."""
    delivery = entry.delivery
    if delivery is None or not isinstance(delivery.channel, RedisSource):
        return "", ""
    if not entry.text.startswith(MOVED) and delivery.settled is Settlement.ACK:
        return "", ""  # already acked when its task started
    return delivery.channel.held_key, str(delivery.tag)
