"""The Redis source. It takes batches of messages and sends settlements in one round trip, and waits when idle.

Rule: a broken socket is not a lost connection. Messages are leased to the session (session.py), so when a socket fails,
it is replaced (connections.py) and the session keeps its messages and its outbox. ConnectionLostError is raised only
when the session itself has ended: its lease expired, Redis lost it, or Redis was unreachable for a whole lease.

If a socket fails before the replies arrive, there is no telling what Redis did. Settlements are resent, which is safe
because a tag can be settled only once. Messages that were taken in a lost reply are found in the session's held set and
requeued.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NoReturn

from redis.exceptions import ResponseError

from greenworker.broker.connection import ConnectionLostError, ConnectionOptions
from greenworker.broker.delivery import Delivery, Envelope, QueueSpec, Settlement
from greenworker.broker.redis.connection import LINK_ERRORS, code_of, is_from_replica, meaning_of
from greenworker.broker.redis.consumer.connections import Line, Refusal, Step
from greenworker.broker.redis.consumer.lease import Lease, SessionOverError, keep_session, loss_of_session
from greenworker.broker.redis.consumer.prefetch import Intake, Outbox, Settled
from greenworker.broker.redis.consumer.restore import Restorer
from greenworker.broker.redis.consumer.server_checks import warn_of_eviction, warn_of_unread_lists
from greenworker.broker.redis.consumer.session import News, Session, Take, Taken, Wanted
from greenworker.broker.redis.keys import Layout
from greenworker.broker.redis.message import unpack
from greenworker.broker.redis.routing import FANOUT, bind_calls
from greenworker.broker.redis.scripts import SESSION_OVER
from greenworker.broker.source import SourceOptions
from greenworker.errors import BrokerError
from greenworker.green.backends import is_patched
from greenworker.green.base import LoopWaiter

logger = logging.getLogger(__name__)

REPLY_TIMEOUT = 10.0  # seconds; a shutdown may have to wait this long for a reply, and again for a new connection
CLOSE_TIMEOUT = 2.0  # seconds that ``close`` waits for each reply
FAILOVER_TIMEOUT = 5.0  # seconds to keep reconnecting before failing over to the next broker, if there is one


class RedisSource:
    """Implements broker/source.Source for Redis. Only the loop touches its state, except for the outbox."""

    def __init__(
        self,
        url: str,
        connecting: ConnectionOptions,
        on_delivery: Callable[[Delivery], None],
        waiter: LoopWaiter,
        options: SourceOptions,
    ) -> None:
        """Connect and start a session. Raises BrokerError."""
        self.url = url
        self._connecting = connecting
        self.on_delivery = on_delivery
        self.closed = False
        self._waiter = waiter
        # Seconds of outage after which this source fails.
        self._max_outage = (
            min(options.lease_timeout, FAILOVER_TIMEOUT) if options.alternatives else options.lease_timeout
        )
        self._outbox = Outbox()
        self._intake = Intake(strict_order=options.strict_order)
        self._intake.prefetch_bytes = options.prefetch_bytes
        self._refusal = Refusal()
        self._session = Session(options.lease_timeout, options.visibility_timeout, Layout.of(connecting))
        self._on_reconnect = options.on_back
        # Never wait longer for a reply than the lease lasts.
        self._line = Line(
            url, connecting, min(connecting.heartbeat or REPLY_TIMEOUT, REPLY_TIMEOUT, options.lease_timeout)
        )
        self._restorer = Restorer(self._line, self._session)
        self._lease = Lease(self._line, self._session, self._restorer)
        self._keep_alive_at = 0.0  # monotonic time at which keep_alive next renews the lease
        self._lease.begin(url)

    # --- called from any greenlet or thread

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        if not self.closed:
            self._outbox.put(str(delivery.tag), settlement)
            self._waiter.ring()

    def forget(self, delivery: Delivery) -> None:
        """Record that the publisher's script settled ``delivery`` when it replaced it."""
        if delivery.settled is None:
            delivery.settled = Settlement.REPLACED
            self.disown(delivery)

    def disown(self, delivery: Delivery) -> None:
        """Stop counting ``delivery`` as unsettled. The publisher calls this when the session no longer holds it."""
        if not self.closed:
            self._outbox.put(str(delivery.tag), None)
            self._waiter.ring()

    @property
    def held_key(self) -> str:
        """The key of the set of tags that the session holds, for the publisher."""
        return self._session.layout.prefix + self._session.held

    @property
    def away(self) -> bool:
        return self.closed or not self._line.up

    @property
    def unsettled(self) -> int:
        return len(self._intake)

    @property
    def session(self) -> str:
        return self._session.id

    def wake(self) -> None:
        if not self.closed:
            self._waiter.ring()

    def keep_alive(self) -> None:
        if self.closed or time.monotonic() < self._keep_alive_at:
            return
        self._keep_alive_at = time.monotonic() + min(self._session.lease_timeout / 4, self._session.touch_interval)
        if is_patched():
            self._line.do_unanswered(self._session.renew())
        else:
            keep_session(self.url, self._connecting, self._session)

    def set_prefetch(self, count: int) -> None:
        self._intake.prefetch = max(1, count)
        self.wake()

    def set_prefetch_bytes(self, size: int) -> None:
        self._intake.prefetch_bytes = size
        self.wake()

    # --- called by the consumer's boot steps

    def start(self, queues: Sequence[QueueSpec], prefetch: int) -> None:
        self._intake.prefetch = max(1, prefetch)
        self._consume(queues)
        with self._handling_errors():
            warn_of_eviction(self._line.ask, self.url)
            warn_of_unread_lists(self._line.ask, [queue.name for queue in queues], self._session.layout)

    def add_queue(self, queue: QueueSpec, *, retry: bool = False) -> None:
        self._consume([queue])

    def cancel_queue(self, name: str) -> None:
        self._intake.remove(name)
        self._recall()
        with self._handling_errors():
            self._line.watch(self._intake.names)

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None:
        taken: Sequence[Taken] | None = None
        with self._handling_errors():
            if not self._intake.stopped and self._ready():
                take = self._session.take([Wanted(queue.name, count)], count, strict=False)
                taken = take.read(self._line.ask(take.call)).taken
                self._intake.fetched(taken, origin)
        self._intake.hand_out(self.on_delivery, self)
        return None if taken is None else len(taken)

    def discard(self, queue: QueueSpec) -> None:
        """Nothing to do: on Redis an empty queue does not exist."""

    def release(self, session: str) -> None:
        with self._handling_errors():
            if self._ready():
                self._lease.release(session)

    def decode(self, *raw: Any) -> Envelope:
        return unpack(*raw).envelope

    def _consume(self, queues: Sequence[QueueSpec]) -> None:
        for queue in queues:
            if any(binding.exchange_type == FANOUT for binding in queue.bindings):
                raise BrokerError(
                    f"queue {queue.name}: tasks cannot be consumed from a fanout exchange on Redis, where messages are "
                    "broadcast and are lost if no consumer is listening"
                )
            self._intake.add(queue)
        with self._handling_errors():
            self._line.watch(self._intake.names)  # first, because Redis may refuse to bind a queue
            self._bind()

    def _bind(self) -> None:
        """Bind all consumed queues to their exchanges."""
        for queue in self._intake.queues:
            for call in bind_calls(queue, self._session.layout):
                self._line.ask(call)

    def stop(self) -> None:
        self._intake.stopped = True
        self._recall()

    def _recall(self) -> None:
        """Requeue, instead of dispatching, the messages already taken from queues that are no longer consumed."""
        for tag in self._intake.recall():
            self._outbox.put(tag, Settlement.REQUEUE)

    def close(self) -> None:
        self._intake.stopped = True
        if not self.closed:
            try:
                self._close_session()
            except (*LINK_ERRORS, ResponseError, SessionOverError, ConnectionLostError) as exc:
                logger.warning("Could not requeue messages; they return when their lease expires: %s", exc)
        self._teardown()
        self._waiter.close()

    def _close_session(self) -> None:
        self._line.reply_timeout = min(self._line.reply_timeout, CLOSE_TIMEOUT)
        if not self._line.up:
            time.sleep(self._line.retry_in)  # this is the last attempt
            if not self._reconnect():
                raise ConnectionError("the connection to Redis is broken")
        self._refusal.try_now()
        self._flush_outbox()
        self.closed = True  # drop later settlements, because their messages are about to be requeued
        self._lease.leave(self._intake.unsettled)

    def _teardown(self) -> None:
        self.closed = True
        self._line.close()
        self._outbox.clear()
        self._intake.clear()

    # --- the loop

    def pump(self, timeout: float) -> None:
        with self._handling_errors():
            if self._lease.overdue:  # others may have our messages by now, so check with Redis before dispatching
                self._run_once()
            else:
                self._run_once(meanwhile=self._dispatch)
        # If there is more to do, the next iteration dispatches what this one took, so tasks run while Redis works.
        if self._busy or self._intake.hand_out(self.on_delivery, self):
            self._waiter.give_way()
            return
        with self._handling_errors():
            if self._line.wait(self._waiter, min(timeout, self._next_run_in), hear=self._intake.has_room):
                self._intake.more = True

    def _dispatch(self) -> None:
        """Dispatch the messages that have arrived, and yield so that their tasks can start."""
        if self._intake.hand_out(self.on_delivery, self):
            time.sleep(0)

    def flush(self) -> None:
        with self._handling_errors():
            self._flush_outbox()

    def confirm_acks(self, deliveries: Sequence[Delivery]) -> bool:
        with self._handling_errors():
            while self._ready():
                if not (self._outbox and any(delivery.tag in self._intake for delivery in deliveries)):
                    return True
                self._run_once()
        return False

    def _check_wakeups(self) -> None:
        """Check for wakeups. Raises CONNECTION_ERRORS."""
        self._intake.more = self._line.rang() or self._intake.more

    @property
    def _busy(self) -> bool:
        """Whether there is work to do without waiting."""
        if not self._line.up or self._refusal.retry_in:
            return False
        return bool(self._outbox) or (self._intake.more and self._intake.has_room)

    @property
    def _next_run_in(self) -> float:
        """Seconds until the next iteration is due even without a wakeup."""
        if not self._line.up:
            return self._line.retry_in
        return self._refusal.retry_in or self._lease.due_in

    def _ready(self) -> bool:
        """Return whether commands can be sent now, after reconnecting if that is needed and due."""
        if self._refusal.retry_in:
            return False
        if self._line.up:
            return True
        if not self._reconnect():
            return False
        self._on_reconnect()
        return True

    def _run_once(self, meanwhile: Callable[[], object] = lambda: None) -> None:
        """Do everything that is due, usually in one round trip. See ``RedisConnection.call`` for ``meanwhile``."""
        if not self._ready():
            return
        settled = self._outbox.take()
        try:
            self._settle_and_take(settled, meanwhile)
        except BaseException:
            self._outbox.put_back(settled, self._intake)
            raise

    def _settle_and_take(self, settled: Settled, meanwhile: Callable[[], object]) -> None:
        """Renew the lease if it is due, send the settlements in ``settled``, and take new messages."""
        self._requeue(settled.requeued)
        self._forget(settled.replaced)
        steps: list[Step] = []
        statuses: list[News] = []  # this and ``held`` each get one reply if the lease is due
        held: list[int] = []
        known = self.unsettled
        due = not self._lease.due_in
        if due:
            self._check_wakeups()
            steps.append((self._session.renew(), lambda reply: statuses.append(News.of(reply))))
            steps.append((("ZCARD", self._session.held), held.append))
        steps += [(call, None) for call in self._session.touch_if_due(known)]
        if settled.acked:
            steps.append((self._session.ack(settled.acked), functools.partial(self._on_acked, settled.acked)))
        take = self._intake.plan(self._session, settled.acked, look=due)
        if take is not None:
            polled = due and not self._intake.more
            steps.append((take.call, functools.partial(self._on_taken, take, polled=polled)))
        if steps:
            self._line.carry_out(steps, meanwhile)
            self._refusal.end()
        if statuses:
            if not statuses[0].alive:
                raise SessionOverError
            self._intake.more = self._lease.follow(statuses[0]) or self._intake.more
        # Redis holds more messages for this session than we know of: a take that was sent on a failed connection can
        # still reach Redis after ``reclaim`` has run on the new one.
        if held and held[0] > known:
            self._lease.reclaim(self._intake.unsettled)
            self._intake.more = True

    def _on_taken(self, take: Take, reply: Any, *, polled: bool) -> None:
        result = take.read(reply)
        self._intake.took(take, result)
        if polled:
            self._line.polled(found=bool(result.taken))

    # --- settling

    def _flush_outbox(self) -> None:
        """Send all settlements in the outbox without taking new messages."""
        stopped, self._intake.stopped = self._intake.stopped, True
        try:
            while self._outbox and self._ready():
                self._run_once()
        finally:
            self._intake.stopped = stopped

    def _requeue(self, tags: Sequence[str]) -> None:
        if tags:
            self._restorer.give_back(tags)
            self._forget(tags)
            self._intake.more = True  # our own changes cause no wakeup

    def _on_acked(self, tags: Sequence[str], existed: int) -> None:
        stale = self._outbox.certain(tags) - existed
        if stale > 0:
            logger.warning(
                "%d message(s) acked after the lease had expired: other workers may have run them too", stale
            )
        self._forget(tags)

    def _forget(self, tags: Sequence[str]) -> None:
        """Record that these messages are settled, which frees their prefetch capacity."""
        self._intake.settled(tags)
        self._outbox.answered(tags)

    # --- reconnection and failure

    def _reconnect(self) -> bool:
        """Reconnect if an attempt is due. Return whether the connection is up and the session has resumed.

        Raise ConnectionLostError if the outage has lasted too long, and SessionExpiredError if the session is gone.
        """
        if self._line.down_for > self._max_outage:
            raise ConnectionLostError(f"no connection to Redis for {self._line.down_for:.0f} s")
        return self._line.come_back(self._resume_session)

    def _resume_session(self) -> None:
        """Resume the session on a new connection. Raises SessionExpiredError."""
        self._lease.take_up(self._intake.unsettled)
        self._bind()
        self._intake.more = True

    @contextlib.contextmanager
    def _handling_errors(self) -> Iterator[None]:
        """Wrap a block that talks to Redis, and decide which errors reach the consumer.

        Connection errors and refused commands are swallowed, because later iterations reconnect and retry. If the
        session has expired or the outage has lasted too long, close the source and raise ConnectionLostError.
        """
        if self.closed:
            raise ConnectionLostError("the connection to Redis is closed")
        try:
            yield
        except LINK_ERRORS:
            pass  # already logged by the connection
        except ResponseError as exc:
            if code_of(exc) == SESSION_OVER:
                self._raise_session_lost(exc)
            self._on_refused(exc)
        except SessionOverError as exc:
            self._raise_session_lost(exc)
        except ConnectionLostError:
            self._teardown()
            raise

    def _raise_session_lost(self, exc: Exception) -> NoReturn:
        self._teardown()
        raise loss_of_session() from exc

    def _on_refused(self, exc: ResponseError) -> None:
        """Handle a refused command: log it once and schedule a retry."""
        if is_from_replica(exc):  # after a failover: reconnecting finds the new master
            self._line.broke(meaning_of(exc))
        else:
            self._refusal.begin(exc)
