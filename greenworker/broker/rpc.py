"""The rpc:// result store: like Celery's rpc backend, it sends results over the broker to the task's sender.

The worker publishes each result to the default exchange, with the task's ``reply_to`` as the routing key and the task
id as ``correlation_id``. If the task has no ``reply_to`` or the queue is gone, the result is not wanted, which is not
an error.

Each sending process has one reply queue and caches the latest results from it. The queue is declared as in Celery's rpc
backend: it is durable, but the broker deletes it when its consumer disconnects or when it has been unused for the
result expiry time. As with Celery, results that arrive while the connection is down are therefore lost. Use a
persistent result store if that is unacceptable.
"""

from __future__ import annotations

import logging
import threading
import time
import uuid
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NamedTuple

from amqp.exceptions import ChannelError
from kombu.entity import Exchange, Queue
from kombu.messaging import Consumer

from greenworker.base.clock import backoff
from greenworker.base.threads import LoopThread
from greenworker.broker.delivery import Envelope
from greenworker.broker.driver import Driver
from greenworker.broker.publisher import Outgoing, Publisher
from greenworker.broker.results.record import Record, RefusedRecordError
from greenworker.broker.results.store import (
    BufferedResults,
    Document,
    OnAnnouncement,
    ResultsOptions,
    is_final,
    require_final,
)
from greenworker.errors import BrokerError, PublishError, ResultsError
from greenworker.protocol.results import READY_STATES, SUCCESS, ResultMeta
from greenworker.settings.secrets import mask

logger = logging.getLogger(__name__)

TRANSIENT, PERSISTENT = 1, 2

MAX_CACHED_REPLIES = 10_000  # states
MAX_CACHED_BYTES = 64 * 1024 * 1024  # total size of their documents
MAX_EVICTED_IDS = 100_000  # ids, at 0.2 KB each

POLL_TIMEOUT = 0.5  # seconds per wait for messages
READY_TIMEOUT = 10.0
RECONNECT_DELAY, RECONNECT_DELAY_MAX = 0.1, 5.0
JOIN_TIMEOUT = 3.0

type OnReply = Callable[[str, bytes | str, str, str], None]  # task id, document, content type, content encoding


class RpcResults(BufferedResults):
    """The ResultStore (broker/results/store.py) for ``rpc://``."""

    def __init__(self, broker: Driver, publisher: Callable[[], Publisher], options: ResultsOptions) -> None:
        """``publisher`` returns the publisher for ``broker``, opening it if necessary."""
        super().__init__(f"rpc:// over {mask(tuple(broker.urls))}", options)
        self._broker = broker
        self._publisher = publisher
        self._delivery_mode = PERSISTENT if options.persistent else TRANSIENT
        self._name = name = str(uuid.uuid4())
        queue = Queue(  # type: ignore[no-untyped-call]
            name,
            Exchange(""),  # type: ignore[no-untyped-call]
            name,
            durable=True,
            auto_delete=True,
            expires=options.expires,
        )
        self._replies = ReplyQueue(lambda: queue, broker.connect, self._on_reply)
        self._lock = threading.Lock()  # guards the cache
        self._cache = ReplyCache()

    def start(self) -> None:
        """Start the writer. The publisher connects on first use, and the reply queue in ``reply_to``."""
        self.writer.start()

    def reply_to(self) -> str:
        self._replies.ensure(READY_TIMEOUT)
        return self._name

    def stop(self) -> None:
        self.writer.stop()
        self._replies.stop(JOIN_TIMEOUT)

    # --- writing (in the writer's thread) ---------------------------------------------------------------------------

    def write(self, batch: Sequence[Record]) -> Mapping[Record, Exception]:
        outgoing = {record: self._outgoing(record) for record in batch if record.meta.reply_to}
        if not outgoing:
            return {}
        try:
            self._publisher().publish(list(outgoing.values()))
        except PublishError as exc:
            unpublished = set(outgoing.values() if exc.unpublished is None else exc.unpublished)
            # RabbitMQ refuses a message with a channel error, and Redis refuses it if the target key is not a list. We
            # only know which message was refused if it was the only one.
            refused = len(outgoing) == 1 and (isinstance(exc.__cause__, ChannelError) or "WRONGTYPE" in str(exc))
            reason = RefusedRecordError(str(exc)) if refused else exc
            return {record: reason for record, message in outgoing.items() if message in unpublished}
        return {}

    def _outgoing(self, record: Record) -> Outgoing:
        envelope = Envelope(
            record.body,
            record.content_type,
            record.content_encoding,
            {},
            {
                "correlation_id": record.meta.correlation_id or record.task_id,
                "delivery_mode": self._delivery_mode,
                "priority": 0,
            },
        )
        address = record.meta.reply_to or ""
        expires = self.options.expires
        queue = self._broker.reply_queue(address, expires) if expires else None
        return Outgoing(envelope, address, queue=queue, mandatory=False)

    # --- reading ----------------------------------------------------------------------------------------------------

    def get(self, task_id: str) -> ResultMeta | None:
        with self._lock:
            reply = self._cache.read(task_id)
        if reply is None:
            return None
        return self.decode_document(task_id, reply.document, reply.content_type, reply.content_encoding)

    def wait(self, task_id: str, timeout: float) -> ResultMeta:
        deadline = time.monotonic() + timeout
        with self._replies.listening(task_id) as next_state:
            meta = self.get(task_id)
            while not is_final(meta) and (remaining := deadline - time.monotonic()) > 0:
                document = next_state(remaining)
                if document is not None:
                    meta = self.decode(task_id, document)
        return require_final(meta, task_id, timeout)

    def read_documents(self, task_ids: Sequence[str]) -> Mapping[str, Document | ResultsError]:
        found: dict[str, Document | ResultsError] = {}
        for task_id in task_ids:
            try:
                with self._lock:
                    reply = self._cache.read(task_id)
            except ResultsError as exc:  # raised to this task's callers
                found[task_id] = exc
                continue
            if reply is not None:
                found[task_id] = Document(reply.document, reply.content_type, reply.content_encoding)
        return found

    def subscribed(self, task_id: str, on_announcement: OnAnnouncement) -> AbstractContextManager[object]:
        return self._replies.subscribed(task_id, on_announcement)

    def forget(self, task_id: str) -> None:
        with self._lock:
            self._cache.forget(task_id)

    def _on_reply(self, task_id: str, document: bytes | str, content_type: str, content_encoding: str) -> None:
        """Handle a reply, in the reply queue's thread. Raise ResultsError if the message is not a result."""
        meta = self.decode_document(task_id, document, content_type, content_encoding)
        with self._lock:
            known = self._cache.get(meta.task_id)
            if known is not None and (known.status == SUCCESS or (known.status in READY_STATES and not is_final(meta))):
                return  # an older state that arrived late
            self._cache.put(meta.task_id, Reply(meta.status, document, content_type, content_encoding))
        # Pass it directly: it may be evicted before the waiter wakes up.
        self._replies.notify(meta.task_id, Document(document, content_type, content_encoding))


class Reply(NamedTuple):
    """A task state as received. Each caller decodes its own copy, because a raised exception retains stack frames."""

    status: str
    document: bytes | str
    content_type: str
    content_encoding: str


class ReplyCache:
    """The latest state of each task, bounded in count and size. Guarded by the owner's lock.

    The ids of evicted results are remembered longer, so that asking for one raises an error instead of waiting forever.
    """

    def __init__(self) -> None:
        self._replies: OrderedDict[str, Reply] = OrderedDict()  # by task id, newest last
        self._bytes = 0
        self._evicted: OrderedDict[str, None] = OrderedDict()  # ids, newest last

    def __len__(self) -> int:
        return len(self._replies)

    def get(self, task_id: str) -> Reply | None:
        """Return the latest state, if it is cached."""
        return self._replies.get(task_id)

    def read(self, task_id: str) -> Reply | None:
        """Like ``get``, but raise ResultsError if the result arrived and has been evicted."""
        if task_id in self._evicted:
            raise ResultsError(
                f"the result of task {task_id} arrived but was evicted: with [results] url = rpc:// the sender caches "
                f"the latest {MAX_CACHED_REPLIES:,} results, up to {MAX_CACHED_BYTES >> 20} MiB. Read results "
                "sooner, send tasks whose result is never read with ignore_result, or use a result store such as Redis"
            )
        return self._replies.get(task_id)

    def put(self, task_id: str, reply: Reply) -> None:
        """Cache ``reply``, replacing the task's previous state."""
        self.forget(task_id)
        self._replies[task_id] = reply
        self._bytes += len(reply.document)
        while len(self._replies) > MAX_CACHED_REPLIES or (self._bytes > MAX_CACHED_BYTES and len(self._replies) > 1):
            self._evict_oldest()

    def forget(self, task_id: str) -> None:
        """Remove all traces of this task."""
        self._evicted.pop(task_id, None)
        reply = self._replies.pop(task_id, None)
        if reply is not None:
            self._bytes -= len(reply.document)

    def _evict_oldest(self) -> None:
        task_id, reply = self._replies.popitem(last=False)
        self._bytes -= len(reply.document)
        if reply.status in READY_STATES:  # otherwise the final result is still to come
            self._evicted[task_id] = None
            if len(self._evicted) > MAX_EVICTED_IDS:
                self._evicted.popitem(last=False)


class _Waiter:
    """A caller that waits for a task's states. ``state`` is the latest."""

    def __init__(self) -> None:
        self.state: Any = None
        self.arrived = threading.Event()
        self.arrived.set()  # a state may have arrived just before

    def notify(self, state: Any) -> None:
        self.state = state
        self.arrived.set()

    def next_state(self, timeout: float) -> Any:
        self.arrived.wait(timeout)
        self.arrived.clear()
        return self.state


class ReplyQueue:
    """A reply queue, consumed by one thread on behalf of all waiters in the process, of an App or a Celery project.

    Safe to use from any greenlet or thread.
    """

    def __init__(self, queue: Callable[[], Queue], connect: Callable[[], Any], on_reply: OnReply) -> None:
        """``connect`` opens a kombu connection. ``on_reply`` runs in the queue's thread, and calls ``notify``."""
        self._queue = queue
        self._connect = connect
        self._on_reply = on_reply
        self._thread = LoopThread("replies", self._serve)
        self._ready = threading.Event()
        self._error: Exception | None = None  # the last connection error; written by the thread
        self._lock = threading.Lock()  # guards ``_waiters``
        self._waiters: dict[str, list[Callable[[Any], None]]] = {}

    def ensure(self, timeout: float) -> None:
        """Ensure that the queue exists and is consumed. Raise BrokerError after ``timeout`` seconds."""
        if not self._ready.is_set():
            self._thread.start()
            if not self._ready.wait(timeout):
                raise BrokerError(f"cannot declare this process's reply queue for results: {self._error}")

    def stop(self, timeout: float) -> None:
        """Stop the thread, after which the broker deletes the queue. ``ensure`` recreates it."""
        self._thread.stop(timeout)

    @contextmanager
    def listening(self, task_id: str) -> Iterator[Callable[[float], Any]]:
        """Yield a function that waits up to some seconds for ``notify``, and returns the latest state or None."""
        waiter = _Waiter()
        with self.subscribed(task_id, waiter.notify):
            yield waiter.next_state

    @contextmanager
    def subscribed(self, task_id: str, on_state: Callable[[Any], None]) -> Iterator[None]:
        """Call ``on_state``, which must not block, for each ``notify`` within the block."""
        with self._lock:
            self._waiters.setdefault(task_id, []).append(on_state)
        try:
            yield
        finally:
            with self._lock:
                self._waiters[task_id].remove(on_state)
                if not self._waiters[task_id]:
                    del self._waiters[task_id]

    def notify(self, task_id: str, state: Any) -> None:
        """Pass a task's new state to its waiters."""
        with self._lock:
            for on_state in self._waiters.get(task_id, ()):
                on_state(state)

    def _serve(self) -> None:
        delays = backoff(RECONNECT_DELAY, RECONNECT_DELAY_MAX)
        while not self._thread.stopping:
            connection = None
            try:
                connection = self._connect()
                self._consume(connection)
                delays = backoff(RECONNECT_DELAY, RECONNECT_DELAY_MAX)
                while not self._thread.stopping:
                    self._poll(connection)
            except Exception as exc:  # a driver may raise anything, and all waiters depend on this thread
                self._error = exc
                level = logging.WARNING if self._ready.is_set() else logging.DEBUG
                logger.log(level, "Cannot receive results, reconnecting: %s", exc)
            finally:
                self._ready.clear()
                if connection is not None:
                    connection.collect()
            self._thread.pause(next(delays))

    def _consume(self, connection: Any) -> None:
        consumer = Consumer(  # type: ignore[no-untyped-call]
            connection.channel(), queues=[self._queue()], on_message=self._on_message, no_ack=True
        )
        consumer.consume()  # type: ignore[no-untyped-call]
        self._ready.set()

    def _poll(self, connection: Any) -> None:
        try:
            connection.drain_events(timeout=POLL_TIMEOUT)
        except TimeoutError:
            pass  # no messages
        if connection.heartbeat:
            connection.heartbeat_check()

    def _on_message(self, message: Any) -> None:
        task_id = str((message.properties or {}).get("correlation_id"))
        try:
            self._on_reply(task_id, message.body, message.content_type, message.content_encoding)
        except Exception as exc:  # a project's serializer may raise anything
            logger.error("A message on the reply queue is not a result: %s", exc)
