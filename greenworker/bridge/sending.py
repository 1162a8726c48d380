"""Routes what the tasks of a Celery project publish through greenworker's publisher, so that it survives an outage.

All of Celery's ways to send, canvas included, publish through what ``app.producer_or_acquire`` gives them. In a worker
that is a Sender. Celery's client still makes the messages, and sends its signals about them.

* A task message is published at once, batched with others; the call returns when the broker has confirmed it.
* A message with the id of the running task, its retry or replacement, is published by the settler after the run's state
  is stored, as for greenworker's own App. Otherwise the next run could end first and have its state overwritten, and a
  time limit could lose the retry during an outage.
* Events go into the worker's event buffer, for which no task waits.
* Everything else uses the project's own producer, and is retried while the broker is unavailable.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from typing import Any

from kombu.entity import Queue
from kombu.exceptions import OperationalError

from greenworker.app.context import CURRENT
from greenworker.app.send import outages
from greenworker.bridge.client import CeleryClient, is_task, outgoing_task
from greenworker.bridge.requests import own_request
from greenworker.errors import BrokerError
from greenworker.execution.links import Link
from greenworker.protocol import events
from greenworker.settings.urls import broker_of

_SENDER_FIELDS = frozenset({"type", "hostname", "pid", "clock", "utcoffset"})  # which the worker adds to every event


def send_through(app: CeleryClient) -> None:
    """Replace the producers of the project with Senders."""
    producers = Producers(app)
    app.celery.producer_or_acquire = producers.producer_or_acquire
    if producers.use_publisher:
        app.celery.events.default_dispatcher = producers.default_dispatcher


class Producers:
    """Makes the Senders of a project. ``acquire`` is Celery's own ``producer_or_acquire``.

    ``use_publisher`` is False if greenworker's publisher would reach another broker than the project's producers, or if
    kombu's transport serves the broker, since messages may have properties that only that transport knows.
    """

    def __init__(self, app: CeleryClient) -> None:
        self.app = app
        self.acquire = app.celery.producer_or_acquire
        self._url = _url_of(app.celery.connection_for_read())
        self.use_publisher = (
            self._url == _url_of(app.celery.connection_for_write())
            and broker_of(app.settings.broker.url[0]).driver != "kombu"
        )

    def producer_or_acquire(self, producer: Any = None) -> AbstractContextManager[Any]:
        """See ``celery.Celery.producer_or_acquire``. A plain producer for the project's broker is replaced, too."""
        if producer is None or (
            type(producer) is self.app.celery.amqp.Producer and _url_of(producer.connection) == self._url
        ):
            return Sender(self, producer)
        return nullcontext(producer)

    @contextmanager
    def default_dispatcher(
        self, hostname: str | None = None, enabled: bool = True, buffer_while_offline: bool = False
    ) -> Iterator[Any]:
        """See ``celery.app.events.Events.default_dispatcher``, which ``Task.send_event`` uses."""
        make = self.app.celery.events.Dispatcher
        with Sender(self) as sender, make(None, hostname, False, None, buffer_while_offline) as dispatcher:
            dispatcher.producer, dispatcher.enabled = sender, enabled
            yield dispatcher


def _url_of(connection: Any) -> str | None:
    return None if connection is None else str(connection.as_uri(include_password=True))


class Sender:
    """Stands in for a kombu.Producer: ``producer``, or else one of the project's pool, which it takes only if needed.

    It belongs to one ``with`` block.
    """

    def __init__(self, producers: Producers, producer: Any = None) -> None:
        self._producers = producers
        self._app = producers.app
        self._acquired: Any = None  # the context manager
        self._producer = producer

    def __enter__(self) -> Sender:
        return self

    def __exit__(self, *raised: Any) -> None:
        if self._acquired is not None:
            self._acquired.__exit__(*raised)
            self._acquired = self._producer = None

    def __getattr__(self, name: str) -> Any:
        if self._producer is None:
            self._acquired = self._producers.acquire()
            self._producer = self._acquired.__enter__()
        return getattr(self._producer, name)

    @property
    def connection(self) -> Any:
        """That of the real producer, as far as it is needed."""
        return LazyConnection(self)

    def publish(self, body: Any, **options: Any) -> Any:
        """See kombu.Producer.publish. Raises kombu's OperationalError if the broker does not confirm a task."""
        if self._producers.use_publisher:
            if CURRENT.get() is not None and _is_event(body, options):
                self._app.tell_event(body["type"], {key: body[key] for key in body if key not in _SENDER_FIELDS})
                return None
            declare = options.get("declare") or ()
            if is_task(body, options) and len(declare) <= 1 and all(isinstance(each, Queue) for each in declare):
                self._publish_task(body, options)
                return None
        return self._publish_with_kombu(body, options)

    def _publish_task(self, body: Any, options: Mapping[str, Any]) -> None:
        outgoing = outgoing_task(self._app, body, **options)
        if outgoing.exchange:  # Celery's clients are not told either if no queue is bound to it
            outgoing = replace(outgoing, mandatory=False)
        request = own_request(options.get("correlation_id"))
        if request is not None:
            name = outgoing.envelope.headers.get("task", request.message.task)
            request.successors = (*request.successors, Link(request.id, name, outgoing))
            return
        try:
            outages.publish(self._app.publisher, [outgoing], self._app.outage_timeout)
        except BrokerError as exc:
            raise OperationalError(str(exc)) from exc

    def _publish_with_kombu(self, body: Any, options: Mapping[str, Any]) -> Any:
        timeout = self._app.outage_timeout
        if own_request(options.get("correlation_id")) is not None:
            timeout = math.inf  # Celery would drop the task; a time limit or a shutdown ends the wait
        if timeout is not None:
            options = {**options, "retry": True}  # without it, kombu does not reconnect

        def publish() -> Any:
            with self.__getattr__("connection")._reraise_as_library_errors():  # as Celery's send_task does
                return self.__getattr__("publish")(body, **options)

        return outages.retry(publish, lambda exc: isinstance(exc, OperationalError), timeout)


def _is_event(body: Any, options: Mapping[str, Any]) -> bool:
    return options.get("exchange") == events.EXCHANGE and isinstance(body, dict) and "type" in body


class LazyConnection:
    """Stands for the connection of a Sender's real producer."""

    _reraise_as_library_errors = staticmethod(nullcontext)  # a Sender raises no others

    def __init__(self, sender: Sender) -> None:
        self._sender = sender

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sender.__getattr__("connection"), name)
