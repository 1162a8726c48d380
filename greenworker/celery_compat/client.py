"""CeleryClient: the sending side of the App that wraps a project's ``celery.Celery``.

Celery's client builds the messages and greenworker publishes them. They are therefore the same as if the project had
sent them: its routes, signals, custom ``apply_async`` methods and any other wrappers all apply.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from celery import Celery
from celery.app.amqp import AMQP
from celery.app.task import Task
from kombu.compression import compress, get_encoder
from kombu.entity import Exchange, Queue, maybe_delivery_mode
from kombu.serialization import dumps

from greenworker.app.app import App
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.celery_compat.config.queues import queue_spec, route
from greenworker.protocol import compression as compressions
from greenworker.protocol.message import Envelope
from greenworker.protocol.signing import sign

FANOUT = "fanout"
# The modules that define kombu's built-in compressors
KOMBU_COMPRESSOR_MODULES = frozenset({"zlib", "bz2", "lzma", "kombu.compression"})
MAX_CACHED_QUEUES = 1_000  # bounded because a project may use a separate queue for each task


class CeleryClient(App):
    """The base class of CeleryApp, with everything that the project's tasks, schedules and signals need from it."""

    has_builtin_tasks = False
    consumer_for_steps: Callable[[Any], Any]  # see WorkerFacade; only set in a worker
    on_successor: Callable[[Any], None] = staticmethod(lambda request: None)  # in a child, this tells the worker
    results_writer: Any = None  # the worker's DocumentWriter, if the result backend supports one

    def __init__(self, celery: Any, name: str) -> None:
        """``name`` is the ``-A`` argument, used if the Celery app has no name."""
        self.celery = celery
        self.hostname = ""  # the node name of the worker in this process
        self.user_options: Mapping[str, Any] = {}  # the values of the project's own command-line options
        self._declared: dict[str, tuple[Queue, QueueSpec]] = {}  # cache, by queue name
        super().__init__(celery.main or name, set_as_current=False)

    def queue_spec(self, name: str) -> QueueSpec:
        return queue_spec(self.celery, self.settings, name)

    def declared_queue_spec(self, queue: Queue) -> QueueSpec:
        """Return the QueueSpec for a queue that Celery's client declares before publishing."""
        known, spec = self._declared.get(queue.name, (None, None))
        if spec is None or known is not queue:
            self.celery.amqp.queues.setdefault(queue.name, queue)  # a route may name a queue that is not in task_queues
            if len(self._declared) >= MAX_CACHED_QUEUES:
                self._declared.clear()
            spec = self.queue_spec(queue.name)
            self._declared[queue.name] = queue, spec
        return spec

    def prepare(self, name: str, args: Any, kwargs: Any, options: Any) -> Outgoing:
        """See Client.prepare. The project's routes apply."""
        options = route(self.celery, name, args, kwargs, options, self.settings.routes)
        return super().prepare(name, args, kwargs, options)

    def _template_for_any_arguments(self, name: str, options: Any) -> None:
        """Return None, because the project's routers may look at the arguments."""

    def prepare_all(self, name: str, args: Any, kwargs: Any, options: Any) -> list[Outgoing]:
        """See Client.prepare_all. Used for periodic tasks from INI files and for tasks sent after an election."""
        task = self.celery.tasks.get(name)
        if _uses_default_send(self.celery, task):
            return super().prepare_all(name, args, kwargs, options)
        options = route(self.celery, name, args, kwargs, options, self.settings.routes)
        is_result_ignored = options.get("ignore_result", getattr(task, "ignore_result", False))

        def send(producer: CapturingProducer) -> None:
            # Unless it ignores the result, Celery's client subscribes to it, although nothing here will wait for it.
            send_options = {**options, "ignore_result": True, "producer": producer}
            if task is None:
                self.celery.send_task(name, args, kwargs, **send_options)
            else:
                task.apply_async(args, kwargs, **send_options)

        # The client has put that True into the messages as well. Their worker needs the true value.
        return self.capture_messages(send, headers={"ignore_result": is_result_ignored})

    def capture_messages(
        self, send: Callable[[CapturingProducer], object], headers: Mapping[str, Any]
    ) -> list[Outgoing]:
        """Call ``send`` with a capturing producer and return the task messages instead of publishing them.

        There is usually one message, but a custom ``apply_async`` may send none. ``headers`` override the messages'
        own.
        """
        with self.celery.connection_for_write() as connection:  # only connects if a non-task message is published
            producer = CapturingProducer(self, connection, headers)
            send(producer)
        return producer.messages


def _uses_default_send(celery: Any, task: Any) -> bool:
    """Return whether neither ``send_task`` nor ``task.apply_async`` is overridden. ``task`` is None if unknown."""
    if getattr(celery.send_task, "__func__", None) is not Celery.send_task:
        return False
    return task is None or getattr(task.apply_async, "__func__", None) is Task.apply_async


class CapturingProducer(AMQP.Producer):  # type: ignore[misc]
    """A producer that captures task messages and publishes all others, such as events."""

    def __init__(self, app: CeleryClient, connection: Any, headers: Mapping[str, Any]) -> None:
        super().__init__(connection, auto_declare=False)
        self.messages: list[Outgoing] = []
        self._app = app
        self._headers = headers

    def publish(self, body: Any, **options: Any) -> Any:
        """See kombu.Producer.publish."""
        if not is_task(body, options):
            return super().publish(body, **options)
        if options.get("headers"):  # protocol 1 keeps these fields in the body
            options["headers"] = {**options["headers"], **self._headers}
        self.messages.append(outgoing_task(self._app, body, **options))
        return None


def is_task(body: Any, options: Mapping[str, Any]) -> bool:
    """Return whether this is a Celery task message, in protocol 1 or 2."""
    return "task" in (options.get("headers") or {}) or (isinstance(body, dict) and "task" in body)


def outgoing_task(
    app: CeleryClient,
    body: Any,
    *,
    exchange: str | Exchange = "",
    routing_key: str | None = None,
    declare: Any = None,
    headers: dict[str, Any] | None = None,
    serializer: str | None = None,
    compression: str | None = None,
    delivery_mode: Any = None,
    priority: int | None = None,
    expiration: float | None = None,
    retry: bool = False,
    retry_policy: Any = None,
    timeout: Any = None,
    confirm_timeout: Any = None,
    **properties: Any,
) -> Outgoing:
    """Build the task message that Celery's client would publish with these arguments.

    Options that control publishing (``retry``, ``timeout``, ...) are ignored: greenworker's publisher handles that.
    """
    headers = dict(headers or {})
    content_type, content_encoding, data = dumps(body, serializer=serializer)  # type: ignore[no-untyped-call]
    if compression:
        data, headers["compression"] = _compress(data, compression)
    properties["delivery_mode"] = maybe_delivery_mode(delivery_mode)  # type: ignore[no-untyped-call]
    properties["priority"] = priority or 0
    if expiration is not None:
        properties["expiration"] = str(int(expiration * 1000))
    envelope = Envelope(data, content_type, content_encoding, headers, properties)
    name, kind = _exchange(app, exchange)
    return Outgoing(
        sign(envelope, app.settings.security.keys),
        routing_key or "",
        name,
        app.declared_queue_spec(declare[0]) if declare else None,
        mandatory=kind != FANOUT,  # a broadcast may have no listeners
        exchange_type=kind,
        needs_sent_event=False,
    )


def _compress(data: bytes | str, compression: str) -> tuple[bytes, str]:
    """Compress like kombu's ``compress``, but let other tasks run meanwhile unless the compressor is a custom one."""
    body = data.encode() if isinstance(data, str) else data
    pack, content_type = get_encoder(compression)  # type: ignore[no-untyped-call]
    if getattr(pack, "__module__", None) in KOMBU_COMPRESSOR_MODULES and compressions.can_compress(content_type):
        return compressions.compress(body, content_type)
    return compress(body, compression)  # type: ignore[no-untyped-call, no-any-return]


def _exchange(app: CeleryClient, exchange: str | Exchange) -> tuple[str, str]:
    """Return the exchange's name and type. The type is "" if none of the project's queues is bound to it."""
    if not exchange:
        return "", ""
    if isinstance(exchange, Exchange):
        return exchange.name, exchange.type
    known = (queue.exchange for queue in app.celery.amqp.queues.values())
    return exchange, next((each.type for each in known if each and each.name == exchange), "")
