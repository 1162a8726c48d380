"""Beat's lease and progress on RabbitMQ. Both live in one message, the token, in a single-active-consumer queue.

The node that the token is delivered to holds the lease. When its connection closes, RabbitMQ immediately delivers the
token to another node. The token contains the progress of each periodic task. To send tasks, the node publishes their
messages and a new token in one transaction on that same connection. So if the node dies, either both are published or
neither is, and if it stalls until RabbitMQ closes the connection, it can no longer send anything. The one exception: if
the connection breaks during the commit, it is unknown whether the messages were published. They are then sent again
with the same ids and a header that marks them as possible duplicates.

Each node adds an empty token when it connects, so there is always at least one. The active consumer receives all tokens
and keeps the newest. A second queue holds a copy of the token, from which nodes without the lease read the progress.

Both are quorum queues, so they outlive a node of the cluster. If they were stored as classic queues, the lease
holder recreates them under the same names.
"""

from __future__ import annotations

import dataclasses
import json
import math
import time
import uuid
from collections.abc import Collection, Mapping, Sequence
from dataclasses import field
from typing import Any

import amqp
from amqp.exceptions import AccessRefused, AMQPError, ChannelError, NotFound, PreconditionFailed

from greenworker.base.records import record
from greenworker.base.threads import yield_to_hub
from greenworker.broker.amqp.connection import AmqpConnection
from greenworker.broker.amqp.declare import MissingQueueError, declare, queue_arguments
from greenworker.broker.amqp.kombu import open_amqp
from greenworker.broker.beat import BeatOptions, Progress, Tick
from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.connection_pool import not_published
from greenworker.broker.delivery import Envelope, QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.errors import BrokerError
from greenworker.protocol.redelivery import mark_sent_again

QUEUE_PREFIX = "greenworker.beat."
type Route = tuple[str, str]  # exchange, routing key
RENEW_INTERVAL = 60.0  # seconds until the token is replaced; RabbitMQ closes a channel after 30 min without an ack
FIRST_TOKEN_TIMEOUT = 0.5  # seconds to wait for the token after connecting, before assuming another node has it
YIELD_EVERY = 100  # messages written between yields to other greenlets
COPY_READ_ATTEMPTS = 10  # before concluding that there is no copy; only one node can read it at a time
COPY_RETRY_DELAY = 0.02  # seconds between attempts
MAX_COPIES = 10  # a safeguard; outdated copies are acked, because a policy can make a full queue refuse new ones
TRIAL_EXPIRES_MS = 60_000


@record
class Token:
    """The content of a token. If there are several, the one with the highest ``number`` is valid.

    ``doubtful``: the periodic tasks whose next message may already have been sent. ``tag``: the token's delivery tag.
    ``probe``: identifies an empty token that its sender is waiting for.
    """

    number: int = 0
    progress: Mapping[str, Progress] = field(default_factory=dict)
    doubtful: frozenset[str] = frozenset()
    tag: int = 0
    probe: str | None = None

    @classmethod
    def from_message(cls, message: Any) -> Token:
        """Parse a token from a py-amqp message."""
        content = json.loads(message.body)
        progress = {name: Progress.parse(text) for name, text in content["progress"].items()}
        doubtful = frozenset(content.get("doubtful", ()))
        return cls(content["number"], progress, doubtful, message.delivery_tag, content.get("probe"))

    def outgoing(self, queue: QueueSpec) -> Outgoing:
        """Return this token as a message for ``queue``."""
        progress = {name: str(each) for name, each in self.progress.items()}
        body = json.dumps(
            {"number": self.number, "progress": progress, "doubtful": sorted(self.doubtful), "probe": self.probe}
        )
        return Outgoing(Envelope(body, "application/json", "utf-8", {}, {}), queue.name, queue=queue)


@record
class InDoubtCommit:
    """A commit of token ``number`` during which the connection broke.

    ``before`` is the previous progress of the periodic tasks whose messages were in that commit.
    """

    number: int
    before: Mapping[str, Progress]


class AmqpBeatStore:
    """The BeatStore (broker/beat.py) for RabbitMQ."""

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, options: BeatOptions) -> None:
        self._urls = tuple(urls)
        # RabbitMQ disconnects a stalled node after two to three missed heartbeats.
        self._connecting = dataclasses.replace(connecting, heartbeat=math.ceil(options.lease_timeout / 3))
        self._reply_timeout = options.lease_timeout
        name = f"{QUEUE_PREFIX}{options.app}"
        self._quorum_queues = (
            QueueSpec(name, type="quorum", arguments={"x-single-active-consumer": True}, internal=True),
            QueueSpec(f"{name}.progress", type="quorum", arguments={"x-max-length": MAX_COPIES}, internal=True),
        )
        self._queue, self._copies = self._quorum_queues  # as they exist on the broker, once we have joined
        # This empty queue shows whether we may declare quorum queues, before we delete classic ones.
        self._trial = QueueSpec(
            f"{name}.upgraded", type="quorum", arguments={"x-expires": TRIAL_EXPIRES_MS}, internal=True
        )
        self._should_recreate = False
        self._cancelled = False  # whether the token's queue was deleted while we consumed it
        self._connection: AmqpConnection | None = None
        self._token_channel: Any = None  # the channel that tokens arrive on
        self._copy_channel: Any = None  # the channel for reading the copy
        self._transactions: _Transactions | None = None
        self._tokens: list[Token] = []  # delivered and unacked; we hold the lease if there is one
        self._token = Token()  # the newest token we have written or read
        self._renew_at = 0.0  # monotonic
        self._writes = 0  # on this connection
        self._in_doubt: InDoubtCommit | None = None

    def lead(self) -> bool:
        try:
            self._refresh()
            if self._tokens and self._in_doubt is not None:
                self._roll_back(self._in_doubt)
            if self._tokens and self._should_recreate:
                self._recreate_queues()
                self._refresh()
            if self._tokens and time.monotonic() >= self._renew_at:
                self._write(self._token.progress, self._token.doubtful)
        except (OSError, AMQPError) as exc:
            raise self._lost(exc) from exc
        return bool(self._tokens)

    def has_leader(self) -> bool:
        try:
            with self._connected().channel() as channel:
                return bool(channel.queue_declare(self._queue.name, passive=True).consumer_count)
        except NotFound:  # beat has never run
            return False
        except (OSError, AMQPError) as exc:
            raise self._lost(exc) from exc

    def progress(self) -> dict[str, Progress]:
        return dict(self._token.progress if self._tokens else self._read_copy().progress)

    def begin(self, progress: Mapping[str, Progress]) -> bool:
        if not self._tokens:
            return False
        try:
            self._write(progress, self._token.doubtful)
        except (OSError, AMQPError) as exc:
            raise self._lost(exc) from exc
        return True

    def send(self, ticks: Sequence[Tick]) -> bool:
        if not self._tokens:
            return False
        before, doubtful = self._token.progress, self._token.doubtful
        after = {**before, **{tick.name: tick.progress for tick in ticks}}
        still_doubtful = doubtful - {tick.name for tick in ticks}
        try:
            returned = self._write(after, still_doubtful, _messages(ticks, doubtful))
            refused = [tick for tick in ticks if any(_route(message) in returned for message in tick.messages)]
            if refused:
                self._write({**after, **{tick.name: before[tick.name] for tick in refused}}, still_doubtful)
        except (ChannelError, MissingQueueError) as exc:
            raise not_published(str(exc), _messages(ticks)) from exc
        except (OSError, AMQPError) as exc:
            self._in_doubt = InDoubtCommit(self._token.number + 1, {tick.name: before[tick.name] for tick in ticks})
            raise self._lost(exc) from exc
        if refused:
            exchange, routing_key = min(returned)
            raise not_published(
                f"no queue is bound to exchange {exchange!r} with routing key {routing_key!r}: declare or bind one",
                _messages(refused),
            )
        return True

    def close(self) -> None:
        connection, self._connection = self._connection, None
        self._token_channel = self._copy_channel = self._transactions = None
        self._tokens, self._token, self._renew_at, self._writes = [], Token(), 0.0, 0
        self._should_recreate = self._cancelled = False
        if connection is not None:
            connection.close_nowait()

    def _connected(self) -> AmqpConnection:
        if self._connection is None:
            self._connection = open_first(self._urls, self._connecting, math.inf, open_amqp).connection
            self._connection.reply_timeout = self._reply_timeout
        return self._connection

    def _refresh(self) -> None:
        """Join if necessary, and find out whether we hold the lease and what its newest token is."""
        if self._token_channel is not None:
            # A round trip proves that the connection is alive, and handles the deliveries that precede the reply.
            self._consumers(self._queue)
        if self._token_channel is None or self._cancelled:
            self.close()
            self._join()
        if self._tokens:
            self._probe()
        self._keep_newest()

    def _consumers(self, queue: QueueSpec) -> int:
        return int(self._token_channel.queue_declare(queue.name, passive=True).consumer_count)

    def _probe(self) -> None:
        """Send an empty token and wait for it, which proves that we are the active consumer and have all tokens.

        Holding a token does not: a quorum queue takes it back silently during a partition. And if the queue has no
        leader, a transaction would publish the tasks but not their progress.
        """
        assert self._transactions is not None
        probe = uuid.uuid4().hex
        self._transactions.commit([Token(probe=probe).outgoing(self._queue)])
        while not any(token.probe == probe for token in self._tokens):
            self._connected().drain_events()

    def _recreate_queues(self) -> None:
        """Replace the classic queues with quorum queues, keeping the progress. The other nodes then join again."""
        assert self._transactions is not None
        for found, wanted in zip((self._copies, self._queue), reversed(self._quorum_queues), strict=True):
            if found is not wanted:
                self._token_channel.queue_delete(found.name)
                self._transactions.commit([self._token.outgoing(_existing(self._connected(), wanted))])
        self._cancelled = True

    def _join(self) -> None:
        connection = self._connected()
        self._queue, self._copies = (_existing(connection, queue) for queue in self._quorum_queues)
        self._transactions = _Transactions(connection)
        self._transactions.commit([Token().outgoing(self._queue)])
        self._token_channel = connection.channel()
        self._token_channel.basic_consume(self._queue.name, callback=self._on_token, on_cancel=self._on_cancel)
        outdated = "classic" in {self._queue.type, self._copies.type}
        self._should_recreate = outdated and _existing(connection, self._trial).type == "quorum"
        deadline = time.monotonic() + FIRST_TOKEN_TIMEOUT
        while not self._tokens and (left := deadline - time.monotonic()) > 0:
            try:
                connection.drain_events(timeout=left)
            except TimeoutError:
                return

    def _lost(self, exc: Exception) -> BrokerError:
        """Close the connection after ``exc``, and return the error to raise."""
        self.close()
        return BrokerError(f"beat lost its connection to RabbitMQ: {exc}")

    def _on_token(self, message: Any) -> None:
        self._tokens.append(Token.from_message(message))

    def _on_cancel(self, consumer_tag: str) -> None:
        self._cancelled = True

    def _keep_newest(self) -> None:
        if not self._tokens:
            return
        newest = max(self._tokens, key=lambda token: token.number)
        for token in self._tokens:
            if token is not newest:
                self._token_channel.basic_ack(token.tag)
        self._tokens = [newest]
        if newest.number > self._token.number:
            self._token = newest

    def _roll_back(self, commit: InDoubtCommit) -> None:
        """Restore the progress from before ``commit``, so that its messages are sent again.

        Skip this if another node has written a token since, because that node continued from the progress it found.
        """
        if self._token.number <= commit.number:
            self._write({**self._token.progress, **commit.before}, self._token.doubtful | commit.before.keys())
        self._in_doubt = None

    def _write(
        self,
        progress: Mapping[str, Progress],
        doubtful: frozenset[str] = frozenset(),
        messages: Sequence[Outgoing] = (),
    ) -> set[Route]:
        """Publish ``messages`` and a new token. Return the routes of unroutable messages."""
        assert self._transactions is not None
        if self._writes % (MAX_COPIES // 2) == 0 and (copy := self._peek_copy()) is not None:  # removes older copies
            # If the token's queue was deleted, its numbers have started again, and this copy would stay the newest.
            self._token = dataclasses.replace(self._token, number=max(self._token.number, copy.number))
        self._writes += 1
        token = Token(self._token.number + 1, progress, doubtful)
        returned = self._transactions.commit([*messages, token.outgoing(self._queue), token.outgoing(self._copies)])
        self._token = token
        self._renew_at = time.monotonic() + RENEW_INTERVAL
        return returned

    def _read_copy(self) -> Token:
        """Read the copy of the token, leaving it in its queue."""
        try:
            for _ in range(COPY_READ_ATTEMPTS):
                if (copy := self._peek_copy()) is not None:
                    return copy
                time.sleep(COPY_RETRY_DELAY)
        except NotFound:  # beat has never run
            self._copy_channel = None  # RabbitMQ has closed the channel
        except (OSError, AMQPError) as exc:
            self.close()
            raise BrokerError(f"cannot read the progress of the periodic tasks from RabbitMQ: {exc}") from exc
        return Token()

    def _peek_copy(self) -> Token | None:
        """Return the newest copy, or None while another node is reading it. Remove the older ones."""
        if self._copy_channel is None:
            self._copy_channel = self._connected().channel()
        channel, copies = self._copy_channel, []
        while (message := channel.basic_get(self._copies.name)) is not None:
            copies.append((Token.from_message(message), message))
        if not copies:
            return None
        newest, message = max(copies, key=lambda copy: copy[0].number)
        if (message.headers or {}).get("x-delivery-count"):  # a policy's delivery limit would drop it in the end
            channel.basic_publish(stock_message(newest.outgoing(self._copies).envelope), "", self._copies.name)
        else:
            channel.basic_reject(newest.tag, requeue=True)
            copies.remove((newest, message))
        for token, _ in copies:
            channel.basic_ack(token.tag)
        return newest


def _existing(connection: AmqpConnection, queue: QueueSpec) -> QueueSpec:
    """Declare the quorum queue ``queue`` and return it, or else its classic predecessor if RabbitMQ refuses."""
    try:
        with connection.channel() as channel:
            channel.queue_declare(queue.name, durable=True, auto_delete=False, arguments=queue_arguments(queue))
    except (PreconditionFailed, AccessRefused):
        limit = {"x-max-length": 1} if "x-max-length" in queue.arguments else {}
        return dataclasses.replace(queue, type="classic", arguments={**queue.arguments, **limit})
    return queue


def _route(message: Outgoing) -> Route:
    return message.exchange, message.routing_key


def _messages(ticks: Sequence[Tick], doubtful: Collection[str] = ()) -> list[Outgoing]:
    """Return the messages of ``ticks``, marking those of ``doubtful`` tasks as possible duplicates."""
    return [_sent_again(message) if tick.name in doubtful else message for tick in ticks for message in tick.messages]


def _sent_again(message: Outgoing) -> Outgoing:
    return dataclasses.replace(message, envelope=mark_sent_again(message.envelope))


class _Transactions:
    """A channel that publishes groups of messages atomically."""

    def __init__(self, connection: AmqpConnection) -> None:
        self._connection = connection
        self._channel = connection.channel()
        self._channel.events["basic_return"].add(self._on_return)
        self._declared: set[str] = set()
        self._returned: set[Route] = set()

    def commit(self, messages: Sequence[Outgoing]) -> set[Route]:
        """Publish all ``messages`` and return the routes of the unroutable ones.

        Raise ChannelError or MissingQueueError if RabbitMQ refuses one, in which case none is published.
        """
        for message in messages:
            if message.queue is not None and message.queue.name not in self._declared:
                declare(self._connection, message.queue)
                self._declared.add(message.queue.name)
        self._returned = set()
        self._channel.tx_select()  # every time, because py-amqp reopens the channel after an error
        for number, message in enumerate(messages, 1):
            self._channel.basic_publish(
                stock_message(message.envelope), message.exchange, message.routing_key, mandatory=message.mandatory
            )
            if number % YIELD_EVERY == 0:
                yield_to_hub()
        self._channel.tx_commit()
        if self._returned:
            self._declared.clear()  # a queue may have been deleted
        return self._returned

    def _on_return(self, exc: Exception, exchange: str, routing_key: str, message: Any) -> None:
        self._returned.add((exchange, routing_key))


def stock_message(envelope: Envelope) -> amqp.Message:
    """Convert ``envelope`` to a py-amqp message, which is persistent unless its properties say otherwise."""
    body, content_encoding = envelope.body, envelope.content_encoding
    if isinstance(body, str):
        content_encoding = content_encoding or "utf-8"
        body = body.encode(content_encoding)
    properties = {"delivery_mode": 2, **envelope.properties}
    return amqp.Message(
        body,
        content_type=envelope.content_type,
        content_encoding=content_encoding,
        application_headers=dict(envelope.headers),
        **properties,
    )
