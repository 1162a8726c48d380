"""Routes messages from a Celery project's tasks through greenworker's publisher, so that they survive a broker outage.

Every way of sending in Celery, including canvas, publishes through the producer from ``app.producer_or_acquire``. In a
worker, that is a ProducerProxy. Celery's client still builds the messages and sends its publish signals.

* A task message is published immediately, batched with others. The call returns once the broker has confirmed it.
* So is a message with the running task's id (a retry or replacement), as in Celery: if the task was acked early, a kill
  would lose a message that the worker still held. From then on, the task no longer fails with its worker.
* A task may have a fallback for a broker that is down, and must get to it. So if the project has chosen how to retry,
  its own producer sends the message in that way. Otherwise the wait leaves the task half of its remaining time.
* Events go into the worker's event buffer, which never blocks a task.
* Everything else uses the project's own producer and is retried while the broker is unavailable. So do tasks and events
  if greenworker's publisher cannot serve the project (``ProducerFactory.use_publisher``).
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial, wraps
from typing import Any

from celery.app.defaults import DEFAULTS
from celery.app.task import Task as BaseTask
from celery.exceptions import Ignore
from celery.utils.saferepr import saferepr
from kombu.entity import Queue
from kombu.exceptions import OperationalError

from greenworker.app.context import CURRENT
from greenworker.app.limits import BUILTIN_PREFIX
from greenworker.app.send import outages
from greenworker.base.observations import report_swallowed
from greenworker.broker.publisher import Outgoing
from greenworker.celery_compat.broker_pools import share_broker_pools
from greenworker.celery_compat.client import CeleryClient, is_task, outgoing_task
from greenworker.celery_compat.requests import CeleryRequest, own_request
from greenworker.errors import AppError, BrokerError
from greenworker.execution.request import current_request
from greenworker.protocol.debounce import CALLED_BY
from greenworker.protocol.display import MAX_REPR_CHARS
from greenworker.protocol.redaction import is_redacted
from greenworker.settings.urls import broker_of

logger = logging.getLogger(__name__)

_WORKER_FIELDS = frozenset({"type", "hostname", "pid", "clock", "utcoffset"})  # the worker adds these to every event
MIN_OUTAGE_TIMEOUT = 1.0  # seconds; a broker that is merely busy needs them


def install_producers(app: CeleryClient) -> None:
    """Replace the project's producers with ProducerProxy objects, and let concurrent tasks share its pools."""
    share_broker_pools()
    producers = ProducerFactory(app)
    app.celery.producer_or_acquire = producers.producer_or_acquire
    app.celery.events.default_dispatcher = producers.default_dispatcher
    amqp = app.celery.amqp
    amqp.create_task_message = partial(_create_message, amqp.create_task_message)
    BaseTask.on_replace = _noting_replacement(BaseTask.on_replace)
    BaseTask.replace = _noting_replacement(BaseTask.replace)  # for a class whose on_replace sends by itself


def _noting_replacement(original: Callable[..., Any]) -> Callable[..., Any]:
    """A workflow that replaces a task begins with other ids, so its messages do not show that it is a successor."""

    @wraps(original)
    def noting(self: Any, *args: Any, **options: Any) -> Any:
        try:
            return original(self, *args, **options)
        except Ignore:
            _note_successor(self.request.id)
            raise

    return noting


def _note_successor(task_id: str | None) -> None:
    """If ``task_id`` is that of the running task, tell the worker that it has sent its retry or replacement."""
    request = own_request(task_id)
    if request is not None:
        request.note_successor()


def _send_successor(request: CeleryRequest, outgoing: Outgoing) -> None:
    """Publish a retry or replacement. It is all that remains of the task, so no time limit cuts the wait short."""
    with nullcontext() if request.limits is None else request.limits.paused():
        outages.publish_patiently(request.task.app.publisher, outgoing)
    request.note_successor()


def send_postponed(request: CeleryRequest) -> None:
    """Publish the successors that had to wait for the end of the run's transaction."""
    for outgoing in request.postponed:
        try:
            _send_successor(request, outgoing)
        except (AppError, BrokerError) as exc:  # the run is over, so there is no caller to raise this in
            logger.error("Task %s: its retry or replacement is lost, so send the task again: %s", request, exc)


def _create_message(create: Callable[..., Any], task_id: str, name: str, *args: Any, **options: Any) -> Any:
    """Let a retry inherit the texts that hide its arguments, which Celery drops.

    As options of the retry, they would collide with those of an overridden ``apply_async``. In the producer, they would
    miss the task-sent event.
    """
    request = own_request(task_id)
    if request is not None and request.message.task == name:
        message = request.message
        values = {"argsrepr": message.args, "kwargsrepr": message.kwargs}
        texts = {key: getattr(message, key) for key in values if options.get(key) is None}
        describe = partial(saferepr, maxlen=MAX_REPR_CHARS)
        if any(is_redacted(text, values[key], describe) for key, text in texts.items()):
            options |= texts  # both, because a retry may pass by position what came by name
    return create(task_id, name, *args, **options)


class ProducerFactory:
    """Creates a project's producer proxies. ``acquire`` is Celery's original ``producer_or_acquire``.

    ``use_publisher`` is False if greenworker's publisher would reach a different broker than the project's producers.
    It is also False with a kombu transport, because messages may have properties that only that transport understands.
    """

    def __init__(self, app: CeleryClient) -> None:
        self.app = app
        self.acquire = app.celery.producer_or_acquire
        self._url = _url_of(app.celery.connection_for_read())
        self._writing = app.celery.connection_for_write()  # never opened
        self.use_publisher = (
            self._url == _url_of(self._writing) and broker_of(app.settings.broker.url[0]).driver != "kombu"
        )

    def producer_or_acquire(self, producer: Any = None) -> AbstractContextManager[Any]:
        """See ``celery.Celery.producer_or_acquire``. A plain producer for the project's broker is also proxied."""
        if producer is None or (
            type(producer) is self.app.celery.amqp.Producer and _url_of(producer.connection) == self._url
        ):
            return ProducerProxy(self, producer)
        return nullcontext(producer)

    @contextmanager
    def default_dispatcher(
        self, hostname: str | None = None, enabled: bool = True, buffer_while_offline: bool = False
    ) -> Iterator[Any]:
        """See ``celery.app.events.Events.default_dispatcher``, which ``Task.send_event`` uses."""
        make = self.app.celery.events.Dispatcher
        enabled = enabled and self._writing.transport.driver_type not in make.DISABLED_TRANSPORTS
        with ProducerProxy(self) as sender, make(None, hostname, False, None, buffer_while_offline) as dispatcher:
            dispatcher.producer, dispatcher.enabled = sender, enabled
            yield dispatcher


def _url_of(connection: Any) -> str | None:
    return None if connection is None else str(connection.as_uri(include_password=True))


class ProducerProxy:
    """A stand-in for a kombu.Producer, valid for one ``with`` block.

    It wraps ``producer``, or lazily acquires one from the project's pool if it needs a real one.
    """

    def __init__(self, producers: ProducerFactory, producer: Any = None) -> None:
        self._producers = producers
        self._app = producers.app
        self._acquired: Any = None  # the context manager from ``acquire``
        self._producer = producer

    def __enter__(self) -> ProducerProxy:
        return self

    def __exit__(self, *exc_info: Any) -> None:
        if self._acquired is not None:
            self._acquired.__exit__(*exc_info)
            self._acquired = self._producer = None

    def __getattr__(self, name: str) -> Any:
        if self._producer is None:
            self._acquired = self._producers.acquire()
            self._producer = self._acquired.__enter__()
        return getattr(self._producer, name)

    @property
    def connection(self) -> Any:
        """A lazy proxy for the real producer's connection."""
        return LazyConnection(self)

    def publish(self, body: Any, **options: Any) -> Any:
        """See kombu.Producer.publish. Raise kombu's OperationalError if the broker does not confirm a task."""
        if _is_own_retry(options):  # with throw=False, the task still ends as a success
            report_swallowed(is_retry=True)
        if self._app.debounced:
            _mark_call_by_task(self._app.debounced, options)
        if is_task(body, options) and self._has_own_retry_policy(options):
            return self._publish_with_kombu(body, options, timeout=None)
        if self._producers.use_publisher:
            if CURRENT.get() is not None and _is_event(body, options, self._app.settings.events.exchange):
                self._app.tell_event(body["type"], {key: body[key] for key in body if key not in _WORKER_FIELDS})
                return None
            declare = options.get("declare") or ()
            if is_task(body, options) and len(declare) <= 1 and all(isinstance(each, Queue) for each in declare):
                self._publish_task(body, options)
                return None
        timeout = _outage_timeout(self._app)
        if own_request(options.get("correlation_id")) is not None:
            timeout = math.inf  # Celery would drop the task on failure; a time limit or shutdown interrupts the wait
        sent = self._publish_with_kombu(body, options, timeout)
        if is_task(body, options):
            _note_successor(options.get("correlation_id"))
        return sent

    def _has_own_retry_policy(self, options: Mapping[str, Any]) -> bool:
        """Return whether a task's code sends this new task with retry options other than Celery's defaults.

        Celery itself sends links with ``retry=False``, to retry them in its own way, and only our publisher can sign.
        """
        is_default = options.get("retry") and options.get("retry_policy") == DEFAULTS["task_publish_retry_policy"]
        if is_default or self._app.settings.security.keys:
            return False
        return _request_in_own_code() is not None and own_request(options.get("correlation_id")) is None

    def _publish_task(self, body: Any, options: Mapping[str, Any]) -> None:
        outgoing = outgoing_task(self._app, body, **options)
        if outgoing.exchange:  # as in Celery, an exchange without a bound queue is not an error
            outgoing = replace(outgoing, mandatory=False)
        request = own_request(options.get("correlation_id"))
        try:
            if request is None:
                outages.publish(self._app.publisher, [outgoing], _outage_timeout(self._app))
            else:
                _send_successor(request, outgoing)
        except BrokerError as exc:
            raise OperationalError(str(exc)) from exc
        except AppError:  # the task's transaction holds a pooler's last connection
            if request is None:
                raise
            request.postponed = (*request.postponed, outgoing)

    def _publish_with_kombu(self, body: Any, options: Mapping[str, Any], timeout: float | None) -> Any:
        if timeout is not None:
            options = {**options, "retry": True}  # kombu does not reconnect without it

        def publish() -> Any:
            connection = self.__getattr__("connection")
            try:
                return self.__getattr__("publish")(body, **options)
            except OperationalError:
                raise
            except (*connection.recoverable_connection_errors, *connection.recoverable_channel_errors) as exc:
                raise OperationalError(str(exc)) from exc  # as Celery's send_task does

        return outages.retry(publish, lambda exc: isinstance(exc, OperationalError), timeout)


def _request_in_own_code() -> CeleryRequest | None:
    """Return the current request while its body or a hook runs, but not while Celery sends its links."""
    request = CURRENT.get()
    if isinstance(request, CeleryRequest) and request.run is not None and request.run.interruptible:
        return request
    return None


def _outage_timeout(app: CeleryClient) -> float | None:
    """Return ``app.outage_timeout``, or half of the time until the calling task's next time limit if that is less."""
    timeout = app.outage_timeout
    request = _request_in_own_code()
    if timeout is None or request is None:
        return timeout
    elapsed = time.monotonic() - request.started_at
    for limit in request.soft_time_limit, request.time_limit:
        if limit is not None and limit > elapsed:
            timeout = min(timeout, max(MIN_OUTAGE_TIMEOUT, (limit - elapsed) / 2))
    return timeout


def _is_own_retry(options: Mapping[str, Any]) -> bool:
    request = own_request(options.get("correlation_id"))
    headers = options.get("headers") or {}
    return request is not None and headers.get("retries") == request.message.retries + 1


def _mark_call_by_task(debounced: frozenset[str], options: dict[str, Any]) -> None:
    """Mark a debounced call from the body of a project's task. Celery sends the steps of workflows outside of that."""
    headers = options.get("headers") or {}
    request = current_request()
    if request is None or headers.get("task") not in debounced:
        return
    is_in_body = request.run is not None and request.run.interruptible
    if is_in_body and not request.name.startswith(BUILTIN_PREFIX):
        options["headers"] = {**headers, CALLED_BY: request.id}


def _is_event(body: Any, options: Mapping[str, Any], exchange: str) -> bool:
    return options.get("exchange") == exchange and isinstance(body, dict) and "type" in body


class LazyConnection:
    """A proxy for the real producer's connection, which acquires that producer on first use."""

    _reraise_as_library_errors = staticmethod(nullcontext)  # ProducerProxy only raises library errors anyway

    def __init__(self, sender: ProducerProxy) -> None:
        self._sender = sender

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sender.__getattr__("connection"), name)
