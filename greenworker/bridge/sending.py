"""Has the tasks that a project's tasks send go through greenworker's publisher, which returns when the broker has them.

All of Celery's ways to send, canvas included, publish through what ``app.producer_or_acquire`` gives them. In a worker
that is a Sender. Celery's client still makes the messages, and sends its signals about them.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

from kombu.entity import Queue
from kombu.exceptions import OperationalError

from greenworker.app.context import CURRENT
from greenworker.bridge.client import CeleryClient, is_task, outgoing_task
from greenworker.bridge.requests import CeleryRequest
from greenworker.errors import BrokerError
from greenworker.protocol.large_values import size_of
from greenworker.settings.urls import broker_of

SLOW_CHARS = 8 * 2**20  # of a message that takes a tenth of a second or more to be read


def send_through(app: CeleryClient) -> None:
    """Have the project send its tasks through the publisher of ``app``, unless that would reach another broker.

    Nor does it where kombu's transport serves the broker, since messages may have properties that only that one knows.
    """
    celery = app.celery
    reads, writes = celery.connection_for_read(), celery.connection_for_write()
    if reads.as_uri(include_password=True) != writes.as_uri(include_password=True):
        return
    if broker_of(app.settings.broker.url[0]).driver == "kombu":
        return
    celery.producer_or_acquire = partial(_acquire, app, celery.producer_or_acquire)


def _acquire(app: CeleryClient, acquire: Any, producer: Any = None) -> AbstractContextManager[Any]:
    """See ``celery.Celery.producer_or_acquire``."""
    return Sender(app, acquire) if producer is None else nullcontext(producer)


class Sender:
    """Stands for a kombu.Producer of the project's pool, which it takes only for what is no task.

    It belongs to one ``with`` block.
    """

    def __init__(self, app: CeleryClient, acquire: Any) -> None:
        self._app = app
        self._acquire = acquire
        self._acquired: Any = None  # the context manager
        self._producer: Any = None

    def __enter__(self) -> Sender:
        return self

    def __exit__(self, *raised: Any) -> None:
        if self._acquired is not None:
            self._acquired.__exit__(*raised)
            self._acquired = self._producer = None

    def __getattr__(self, name: str) -> Any:
        if self._producer is None:
            self._acquired = self._acquire()
            self._producer = self._acquired.__enter__()
        return getattr(self._producer, name)

    @property
    def connection(self) -> Any:
        """That of the real producer, as far as it is needed."""
        return LazyConnection(self)

    def publish(self, body: Any, **options: Any) -> Any:
        """See kombu.Producer.publish. Raises kombu's OperationalError if the broker does not confirm a task."""
        if not self._takes(body, options):
            return self.__getattr__("publish")(body, **options)
        outgoing = outgoing_task(self._app, body, **options)
        if outgoing.exchange:  # Celery's clients are not told either if no queue is bound to it
            outgoing = replace(outgoing, mandatory=False)
        try:
            self._app.publisher.publish([outgoing])
        except BrokerError as exc:
            raise OperationalError(str(exc)) from exc
        return None

    @staticmethod
    def _takes(body: Any, options: Mapping[str, Any]) -> bool:
        """Whether it is a task that greenworker's publisher can send, and may.

        One with the id of the task that runs here, its retry or replacement, must not start before that has stored its
        own state. So nobody waits until the broker has confirmed it. A large one takes longer than that to
        arrive, and kombu would stop all other tasks while it sends it.
        """
        declare = options.get("declare") or ()
        if not is_task(body, options) or len(declare) > 1 or not all(isinstance(each, Queue) for each in declare):
            return False
        run = CURRENT.get()
        is_own = isinstance(run, CeleryRequest) and run.id == options.get("correlation_id")
        return not is_own or size_of(body, SLOW_CHARS) > SLOW_CHARS


class LazyConnection:
    """Stands for the connection of a Sender's real producer."""

    _reraise_as_library_errors = staticmethod(nullcontext)  # a Sender raises no others

    def __init__(self, sender: Sender) -> None:
        self._sender = sender

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sender.__getattr__("connection"), name)
