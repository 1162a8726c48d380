"""The source for RabbitMQ: receives messages, and writes all settlements that wait together, once a turn of the loop.

consumption.py decides what is consumed, and how many messages at a time.

Nothing is published over this connection: while RabbitMQ has an alarm, it reads nothing from connections that have
published, not even acks.
"""

from __future__ import annotations

import contextlib
import logging
import math
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from amqp.exceptions import AMQPError, ChannelError

from greenworker.broker.amqp.channel import Received
from greenworker.broker.amqp.connection import ChannelLostError, Connection
from greenworker.broker.amqp.consumption import Consumption
from greenworker.broker.amqp.declare import delete_if_empty
from greenworker.broker.amqp.kombu import open_amqp
from greenworker.broker.connection import ConnectionLostError, ConnectionOptions
from greenworker.broker.delivery import Delivery, Envelope, QueueSpec, Settlement
from greenworker.broker.source import SourceOptions
from greenworker.errors import BrokerError
from greenworker.green.base import LoopWaiter

logger = logging.getLogger(__name__)

# At a shutdown, the broker answers only after it has dealt with all our acks. If we gave up the connection before that,
# acks would be lost, and their tasks would run again. Both waits and the rest of the shutdown have to fit into
# HANG_TIMEOUT (worker/shutdown.py).
STOP_TIMEOUT = 10.0  # seconds that the broker may take to end our consumers
IDLE_STOP_TIMEOUT = 2.0  # the same if there was nothing to ack for longer than that, so that nothing can be lost
CLOSE_TIMEOUT = 10.0  # seconds that it may take to confirm the end of the connection
QUORUM_CLOSE_PAUSE = 0.05  # of 500 acks right before a close quorum queues lost 467; after a pause of 20 ms none


class AmqpSource:
    """The Source (broker/source.py) of a RabbitMQ connection.

    Only the loop changes its state, except that ``settle`` adds to the settlements of a channel.
    """

    session = ""

    def __init__(
        self,
        connection: Any,
        on_delivery: Callable[[Delivery], None],
        waiter: LoopWaiter,
        *,
        strict_order: bool = False,
        waits_for_queues: bool = False,
        on_taken_back: Callable[[], None] = lambda: None,
        prefetch_bytes: int = sys.maxsize,
    ) -> None:
        self.connection: Connection = connection.connection
        self.on_delivery = on_delivery
        self.closed = False
        self._kombu = connection
        self._waiter = waiter
        self._consumption = Consumption(
            self.connection,
            on_delivery,
            waiter.ring,
            strict_order=strict_order,
            waits_for_queues=waits_for_queues,
            on_taken_back=on_taken_back,
            prefetch_bytes=prefetch_bytes,
        )
        self._channels = self._consumption.reception.channels
        self._heartbeat_at = 0.0
        self._looked_at = 0.0  # everything that had come by then was read (monotonic)
        self._settled_at = -math.inf  # when settlements were last written (monotonic)

    @classmethod
    def connect(
        cls,
        url: str,
        connecting: ConnectionOptions,
        on_delivery: Callable[[Delivery], None],
        waiter: LoopWaiter,
        options: SourceOptions,
    ) -> AmqpSource:
        """Open the connection, too. Raises BrokerError."""
        connection = open_amqp(url, connecting, waiter)
        return cls(
            connection,
            on_delivery,
            waiter,
            strict_order=options.strict_order,
            waits_for_queues=options.waits_for_queues,
            on_taken_back=options.on_taken_back,
            prefetch_bytes=options.prefetch_bytes,
        )

    # --- called from anywhere -----------------------------------------------------------------------------------

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        delivery.channel.settle(delivery, settlement)

    def wake(self) -> None:
        if not self.closed:
            self._waiter.ring()

    def keep_alive(self) -> None:
        if not self.closed:
            self.connection.keep_alive()

    @property
    def away(self) -> bool:
        return self.closed

    @property
    def unsettled(self) -> int:
        return self._consumption.unsettled

    def set_prefetch(self, count: int) -> None:
        self._consumption.set_prefetch(count)
        self.wake()

    def set_prefetch_bytes(self, size: int) -> None:
        self._consumption.prefetch_bytes = size
        self.wake()

    # --- what the consumer's steps call -------------------------------------------------------------------------

    def start(self, queues: Sequence[QueueSpec], prefetch: int) -> None:
        with self._telling_loss():
            self._consumption.start(queues, prefetch)

    def add_queue(self, queue: QueueSpec, *, retry: bool = False) -> None:
        with self._telling_loss():
            self._consumption.add(queue, retry=retry)

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None:
        with self._telling_loss():
            return self._consumption.fetch(queue.name, count, origin)

    def discard(self, queue: QueueSpec) -> None:
        with self._telling_loss():
            delete_if_empty(self.connection, queue)

    def release(self, session: str) -> None:
        """Does nothing: RabbitMQ redelivers as soon as a connection closes."""

    def decode(self, *raw: Any) -> Envelope:
        return Received(self._consumption.reception.decode, *raw).read()

    def bind_delays(self) -> None:
        """Let messages that clients send to Celery's delay exchanges reach the queues consumed here.

        Raises BrokerError if the broker refuses.
        """
        with self._telling_loss():
            self._consumption.bind_delays()

    def cancel_queue(self, name: str) -> None:
        with self._telling_loss():
            self._consumption.cancel(name)

    def stop(self) -> None:
        reception = self._consumption.reception
        if reception.stopped:
            return
        reception.stop()  # first, since the connection may be lost in what follows
        # The worker is about to end: from now on, a broker that is slower than this counts as lost.
        idle = not self.unsettled and time.monotonic() - self._settled_at > STOP_TIMEOUT
        self.connection.reply_timeout = min(self.connection.reply_timeout, IDLE_STOP_TIMEOUT if idle else STOP_TIMEOUT)
        with self._telling_loss():
            self._consumption.cancel_all()

    def close(self) -> None:
        if not self.closed:
            try:
                self._take_leave()
            except (OSError, AMQPError, BrokerError) as exc:
                logger.debug("Closing the broker connection: %s", exc)
        self._end()
        self._kombu.collect()
        self._waiter.close()

    def _take_leave(self) -> None:
        self.connection.reply_timeout = CLOSE_TIMEOUT
        self.stop()
        self._write()
        if self._consumption.arranger is not None:  # the queues may be quorum queues
            time.sleep(QUORUM_CLOSE_PAUSE)
            self._write()
        self._end()
        self._kombu.release()

    def _end(self) -> None:
        """What is settled from now on is ignored: the broker delivers it again."""
        self.closed = True
        self._consumption.reception.close()

    # --- the loop -----------------------------------------------------------------------------------------------

    def pump(self, timeout: float) -> None:
        with self._telling_loss():
            try:
                self._turn(timeout)
            except (ChannelError, ChannelLostError) as exc:
                self._replace_channels(exc)

    def confirm_acks(self, deliveries: Sequence[Delivery]) -> bool:
        # To write them is not enough: a crash resets the connection, and RabbitMQ drops what it has not handled yet.
        used: set[object] = {delivery.channel for delivery in deliveries}
        with self._telling_loss():
            try:
                self._write()
                for channel in [each for each in self._channels if each in used]:
                    channel.round_trip()
            except (ChannelError, ChannelLostError) as exc:
                self._replace_channels(exc)
                return False
        return True

    def _replace_channels(self, exc: Exception) -> None:
        """The broker has closed a channel. The other channels and the connection stand."""
        logger.warning("RabbitMQ closed a channel, consuming over a new one: %s", _loss_reason(exc))
        self._consumption.replace_channels()
        self.wake()  # for the rest of the turn

    def _turn(self, timeout: float) -> None:
        connection, consumption = self.connection, self._consumption
        size = 0
        for channel in self._channels:
            size += channel.settlements.bytes
        if size > consumption.prefetch_bytes or consumption.is_small:
            consumption.adapt_to_sizes(size)  # before settlements are written: then it sees all that came in a turn
        self._write()
        now = time.monotonic()
        if now >= consumption.due_at:
            consumption.maintain()
        within = min(timeout, max(0.0, consumption.due_at - now))
        if consumption.arranger is not None:
            within = min(within, consumption.hand_out(self._looked_at))
        beat = connection.heartbeat
        if connection.buffered or self._waiter.wait(
            connection.sock.fileno(), min(within, beat / 4) if beat else within
        ):
            self._looked_at = time.monotonic()
            connection.read_ready()
            if consumption.arranger is not None:
                consumption.hand_out(self._looked_at)
            self._waiter.give_way()  # what is done by the end of it is settled in the next turn, before we wait again
        else:
            self._looked_at = time.monotonic()
        # After reading, since anything that waits on the socket is a sign of life.
        if beat and self._looked_at >= self._heartbeat_at:
            self._heartbeat_at = self._looked_at + beat / 4
            connection.heartbeat_tick(rate=2)

    def flush(self) -> None:
        with self._telling_loss():
            self._write()

    def _write(self) -> None:
        """Write the settlements that wait, of all channels at once."""
        frames = b"".join([channel.settlements.frames() for channel in self._channels])
        if frames:
            self._settled_at = time.monotonic()
            self.connection.write(frames)

    @contextlib.contextmanager
    def _telling_loss(self) -> Iterator[None]:
        """Raise ConnectionLostError if the connection is lost or closed."""
        if self.closed:
            raise ConnectionLostError("the broker connection is closed")
        try:
            yield
        except (OSError, AMQPError) as exc:
            self._end()
            raise ConnectionLostError(_loss_reason(exc)) from exc


def _loss_reason(exc: Exception) -> str:
    if isinstance(exc, ChannelLostError) and "timed out" in str(exc):
        return (
            "a task runs for longer than RabbitMQ's consumer_timeout, and other workers may run it again "
            f"(raise consumer_timeout in RabbitMQ's settings): {exc}"
        )
    return f"{type(exc).__name__}: {exc}" if str(exc) else type(exc).__name__
