"""The ledger: the requests that this worker holds or has recently finished, so that no task runs twice.

Finished tasks. Brokers do not confirm acks. When the connection breaks, acks in transit are lost, and the broker
redelivers messages whose tasks have finished. The ledger therefore remembers recently finished tasks, and after a lost
connection such a redelivery is acked without running. Tasks that finished more than ``unconfirmed_age`` before the loss
are not remembered: a dead connection is noticed within three heartbeats, so their acks have arrived. The same applies
to messages that were moved to another queue or parked. To distinguish a redelivery from the moved copy, the ledger also
remembers the source queue, and whether the broker had delayed the message.

Tasks that finish while disconnected. Their retry or links cannot be sent. They are kept until the broker redelivers the
task's message and are sent then, without running the task again. If the message is not back REDELIVERY_TIMEOUT after
the reconnect, another worker has received it. The entry is then dropped, since the task id may be reused.

Reused ids. "dead retry", for example, sends a message with the id of a finished task. It may arrive marked as
redelivered, because another worker had it first or because RabbitMQ was killed. Its different send time identifies it
as new work. (Celery's clients do not set that time, so their messages are compared by id alone.)

Redis and SQLite replace and ack a message atomically. That is not remembered: if such a message is redelivered, the
broker has lost the whole step, including the retry or link, so the task has to run again.

The loop calls add, adopt, move and resume. Settlement calls remove, finish, end_move and await_redelivery. Remote
control, shutdown and the prefetch calculation read. Any of these may be native threads, so a lock guards every lookup
that is combined with a change. Single dict and deque operations need none.
"""

from __future__ import annotations

import functools
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from greenworker.broker.delivery import Delivery, Envelope, Settlement
from greenworker.execution.request import Identity, Request, Stage
from greenworker.protocol.redelivery import RESUMED

# How many acks of a classic queue RabbitMQ may lose when it is killed. It keeps them in memory until there are this
# many (queue_index_max_journal_entries), or until it is idle.
MAX_LOST_ACKS = 32_768
REDELIVERY_TIMEOUT = 600.0  # seconds; a broker may need three heartbeats to notice that the old connection is dead
UNCONFIRMED_AGE = 120.0  # seconds; enough for heartbeats of up to 40 s
DELAYED_HEADER = "x-death"  # the header that RabbitMQ adds in its delay queues
_UNKNOWN = object()  # stands for a missing entry, because None is the send time of a message that states none


class Ledger:
    """The requests that this worker holds, by identity and by stage.

    ``unconfirmed_limit`` is how many finished requests are remembered. Each is kept as a hash, which takes 120 bytes.
    ``unconfirmed_age`` is how many seconds an ack may be in transit before a dead connection is noticed.

    ``worked`` is set when a request is added, and cleared by the loop monitor. ``on_work``, if set, is called once, for
    the next request.
    """

    def __init__(self, unconfirmed_limit: int = MAX_LOST_ACKS, unconfirmed_age: float = UNCONFIRMED_AGE) -> None:
        self.worked = False
        self.on_work: Callable[[], None] | None = None
        self._unconfirmed_age = unconfirmed_age
        self._limit = unconfirmed_limit
        # Finished on the current connection: finish time, hash of the identity, and send time of the message.
        self._unconfirmed: deque[tuple[float, int, Any]] = deque(maxlen=unconfirmed_limit)
        # The hashes in ``_unconfirmed``, plus some that were evicted from it. Built on demand, since it takes 2 MB.
        self._index: set[int] | None = None
        # Finished on lost connections, oldest first: hash -> send time of the message.
        self._expected: OrderedDict[int, Any] = OrderedDict()
        self._lock = threading.Lock()
        self._requests: dict[Request, None] = {}  # in order of arrival
        self._by_identity: dict[Identity, Request] = {}
        # Undecoded deliveries that are being moved to another queue, with their hashes; and, by hash, the redeliveries
        # that have arrived meanwhile.
        self._moving: dict[Delivery, int] = {}
        self._redeliveries: dict[int, list[Delivery]] = {}
        self._dead_lettering: set[Delivery] = set()  # undecoded deliveries that are being dead-lettered
        self.batches: set[object] = set()  # jobs that a strategy has submitted itself (celery_compat/batches)
        # Requests that finished while disconnected, each with the callback that sends its retry or links on redelivery.
        self._awaited: OrderedDict[Identity, tuple[Request, Callable[[], None]]] = OrderedDict()
        self._drained: threading.Event | None = None  # set by remove(), while wait_empty() waits

    def __len__(self) -> int:
        return len(self._requests)

    def add(self, request: Request) -> None:
        """Add a new request."""
        self._requests[request] = None
        self._by_identity[request.identity] = request
        if self._expected:  # a new message with the id of a finished task is new work
            message = request.message
            self._expected.pop(hash(request.identity), None)
            headers = {"id": message.id, "retries": message.retries}
            # A resumed message is the copy of a moved one, whose original may yet be redelivered.
            if RESUMED not in message.headers:
                for each in (headers, {**headers, DELAYED_HEADER: []}):
                    self._expected.pop(_hash_of_move(request.delivery, each), None)
        self.worked = True
        if self.on_work is not None:
            on_work = self.on_work
            self.on_work = None
            on_work()

    def remove(self, request: Request) -> None:
        """Remove a request whose delivery was settled or abandoned. Idempotent."""
        self._requests.pop(request, None)
        identity = request.identity
        if self._by_identity.get(identity) is request:
            self._by_identity.pop(identity, None)
        self._notify_if_empty()

    def adopt(self, identity: Identity, delivery: Delivery, sent_at: Any = None) -> Request | None:
        """Attach a redelivery to the existing request for the same message, and return that request or None.

        ``sent_at``, here and below, is the send time that the message states (``TaskMessage.sent_at``).

        The request's outcome will settle the new delivery, since the old one's connection is gone. If the old one was
        already settled, that settlement was lost, and is repeated on the new delivery immediately.
        """
        with self._lock:
            request = self._by_identity.get(identity)
            if request is None or request.message.sent_at != sent_at:
                return None
            older = request.delivery
            request.delivery = delivery
            request.returned = True
        if older.settled is Settlement.REPLACED:  # the broker lost the replacement, so the task must run again
            delivery.requeue()
        elif older.settled is not None:
            delivery.settle(older.settled)
        elif not older.channel.closed:  # the message was sent twice, and one delivery is enough
            older.ack()
        return request

    def at(self, *stages: Stage) -> list[Request]:
        """Return the requests in any of ``stages``, in order of arrival."""
        return [request for request in list(self._requests) if request.stage in stages]

    def wait_empty(self, timeout: float) -> bool:
        """Wait until no requests remain and no messages are being moved. Only one caller may wait at a time.

        Return False if that takes more than ``timeout`` seconds.
        """
        self._drained = threading.Event()
        try:
            if self._is_empty():
                return True
            return self._drained.wait(timeout)
        finally:
            self._drained = None

    def _notify_if_empty(self) -> None:
        drained = self._drained
        if drained is not None and self._is_empty():
            drained.set()

    def _is_empty(self) -> bool:
        return not (self._requests or self._moving or self._dead_lettering or self.batches)

    def begin_batch(self, job: object) -> None:
        """Record a job that has no request, so that a shutdown waits for it."""
        self.batches.add(job)

    def end_batch(self, job: object) -> None:
        """Record that the job has finished."""
        self.batches.discard(job)
        self._notify_if_empty()

    # --- messages that are being moved to another queue ---------------------------------------------------------

    @property
    def moving(self) -> int:
        """The number of deliveries that are being moved to another queue."""
        return len(self._moving)

    def move(self, delivery: Delivery, headers: Mapping[str, Any]) -> None:
        """Record that a message with these ``headers`` is being moved to another queue."""
        hashed = _hash_of_move(delivery, headers)
        self._moving[delivery] = hashed
        if hashed:
            self._redeliveries.setdefault(hashed, [])

    def end_move(self, delivery: Delivery) -> None:
        """Record that a move has succeeded or failed, and settle the message's redeliveries accordingly."""
        hashed = self._moving.pop(delivery)
        with self._lock:
            redeliveries = self._redeliveries.pop(hashed, ())
        for each in redeliveries:
            if delivery.settled is Settlement.ACK:
                each.settle(Settlement.ACK)
            else:
                each.settle(Settlement.REQUEUE)
        self._notify_if_empty()

    def adopt_move(self, delivery: Delivery) -> bool:
        """If the message is being moved, leave its redelivery for ``end_move`` to settle. Otherwise return False."""
        if not self._moving:
            return False
        hashed = _hash_of_move(delivery, delivery.envelope.headers)
        with self._lock:
            redeliveries = self._redeliveries.get(hashed)
            if redeliveries is not None:
                redeliveries.append(delivery)
        return redeliveries is not None

    def begin_dead_letter(self, delivery: Delivery) -> None:
        """Record that a message is being dead-lettered."""
        self._dead_lettering.add(delivery)

    def end_dead_letter(self, delivery: Delivery) -> None:
        """Record that the message was dead-lettered and acked, or will be redelivered."""
        self._dead_lettering.discard(delivery)
        self._notify_if_empty()

    def ack_moved(self, delivery: Delivery) -> bool:
        """Ack a redelivery of a message that was moved or is being moved. Return False if it is neither."""
        if self.adopt_move(delivery):
            return True
        if self.was_moved(delivery):
            return delivery.ack()
        return False

    # --- tasks that finished while disconnected -----------------------------------------------------------------

    def await_redelivery(self, request: Request, delivery: Delivery, resume: Callable[[], None]) -> bool:
        """Hold a finished request whose retry or links could not be sent, because ``delivery`` is no longer ours.

        If its message is redelivered to this worker, ``resume`` is called to send them. (If another worker receives it,
        that worker runs the task.) Return False, and do nothing, if the message has already been redelivered.
        """
        with self._lock:
            if request.delivery is not delivery:
                return False
            if delivery.channel.closed:  # if it is still open, another worker has the message
                self._awaited[request.identity] = request, resume
            while len(self._awaited) > self._limit:
                self._awaited.popitem(last=False)
            self.remove(request)
        return True

    def resume(self, identity: Identity, delivery: Delivery, sent_at: Any = None) -> bool:
        """Resume a held request, whose message has been redelivered as ``delivery``. Return False if there is none."""
        with self._lock:
            awaited = self._awaited.get(identity)
            if awaited is None:
                return False
            request, resume = awaited
            if request.message.sent_at != sent_at:
                return False
            del self._awaited[identity]
        request.delivery = delivery
        self.add(request)
        resume()
        return True

    # --- finished or moved messages whose ack may be lost -------------------------------------------------------

    def finish(self, request: Request, now: float) -> None:
        """Remove a request whose message was acked at ``now`` (monotonic), and remember it as finished."""
        self._remember(hash(request.identity), request.message.sent_at, request.delivery, now)
        self.remove(request)

    def remember_move(self, delivery: Delivery, envelope: Envelope, now: float) -> None:
        """Remember that the message ``envelope`` was moved or parked, and acked at ``now`` (monotonic)."""
        hashed = _hash_of_move(delivery, envelope.headers)
        if hashed:
            self._remember(hashed, envelope.properties.get("timestamp"), delivery, now)

    def was_finished(self, identity: Identity, sent_at: Any = None) -> bool:
        """Return whether a redelivered task has already finished, so that it must be acked without running."""
        return self._is_expected(hash(identity), sent_at)

    def was_moved(self, delivery: Delivery) -> bool:
        """Return whether a redelivered message was already moved, and only its ack was lost."""
        if not self._expected:
            return False
        envelope = delivery.envelope
        hashed = _hash_of_move(delivery, envelope.headers)
        return self._is_expected(hashed, envelope.properties.get("timestamp"))

    def knows(self, identity: Identity) -> bool:
        """Return whether this worker holds the task or finished it recently. Only the loop may call this."""
        hashed = hash(identity)
        index = self._index
        if index is None:
            index = set()
            self._index = index  # before filling it, so that concurrent additions are not missed
            index.update(each for _, each, _ in list(self._unconfirmed))
        return identity in self._by_identity or hashed in self._expected or hashed in index

    def connection_lost(self, now: float) -> None:
        """Expect redeliveries of recently finished tasks, because a connection or channel was lost."""
        self._index = None
        while self._unconfirmed:
            finished_at, hashed, sent_at = self._unconfirmed.popleft()
            if now - finished_at <= self._unconfirmed_age:
                self._expect_redelivery(hashed, sent_at)

    def connection_restored(self) -> Callable[[], None]:
        """Return a function to call REDELIVERY_TIMEOUT after a reconnect, or once no queue is paused.

        It forgets the messages from lost connections that have not been redelivered. Other workers have received them,
        and a later message with such an id is new work.
        """
        return functools.partial(self._forget, list(self._expected), list(self._awaited))

    def _remember(self, hashed: int, sent_at: Any, delivery: Delivery, now: float) -> None:
        if delivery.channel.closed:
            self._expect_redelivery(hashed, sent_at)
        else:
            self._unconfirmed.append((now, hashed, sent_at))
            index = self._index
            if index is not None:
                index.add(hashed)
                if len(index) > 2 * self._limit:
                    self._index = None

    def _expect_redelivery(self, hashed: int, sent_at: Any) -> None:
        with self._lock:
            self._expected[hashed] = sent_at
            while len(self._expected) > self._limit:
                self._expected.popitem(last=False)

    def _is_expected(self, hashed: int, sent_at: Any) -> bool:
        return bool(self._expected.get(hashed, _UNKNOWN) == sent_at)

    def _forget(self, expected: Sequence[int], awaited: Sequence[Identity]) -> None:
        for hashed in expected:
            self._expected.pop(hashed, None)
        for identity in awaited:
            self._awaited.pop(identity, None)


def _hash_of_move(delivery: Delivery, headers: Mapping[str, Any]) -> int:
    """Return a hash that a moved message shares with its redeliveries, but not with its copy in the new queue.

    ``headers`` are those it arrived with. If they have no id, return 0, which is never remembered: Celery's protocol 1
    has the id in the body, so all such messages would look the same.
    """
    task_id = headers.get("id")
    if task_id is None:
        return 0
    history = f"{DELAYED_HEADER in headers} {headers.get(RESUMED)}"
    retries = headers.get("retries") or 0
    return hash(f"{task_id} {retries} {delivery.routing_key} {history}")
