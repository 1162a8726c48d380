"""The RabbitMQ source: receives messages, and flushes all pending settlements once per loop iteration.

consumption.py decides which queues are consumed and with what prefetch.

Nothing is ever published on this connection. During a resource alarm, RabbitMQ stops reading from connections that have
published, so it would not even see our acks.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from amqp.exceptions import AMQPError, ChannelError

from greenworker.broker.amqp.channel import AmqpRawMessage
from greenworker.broker.amqp.connection import AmqpConnection, ChannelLostError
from greenworker.broker.amqp.consumption import Consumption
from greenworker.broker.amqp.declare import delete_if_empty
from greenworker.broker.amqp.kombu import open_amqp
from greenworker.broker.connection import ConnectionLostError, ConnectionOptions
from greenworker.broker.delivery import Delivery, Envelope, QueueSpec
from greenworker.broker.source import Source, SourceOptions
from greenworker.errors import BrokerError
from greenworker.green.base import LoopWaiter

logger = logging.getLogger(__name__)

# At shutdown the broker replies only after it has processed all our acks. Dropping the connection earlier would lose
# acks, and their tasks would run again. Both waits, plus the rest of the shutdown, must fit into HANG_TIMEOUT
# (worker/shutdown.py).
STOP_TIMEOUT = 10.0  # seconds for the broker to cancel our consumers
IDLE_STOP_TIMEOUT = 2.0  # used instead if there was nothing to ack for STOP_TIMEOUT, so no ack can be lost
CLOSE_TIMEOUT = 10.0  # seconds for the broker to confirm the close
QUORUM_CLOSE_PAUSE = 0.05  # the shortest pause; without one, quorum queues lost 467 of 500 acks sent before a close
# Seconds from the last ack to a close. RabbitMQ's channel holds acks back while 32 wait for a quorum queue's disk, and
# drops them if it closes. Nothing confirms an ack, and 0.15 s was too short on a busy machine.
QUORUM_ACK_TIME = 0.5


class AmqpSource(Source):
    """The source for a RabbitMQ connection.

    Only the consumer loop changes its state, except that settling a delivery appends to its channel's settlements.
    """

    def __init__(
        self,
        url: str,
        connecting: ConnectionOptions,
        on_delivery: Callable[[Delivery], None],
        waiter: LoopWaiter,
        options: SourceOptions,
    ) -> None:
        """Connect to the broker. Raise BrokerError on failure."""
        self._kombu = open_amqp(url, connecting, waiter)
        self.connection: AmqpConnection = self._kombu.connection
        self.closed = False
        self._waiter = waiter
        self._consumption = Consumption(self.connection, on_delivery, waiter.notify, options)
        self._channels = self._consumption.receiver.channels
        self._heartbeat_at = 0.0  # when the heartbeat is next checked (monotonic)
        self._polled_at = 0.0  # everything that had arrived by this time has been read (monotonic)
        self._settled_at = -math.inf  # when settlements were last written (monotonic)

    # --- called from any greenlet or thread -------------------------------------------------------------------------

    def keep_alive(self) -> None:
        if not self.closed:
            self.connection.keep_alive()

    @property
    def unsettled(self) -> int:
        return self._consumption.unsettled

    @property
    def poll_problem(self) -> str:
        return self._consumption.problem

    def set_prefetch(self, count: int) -> None:
        self._consumption.set_prefetch(count)
        self.wake()

    def set_queue_limits(self, limits: Mapping[str, int]) -> None:
        self._consumption.set_queue_limits(limits)
        self.wake()

    def set_prefetch_bytes(self, size: int) -> None:
        self._consumption.prefetch_bytes = size
        self.wake()

    def priority_level(self, queue: str, priority: int) -> int:
        return min(priority, self._consumption.max_priority(queue))

    # --- called by the consumer's boot steps ------------------------------------------------------------------------

    def start(self, queues: Sequence[QueueSpec], prefetch: int) -> None:
        with self._detect_loss():
            self._consumption.start(queues, prefetch)

    def add_queue(self, queue: QueueSpec, *, retry: bool = False) -> None:
        with self._detect_loss():
            self._consumption.add(queue, retry=retry)

    def resume_queues(self, queues: Sequence[QueueSpec]) -> None:
        with self._detect_loss():
            self._consumption.resume(queues)

    def check_queues(self, queues: Sequence[QueueSpec]) -> None:
        with self._detect_loss():
            self._consumption.check(queues)

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None:
        with self._detect_loss():
            return self._consumption.fetch(queue.name, count, origin)

    def discard(self, queue: QueueSpec) -> bool:
        with self._detect_loss():
            return delete_if_empty(self.connection, queue)

    def can_hand_back(self, queue: str) -> bool:
        with self._detect_loss():
            return self._consumption.can_hand_back(queue)

    def decode(self, *raw: Any) -> Envelope:
        return AmqpRawMessage(self._consumption.receiver.decode, *raw).read()

    def bind_delays(self, queues: Sequence[QueueSpec]) -> None:
        """Bind ``queues`` to Celery's delay exchanges, so that clients' delayed messages reach them.

        Raise BrokerError if the broker refuses.
        """
        with self._detect_loss():
            self._consumption.bind_delays(queues)

    def cancel_queue(self, name: str) -> None:
        with self._detect_loss():
            self._consumption.cancel(name)

    def stop(self) -> None:
        receiver = self._consumption.receiver
        if receiver.stopped:
            return
        receiver.stop()  # first, because the connection may be lost below
        # The worker is shutting down: from here on, treat a slower broker as lost.
        is_idle = not self.unsettled and time.monotonic() - self._settled_at > STOP_TIMEOUT
        timeout = STOP_TIMEOUT
        if is_idle:
            timeout = IDLE_STOP_TIMEOUT
        self.connection.reply_timeout = min(self.connection.reply_timeout, timeout)
        with self._detect_loss():
            self._consumption.cancel_all()

    def close(self) -> None:
        if not self.closed:
            try:
                self._close_gracefully()
                self.has_closed_cleanly = True
            except (OSError, AMQPError, BrokerError) as exc:
                logger.debug("Error while closing the broker connection: %s", exc)
        self._mark_closed()
        self._kombu.collect()
        self._waiter.close()

    def _close_gracefully(self) -> None:
        self.connection.reply_timeout = CLOSE_TIMEOUT
        self.stop()
        self._write()
        if self._consumption.scheduler is not None:  # the queues may be quorum queues
            time.sleep(max(QUORUM_CLOSE_PAUSE, self._settled_at + QUORUM_ACK_TIME - time.monotonic()))
            self._write()
        self._mark_closed()
        self._kombu.release()

    def _mark_closed(self) -> None:
        """Ignore all further settlements. The broker redelivers their messages."""
        self.closed = True
        self._consumption.receiver.close()

    # --- consumer loop ----------------------------------------------------------------------------------------------

    def pump(self, timeout: float) -> None:
        with self._detect_loss():
            try:
                self._iterate(timeout)
            except (ChannelError, ChannelLostError) as exc:
                self._replace_channels(exc)

    def confirm_acks(self, deliveries: Sequence[Delivery]) -> bool:
        # Writing is not enough: a crash resets the connection, and RabbitMQ drops whatever it has not processed yet.
        used: set[object] = {delivery.channel for delivery in deliveries}
        with self._detect_loss():
            try:
                for channel in [each for each in self._channels if each in used]:
                    channel.round_trip(self._take_frames())
            except (ChannelError, ChannelLostError) as exc:
                self._replace_channels(exc)
                return False
        return True

    def _replace_channels(self, exc: Exception) -> None:
        """Recover after the broker has closed a channel. The connection and the other channels are still open."""
        logger.warning("RabbitMQ closed a channel, consuming on a new one: %s", _loss_reason(exc))
        self._consumption.replace_channels()
        self.wake()  # the rest of this iteration was skipped

    def _iterate(self, timeout: float) -> None:
        connection = self.connection
        consumption = self._consumption
        size = 0
        for channel in self._channels:
            size += channel.settlements.bytes
        if size > consumption.prefetch_bytes or consumption.is_throttled:
            consumption.adapt_to_sizes(size)  # before the write, so that it sees everything from the last iteration
        self._write()
        now = time.monotonic()
        if now >= consumption.due_at:
            consumption.maintain()
        wait = min(timeout, max(0.0, consumption.due_at - now))
        if consumption.scheduler is not None:
            next_dispatch_in = consumption.dispatch(self._polled_at)
            wait = min(wait, next_dispatch_in)
        heartbeat = connection.heartbeat
        has_input = connection.buffered
        if not has_input:
            if heartbeat:
                wait = min(wait, heartbeat / 4)
            has_input = self._waiter.wait(connection.sock.fileno(), wait)
        if has_input:
            self._polled_at = time.monotonic()
            connection.read_ready()
            if consumption.scheduler is not None:
                consumption.dispatch(self._polled_at)
            self._waiter.yield_now()  # tasks that finish meanwhile are settled next iteration, before we wait
        else:
            self._polled_at = time.monotonic()
        # Check the heartbeat only after reading, because any data on the socket shows that the broker is alive.
        if heartbeat and self._polled_at >= self._heartbeat_at:
            self._heartbeat_at = self._polled_at + heartbeat / 4
            connection.heartbeat_tick(rate=2)

    def flush(self) -> None:
        with self._detect_loss():
            self._write()

    def _write(self) -> None:
        """Flush the pending settlements of all channels in one write."""
        if frames := self._take_frames():
            self.connection.write(frames)

    def _take_frames(self) -> bytes:
        frames = b"".join([channel.settlements.frames() for channel in self._channels])
        if frames:
            self._settled_at = time.monotonic()
        return frames

    @contextlib.contextmanager
    def _detect_loss(self) -> Iterator[None]:
        """Raise ConnectionLostError if the connection is closed, or is lost inside the block."""
        if self.closed:
            raise ConnectionLostError("the broker connection is closed")
        try:
            yield
        except (OSError, AMQPError) as exc:
            self._mark_closed()
            raise ConnectionLostError(_loss_reason(exc)) from exc


def _loss_reason(exc: Exception) -> str:
    if isinstance(exc, ChannelLostError) and "timed out" in str(exc):
        return (
            "a task ran longer than RabbitMQ's consumer_timeout, so other workers may run it again "
            f"(increase consumer_timeout in RabbitMQ's configuration): {exc}"
        )
    if str(exc):
        return f"{type(exc).__name__}: {exc}"
    return type(exc).__name__
