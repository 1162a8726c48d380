"""Beat's lease and progress on RabbitMQ. Both are in one message, the token, in a queue with a single active consumer.

The node to which the token is delivered has the lease. When its connection ends, RabbitMQ delivers the token to another
node at once. The token contains the progress of each periodic task. To send tasks, the node publishes their messages
and a new token in one transaction, over the same connection. So if it dies, both are there or neither is; and if it
stood still for so long that RabbitMQ has closed the connection, it cannot send anything more. There is one exception:
if the connection breaks during the commit, nobody knows whether the messages were published. Then they are sent again,
with the same ids and a header that says so.

Each node adds an empty token when it connects, so that there always is one. The active consumer receives all tokens and
keeps the newest. There is a copy of the token in another queue, which holds only one message: from that, nodes without
the lease can read the progress.
"""

from __future__ import annotations

import dataclasses
import json
import math
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import field
from typing import Any

import amqp
from amqp.exceptions import AMQPError, ChannelError, NotFound

from greenworker.base.records import record
from greenworker.base.threads import let_others_run
from greenworker.broker.amqp.connection import Connection
from greenworker.broker.amqp.declare import MissingQueueError, declare
from greenworker.broker.amqp.kombu import open_amqp
from greenworker.broker.beat import BeatOptions, Progress, Tick
from greenworker.broker.connection import ConnectionOptions, open_first
from greenworker.broker.connection_pool import not_published
from greenworker.broker.delivery import Envelope, QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.errors import BrokerError
from greenworker.protocol.redelivery import sent_again

QUEUE_PREFIX = "greenworker.beat."
Route = tuple[str, str]  # exchange, routing key
RENEW_INTERVAL = 60.0  # seconds until the token is replaced: RabbitMQ closes channels with a message unacked for 30 min
FIRST_TOKEN_TIMEOUT = 0.5  # seconds that a node waits for the token when it connects; after that, another node has it
TURN = 100  # messages that are written before other green threads may run
COPY_LOOKS = 10  # before a queue without a copy counts as empty: one node at a time can read it
COPY_NAP = 0.02  # seconds between two looks


@record
class Token:
    """The content of a token. Of several, the one with the highest ``number`` is valid.

    ``doubtful``: the periodic tasks whose next message may have been sent already. ``tag``: the token's delivery tag.
    """

    number: int = 0
    progress: Mapping[str, Progress] = field(default_factory=dict)
    doubtful: frozenset[str] = frozenset()
    tag: int = 0

    @classmethod
    def of(cls, message: Any) -> Token:
        """The token in a py-amqp message."""
        content = json.loads(message.body)
        progress = {name: Progress.parse(text) for name, text in content["progress"].items()}
        return cls(content["number"], progress, frozenset(content.get("doubtful", ())), message.delivery_tag)

    def outgoing(self, queue: QueueSpec) -> Outgoing:
        """The message with this token, for ``queue``."""
        progress = {name: str(each) for name, each in self.progress.items()}
        body = json.dumps({"number": self.number, "progress": progress, "doubtful": sorted(self.doubtful)})
        return Outgoing(Envelope(body, "application/json", "utf-8", {}, {}), queue.name, queue=queue)


@record
class Doubt:
    """A commit during which the connection broke: that of the token ``number``.

    ``before``: the progress of the periodic tasks whose messages were in it, as it was before.
    """

    number: int
    before: Mapping[str, Progress]


class AmqpBeatStore:
    """Implements broker/beat.BeatStore."""

    def __init__(self, urls: Sequence[str], connecting: ConnectionOptions, options: BeatOptions) -> None:
        self._urls = tuple(urls)
        # RabbitMQ closes the connection of a node that is silent for two to three heartbeats, because it stands still.
        self._connecting = dataclasses.replace(connecting, heartbeat=math.ceil(options.lease_timeout / 3))
        self._reply_timeout = options.lease_timeout
        name = f"{QUEUE_PREFIX}{options.app}"
        self._queue = QueueSpec(name, arguments={"x-single-active-consumer": True}, own=True)
        self._copies = QueueSpec(f"{name}.progress", arguments={"x-max-length": 1}, own=True)
        self._connection: Connection | None = None
        self._consuming: Any = None  # the channel that tokens come over
        self._reading: Any = None  # the channel for the copy
        self._transactions: _Transactions | None = None
        self._tokens: list[Token] = []  # delivered to us and not acked; if there is one, we have the lease
        self._token = Token()  # the newest that we have written or read
        self._renew_at = 0.0  # monotonic
        self._doubt: Doubt | None = None

    def lead(self) -> bool:
        try:
            if self._consuming is None:
                self._join()
            # A round trip proves that the connection is alive, and handles deliveries that came before the reply.
            self._consuming.queue_declare(self._queue.name, passive=True)
            self._keep_newest()
            if self._tokens and self._doubt is not None:
                self._go_back(self._doubt)
            if self._tokens and time.monotonic() >= self._renew_at:
                self._write(self._token.progress, self._token.doubtful)
        except (OSError, AMQPError) as exc:
            raise self._lost(exc) from exc
        return bool(self._tokens)

    def progress(self) -> dict[str, Progress]:
        return dict(self._token.progress if self._tokens else self._copy().progress)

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
            self._doubt = Doubt(self._token.number + 1, {tick.name: before[tick.name] for tick in ticks})
            raise self._lost(exc) from exc
        if refused:
            exchange, routing_key = min(returned)
            raise not_published(
                f"no queue takes exchange {exchange!r}, routing key {routing_key!r}: declare the queue, or bind it",
                _messages(refused),
            )
        return True

    def close(self) -> None:
        connection, self._connection = self._connection, None
        self._consuming = self._reading = self._transactions = None
        self._tokens, self._token, self._renew_at = [], Token(), 0.0
        if connection is not None:
            connection.leave()

    def _connected(self) -> Connection:
        if self._connection is None:
            self._connection = open_first(self._urls, self._connecting, math.inf, open_amqp).connection
            self._connection.reply_timeout = self._reply_timeout
        return self._connection

    def _join(self) -> None:
        connection = self._connected()
        self._transactions = _Transactions(connection)
        self._transactions.commit([Token().outgoing(self._queue)])
        self._consuming = connection.channel()
        self._consuming.basic_consume(self._queue.name, callback=self._on_token)
        deadline = time.monotonic() + FIRST_TOKEN_TIMEOUT
        while not self._tokens and (left := deadline - time.monotonic()) > 0:
            try:
                connection.drain_events(timeout=left)
            except TimeoutError:
                return

    def _lost(self, exc: Exception) -> BrokerError:
        """Give up the connection after ``exc``, and return the error to raise."""
        self.close()
        return BrokerError(f"beat's connection to RabbitMQ is lost: {exc}")

    def _on_token(self, message: Any) -> None:
        self._tokens.append(Token.of(message))

    def _keep_newest(self) -> None:
        if not self._tokens:
            return
        newest = max(self._tokens, key=lambda token: token.number)
        for token in self._tokens:
            if token is not newest:
                self._consuming.basic_ack(token.tag)
        self._tokens = [newest]
        if newest.number > self._token.number:
            self._token = newest

    def _go_back(self, doubt: Doubt) -> None:
        """Restore the progress from before the commit in ``doubt``, so that its messages are sent again.

        Not if another node has written a token since: that one has continued from the progress that it found.
        """
        if self._token.number <= doubt.number:
            self._write({**self._token.progress, **doubt.before}, self._token.doubtful | doubt.before.keys())
        self._doubt = None

    def _write(
        self,
        progress: Mapping[str, Progress],
        doubtful: frozenset[str] = frozenset(),
        messages: Sequence[Outgoing] = (),
    ) -> set[Route]:
        """Publish ``messages`` and a new token; returns the routes of messages that no queue took."""
        assert self._transactions is not None
        token = Token(self._token.number + 1, progress, doubtful)
        returned = self._transactions.commit([*messages, token.outgoing(self._queue), token.outgoing(self._copies)])
        self._token = token
        self._renew_at = time.monotonic() + RENEW_INTERVAL
        return returned

    def _copy(self) -> Token:
        """Read the copy of the token, which stays in its queue."""
        try:
            for _ in range(COPY_LOOKS):
                copies = self._copies_there()
                if copies:
                    return max(copies, key=lambda token: token.number)
                time.sleep(COPY_NAP)
        except NotFound:  # beat has never run
            self._reading = None  # RabbitMQ has closed the channel
        except (OSError, AMQPError) as exc:
            self.close()
            raise BrokerError(f"how far the periodic tasks have come cannot be read from RabbitMQ: {exc}") from exc
        return Token()

    def _copies_there(self) -> list[Token]:
        """Usually one. None if another node is reading it just now."""
        if self._reading is None:
            self._reading = self._connected().channel()
        copies = []
        while (message := self._reading.basic_get(self._copies.name)) is not None:
            copies.append(Token.of(message))
        if copies:
            self._reading.basic_recover(requeue=True)  # puts them back
        return copies


def _route(message: Outgoing) -> Route:
    return message.exchange, message.routing_key


def _messages(ticks: Sequence[Tick], doubtful: Collection[str] = ()) -> list[Outgoing]:
    """The messages of ``ticks``; those of ``doubtful`` tasks get a header which says that they may be there already."""
    return [_sent_again(message) if tick.name in doubtful else message for tick in ticks for message in tick.messages]


def _sent_again(message: Outgoing) -> Outgoing:
    return dataclasses.replace(message, envelope=sent_again(message.envelope))


class _Transactions:
    """A channel on which several messages are published together or not at all."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._channel = connection.channel()
        self._channel.events["basic_return"].add(self._on_return)
        self._declared: set[str] = set()
        self._returned: set[Route] = set()

    def commit(self, messages: Sequence[Outgoing]) -> set[Route]:
        """Publish all ``messages``; returns the routes of those that no queue took.

        Raises ChannelError or MissingQueueError if RabbitMQ refuses one. Then none is published.
        """
        for message in messages:
            if message.queue is not None and message.queue.name not in self._declared:
                declare(self._connection, message.queue)
                self._declared.add(message.queue.name)
        self._returned = set()
        self._channel.tx_select()  # every time, since py-amqp opens the channel again after an error
        for number, message in enumerate(messages, 1):
            self._channel.basic_publish(
                stock_message(message.envelope), message.exchange, message.routing_key, mandatory=message.mandatory
            )
            if number % TURN == 0:
                let_others_run()
        self._channel.tx_commit()
        if self._returned:
            self._declared.clear()  # a queue may have been deleted
        return self._returned

    def _on_return(self, exc: Exception, exchange: str, routing_key: str, message: Any) -> None:
        self._returned.add((exchange, routing_key))


def stock_message(envelope: Envelope) -> amqp.Message:
    """``envelope`` as a message of py-amqp, durable unless its properties say otherwise."""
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
