"""Uses the queues that hold tasks without having a consumer, so that a policy with ``expires`` does not delete them.

AMQP does not tell which policies apply, so this is always done. Counting its messages is a use of a classic queue. A
quorum queue has to be asked for a message, which returns to its head when the channel closes. RabbitMQ 4 passes a
delayed message on to the next level after 20 such returns. It is then early, and the worker delays it again.

Workers of the same queues take turns, through a token that expires from a queue of its own.
"""

from __future__ import annotations

import contextlib
import json
import logging
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from amqp import Message
from amqp.exceptions import ChannelError

from greenworker.base.clock import backoff
from greenworker.base.threads import LoopThread
from greenworker.broker.amqp.codec import MAX_NAME_BYTES
from greenworker.broker.amqp.delays import MAX_LEVEL, DelayTopology, copies_of, level_name, relay_of
from greenworker.broker.amqp.failed_tasks import SUFFIX as FAILED_SUFFIX
from greenworker.broker.amqp.health import connected
from greenworker.broker.amqp.task_stores import topic_queue
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.delivery import QueueSpec
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

INTERVAL = 10.0  # seconds between two uses
STANDBY_INTERVAL = 60.0  # seconds, in a worker that has found another one's token
# RabbitMQ logs an error for each question about a missing queue, so those are repeated after at most this many seconds.
MISSING_DELAYS_INTERVAL = 60.0
MISSING_QUEUE_INTERVAL = 600.0
STOP_TIMEOUT = 0.5  # short, because nothing depends on what the thread is doing
TOKEN_ARGUMENTS = {
    "x-queue-type": "classic",
    "x-message-ttl": int(0.8 * INTERVAL * 1_000),
    "x-expires": int(10 * STANDBY_INTERVAL * 1_000),
    # These two override policies. An expired token must not reach the project's dead-letter exchange.
    "x-dead-letter-exchange": "",
    "x-dead-letter-routing-key": "greenworker.nowhere",
}


class QueueKeeper:
    """Works in a thread, on a brief connection of its own: a quorum queue without a leader can close that."""

    def __init__(
        self,
        urls: Sequence[str],
        connecting: ConnectionOptions,
        queues: Callable[[], Sequence[QueueSpec]],
        topics: Sequence[str],
    ) -> None:
        """``queues`` returns the worker's queues, including the paused ones. ``topics`` are its RevokeStores'."""
        self._urls = urls
        self._connecting = connecting
        self._queues = queues
        self._topics = topics
        self._thread = LoopThread("queue keeper", self._run)
        self._missing: dict[str, tuple[float, Iterator[float]]] = {}  # when to ask again (monotonic), and the backoff

    def start(self) -> None:
        """Start the thread. Idempotent."""
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread. Idempotent."""
        self._thread.stop(STOP_TIMEOUT)

    def _run(self) -> None:
        interval = INTERVAL
        is_failing = False
        while not self._thread.pause(interval):
            try:
                interval = INTERVAL if self._take_turn() else STANDBY_INTERVAL
                is_failing = False
            except BrokerError as exc:
                if not is_failing:
                    logger.warning("Cannot keep the queues of delayed tasks in use; retrying later: %s", exc)
                is_failing = True

    def _take_turn(self) -> bool:
        """Use the queues unless another worker has just done so. Return whether this worker now has the token."""
        queues = [queue for queue in self._queues() if not queue.temporary]
        names = json.dumps(sorted(queue.name for queue in queues))
        token_queue = f"celery_delayed_keeper.{zlib.crc32(names.encode()):08x}"  # permissions are name patterns
        with connected(self._urls, self._connecting) as connection:
            channel = connection.channel()
            try:
                found = channel.queue_declare(token_queue, durable=True, auto_delete=False, arguments=TOKEN_ARGUMENTS)
            except ChannelError:  # its node is down, or this user may not declare it, so each worker acts by itself
                self._use_all(connection, queues)
                return False
            if found.message_count:
                return False
            self._use_all(connection, queues)
            channel.basic_publish(Message(b""), routing_key=token_queue)  # last, because an alarm blocks from here on
        return True

    def _use_all(self, connection: Any, queues: Sequence[QueueSpec]) -> None:
        if self._use_levels(connection):
            for queue in queues:
                self._use(connection, relay_of(queue.name), MISSING_DELAYS_INTERVAL, may_be_quorum=True)
                self._use(connection, copies_of(queue.name), MISSING_QUEUE_INTERVAL)
        for queue in queues:
            # It may be paused. The tasks of a quorum queue are left alone: its delivery limit would drop them.
            self._use(connection, queue.name, MISSING_QUEUE_INTERVAL)
            self._use(connection, queue.name + FAILED_SUFFIX, MISSING_QUEUE_INTERVAL)
            self._use(connection, queue.dead_letter_queue, MISSING_QUEUE_INTERVAL, may_be_quorum=queue.type == "quorum")
        for topic in self._topics:
            self._use(connection, topic_queue(topic).name, MISSING_QUEUE_INTERVAL)

    def _use_levels(self, connection: Any) -> bool:
        """Use the delay queues, and return whether there are any. Restore those that have expired all the same."""
        topology = DelayTopology(connection)
        name = level_name(0)
        if not self._is_due(name):
            return False
        try:
            exists = topology.exists()
        except ChannelError:  # this user may not use them
            exists = False
        if not exists:
            self._note_missing(name, MISSING_DELAYS_INTERVAL)
            return False
        try:
            with connection.channel() as channel:
                for level in range(MAX_LEVEL + 1):
                    channel.basic_get(level_name(level))
        except ChannelError:
            with contextlib.suppress(ChannelError):  # whoever parks a task reports a refusal
                topology.declare_levels()
        return True

    def _use(self, connection: Any, name: str, max_missing_interval: float, *, may_be_quorum: bool = False) -> None:
        if len(name.encode()) > MAX_NAME_BYTES or not self._is_due(name):
            return
        try:
            with connection.channel() as channel:
                if may_be_quorum:
                    channel.basic_get(name)
                else:
                    channel.queue_declare(name, passive=True)
        except ChannelError:  # it does not exist, or is not for this user
            self._note_missing(name, max_missing_interval)

    def _is_due(self, name: str) -> bool:
        return name not in self._missing or self._missing[name][0] <= time.monotonic()

    def _note_missing(self, name: str, max_interval: float) -> None:
        _, delays = self._missing.get(name) or (0.0, backoff(INTERVAL, max_interval))
        self._missing[name] = time.monotonic() + next(delays), delays
