"""The source for Redis: takes messages in batches, settles others in the same round trip, waits on a bell when idle.

The rule this file keeps: a broken socket is not a lost connection. Messages are leased to the session (session.py).
When the line to Redis breaks, it is replaced (line.py), and the session keeps its messages and its outbox.
ConnectionLostError is raised only when the session itself is over: its lease ran out, Redis has lost it, or Redis was
away for as long as the lease lasts.

If the line breaks before the replies have arrived, it is not known what Redis has done. Settlements are then sent
again, which is harmless, since a tag can be settled only once. Messages that were taken, but whose reply was lost, are
found among those that the session holds, and put back on their queues.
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

REPLY_TIMEOUT = 10.0  # seconds; a shutdown may have to wait so long for a reply, and then for a new connection
CLOSE_TIMEOUT = 2.0  # seconds that ``close`` waits for each reply
SHORT_STAY = 5.0  # seconds to try to reconnect before the next broker is tried, if there are others


class RedisSource:
    """Implements broker/source.Source for a Redis server. Its state belongs to the loop, except for the outbox."""

    def __init__(
        self,
        url: str,
        connecting: ConnectionOptions,
        on_delivery: Callable[[Delivery], None],
        waiter: LoopWaiter,
        options: SourceOptions,
    ) -> None:
        """Connect, and begin a session. Raises BrokerError."""
        self.url = url
        self._connecting = connecting
        self.on_delivery = on_delivery
        self.closed = False
        self._waiter = waiter
        # Seconds that the line may be down before this source gives up.
        self._stay = min(options.lease_timeout, SHORT_STAY) if options.alternatives else options.lease_timeout
        self._outbox = Outbox()
        self._intake = Intake(strict_order=options.strict_order)
        self._intake.prefetch_bytes = options.prefetch_bytes
        self._refusal = Refusal()
        self._session = Session(options.lease_timeout, options.visibility_timeout, Layout.of(connecting))
        self._on_back = options.on_back
        # A reply never takes longer than the lease lasts.
        self._line = Line(
            url, connecting, min(connecting.heartbeat or REPLY_TIMEOUT, REPLY_TIMEOUT, options.lease_timeout)
        )
        self._restorer = Restorer(self._line, self._session)
        self._lease = Lease(self._line, self._session, self._restorer)
        self._alive_at = 0.0  # monotonic time from which keep_alive renews the lease again
        self._lease.begin(url)

    # --- called from anywhere -----------------------------------------------------------------------------------

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        if not self.closed:
            self._outbox.put(str(delivery.tag), settlement)
            self._waiter.ring()

    def forget(self, delivery: Delivery) -> None:
        """Called by the publisher: the script that replaced ``delivery`` has settled it, too."""
        if delivery.settled is None:
            delivery.settled = Settlement.REPLACED
            self.disown(delivery)

    def disown(self, delivery: Delivery) -> None:
        """Called by the publisher: the session does not have ``delivery`` any more. It stops counting as unsettled."""
        if not self.closed:
            self._outbox.put(str(delivery.tag), None)
            self._waiter.ring()

    @property
    def held_key(self) -> str:
        """The key of the set of tags that the session holds. The publisher needs it."""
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
        if self.closed or time.monotonic() < self._alive_at:
            return
        self._alive_at = time.monotonic() + min(self._session.lease_timeout / 4, self._session.touch_interval)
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

    # --- what the consumer's steps call -------------------------------------------------------------------------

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
                    f"queue {queue.name}: tasks cannot be consumed from a fanout exchange on Redis, where a message is "
                    "broadcast, and gone for whoever does not listen"
                )
            self._intake.add(queue)
        with self._handling_errors():
            self._line.watch(self._intake.names)  # first, since Redis may refuse to bind a queue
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
        """Put back what the last turn took from queues that are not consumed any more, instead of handing it out."""
        for tag in self._intake.recall():
            self._outbox.put(tag, Settlement.REQUEUE)

    def close(self) -> None:
        self._intake.stopped = True
        if not self.closed:
            try:
                self._take_leave()
            except (*LINK_ERRORS, ResponseError, SessionOverError, ConnectionLostError) as exc:
                logger.warning("Messages not given back, their lease has to run out first: %s", exc)
        self._end()
        self._waiter.close()

    def _take_leave(self) -> None:
        self._line.reply_timeout = min(self._line.reply_timeout, CLOSE_TIMEOUT)
        if not self._line.up:
            time.sleep(self._line.retry_in)  # there is no later try
            if not self._come_back():
                raise ConnectionError("the connection to Redis is broken")
        self._refusal.try_now()
        self._write_outbox()
        self.closed = True  # settlements from now on are dropped, because the messages are put back
        self._lease.leave(self._intake.unsettled)

    def _end(self) -> None:
        self.closed = True
        self._line.close()
        self._outbox.clear()
        self._intake.clear()

    # --- the loop -----------------------------------------------------------------------------------------------

    def pump(self, timeout: float) -> None:
        with self._handling_errors():
            if self._lease.overdue:  # others may have our messages by now: ask Redis before they are handed out
                self._turn()
            else:
                self._turn(meanwhile=self._hand_out)
        # If there is more to do, the next turn hands out what this one took: the tasks run while Redis works.
        if self._busy or self._intake.hand_out(self.on_delivery, self):
            self._waiter.give_way()
            return
        with self._handling_errors():
            if self._line.wait(self._waiter, min(timeout, self._next_turn_in), hear=self._intake.has_room):
                self._intake.more = True

    def _hand_out(self) -> None:
        """Pass on the messages that have arrived, and give their tasks a turn."""
        if self._intake.hand_out(self.on_delivery, self):
            time.sleep(0)

    def flush(self) -> None:
        with self._handling_errors():
            self._write_outbox()

    def confirm_acks(self, deliveries: Sequence[Delivery]) -> bool:
        with self._handling_errors():
            while self._ready():
                if not (self._outbox and any(delivery.tag in self._intake for delivery in deliveries)):
                    return True
                self._turn()
        return False

    def _listen(self) -> None:
        """Note whether the bell rang. Raises LINK_ERRORS."""
        self._intake.more = self._line.rang() or self._intake.more

    @property
    def _busy(self) -> bool:
        """Whether there is something to do now, without waiting."""
        if not self._line.up or self._refusal.retry_in:
            return False
        return bool(self._outbox) or (self._intake.more and self._intake.has_room)

    @property
    def _next_turn_in(self) -> float:
        """Seconds until the next turn is due even if nothing wakes the loop."""
        if not self._line.up:
            return self._line.retry_in
        return self._refusal.retry_in or self._lease.due_in

    def _ready(self) -> bool:
        """Whether commands can be sent now. If the line is down and it is time for a try, reconnects first."""
        if self._refusal.retry_in:
            return False
        if self._line.up:
            return True
        if not self._come_back():
            return False
        self._on_back()
        return True

    def _turn(self, meanwhile: Callable[[], object] = lambda: None) -> None:
        """Do everything that is due. In most turns this takes one round trip. For ``meanwhile`` see ``Link.call``."""
        if not self._ready():
            return
        settled = self._outbox.take()
        try:
            self._settle_and_take(settled, meanwhile)
        except BaseException:
            self._outbox.put_back(settled, self._intake)
            raise

    def _settle_and_take(self, settled: Settled, meanwhile: Callable[[], object]) -> None:
        """Renew the lease if that is due, settle the messages of ``settled``, take new ones."""
        self._give_back(settled.requeued)
        self._forget(settled.replaced)
        steps: list[Step] = []
        news: list[News] = []  # this one and ``held`` get one reply each, if the lease is due
        held: list[int] = []
        known = self.unsettled
        due = not self._lease.due_in
        if due:
            self._listen()
            steps.append((self._session.renew(), lambda reply: news.append(News.of(reply))))
            steps.append((("ZCARD", self._session.held), held.append))
        steps += [(call, None) for call in self._session.touch_if_due(known)]
        if settled.acked:
            steps.append((self._session.ack(settled.acked), functools.partial(self._acked, settled.acked)))
        take = self._intake.plan(self._session, settled.acked, look=due)
        if take is not None:
            polled = due and not self._intake.more
            steps.append((take.call, functools.partial(self._took, take, polled=polled)))
        if steps:
            self._line.carry_out(steps, meanwhile)
            self._refusal.end()
        if news:
            if not news[0].alive:
                raise SessionOverError
            self._intake.more = self._lease.follow(news[0]) or self._intake.more
        # Redis has more messages for this session than we know of. A take whose line broke can still reach Redis after
        # ``reclaim`` has run on the next line.
        if held and held[0] > known:
            self._lease.reclaim(self._intake.unsettled)
            self._intake.more = True

    def _took(self, take: Take, reply: Any, *, polled: bool) -> None:
        result = take.read(reply)
        self._intake.took(take, result)
        if polled:
            self._line.polled(found=bool(result.taken))

    # --- settling

    def _write_outbox(self) -> None:
        """Send all settlements of the outbox, and take no messages meanwhile."""
        stopped, self._intake.stopped = self._intake.stopped, True
        try:
            while self._outbox and self._ready():
                self._turn()
        finally:
            self._intake.stopped = stopped

    def _give_back(self, tags: Sequence[str]) -> None:
        if tags:
            self._restorer.give_back(tags)
            self._forget(tags)
            self._intake.more = True  # the bell does not ring for our own changes

    def _acked(self, tags: Sequence[str], there: int) -> None:
        stale = self._outbox.certain(tags) - there
        if stale > 0:
            logger.warning("%d messages were acked after their lease had run out: others may have run them too", stale)
        self._forget(tags)

    def _forget(self, tags: Sequence[str]) -> None:
        """The messages of ``tags`` are settled: they take no room any more."""
        self._intake.settled(tags)
        self._outbox.answered(tags)

    # --- reconnecting and giving up

    def _come_back(self) -> bool:
        """Reconnect, if it is time for a try; returns whether the line is up and the session goes on.

        Raises ConnectionLostError if the line was down for too long, SessionOverError if the session is over.
        """
        if self._line.down_for > self._stay:
            raise ConnectionLostError(f"no connection to Redis for {self._line.down_for:.0f} s")
        return self._line.come_back(self._take_up)

    def _take_up(self) -> None:
        """Continue the session on a new connection. Raises SessionOverError."""
        self._lease.take_up(self._intake.unsettled)
        self._bind()
        self._intake.more = True

    @contextlib.contextmanager
    def _handling_errors(self) -> Iterator[None]:
        """Wraps everything that talks to Redis, and decides which errors the consumer gets.

        A broken line and a refused command are not passed on: later turns reconnect and try again. If the session is
        over, or the line was down for too long, the source is closed and ConnectionLostError raised.
        """
        if self.closed:
            raise ConnectionLostError("the connection to Redis is closed")
        try:
            yield
        except LINK_ERRORS:
            pass  # the line has logged it
        except ResponseError as exc:
            if code_of(exc) == SESSION_OVER:
                self._lose(exc)
            self._refused(exc)
        except SessionOverError as exc:
            self._lose(exc)
        except ConnectionLostError:
            self._end()
            raise

    def _lose(self, exc: Exception) -> NoReturn:
        self._end()
        raise loss_of_session() from exc

    def _refused(self, exc: ResponseError) -> None:
        """Redis has refused a command: log it once, and have it tried again later."""
        if is_from_replica(exc):  # after a failover: reconnecting leads to the new master
            self._line.broke(meaning_of(exc))
        else:
            self._refusal.begin(exc)
