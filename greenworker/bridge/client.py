"""CeleryClient: the App that stands for a project's ``celery.Celery``, as far as sending goes.

Celery's own client makes the messages, and greenworker sends them. So they are what they would be if the project sent
them: its routes, its signals, a task's own ``apply_async`` and whatever else wraps the client have their say.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any

from celery import Celery
from celery.app.amqp import AMQP
from celery.app.task import Task
from kombu.compression import compress, get_encoder
from kombu.entity import Exchange, Queue, maybe_delivery_mode
from kombu.serialization import dumps

from greenworker.app.app import App
from greenworker.bridge.config.queues import queue_spec, route
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.publisher import Outgoing
from greenworker.protocol import compression as compressions
from greenworker.protocol.message import Envelope
from greenworker.protocol.signing import sign

FANOUT = "fanout"
KOMBUS_PACKERS = frozenset({"zlib", "bz2", "lzma", "kombu.compression"})  # the modules of their functions
KNOWN_QUEUES = 1_000  # a project may send each task to a queue of its own


class CeleryClient(App):
    """Base of CeleryApp: all that tasks, schedules and signals of the project know of it."""

    consumer_for_steps: Callable[[Any], Any]  # see SentWorker; set in a worker
    results_writer: Any = None  # the DocumentWriter of a worker, if the project's results have one

    def __init__(self, celery: Any, name: str) -> None:
        """``name``: what ``-A`` was given, for an app without a name."""
        self.celery = celery
        self.hostname = ""  # of the worker in this process
        self._declared: dict[str, tuple[Queue, QueueSpec]] = {}  # by their names, for messages to come
        super().__init__(celery.main or name, set_as_current=False)

    def queue_spec(self, name: str) -> QueueSpec:
        return queue_spec(self.celery, self.settings, name)

    def declared(self, queue: Queue) -> QueueSpec:
        """The QueueSpec of a queue that Celery's client wants to be there before it sends."""
        known, spec = self._declared.get(queue.name, (None, None))
        if spec is None or known is not queue:
            self.celery.amqp.queues.setdefault(queue.name, queue)  # a route may have one that task_queues has not
            if len(self._declared) >= KNOWN_QUEUES:
                self._declared.clear()
            spec = self.queue_spec(queue.name)
            self._declared[queue.name] = queue, spec
        return spec

    def prepare(self, name: str, args: Any, kwargs: Any, options: Any) -> Outgoing:
        """See Client.prepare. The project's own routes count."""
        options = route(self.celery, name, args, kwargs, options, self.settings.routes)
        return super().prepare(name, args, kwargs, options)

    def prepare_all(self, name: str, args: Any, kwargs: Any, options: Any) -> list[Outgoing]:
        """See Client.prepare_all: for periodic tasks in an INI file, and tasks of elected nodes."""
        task = self.celery.tasks.get(name)
        send: Any = functools.partial(self.celery.send_task, name) if task is None else task.apply_async
        if send_is_celerys(self.celery, task):
            return super().prepare_all(name, args, kwargs, options)
        options = route(self.celery, name, args, kwargs, options, self.settings.routes)
        ignored = options.get("ignore_result", getattr(task, "ignore_result", False))
        return self.made_by(
            # Else Celery's client would subscribe to the result, for which nobody waits.
            lambda producer: send(args, kwargs, **{**options, "ignore_result": True, "producer": producer}),
            {"ignore_result": ignored},
        )

    def made_by(self, send: Callable[[Collector], object], headers: Mapping[str, Any]) -> list[Outgoing]:
        """The tasks that ``send`` publishes with the producer it is given: they are not sent, but returned.

        It is usually one. A task's own ``apply_async`` may decide to send none. ``headers`` replace those of the same
        name.
        """
        with self.celery.connection_for_write() as connection:  # connects only if something else is published
            producer = Collector(self, connection, headers)
            send(producer)
        return producer.messages


def send_is_celerys(celery: Any, task: Any) -> bool:
    """Whether the project has overridden neither ``send_task`` nor the ``apply_async`` of ``task`` (None: unknown)."""
    if getattr(celery.send_task, "__func__", None) is not Celery.send_task:
        return False
    return task is None or getattr(task.apply_async, "__func__", None) is Task.apply_async


class Collector(AMQP.Producer):  # type: ignore[misc]
    """Keeps the tasks that Celery's client publishes. Other messages, such as events, it does publish."""

    def __init__(self, app: CeleryClient, connection: Any, headers: Mapping[str, Any]) -> None:
        super().__init__(connection, auto_declare=False)
        self.messages: list[Outgoing] = []
        self._app = app
        self._headers = headers

    def publish(self, body: Any, **options: Any) -> Any:
        """See kombu.Producer.publish."""
        if not is_task(body, options):
            return super().publish(body, **options)
        if options.get("headers"):  # in protocol 1 the body has them
            options["headers"] = {**options["headers"], **self._headers}
        self.messages.append(outgoing_task(self._app, body, **options))
        return None


def is_task(body: Any, options: Mapping[str, Any]) -> bool:
    """Whether that is what Celery's client publishes, be it in protocol 1 or 2."""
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
    """The message of a task that Celery's client publishes with these arguments.

    What they say about publishing it (``retry``, ``timeout``, ...) is greenworker's business.
    """
    headers = dict(headers or {})
    content_type, content_encoding, data = dumps(body, serializer=serializer)  # type: ignore[no-untyped-call]
    if compression:
        data, headers["compression"] = _compressed(data, compression)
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
        app.declared(declare[0]) if declare else None,
        mandatory=kind != FANOUT,  # a broadcast is for those who listen
        exchange_type=kind,
    )


def _compressed(data: bytes | str, compression: str) -> tuple[bytes, str]:
    """As kombu's ``compress``, but other tasks run meanwhile, unless the project has a packer of its own."""
    body = data.encode() if isinstance(data, str) else data
    pack, content_type = get_encoder(compression)  # type: ignore[no-untyped-call]
    if getattr(pack, "__module__", None) in KOMBUS_PACKERS and compressions.can_pack(content_type):
        return compressions.compress(body, content_type)
    return compress(body, compression)  # type: ignore[no-untyped-call, no-any-return]


def _exchange(app: CeleryClient, exchange: str | Exchange) -> tuple[str, str]:
    """Its name, and its type if the project has a queue that is bound to it."""
    if not exchange:
        return "", ""
    if isinstance(exchange, Exchange):
        return exchange.name, exchange.type
    known = (queue.exchange for queue in app.celery.amqp.queues.values())
    return exchange, next((each.type for each in known if each and each.name == exchange), "")
