"""Results over rpc: they are sent over the broker to the process that has sent the task, as Celery's rpc backend does
it.

The worker publishes a result to the default exchange, with the task's ``reply_to`` as routing key and the task's id as
``correlation_id``. If a task has no ``reply_to``, or the queue is gone, nobody wants the result, and that is no error.

Each process that sends tasks has one reply queue, and keeps the latest results that came there. The queue is declared
as in Celery's rpc backend: durable, but the broker deletes it when its consumer is gone, or when it was not used for as
long as results are kept. So results that come while the connection is down are lost, as with Celery. Where that is not
acceptable, results have to be stored.
"""

from __future__ import annotations

import logging
import threading
import uuid
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from amqp.exceptions import ChannelError
from kombu.entity import Exchange, Queue
from kombu.messaging import Consumer

from greenworker.base.threads import LoopThread
from greenworker.broker.delivery import Envelope
from greenworker.broker.driver import Driver
from greenworker.broker.publisher import Outgoing, Publisher
from greenworker.errors import BrokerError, PublishError, ResultsError
from greenworker.protocol.results import READY_STATES, SUCCESS, ResultMeta
from greenworker.results.record import Record, RefusedRecordError
from greenworker.results.store import ResultsOptions, WrittenResults, final, is_final
from greenworker.settings.secrets import mask

logger = logging.getLogger(__name__)

TRANSIENT, PERSISTENT = 1, 2

KEPT_LIMIT = 10_000  # states
KEPT_BYTES = 64 * 1024 * 1024  # of their documents
DROPPED_LIMIT = 100_000  # ids, of 0.2 KB

TURN = 0.5  # seconds of one wait for messages
READY_TIMEOUT = 10.0
RECONNECT_DELAY, RECONNECT_DELAY_MAX = 0.1, 5.0
JOIN_TIMEOUT = 3.0

OnReply = Callable[[str, bytes | str, str, str], None]  # task id, document, content type and encoding


class RpcResults(WrittenResults):
    """The ResultStore (results/store.py) behind ``rpc://``."""

    def __init__(self, broker: Driver, publisher: Callable[[], Publisher], options: ResultsOptions) -> None:
        """``publisher`` returns the publisher of ``broker``, and opens it if necessary."""
        super().__init__(f"rpc:// over {mask(tuple(broker.urls))}", options)
        self._broker = broker
        self._publisher = publisher
        self._delivery_mode = PERSISTENT if options.persistent else TRANSIENT
        self._replies = ReplyQueue(str(uuid.uuid4()), broker.connect, self._on_reply, expires=options.expires)
        self._lock = threading.Lock()  # guards the two below
        self._kept = KeptReplies()
        self._waits: dict[str, list[_Wait]] = {}

    def start(self) -> None:
        """Opens no connection: the publisher does that, and ``reply_to`` for the reply queue."""
        self.writer.start()

    def reply_to(self) -> str:
        return self._replies.ensure()

    def stop(self) -> None:
        self.writer.stop()
        self._replies.stop()

    # --- writing, by the writer's thread ------------------------------------------------------------------------

    def write(self, batch: Sequence[Record]) -> Mapping[Record, Exception]:
        outgoing = {record: self._outgoing(record) for record in batch if record.meta.reply_to}
        if not outgoing:
            return {}
        try:
            self._publisher().publish(list(outgoing.values()))
        except PublishError as exc:
            left = set(outgoing.values() if exc.unpublished is None else exc.unpublished)
            # RabbitMQ refuses a message with a channel error, Redis if the key that it is addressed to is not a list.
            # Which message it was is only known if it was alone.
            refused = len(outgoing) == 1 and (isinstance(exc.__cause__, ChannelError) or "WRONGTYPE" in str(exc))
            reason = RefusedRecordError(str(exc)) if refused else exc
            return {record: reason for record, message in outgoing.items() if message in left}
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

    # --- reading ------------------------------------------------------------------------------------------------

    def get(self, task_id: str) -> ResultMeta | None:
        with self._lock:
            reply = self._kept.read(task_id)
        return self._read(task_id, reply)

    def wait(self, task_id: str, timeout: float) -> ResultMeta:
        wait = _Wait()
        with self._lock:
            wait.meta = self._read(task_id, self._kept.read(task_id))
            if wait.meta is not None and is_final(wait.meta):
                return wait.meta
            self._waits.setdefault(task_id, []).append(wait)
        try:
            wait.over.wait(timeout)
        finally:
            with self._lock:
                self._waits[task_id].remove(wait)
                if not self._waits[task_id]:
                    del self._waits[task_id]
        return final(wait.meta, task_id, timeout)

    def forget(self, task_id: str) -> None:
        with self._lock:
            self._kept.forget(task_id)

    def _read(self, task_id: str, reply: Reply | None) -> ResultMeta | None:
        if reply is None:
            return None
        return self.decoded(task_id, reply.document, reply.content_type, reply.content_encoding)

    def _on_reply(self, task_id: str, document: bytes | str, content_type: str, content_encoding: str) -> None:
        """Called in the reply queue's thread. Raises ResultsError for a message that is not a result."""
        meta = self.decoded(task_id, document, content_type, content_encoding)
        with self._lock:
            known = self._kept.get(meta.task_id)
            if known is not None and (known.status == SUCCESS or (known.status in READY_STATES and not is_final(meta))):
                return  # an older state that has come late
            self._kept.keep(meta.task_id, Reply(meta.status, document, content_type, content_encoding))
            for wait in self._waits.get(meta.task_id, ()):
                wait.meta = meta  # handed over here, since it may be dropped before the waiting thread wakes
                if is_final(meta):
                    wait.over.set()


class _Wait:
    """A caller that waits for a result; ``meta`` is the latest state."""

    def __init__(self) -> None:
        self.over = threading.Event()
        self.meta: ResultMeta | None = None


class Reply(NamedTuple):
    """A state as it was received. Each caller decodes it anew, because an exception keeps its raiser's frames."""

    status: str
    document: bytes | str
    content_type: str
    content_encoding: str


class KeptReplies:
    """The latest state of each task, limited in number and size. The owner's lock guards it.

    The ids of results that were dropped are remembered for longer, so that whoever asks for one gets an error and does
    not wait for ever.
    """

    def __init__(self) -> None:
        self._replies: OrderedDict[str, Reply] = OrderedDict()  # by task id, the newest last
        self._bytes = 0
        self._dropped: OrderedDict[str, None] = OrderedDict()  # ids, the newest last

    def __len__(self) -> int:
        return len(self._replies)

    def get(self, task_id: str) -> Reply | None:
        """The latest state, if it is kept."""
        return self._replies.get(task_id)

    def read(self, task_id: str) -> Reply | None:
        """As ``get``, but raises ResultsError for a result that has come and was dropped."""
        if task_id in self._dropped:
            raise ResultsError(
                f"the result of task {task_id} came and was dropped: with [results] url = rpc:// the sender keeps the "
                f"latest {KEPT_LIMIT:,}, of {KEPT_BYTES >> 20} MiB at most. Read them sooner, send with ignore_result "
                "what nobody reads, or store results, in Redis for one"
            )
        return self._replies.get(task_id)

    def keep(self, task_id: str, reply: Reply) -> None:
        """Keep ``reply`` in place of the task's last one."""
        self.forget(task_id)
        self._replies[task_id] = reply
        self._bytes += len(reply.document)
        while len(self._replies) > KEPT_LIMIT or (self._bytes > KEPT_BYTES and len(self._replies) > 1):
            self._drop()

    def forget(self, task_id: str) -> None:
        """Remove everything about this task."""
        self._dropped.pop(task_id, None)
        reply = self._replies.pop(task_id, None)
        if reply is not None:
            self._bytes -= len(reply.document)

    def _drop(self) -> None:
        task_id, reply = self._replies.popitem(last=False)
        self._bytes -= len(reply.document)
        if reply.status in READY_STATES:  # otherwise the result is still to come
            self._dropped[task_id] = None
            if len(self._dropped) > DROPPED_LIMIT:
                self._dropped.popitem(last=False)


class ReplyQueue:
    """The queue, read by one thread for everybody in the process who waits for a result.

    Any greenlet or thread may call ``ensure``. ``name`` is the queue's.
    """

    def __init__(self, name: str, connect: Callable[[], Any], on_reply: OnReply, *, expires: float | None) -> None:
        """``connect`` opens a kombu connection. ``on_reply`` is called in the thread. It may raise ResultsError."""
        self.name = name
        self._connect = connect
        self._on_reply = on_reply
        self._queue = Queue(  # type: ignore[no-untyped-call]
            name,
            Exchange(""),  # type: ignore[no-untyped-call]
            name,
            durable=True,
            auto_delete=True,
            expires=expires,
        )
        self._thread = LoopThread("replies", self._serve)
        self._ready = threading.Event()
        self._error: Exception | None = None  # why there is no connection; written by the thread

    def ensure(self) -> str:
        """Have the queue exist and be read; returns its name. Raises BrokerError after READY_TIMEOUT seconds."""
        if not self._ready.is_set():
            self._thread.start()
            if not self._ready.wait(READY_TIMEOUT):
                raise BrokerError(f"the queue for results of what this process sends cannot be declared: {self._error}")
        return self.name

    def stop(self) -> None:
        """End the thread, after which the broker deletes the queue. ``ensure`` makes it again."""
        self._thread.stop(JOIN_TIMEOUT)

    def _serve(self) -> None:
        delay = RECONNECT_DELAY
        while not self._thread.stopping:
            connection = None
            try:
                connection = self._connect()
                self._consume(connection)
                delay = RECONNECT_DELAY
                while not self._thread.stopping:
                    self._turn(connection)
            except Exception as exc:  # a driver may raise anything, and everybody who waits depends on this thread
                self._error = exc
                lost = self._ready.is_set()
                logger.log(
                    logging.WARNING if lost else logging.DEBUG, "No results come, next try in %.1f s: %s", delay, exc
                )
            finally:
                self._ready.clear()
                if connection is not None:
                    connection.collect()
            self._thread.pause(delay)
            delay = min(delay * 2, RECONNECT_DELAY_MAX)

    def _consume(self, connection: Any) -> None:
        consumer = Consumer(  # type: ignore[no-untyped-call]
            connection.channel(), queues=[self._queue], on_message=self._on_message, no_ack=True
        )
        consumer.consume()  # type: ignore[no-untyped-call]
        self._ready.set()

    def _turn(self, connection: Any) -> None:
        try:
            connection.drain_events(timeout=TURN)
        except TimeoutError:
            pass  # nothing came
        if connection.heartbeat:
            connection.heartbeat_check()

    def _on_message(self, message: Any) -> None:
        task_id = str((message.properties or {}).get("correlation_id"))
        try:
            self._on_reply(task_id, message.body, message.content_type, message.content_encoding)
        except ResultsError as exc:
            logger.error("A message on the queue for results is none: %s", exc)
