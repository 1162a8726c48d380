"""Decides which queues are consumed, on which channels, and with what prefetch.

The prefetch is enforced in one of two ways:

* Shared limit: each channel has one limit for all its queues. Used for classic queues before RabbitMQ 4.
* Windows: each queue has its own limit, and a QueueScheduler limits the total that is dispatched. Used for quorum
  queues, RabbitMQ 4, queues of unknown type, weighted queues, strict order, and once one of several queues has had a
  limit of its own.

A change of prefetch never cancels a consumer of a quorum queue that holds messages: if our node died, the queue would
not take them back until the node returned. Such a window therefore shrinks only once its queue is empty, and until then
the QueueScheduler buffers the excess. The exceptions are running out of memory, a single active consumer, and a queue
that is overfull: for OVERFULL_TIMEOUT it has had over twice as many messages here as are wanted. Its window shrinks,
and its buffer is dispatched, so that the worker can hand the excess back (execution/scheduling/look_ahead).

A consumer that replaces others starts empty, and so takes a whole window on top of what they hold. A replacement
therefore waits while more than a window is left over from earlier ones, or repeated changes would take in any backlog.

A large prefetch is spread over several channels. To process an ack, RabbitMQ scans the channel's unacked deliveries,
oldest first. If tasks finish out of order, an ack costs the broker 15 us with 1,000 unacked deliveries and 238 us with
10,000. A limit also has only 16 bits.

The prefetch is throttled while messages are too large for it to fit into ``prefetch_bytes``, because RabbitMQ counts
messages, not bytes. (We cannot simply stop reading: RabbitMQ disconnects a client that reads nothing for 30 s.) When
memory is tight, the prefetch therefore starts small and grows while messages stay small. If they suddenly get large, it
shrinks, and the messages in transit are requeued.

Nothing here runs per message or per loop iteration: the source only checks ``due_at``, ``is_throttled`` and
``prefetch_bytes``.
"""

from __future__ import annotations

import contextlib
import logging
import math
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from amqp.exceptions import ChannelError, NotFound

from greenworker.base.clock import backoff
from greenworker.broker.amqp.channel import ConsumeRefusedError, ReceiverState, SideChannel, TaskChannel
from greenworker.broker.amqp.connection import AmqpConnection
from greenworker.broker.amqp.declare import MissingQueueError, check_consumable, declare, is_classic
from greenworker.broker.amqp.delays import DelayTopology
from greenworker.broker.amqp.queue_scheduler import BACKLOG_TIMEOUT, QueueScheduler
from greenworker.broker.delivery import Delivery, QueueSpec
from greenworker.broker.source import AMPLE_BYTES, SourceOptions
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

MIN_RETRY_DELAY, MAX_RETRY_DELAY = 1.0, 30.0  # seconds between attempts to consume a queue
SHRINK_INTERVAL = 1.0  # seconds between attempts to make a change of a window that had to wait
OVERFULL_TIMEOUT = 10.0  # seconds
QUORUM_PRIORITIES_SINCE = (4, 3)  # the version of RabbitMQ from which quorum queues have strict priorities
MAX_QUORUM_PRIORITY = 31
MAX_WINDOW = 65_535  # basic.qos has a 16-bit count, and 0 would mean unlimited
PREFERRED_MAX_SHARE = 2_000  # max unacked deliveries per channel, unless that needs too many channels
GROWTH_FACTOR = 4  # factor by which a throttled prefetch grows while messages are small
EXPECTED_BYTES = 1024 * 1024  # assumed message size until messages have arrived
PREFERRED_MAX_CHANNELS = 32  # each needs a consumer per queue, so more would cost more at startup than they save


class Consumption:
    """The consumers of one connection. Used only from the consumer loop.

    If a method raises a py-amqp error, the connection is lost.
    """

    def __init__(
        self,
        connection: AmqpConnection,
        on_delivery: Callable[[Delivery], None],
        wake: Callable[[], None],
        options: SourceOptions,
    ) -> None:
        """``wake`` wakes the consumer loop."""
        prefetch_bytes = options.prefetch_bytes
        self.receiver = ReceiverState(connection, on_delivery, wake, self._on_consumer_cancelled)
        self.due_at = 0.0  # when ``maintain`` next has work (monotonic); reset to 0 by every change
        self.prefetch_bytes = prefetch_bytes  # may be set from outside
        self.is_throttled = False  # whether large messages hold the prefetch below the requested value
        self.scheduler: QueueScheduler | None = None  # None while all queues share one limit
        self._connection = connection
        self._on_delivery = on_delivery
        self._options = options
        self._strict = options.strict_order
        self._queues: dict[str, QueueSpec] = {}
        self._unavailable = UnavailableQueues()
        self._channels: list[TaskChannel] = []
        self._side_channel: SideChannel | None = None  # opened on first use
        # For querying queues; opened on first use. It is a separate channel because an error closes it.
        self._query_channel: Any = None
        self._wanted_prefetch = 0  # written by set_prefetch, applied in the next loop iteration
        self._prefetch = 0
        self._wanted_limits: Mapping[str, int] = {}  # the same for set_queue_limits
        self._limits: Mapping[str, int] = {}
        # How many messages fit into prefetch_bytes, judging by the sizes seen so far.
        self._fitting = math.inf if prefetch_bytes >= AMPLE_BYTES else max(1, prefetch_bytes // EXPECTED_BYTES)
        self._binds_delays = False
        self._classic: dict[str, bool] = {}  # whether each queue is known to be classic
        self._shrink_at = math.inf  # when to try again to shrink a window (monotonic)
        self._overfull_since: dict[str, float] = {}  # by queue (monotonic)
        version = str(connection.server_properties.get("version", ""))
        self._version = tuple(int(number) for number in re.findall(r"\d+", version))

    # --- queues -----------------------------------------------------------------------------------------------------

    @property
    def problem(self) -> str:
        """See Source.poll_problem. Any thread may read this."""
        refused = self._unavailable.refused_names
        return f"it cannot consume queue {refused[0]}: RabbitMQ refuses it (see the log)" if refused else ""

    def max_priority(self, name: str) -> int:
        """Return the highest priority that a queue is known to tell apart. Any thread may call this."""
        queue = self._queues.get(name)
        if queue is None:
            return 0
        if queue.type == "quorum" and self._version >= QUORUM_PRIORITIES_SINCE:
            return MAX_QUORUM_PRIORITY
        return queue.max_priority or 0

    def can_hand_back(self, name: str) -> bool:
        """See Source.can_hand_back."""
        window = sum(channel.window(name) for channel in self._channels)
        would_come_back = window > self._limits.get(name, math.inf)
        return not (would_come_back or self._has_backlog(name))

    def start(self, queues: Sequence[QueueSpec], prefetch: int) -> None:
        """Declare and consume ``queues``. Raise MissingQueueError if one is missing and may not be declared."""
        classic = [self._declare(queue) for queue in queues]
        self._classic = {queue.name: each for queue, each in zip(queues, classic, strict=True)}
        self._rebind_delays([queue for queue in queues if queue.name not in self._unavailable])
        self._queues = {queue.name: queue for queue in queues}
        self._choose_limit(all(classic))
        self._wanted_prefetch = max(1, prefetch)
        self._prefetch = self._effective_prefetch()
        self._apply()

    def add(self, queue: QueueSpec, *, retry: bool) -> None:
        """Start consuming another queue. If the broker refuses, raise BrokerError, or with ``retry`` retry later."""
        self.due_at = 0.0
        if retry:
            self.resume([queue])
            return
        try:
            classic = self._prepare(queue)
        except ChannelError as exc:  # for example a reserved name
            raise BrokerError(f"queue {queue.name}: RabbitMQ refused it: {exc}") from exc
        self._queues[queue.name] = queue
        self._choose_limit(classic)
        self._apply()

    def resume(self, queues: Sequence[QueueSpec]) -> None:
        """Start consuming these queues together, so that the first does not take the whole prefetch."""
        self.due_at = 0.0
        has_much_to_lose = bool(
            self._queues or self.unsettled
        )  # a check requeues a message, which can change the order
        self._queues |= {queue.name: queue for queue in queues}
        self._try_queues([queue.name for queue in queues], is_checked=has_much_to_lose)

    def check(self, queues: Sequence[QueueSpec]) -> None:
        """Raise MissingQueueError where ``start`` would."""
        for queue in queues:
            if not queue.declare:
                self._declare(queue)
                self._unavailable.discard(queue.name)

    def cancel(self, name: str) -> None:
        """Stop consuming a queue. Messages already dispatched from it must still be run and settled."""
        self._queues.pop(name, None)
        self._unavailable.discard(name)
        for channel in self._channels:
            channel.cancel(name)
        self._requeue_buffered(name)
        if self.scheduler is not None:
            self._apply()  # redistribute its share

    def cancel_all(self) -> None:
        """Stop consuming, and requeue the messages that have not been dispatched."""
        for channel in self._channels:
            channel.cancel_all()
        self._requeue_buffered()

    def fetch(self, queue: str, count: int, origin: str) -> int | None:
        """Dispatch up to ``count`` messages from a queue that is not consumed, as deliveries of ``origin``.

        Return how many there were, or None if consumption has stopped.
        """
        if self.receiver.stopped:
            return None
        if not self._has_backlog(queue):
            return 0
        if self._side_channel is None:
            self._side_channel = SideChannel(self.receiver)
        return self._side_channel.fetch(queue, count, origin, self._on_delivery)

    def bind_delays(self, queues: Sequence[QueueSpec]) -> None:
        """Bind ``queues`` to Celery's delay exchanges, and from now on each queue that is consumed.

        A missing one is declared, because a client that delays a message does not declare its destination. Raise
        BrokerError if the broker refuses any, after binding the others.
        """
        self._binds_delays = True
        topology = DelayTopology(self._connection)
        refusals = []
        for queue in queues:
            try:
                self._bind_or_declare(topology, queue)
            except (ChannelError, MissingQueueError) as exc:
                refusals.append(f"queue {queue.name} ({exc})")
        if refusals:
            raise BrokerError(f"the delay exchanges for {', '.join(refusals)}")

    def _bind_or_declare(self, topology: DelayTopology, queue: QueueSpec) -> None:
        try:
            topology.bind(queue)
        except NotFound:
            declare(self._connection, queue)
            topology.bind(queue)

    def _on_consumer_cancelled(self, name: str) -> None:
        """Schedule a retry of a queue whose consumer the broker has cancelled."""
        if name in self._queues:
            self._unavailable.cancelled(name)
            self.due_at = 0.0
            self.receiver.wake()

    def _declare(self, queue: QueueSpec) -> bool:
        """Declare ``queue`` and return whether it is known to be a classic queue.

        If the broker refuses, mark the queue as unavailable, to be retried later.
        """
        try:
            return declare(self._connection, queue) and is_classic(self._connection, queue)
        except (ChannelError, MissingQueueError) as exc:
            if isinstance(exc, MissingQueueError) and not self._options.waits_for_queues:
                raise
            self._unavailable.refused(queue.name, exc)
            return False

    def _try_queues(self, names: Sequence[str], *, is_checked: bool = True) -> None:
        """Start consuming these queues. Those that the broker refuses are marked as unavailable and retried later."""
        for name in names:
            try:
                classic = self._prepare(self._queues[name], is_checked=is_checked)
            except (ChannelError, MissingQueueError) as exc:
                self._unavailable.refused(name, exc)
                continue
            if name in self._unavailable:
                self._unavailable.discard(name)
                logger.info("Queue %s is available again, consuming it", name)
            self._choose_limit(classic)
        if any(name not in self._unavailable for name in names):
            self._apply()

    def _prepare(self, queue: QueueSpec, *, is_checked: bool = True) -> bool:
        """Declare a queue that is about to join the consumed ones, and return whether it is known to be classic.

        Raise ChannelError if the broker refuses. That closes only a temporary channel, whereas a refusal on a consuming
        channel would requeue the messages of all running tasks.
        """
        classic = self._classic[queue.name] = declare(self._connection, queue) and is_classic(self._connection, queue)
        self._rebind_delays([queue])
        if is_checked and not queue.auto_delete:  # the check would delete it
            check_consumable(self._connection, queue.name)
        return classic

    def _rebind_delays(self, queues: Sequence[QueueSpec]) -> None:
        """Rebind queues to the delay exchanges, since they may have been deleted while we were not consuming them.

        Delayed messages for these queues would otherwise be lost.
        """
        topology = DelayTopology(self._connection)
        if self._binds_delays or topology.exists():
            for queue in queues:
                # ``bind_delays`` reports a refusal. Otherwise no delayed messages are meant for this user.
                with contextlib.suppress(ChannelError):
                    topology.bind(queue if self._binds_delays else QueueSpec(queue.name))

    # --- prefetch ---------------------------------------------------------------------------------------------------

    @property
    def unsettled(self) -> int:
        """The number of dispatched deliveries that are not settled yet."""
        waiting = 0 if self.scheduler is None else self.scheduler.waiting
        return sum(channel.settlements.unsettled for channel in self.receiver.channels) - waiting

    def set_prefetch(self, count: int) -> None:
        """Change the prefetch in the next loop iteration."""
        self._wanted_prefetch = max(1, count)
        self.due_at = 0.0

    def set_queue_limits(self, limits: Mapping[str, int]) -> None:
        """Change the limits of single queues in the next loop iteration. A shared limit can do that for one."""
        self._wanted_limits = limits if len(self._queues) > 1 or self.scheduler is not None else {}
        self.due_at = 0.0

    def _effective_prefetch(self) -> int:
        """Return the requested prefetch, capped at the number of messages that fit into memory."""
        self.is_throttled = self._fitting < self._wanted_prefetch
        return int(min(self._wanted_prefetch, self._fitting))

    def adapt_to_sizes(self, size: int) -> None:
        """Shrink the prefetch if recent messages are too large, and grow it again if they are small.

        ``size`` is the total body size of all unsettled messages.
        """
        limit, prefetch = self.prefetch_bytes, self._prefetch
        count = sum(channel.settlements.unsettled for channel in self.receiver.channels)
        if size > limit:
            fitting = max(1, min(count, prefetch) * limit // size)
            if fitting * 2 <= prefetch:
                self._shrink(fitting)
        elif count * 2 >= prefetch:  # otherwise the prefetch is not the bottleneck
            fitting = min(prefetch * GROWTH_FACTOR, count * limit // max(1, size))
            if fitting >= min(prefetch * 2, self._wanted_prefetch):
                self._fitting = fitting
                self.due_at = 0.0

    def _shrink(self, fitting: int) -> None:
        receiver = self.receiver
        self._fitting = fitting
        self._prefetch = self._effective_prefetch()
        receiver.requeuing = True  # requeue what arrives before RabbitMQ applies the new limit
        try:
            self._apply()
        finally:
            receiver.requeuing = receiver.stopped

    def dispatch(self, polled_at: float) -> float:
        """Dispatch as many of the deliveries buffered in the QueueScheduler as the prefetch allows.

        Return the seconds after which to call this again even if no message arrives. See QueueScheduler.release for
        ``polled_at``.
        """
        scheduler = self.scheduler
        if scheduler is None:
            return math.inf
        if scheduler.waiting and not self.receiver.stopped:
            scheduler.release(self._prefetch - self.unsettled, self._prefetch, polled_at)
        return BACKLOG_TIMEOUT if scheduler.awaiting else math.inf

    def _requeue_buffered(self, queue: str | None = None) -> None:
        if self.scheduler is not None:
            for delivery in self.scheduler.take_all(queue):
                delivery.requeue()

    def _choose_limit(self, classic: bool) -> None:
        """Switch from the shared limit to windows if the queues require it. The switch is never reversed.

        ``classic`` says whether the newly declared queues are all known to be classic.
        """
        if self.scheduler is None and not (classic and self._shared_limit_works()):
            self._new_scheduler()

    def _shared_limit_works(self) -> bool:
        queues = self._queues.values()
        return (
            not self._strict
            # Switching to windows later briefly cancels all consumers, which would delete an auto-delete queue.
            and all(queue.type == "classic" and not queue.auto_delete for queue in queues)
            and len({queue.weight for queue in queues}) <= 1
            and bool(self._version)
            and self._version[0] < 4
        )

    def _new_scheduler(self) -> None:
        scheduler = self.scheduler = QueueScheduler(self._on_delivery, self._has_backlog, strict=self._strict)
        self.receiver.receive, self.receiver.on_settled = scheduler.add, scheduler.settled

    def _has_backlog(self, queue: str) -> bool:
        """Ask the broker whether ``queue`` has ready messages. Return False if it is missing or access is denied."""
        try:
            if self._query_channel is None:
                self._query_channel = self._connection.channel()
            return bool(self._query_channel.queue_declare(queue, passive=True).message_count)
        except ChannelError:  # py-amqp has reopened the channel
            return False

    # --- channels ---------------------------------------------------------------------------------------------------

    def maintain(self) -> None:
        """Apply a changed prefetch and retry unavailable queues."""
        prefetch = self._effective_prefetch()
        if prefetch != self._prefetch or self._wanted_limits != self._limits or time.monotonic() >= self._shrink_at:
            self._prefetch = prefetch
            self._limits = self._wanted_limits
            if self._limits and self.scheduler is None:
                self._new_scheduler()
            # Waiting for RabbitMQ's reply reads all messages ahead of it, before ``adapt_to_sizes`` can see any.
            self.receiver.max_bytes = 2 * self.prefetch_bytes
            try:
                self._apply()
            finally:
                self.receiver.max_bytes = 0
        if not self.receiver.stopped:
            self._try_queues(self._unavailable.due())
        self.due_at = math.inf if self.receiver.stopped else min(self._unavailable.next_at, self._shrink_at)

    def replace_channels(self) -> None:
        """Resume consuming on new channels. The broker redelivers the unsettled messages of the old ones."""
        for channel in list(self.receiver.channels):
            channel.abandon()
        self._channels, self._side_channel = [], None
        if self.scheduler is not None:
            self._new_scheduler()  # an empty one, because the buffered deliveries are redelivered too
        self._options.on_deliveries_requeued()
        self.due_at = 0.0
        self._apply()

    def _apply(self) -> None:
        """Update channels, limits and consumers to match the current queues and prefetch."""
        if self.receiver.stopped:
            return
        try:
            self._consume()
        except ConsumeRefusedError as exc:
            self._unavailable.refused(exc.queue, exc)
            self.replace_channels()  # the refusal closed one of them, with all its consumers

    def _consume(self) -> None:
        shares = split_prefetch(self._prefetch)
        while len(self._channels) < len(shares):
            self._channels.append(TaskChannel(self.receiver, len(self._channels) + 1))
        consumed = [queue for name, queue in self._queues.items() if name not in self._unavailable]
        if self.scheduler is not None:
            self._shrink_at = math.inf
            if self._options.has_long_tasks:
                wanted = [{queue.name: share for queue in consumed} for share in shares]
            else:
                wanted = [split_windows(share, consumed, strict=self._strict) for share in shares]
            for name in self._limits.keys() & wanted[0].keys():
                left = self._limited_window(name)
                for each in wanted:
                    each[name] = min(each[name], left)
                    left -= each[name]
            self.scheduler.limited = self._limits
            overfull = self._find_overfull({name: sum(each[name] for each in wanted) for name in wanted[0]})
            windows = {}
            for queue in consumed:
                by_channel = [each[queue.name] for each in wanted]
                windows[queue.name] = self._plan_windows(queue, by_channel, is_overfull=queue.name in overfull)
            self.scheduler.set_queues(
                {name: queue.weight for name, queue in self._queues.items()},
                {name: sum(each) for name, each in windows.items()},
            )
            for number, channel in enumerate(self._channels):
                channel.consume_windows(consumed, {name: each[number] for name, each in windows.items()})
            for name in overfull:
                for delivery in self.scheduler.take_all(name):
                    self._on_delivery(delivery)
            return
        for channel in self._channels[len(shares) :]:  # they have no share, and a limit of 0 would mean unlimited
            channel.cancel_all()
        for channel, share in zip(self._channels, shares, strict=False):
            channel.consume_shared(consumed, share)

    def _limited_window(self, name: str) -> int:
        """Return the window for a queue that has a limit.

        A window shrinks by replacing its consumers, and the new one starts empty. So it stays small until the messages
        of the old ones are settled.
        """
        limit = self._limits[name]
        window = sum(channel.window(name) for channel in self._channels)
        held, left_over = map(sum, zip(*(channel.count_held(name) for channel in self._channels), strict=True))
        are_replaced = window > limit or not window  # consumers under the shared limit have no window
        if are_replaced and self._classic.get(name):
            window = 1
            left_over += held
        if left_over:
            self._shrink_at = time.monotonic() + SHRINK_INTERVAL
        return min(limit, max(1, window, limit - left_over))

    def _find_overfull(self, windows: Mapping[str, int]) -> list[str]:
        """Return the queues that are overfull, judging by their limits or else by the ``windows`` that are wanted."""
        now = time.monotonic()
        earlier = self._overfull_since
        self._overfull_since = {}
        for name, window in windows.items():
            most = 2 * self._limits.get(name, window)
            could_be_more = sum(len(channel.holders) for channel in self._channels) > most  # counting is slow
            if could_be_more and sum(sum(channel.count_held(name)) for channel in self._channels) > most:
                self._overfull_since[name] = earlier.get(name, now)
                self._shrink_at = now + SHRINK_INTERVAL
        return [name for name, since in self._overfull_since.items() if now >= since + OVERFULL_TIMEOUT]

    def _plan_windows(self, queue: QueueSpec, wanted: list[int], *, is_overfull: bool) -> list[int]:
        """Return the queue's window on each channel, as close to ``wanted`` as is safe."""
        name, channels = queue.name, self._channels
        too_large = sum(channel.window(name) for channel in channels) > sum(wanted)
        may_cancel = self._classic.get(name) or self.receiver.requeuing or is_overfull
        if queue.has_single_consumer or (too_large and may_cancel):
            if self._may_replace(name, sum(wanted)):
                return wanted + [0] * (len(channels) - len(wanted))
            self._plan_again_later()
            return [channel.window(name) for channel in channels]
        if too_large:
            idle = [(channel, tag) for channel in channels for tag in channel.idle_consumers(name)]
            if idle and not self._has_backlog(name):  # otherwise whole windows are in transit, and would be requeued
                for channel, tag in idle:
                    channel.cancel_if_idle(name, tag)
        windows = [channel.window(name) for channel in channels]
        for number, window in enumerate(wanted):
            windows[number] += max(0, min(window - windows[number], sum(wanted) - sum(windows)))
        if sum(windows) > sum(wanted):
            self._plan_again_later()
        return windows

    def _may_replace(self, name: str, wanted: int) -> bool:
        """Return whether the queue may get new consumers now, whose windows add up to ``wanted``."""
        window = sum(channel.window(name) for channel in self._channels)
        is_urgent = self.receiver.requeuing or window > self._limits.get(name, math.inf)
        if is_urgent or window in {0, wanted}:
            return True
        left_over = sum(channel.count_held(name)[1] for channel in self._channels)
        return left_over <= wanted

    def _plan_again_later(self) -> None:
        self._shrink_at = time.monotonic() + SHRINK_INTERVAL
        self.due_at = min(self.due_at, self._shrink_at)


class UnavailableQueues:
    """The queues that currently cannot be consumed, and when to retry each (with backoff).

    The other queues are consumed in the meantime.
    """

    def __init__(self) -> None:
        self._due: dict[str, float] = {}  # name -> time of the next attempt (monotonic)
        self._delays: dict[str, Iterator[float]] = {}  # for queues that the broker refused, which is logged once

    def __contains__(self, name: str) -> bool:
        return name in self._due

    @property
    def refused_names(self) -> list[str]:
        return list(self._delays)

    def cancelled(self, name: str) -> None:
        """Record that the broker cancelled our consumer. The queue is retried immediately."""
        if name not in self._due:
            logger.warning(
                "RabbitMQ cancelled the consumer of queue %s, resubscribing: the queue was deleted or moved to another "
                "node, or a task ran longer than consumer_timeout",
                name,
            )
            self._due[name] = 0.0

    def refused(self, name: str, reason: Exception) -> None:
        """Record that the broker refused to let us consume the queue.

        Either another consumer has it exclusively, or it is missing and may not be declared, or we lack permission.
        """
        if name not in self._delays:
            logger.error("Cannot consume queue %s, will keep retrying: %s", name, reason)
            self._delays[name] = backoff(MIN_RETRY_DELAY, MAX_RETRY_DELAY)
        self._due[name] = time.monotonic() + next(self._delays[name])

    def discard(self, name: str) -> None:
        """Forget a queue that is being consumed again or is no longer wanted. Unknown names are ignored."""
        self._due.pop(name, None)
        self._delays.pop(name, None)

    def due(self) -> list[str]:
        """Return the queues that are due for a retry."""
        now = time.monotonic()
        return [name for name, at in self._due.items() if at <= now]

    @property
    def next_at(self) -> float:
        """The time of the next retry (monotonic)."""
        return min(self._due.values(), default=math.inf)


def split_prefetch(prefetch: int) -> list[int]:
    """Split the prefetch as evenly as possible, and return each channel's share.

    Shares stay at or below 2,000 until there are 32 channels. They then grow to 65,535 before more channels are added.
    """
    channels = max(
        1, min(PREFERRED_MAX_CHANNELS, math.ceil(prefetch / PREFERRED_MAX_SHARE)), math.ceil(prefetch / MAX_WINDOW)
    )
    share, rest = divmod(prefetch, channels)
    return [share + (number < rest) for number in range(channels)]


def split_windows(prefetch: int, queues: Sequence[QueueSpec], *, strict: bool) -> dict[str, int]:
    """Return each queue's window, the number of its messages that may be unsettled.

    A window is the whole ``prefetch``, because all dispatched messages may come from one queue, plus the queue's share
    of the prefetch, which is buffered in the QueueScheduler. In strict order that share is also the whole prefetch.
    """
    if len(queues) == 1:
        return {queues[0].name: prefetch}
    total = sum(queue.weight for queue in queues)
    shares = {queue.name: prefetch if strict else math.ceil(prefetch * queue.weight / total) for queue in queues}
    return {name: min(MAX_WINDOW, prefetch + share) for name, share in shares.items()}
