"""The ledger: which requests this worker has, and which it has finished lately, so that no task runs twice.

Finished tasks. Brokers do not confirm acks. When the connection breaks, acks that were on their way are lost, and the
broker delivers messages again whose tasks have finished. So the ledger remembers what finished lately. After a lost
connection, such a redelivery is acked and not run. Tasks that finished more than ``unproven_age`` before the loss are
not remembered: a dead connection is noticed within three heartbeats, so their acks have arrived. The same is done for
messages that were moved to another queue, or parked there. To tell a redelivery of such a message from the moved one,
the queue that it came from is remembered, too, and whether the broker had held it back.

Tasks that end without a connection. Their retry or links cannot be sent then. They are kept until the broker delivers
the task's message again, and are sent at that time; the task does not run again. If the message has not come back
COME_AGAIN_TIMEOUT after the reconnect, another worker has got it. Then all this is forgotten, since the task's id may
be used again.

Ids that are used again. "dead retry", for example, sends a message with the id of a task that has finished. It may
come marked as redelivered, because another worker had it first, or because RabbitMQ was killed. It was sent at another
time, and by that it is known to be new work. (Celery's clients do not write the time; of their messages the id alone
counts.)

Redis and SQLite replace a message and ack it in one step. That is not remembered: if such a message comes again, the
broker has lost that step, and with it the retry or the link, so the task has to run again.

The loop calls add, adopt, move and resume; whoever settles calls remove, finish, end_move and await_redelivery; remote
control, shutdown and prefetch read. These may be native threads. So there is a lock for everything that is looked up
and changed in one go; single operations of a dict or deque need none.
"""

from __future__ import annotations

import functools
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from greenworker.broker.delivery import Delivery, Envelope, Settlement
from greenworker.execution.request import Identity, Request, Stage

# How many acks of a classic queue RabbitMQ may lose when it is killed: it keeps them in memory until there are so many
# (queue_index_max_journal_entries), or until it has time.
FORGOTTEN_ACKS = 32_768
COME_AGAIN_TIMEOUT = 600.0  # seconds; a broker may need three heartbeats to notice that the old connection is dead
UNPROVEN_AGE = 120.0  # seconds; enough for heartbeats of up to 40 s
HELD_BACK = "x-death"  # the header that RabbitMQ adds in its delay queues
_UNKNOWN = object()


class Ledger:
    """The requests that this worker has, by their identity and their stage.

    ``unproven_limit``: how many finished ones are remembered. Only a hash of each is kept, which takes 120 bytes.
    ``unproven_age``: for how many seconds an ack may be on its way before a dead connection is noticed.
    ``worked``: whether a request was added since the loop's watch has last set this to False. ``on_work``, if it is
    set, is called once, at the next request.
    """

    def __init__(
        self,
        unproven_limit: int = FORGOTTEN_ACKS,
        unproven_age: float = UNPROVEN_AGE,
    ) -> None:
        self.worked = False
        self.on_work: Callable[[], None] | None = None
        self._unproven_age = unproven_age
        self._limit = unproven_limit
        # What finished over this connection: when, the hash of its identity, and when its message was sent.
        self._unproven: deque[tuple[float, int, Any]] = deque(maxlen=unproven_limit)
        # The hashes in ``_unproven``, and some that have dropped out of it. Made when needed, since it takes 2 MB.
        self._index: set[int] | None = None
        # What finished over lost connections, the oldest first: by that hash, when the message was sent.
        self._unheard: OrderedDict[int, Any] = OrderedDict()
        self._lock = threading.Lock()
        self._requests: dict[Request, None] = {}  # in the order they came
        self._by_identity: dict[Identity, Request] = {}
        # Deliveries that are being moved to another queue, of which no request was made, each with its hash; and by
        # that hash the redeliveries that have come in the meantime.
        self._moving: dict[Delivery, int] = {}
        self._came_again: dict[int, list[Delivery]] = {}
        self._buried: set[Delivery] = set()  # being moved to a dead-letter queue; no request was made of these either
        # Requests that ended without a connection, with what sends their retry or links when their message comes again.
        self._awaited: OrderedDict[Identity, tuple[Request, Callable[[], None]]] = OrderedDict()
        self._drained: threading.Event | None = None  # set by remove(), while wait_empty() waits

    def __len__(self) -> int:
        return len(self._requests)

    def add(self, request: Request) -> None:
        """A request was made of a delivery."""
        self._requests[request] = None
        self._by_identity[request.identity] = request
        if self._unheard:  # a new message with the id of a finished task is new work
            message = request.message
            self._unheard.pop(hash(request.identity), None)
            headers = {"id": message.id, "retries": message.retries}
            for each in (headers, {**headers, HELD_BACK: []}):
                self._unheard.pop(_hash_of_move(request.delivery, each), None)
        self.worked = True
        if self.on_work is not None:
            on_work, self.on_work = self.on_work, None
            on_work()

    def remove(self, request: Request) -> None:
        """The request's delivery is settled, or was given up. Harmless twice."""
        self._requests.pop(request, None)
        identity = request.identity
        if self._by_identity.get(identity) is request:
            self._by_identity.pop(identity, None)
        self._note_end()

    def adopt(self, identity: Identity, delivery: Delivery, sent_at: Any = None) -> Request | None:
        """Give a redelivery to the request that was made of the same message before; None if there is none.

        ``sent_at``, here and below: when the message was sent, as it says itself (``TaskMessage.sent_at``).

        The request's outcome then settles the new delivery, as the older one came over a connection that is gone. If
        the older one was settled already, that settlement was lost, so the new delivery is settled in the same way at
        once.
        """
        with self._lock:
            request = self._by_identity.get(identity)
            if request is None or request.message.sent_at != sent_at:
                return None
            older, request.delivery, request.returned = request.delivery, delivery, True
        if older.settled is Settlement.REPLACED:  # the broker has lost what replaced it, so the task has to run again
            delivery.requeue()
        elif older.settled is not None:
            delivery.settle(older.settled)
        elif not older.channel.closed:  # the message was sent twice: one of the two deliveries is enough
            older.ack()
        return request

    def at(self, *stages: Stage) -> list[Request]:
        """The requests at any of ``stages``, in the order they came."""
        return [request for request in list(self._requests) if request.stage in stages]

    def wait_empty(self, timeout: float) -> bool:
        """Wait until there are no requests and no messages on the move. One caller at a time.

        Returns False after ``timeout`` seconds.
        """
        self._drained = threading.Event()
        try:
            return self._is_empty() or self._drained.wait(timeout)
        finally:
            self._drained = None

    def _note_end(self) -> None:
        drained = self._drained
        if drained is not None and self._is_empty():
            drained.set()

    def _is_empty(self) -> bool:
        return not (self._requests or self._moving or self._buried)

    # --- messages that are being moved to another queue ---------------------------------------------------------

    @property
    def moving(self) -> int:
        """How many deliveries are being moved to another queue."""
        return len(self._moving)

    def move(self, delivery: Delivery, headers: Mapping[str, Any]) -> None:
        """Begin to move a message, with these ``headers``, to another queue."""
        hashed = self._moving[delivery] = _hash_of_move(delivery, headers)
        if hashed:
            self._came_again.setdefault(hashed, [])

    def end_move(self, delivery: Delivery) -> None:
        """The message was moved and acked, or will be delivered again. Settle its redeliveries in the same way."""
        hashed = self._moving.pop(delivery)
        with self._lock:
            came_again = self._came_again.pop(hashed, ())
        for each in came_again:
            each.settle(Settlement.ACK if delivery.settled is Settlement.ACK else Settlement.REQUEUE)
        self._note_end()

    def adopt_move(self, delivery: Delivery) -> bool:
        """Have ``end_move`` settle a redelivery of a message that is being moved. False if it is something else."""
        if not self._moving:
            return False
        hashed = _hash_of_move(delivery, delivery.envelope.headers)
        with self._lock:
            came_again = self._came_again.get(hashed)
            if came_again is not None:
                came_again.append(delivery)
        return came_again is not None

    def bury(self, delivery: Delivery) -> None:
        """Begin to move a message to a dead-letter queue."""
        self._buried.add(delivery)

    def end_burial(self, delivery: Delivery) -> None:
        """The message is in the dead-letter queue and acked, or will be delivered again."""
        self._buried.discard(delivery)
        self._note_end()

    def ack_moved(self, delivery: Delivery) -> bool:
        """Ack a redelivery of what was moved, or will be soon; False, and nothing is done, if it is something else."""
        return self.adopt_move(delivery) or (self.was_moved(delivery) and delivery.ack())

    # --- tasks that have ended without a connection -------------------------------------------------------------

    def await_redelivery(self, request: Request, delivery: Delivery, resume: Callable[[], None]) -> bool:
        """The task has ended, but ``delivery`` is not ours any more, so its retry or links could not be sent.

        If its message is delivered to this worker again, ``resume`` is called, to send them. (If another worker gets
        it, that one runs the task.) Returns False, and does nothing, if the message has come again already.
        """
        with self._lock:
            if request.delivery is not delivery:
                return False
            if delivery.channel.closed:  # if the connection stands, another worker has got the message
                self._awaited[request.identity] = request, resume
            while len(self._awaited) > self._limit:
                self._awaited.popitem(last=False)
            self.remove(request)
        return True

    def resume(self, identity: Identity, delivery: Delivery, sent_at: Any = None) -> bool:
        """Go on with such a request, now that its message has come as ``delivery``. False if there is none."""
        with self._lock:
            awaited = self._awaited.get(identity)
            if awaited is None or awaited[0].message.sent_at != sent_at:
                return False
            del self._awaited[identity]
        request, resume = awaited
        request.delivery = delivery
        self.add(request)
        resume()
        return True

    # --- finished or moved messages whose ack may be lost -------------------------------------------------------

    def finish(self, request: Request, now: float) -> None:
        """The task has run, and its message was acked at ``now`` (monotonic): remember that, and remove the request."""
        self._remember(hash(request.identity), request.message.sent_at, request.delivery, now)
        self.remove(request)

    def remember_move(self, delivery: Delivery, envelope: Envelope, now: float) -> None:
        """Remember that the message ``envelope`` was moved or parked, and acked at ``now`` (monotonic)."""
        hashed = _hash_of_move(delivery, envelope.headers)
        if hashed:
            self._remember(hashed, envelope.properties.get("timestamp"), delivery, now)

    def was_finished(self, identity: Identity, sent_at: Any = None) -> bool:
        """Whether a redelivered task has finished already, and only its ack was lost. It must be acked, and not run."""
        return self._is_expected(hash(identity), sent_at)

    def was_moved(self, delivery: Delivery) -> bool:
        """Whether a redelivered message was moved already, and only its ack was lost."""
        if not self._unheard:
            return False
        envelope = delivery.envelope
        return self._is_expected(_hash_of_move(delivery, envelope.headers), envelope.properties.get("timestamp"))

    def knows(self, identity: Identity) -> bool:
        """Whether this worker has the task, or finished it lately. For the loop alone."""
        hashed, index = hash(identity), self._index
        if index is None:
            index = self._index = set()  # before it is filled, so that it misses nothing that a thread adds meanwhile
            index.update(each for _, each, _ in list(self._unproven))
        return identity in self._by_identity or hashed in self._unheard or hashed in index

    def connection_lost(self, now: float) -> None:
        """A connection, or a channel of it, was lost: expect redeliveries of what finished lately."""
        self._index = None
        while self._unproven:
            finished_at, hashed, sent_at = self._unproven.popleft()
            if now - finished_at <= self._unproven_age:
                self._expect_again(hashed, sent_at)

    def connection_back(self) -> Callable[[], None]:
        """There is a connection again. Returns a function to call COME_AGAIN_TIMEOUT later, or once no queue is paused.

        It forgets what was lost with earlier connections and has not come again: other workers have got those messages,
        and a message that comes with such an id after that is new work.
        """
        return functools.partial(self._forget, list(self._unheard), list(self._awaited))

    def _remember(self, hashed: int, sent_at: Any, delivery: Delivery, now: float) -> None:
        if delivery.channel.closed:
            self._expect_again(hashed, sent_at)
        else:
            self._unproven.append((now, hashed, sent_at))
            if (index := self._index) is not None:
                index.add(hashed)
                if len(index) > 2 * self._limit:
                    self._index = None

    def _expect_again(self, hashed: int, sent_at: Any) -> None:
        with self._lock:
            self._unheard[hashed] = sent_at
            while len(self._unheard) > self._limit:
                self._unheard.popitem(last=False)

    def _is_expected(self, hashed: int, sent_at: Any) -> bool:
        return bool(self._unheard.get(hashed, _UNKNOWN) == sent_at)

    def _forget(self, unheard: Sequence[int], awaited: Sequence[Identity]) -> None:
        for hashed in unheard:
            self._unheard.pop(hashed, None)
        for identity in awaited:
            self._awaited.pop(identity, None)


def _hash_of_move(delivery: Delivery, headers: Mapping[str, Any]) -> int:
    """A hash that a moved message has in common with its redeliveries, but not with the message in its new queue.

    ``headers`` are those that it came with. The hash is 0, under which nothing is remembered, if they have no id: in
    Celery's protocol 1 the id is in the body, so these messages would all look the same.
    """
    task_id = headers.get("id")
    if task_id is None:
        return 0
    return hash(f"{task_id} {headers.get('retries') or 0} {delivery.routing_key} {HELD_BACK in headers}")
