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
import json
import logging
import re
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NoReturn

from redis.exceptions import ResponseError

from greenworker.broker.connection import ConnectionLostError, ConnectionOptions
from greenworker.broker.delivery import Delivery, Envelope, QueueSpec, Settlement
from greenworker.broker.limits.store import is_ordered_queue
from greenworker.broker.redis.connection import CONNECTION_ERRORS, describe_error, error_code, is_misdirected
from greenworker.broker.redis.consumer.blocking_pops import BlockingPops
from greenworker.broker.redis.consumer.connections import ConsumerConnection, KeyErrorLog, PipelineStep, RefusalBackoff
from greenworker.broker.redis.consumer.lease import (
    Lease,
    Restorer,
    SessionExpiredError,
    renew_session,
    session_lost_error,
)
from greenworker.broker.redis.consumer.line import WaitingLine
from greenworker.broker.redis.consumer.prefetch import BATCH_BYTES, Prefetcher, RedisOutbox, Settled
from greenworker.broker.redis.consumer.session import LeaseStatus, QueueQuota, RedisSession, TakeCall, TakenMessage
from greenworker.broker.redis.keys import PARKED, Layout, queue_keys
from greenworker.broker.redis.message import priority_of, unpack
from greenworker.broker.redis.routing import FANOUT, bind_calls
from greenworker.broker.redis.scripts import SESSION_EXPIRED
from greenworker.broker.search import Search, SearchResult
from greenworker.broker.source import Source, SourceOptions
from greenworker.errors import BrokerError
from greenworker.green.backends import is_patched
from greenworker.green.base import LoopWaiter
from greenworker.settings.secrets import mask_url

logger = logging.getLogger(__name__)

REPLY_TIMEOUT = 10.0  # seconds; a shutdown may have to wait this long for a reply, and again for a new connection
CLOSE_TIMEOUT = 2.0  # seconds that ``close`` waits for each reply
FAILOVER_TIMEOUT = 5.0  # seconds to keep reconnecting before failing over to the next broker, if there is one

# The search for lists that this worker does not read runs at startup, so it covers only a part of a large database.
MAX_SCANS = 20  # SCAN calls
SCAN_COUNT = 1_000  # keys per call


class RedisSource(Source):
    """The source for Redis. Only the loop touches its state, except for the outbox."""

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
        self._max_outage = options.lease_timeout  # seconds of outage after which this source fails
        if options.has_failover:
            self._max_outage = min(options.lease_timeout, FAILOVER_TIMEOUT)
        self._outbox = RedisOutbox()
        self._prefetcher = Prefetcher(options)
        self._refusal = RefusalBackoff()
        self._session = RedisSession(options.lease_timeout, options.visibility_timeout, Layout.of(connecting))
        self._on_reconnect = options.on_reconnect
        self._for_celery = options.for_celery
        # Never wait longer for a reply than the lease lasts.
        reply_timeout = min(connecting.heartbeat or REPLY_TIMEOUT, REPLY_TIMEOUT, options.lease_timeout)
        self._connection = ConsumerConnection(url, connecting, reply_timeout, self._session.channel)
        self._line = WaitingLine(self._connection, self._session, self._on_found)
        self._pops = BlockingPops(url, connecting, self._connection, self._session)
        self._announced: list[str] = []  # the queues whose change Redis has reported since the last take
        self._restorer = Restorer(self._connection, self._session)
        self._lease = Lease(self._connection, self._session, self._restorer)
        self._search_errors = KeyErrorLog(
            "Tasks cannot pass a backlog, because Redis refuses to search for them (an ACL must allow LSET): %s"
        )
        self._keep_alive_at = 0.0  # monotonic time at which keep_alive next renews the lease
        self._lease.begin(url)

    # --- called from any greenlet or thread

    def settle(self, delivery: Delivery, settlement: Settlement) -> None:
        if not self.closed:
            self._outbox.put(str(delivery.tag), settlement)
            self._waiter.notify()

    @property
    def held_key(self) -> str:
        """The key of the set of tags that the session holds, for the publisher."""
        return self._session.layout.prefix + self._session.held

    @property
    def unavailable(self) -> bool:
        return self.closed or not self._connection.up

    @property
    def poll_problem(self) -> str:
        if self._refusal.is_refusing:
            return "Redis refuses its commands (see the log)"
        if self._prefetcher.has_bad_key:
            return "the Redis key of one of its queues is not a list (see the log)"
        return ""

    @property
    def unsettled(self) -> int:
        return len(self._prefetcher) - self._prefetcher.undispatched

    @property
    def session(self) -> str:
        return self._session.id

    def keep_alive(self) -> None:
        if self.closed or time.monotonic() < self._keep_alive_at:
            return
        interval = min(self._session.lease_timeout / 4, self._session.touch_interval)
        self._keep_alive_at = time.monotonic() + interval
        if is_patched():
            self._connection.send_without_reply(self._session.renew())
        else:
            renew_session(self.url, self._connecting, self._session)

    def set_prefetch(self, count: int) -> None:
        self._prefetcher.counts.max_messages = max(1, count)
        self.wake()

    def set_queue_limits(self, limits: Mapping[str, int]) -> None:
        self._prefetcher.counts.queue_limits = limits
        self.wake()

    def priority_level(self, queue: str, priority: int) -> int:
        return self._session.layout.step_of(priority_of({"priority": priority}))

    def set_prefetch_bytes(self, size: int) -> None:
        self._prefetcher.counts.max_bytes = size
        self.wake()

    # --- called by the consumer's boot steps

    def start(self, queues: Sequence[QueueSpec], prefetch: int) -> None:
        self._prefetcher.counts.max_messages = max(1, prefetch)
        self._consume(queues)
        with self._handling_errors():
            if self._for_celery:
                self._pops.count_pops()
            _warn_of_eviction(self._connection, self.url)
            _warn_of_unread_lists(self._connection, [queue.name for queue in queues], self._session.layout)

    def add_queue(self, queue: QueueSpec, *, retry: bool = False) -> None:
        self._consume([queue])

    def cancel_queue(self, name: str) -> None:
        self._prefetcher.remove(name)
        self._recall()

    def fetch(self, queue: QueueSpec, count: int, origin: str) -> int | None:
        taken: Sequence[TakenMessage] | None = None
        with self._handling_errors():
            if not self._prefetcher.stopped and self._ready():
                take = self._session.take([QueueQuota(queue.name, count)], count, strict=False)
                try:
                    reply = self._connection.execute(take.call)
                except ResponseError as exc:
                    if error_code(exc) == "NOPERM":
                        return 0  # nor may anything be parked there, which is logged; the other queues must go on
                    raise
                taken = take.read(reply).taken
                self._prefetcher.fetched(taken, origin)
        self._prefetcher.dispatch(self.on_delivery, self)
        if taken is None:
            return None
        return len(taken)

    def fetch_heads(self, origins: Mapping[str, str]) -> Collection[str]:
        found: set[str] = set()

        def on_reply(take: TakeCall, origin: str, reply: Any) -> None:
            taken = take.messages(reply)
            self._prefetcher.fetched(taken, origin)
            found.update(each.queue for each in taken)

        with self._handling_errors():
            if not self._prefetcher.stopped and self._ready():
                takes = [(self._session.take_head(queue), origin) for queue, origin in origins.items()]
                steps = [(take.call, functools.partial(on_reply, take, origin)) for take, origin in takes]
                self._connection.pipeline(steps, lambda: None)
        self._prefetcher.dispatch(self.on_delivery, self)
        return found

    def search(self, search: Search) -> SearchResult | None:
        free_bytes = self._prefetcher.counts.free_bytes
        if self._prefetcher.stopped or search.queue not in self._prefetcher.names or free_bytes <= 0:
            return None
        result = None
        with self._handling_errors():
            if self._ready() and not self._lease.overdue:
                result = self._search(self._session.search(search, min(BATCH_BYTES, free_bytes)))
        if result is not None:
            self._prefetcher.dispatch(self.on_delivery, self)
        return result

    def _search(self, take: TakeCall) -> SearchResult | None:
        (reply,) = self._connection.call(take.call)
        if isinstance(reply, ResponseError):
            if error_code(reply) == SESSION_EXPIRED or is_misdirected(reply):
                raise reply
            self._search_errors.report(describe_error(reply).encode())  # the queue can still be consumed in order
            return None
        if reply is None:
            return None
        rows, has_more, is_partial, read, skippable = reply
        taken = take.messages(rows)
        self._prefetcher.record(taken)
        return SearchResult(len(taken), bool(has_more), bool(is_partial), read, skippable)

    def discard(self, queue: QueueSpec) -> bool:
        """On Redis an empty queue does not exist. But the head of an ordered one often leaves it for an instant."""
        if not is_ordered_queue(queue.name):
            return True
        is_gone = False
        with self._handling_errors():
            if self._ready():
                is_gone = bool(self._connection.execute(self._session.discard_ordered(queue.name)))
        return is_gone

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
            self._prefetcher.add(queue)
        with self._handling_errors():
            self._bind()

    def _bind(self) -> None:
        """Bind all consumed queues to their exchanges."""
        for queue in self._prefetcher.queues:
            for call in bind_calls(queue, self._session.layout):
                self._connection.execute(call)
        self._return_popped()

    def _return_popped(self) -> None:
        if self._for_celery:
            self._pops.return_popped(self._prefetcher.names)

    def stop(self) -> None:
        self._prefetcher.stopped = True
        self._recall()

    def _recall(self) -> None:
        """Requeue, instead of dispatching, the messages already taken from queues that are no longer consumed."""
        for tag in self._prefetcher.recall():
            self._outbox.put(tag, Settlement.RELEASE)

    def close(self) -> None:
        self._prefetcher.stopped = True
        if not self.closed:
            try:
                self._close_session()
                self.has_closed_cleanly = True
            except (*CONNECTION_ERRORS, ResponseError, SessionExpiredError, ConnectionLostError) as exc:
                logger.warning("Could not requeue messages; they return when their lease expires: %s", exc)
        self._teardown()
        self._waiter.close()

    def _close_session(self) -> None:
        self._connection.reply_timeout = min(self._connection.reply_timeout, CLOSE_TIMEOUT)
        if not self._connection.up:
            time.sleep(self._connection.retry_in)  # this is the last attempt
            if not self._reconnect():
                raise ConnectionError("the connection to Redis is broken")
        self._refusal.try_now()
        self._collect_pops((), waits=True)
        self._return_popped()
        self._flush_outbox()
        self.closed = True  # drop later settlements, because their messages are about to be requeued
        self._lease.end(self._prefetcher.unsettled)
        self._connection.call(*(command for command, _ in self._line.steps(())))
        parked = self._connection.execute(("ZCARD", PARKED))
        if parked:
            logger.info(
                "%d delayed task(s) wait in the Redis key %s, which only greenworker's workers read. If any are left "
                "when you go back to Celery's workers, run: greenworker unpark",
                parked,
                self._session.layout.prefix + PARKED,
            )

    def _teardown(self) -> None:
        self.closed = True
        self._connection.close()
        self._pops.close()
        self._outbox.clear()
        self._prefetcher.clear()

    # --- the loop

    def pump(self, timeout: float) -> None:
        may_join_line = not self._prefetcher.more and self._line.outdated
        if may_join_line:
            time.sleep(0)  # let tasks start first: joining the line would delay them, and one of them may block us
        with self._handling_errors():
            if self._pops.pending and self._connection.up:  # a busy loop never waits, and would not hear of them
                self._notice(self._connection.wakeups())
            if self._lease.overdue:  # others may have our messages by now, so check with Redis before dispatching
                self._run_once()
            else:
                self._run_once(meanwhile=self._dispatch, idle=True)
        if self._busy:  # the next iteration dispatches what this one took, so that tasks run while Redis works
            self._waiter.yield_now()
            return
        dispatched = self._prefetcher.dispatch(self.on_delivery, self)
        if dispatched:
            self._waiter.yield_now()
            return
        with self._handling_errors():
            wakeups = self._connection.wait(self._waiter, min(timeout, self._next_run_in))
            self._notice(wakeups)

    def _dispatch(self) -> None:
        """Dispatch the messages that have arrived, and yield so that their tasks can start."""
        if self._prefetcher.dispatch(self.on_delivery, self):
            time.sleep(0)

    def flush(self) -> None:
        with self._handling_errors():
            self._flush_outbox()

    def confirm_acks(self, deliveries: Sequence[Delivery]) -> bool:
        with self._handling_errors():
            while self._ready():
                if not self._outbox:
                    return True
                is_any_unsettled = any(delivery.tag in self._prefetcher for delivery in deliveries)
                if not is_any_unsettled:
                    return True
                self._run_once()
        return False

    def _notice(self, wakeups: Sequence[bytes]) -> None:
        changed = []
        if wakeups and self._for_celery:
            prefix = self._session.layout.prefix
            changed = [name for name in self._prefetcher.names if (prefix + name).encode() in wakeups]
        if self._line.notice(wakeups):
            self._prefetcher.more = True
            self._announced = changed
        elif changed:
            self._pops.on_changed(changed)
        if self._pops.pending:
            self._collect_pops(wakeups)

    def _collect_pops(self, wakeups: Sequence[bytes], *, waits: bool = False) -> None:
        for message in self._pops.collect(wakeups, waits=waits):
            if message.queue in self._prefetcher.wanted:
                self._prefetcher.record([message])
            else:  # it was when the pop began
                self._restorer.requeue([message.tag], is_redelivery=False)

    def _on_found(self) -> None:
        # A key that is not a list always exists. Then only wakeups and renewals of the lease lead to a take.
        if not self._prefetcher.more and not self._prefetcher.has_bad_key:
            self._prefetcher.more = True

    @property
    def _busy(self) -> bool:
        """Whether there is work to do without waiting."""
        if not self._connection.up or self._refusal.retry_in:
            return False
        if self._outbox:
            return True
        return self._prefetcher.more and bool(self._prefetcher.wanted)

    @property
    def _next_run_in(self) -> float:
        """Seconds until the next iteration is due even without a wakeup."""
        if not self._connection.up:
            return self._connection.retry_in
        retry_in = self._refusal.retry_in
        if retry_in:
            return retry_in
        return min(self._lease.due_in, self._pops.due_in, self._line.due_in(self._prefetcher.wanted))

    def _ready(self) -> bool:
        """Return whether commands can be sent now, after reconnecting if that is needed and due."""
        if self._refusal.retry_in:
            return False
        if self._connection.up:
            return True
        if not self._reconnect():
            return False
        self._on_reconnect()
        return True

    def _run_once(self, meanwhile: Callable[[], object] = lambda: None, *, idle: bool = False) -> None:
        """Do everything that is due, usually in one round trip. See ``RedisConnection.call`` for ``meanwhile``.

        ``idle`` means that the loop waits next if there are no messages, so it is time to join the line.
        """
        if not self._ready():
            return
        settled = self._outbox.take()
        try:
            self._settle_and_take(settled, meanwhile, idle=idle)
        except BaseException:
            self._line.rejoin()
            self._outbox.resend(settled, self._prefetcher)
            raise

    def _settle_and_take(self, settled: Settled, meanwhile: Callable[[], object], *, idle: bool) -> None:
        """Renew the lease if it is due, send the settlements in ``settled``, and take new messages or wait for them."""
        self._requeue(settled.released, is_redelivery=False)
        self._requeue(settled.requeued, is_redelivery=True)
        self._prefetcher.settled(settled.replaced)
        steps: list[PipelineStep] = []
        statuses: list[LeaseStatus] = []  # this and ``held`` each get one reply if the lease is due
        held: list[int] = []
        known = self.unsettled
        is_renewal_due = not self._lease.due_in
        if is_renewal_due:
            self._notice(self._connection.wakeups())
            self._line.rejoin()
            if self._prefetcher.has_bad_key:
                self._prefetcher.more = True
            steps.append((self._session.renew(), lambda reply: statuses.append(LeaseStatus.of(reply))))
            steps.append((("ZCARD", self._session.held), held.append))
        steps += [(call, None) for call in self._session.touch_if_due(known)]
        if settled.acked:
            steps.append((self._session.ack(settled.acked), functools.partial(self._on_acked, settled)))
        take = self._prefetcher.plan(self._session, settled.acked, self._line.joined)
        if take is not None:
            self._line.outdated = True
            steps.append((take.call, functools.partial(self._on_taken, take)))
        elif idle:
            wanted = self._prefetcher.wanted
            self._pops.begin(wanted)
            steps += self._line.steps(wanted)
        if steps:
            self._connection.pipeline(steps, meanwhile)
            self._refusal.end()
        if statuses:
            if not statuses[0].alive:
                raise SessionExpiredError
            may_have_more = self._lease.after_renewal(statuses[0], self._line.backoff)
            if may_have_more:
                self._prefetcher.more = True
            if statuses[0].dead_sessions:
                self._return_popped()
        # Redis may hold more messages for this session than we know of: a take that was sent on a failed connection
        # can still reach Redis after ``reclaim`` has run on the new one.
        holds_unknown_messages = held and held[0] > known
        if holds_unknown_messages:
            self._lease.reclaim([*self._prefetcher.unsettled, *self._pops.tags])
            self._prefetcher.more = True

    def _on_taken(self, take: TakeCall, reply: Any) -> None:
        result = take.read(reply)
        self._prefetcher.record_take(take, result)
        if result.left_at:
            self._line.on_left(result.left_at)
        announced, self._announced = self._announced, []
        if announced and not result.taken:
            self._pops.on_vanished(announced)

    # --- settling

    def _flush_outbox(self) -> None:
        """Send all settlements in the outbox without taking new messages."""
        was_stopped = self._prefetcher.stopped
        self._prefetcher.stopped = True
        try:
            while self._outbox and self._ready():
                self._run_once()
        finally:
            self._prefetcher.stopped = was_stopped

    def _requeue(self, tags: Sequence[str], *, is_redelivery: bool) -> None:
        if tags:
            self._restorer.requeue(tags, is_redelivery=is_redelivery)
            self._prefetcher.settled(tags)
            self._prefetcher.more = True

    def _on_acked(self, settled: Settled, existed: int) -> None:
        stale = len(settled.acked) - existed
        if stale > 0 and not settled.in_doubt:
            logger.warning(
                "%d message(s) acked after the lease had expired: other workers may have run them too", stale
            )
        self._prefetcher.settled(settled.acked)

    # --- reconnection and failure

    def _reconnect(self) -> bool:
        """Reconnect if an attempt is due. Return whether the connection is up and the session has resumed.

        Raise ConnectionLostError if the outage has lasted too long, and SessionExpiredError if the session is gone.
        """
        if self._connection.down_for > self._max_outage:
            raise ConnectionLostError(f"no connection to Redis for {self._connection.down_for:.0f} s")
        return self._connection.reconnect(self._resume_session)

    def _resume_session(self) -> None:
        """Resume the session on a new connection. Raises SessionExpiredError."""
        self._pops.close()  # the server may be another one now
        self._lease.resume(self._prefetcher.unsettled)
        self._bind()
        self._line.rejoin()
        self._prefetcher.more = True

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
        except CONNECTION_ERRORS:
            pass  # already logged by the connection
        except ResponseError as exc:
            if error_code(exc) == SESSION_EXPIRED:
                self._raise_session_lost(exc)
            self._on_refused(exc)
        except SessionExpiredError as exc:
            self._raise_session_lost(exc)
        except ConnectionLostError:
            self._teardown()
            raise

    def _raise_session_lost(self, exc: Exception) -> NoReturn:
        self._teardown()
        raise session_lost_error() from exc

    def _on_refused(self, exc: ResponseError) -> None:
        """Handle a refused command: log it once and schedule a retry."""
        if is_misdirected(exc):  # after a failover: reconnecting finds the new master
            self._connection.disconnect(describe_error(exc))
        else:
            self._refusal.begin(exc)


# --- checks of the server at startup


def _warn_of_eviction(conn: ConsumerConnection, url: str) -> None:
    """Warn if Redis may evict queues when it runs out of memory."""
    try:
        info = conn.execute(("INFO", "memory")).decode()
    except ResponseError:  # INFO is not among the permissions that greenworker requires
        return
    values = dict(re.findall(r"^(maxmemory|maxmemory_policy):(\S+)", info, re.MULTILINE))
    policy = values.get("maxmemory_policy", "")
    has_memory_limit = values.get("maxmemory", "0") != "0"
    if has_memory_limit and policy.startswith("allkeys"):
        logger.warning(
            "%s evicts any key when its memory is full, including queues with all their tasks: set its "
            "maxmemory-policy to noeviction instead of %s",
            mask_url(url),
            policy,
        )


def _warn_of_unread_lists(conn: ConsumerConnection, queues: Sequence[str], layout: Layout) -> None:
    """Warn about tasks for ``queues`` in lists that this worker does not read, because clients use another key layout.

    In a large database, only some of the keys are checked.
    """
    consumed = {layout.prefix + key for queue in queues for key in queue_keys(queue, layout)}
    names = "|".join(map(re.escape, queues))
    pattern = re.compile(rf"(?P<prefix>.*?)(?P<queue>{names})(?:(?P<sep>\D+)(?P<step>\d))?", re.DOTALL)
    cursor = b"0"
    warned: set[tuple[str, str, str]] = set()
    for _ in range(MAX_SCANS):
        try:
            cursor, keys = conn.execute(("SCAN", cursor, "COUNT", SCAN_COUNT, "TYPE", "list"))
        except ResponseError:  # Redis < 6, or no permission
            return
        for raw_key in keys:
            key = raw_key.decode(errors="replace")
            if key in consumed:
                continue
            match = pattern.fullmatch(key)
            if match is None or not _is_for(match["queue"], conn, key, layout):
                continue
            prefix, queue, sep, step = match.group("prefix", "queue", "sep", "step")
            other_layout = (prefix, queue, sep or "")
            if other_layout in warned:
                continue
            warned.add(other_layout)
            priority_options = ""
            if sep:
                priority_options = f", sep = {sep!r}, and priority_steps with {step}"
            logger.warning(
                "Tasks for queue %s are in the list %r, which this worker does not read. To consume them, "
                "use the same transport options as the clients that sent them: [broker] global_keyprefix = %s%s",
                queue,
                key,
                prefix,
                priority_options,
            )
        if cursor == b"0":
            return


def _is_for(queue: str, conn: ConsumerConnection, key: str, layout: Layout) -> bool:
    """Return whether the first message in the list ``key`` was sent to ``queue``, not a similarly named one."""
    if not key.startswith(layout.prefix):  # belongs to another user of the database
        return False
    raw = conn.execute(("LINDEX", key.removeprefix(layout.prefix), 0)) or b""
    quoted_queue = json.dumps(queue).encode()
    return re.search(rb'"routing_key": ?' + re.escape(quoted_queue), raw) is not None
