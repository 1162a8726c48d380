"""Tasks that are sent inside ``in_transaction``, although the broker cannot join a transaction.

They are refused, except in tests and under ``always_eager``, where the broker only stands in for PostgreSQL. There they
are held until the commit. psycopg has no hook for that, so the connection sends itself a notification, which PostgreSQL
delivers with the commit, and drops with a transaction or a savepoint that is rolled back.
"""

from __future__ import annotations

import itertools
import logging
import os
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from contextvars import copy_context
from functools import partial
from typing import Any, NoReturn

from greenworker.broker.publisher import Outgoing, Publisher, Replacement
from greenworker.broker.transactions import CALLER, cannot_join, check_not_unique, is_new_task
from greenworker.errors import AppError

logger = logging.getLogger(__name__)

CHANNEL = "greenworker_held"

type Send = Callable[[], object]


class UnjoinedPublisher:
    """Wraps a Publisher that cannot join a transaction. It ``holds`` new tasks until the commit, or refuses them."""

    def __init__(self, publisher: Publisher, broker_url: str, *, holds: bool) -> None:
        self._publisher = publisher
        self._broker_url = broker_url
        self._holds = holds
        self.can_park = publisher.can_park

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        messages = list(messages)
        caller = CALLER.get()
        new = [each for each in messages if is_new_task(each.envelope.headers)]
        if caller is not None and new:
            if not self._holds:
                raise cannot_join(new[0].envelope.headers["task"], self._broker_url)
            for each in new:
                check_not_unique(each.envelope.headers)
            hold_until_commit(caller.connection, partial(self._publisher.publish, new, timeout))
            messages = [each for each in messages if not is_new_task(each.envelope.headers)]
        if messages:
            self._publisher.publish(messages, timeout)

    def replace(self, replacements: Sequence[Replacement], timeout: float | None = None) -> None:
        self._publisher.replace(replacements, timeout)

    @property
    def blocked(self) -> str | None:
        return self._publisher.blocked

    def is_empty(self, queue: str) -> bool:
        return self._publisher.is_empty(queue)

    def close(self) -> None:
        self._publisher.close()


def hold_until_commit(connection: Any, send: Send) -> None:
    """Call ``send`` when the connection's transaction has committed, or now if it has none. Raise AppError."""
    context = copy_context()
    context.run(CALLER.set, None)
    in_context = partial(context.run, send)
    if hasattr(connection, "on_commit"):  # Django's
        connection.on_commit(in_context)
        return
    with closing(connection.cursor()) as cursor:
        number = _held_by(cursor.connection).add(in_context)
        cursor.execute(f"LISTEN {CHANNEL}")
        cursor.execute(f"NOTIFY {CHANNEL}, '{number}'")


class _HeldSends:
    """The sends that wait for a commit on one connection."""

    _numbers = itertools.count()  # for all connections, because each also hears the others

    def __init__(self) -> None:
        self._waiting: dict[str, Send] = {}
        self._committed: deque[Send] = deque()
        self._is_sending = False

    def add(self, send: Send) -> str:
        number = f"{os.getpid()}-{next(self._numbers)}"
        self._waiting[number] = send
        return number

    def note(self, notification: Any) -> None:
        if notification.channel != CHANNEL or notification.payload not in self._waiting:
            return
        for number in list(self._waiting):
            send = self._waiting.pop(number)  # those that precede it were rolled back
            if number == notification.payload:
                self._committed.append(send)
                return

    def send_committed(self) -> None:
        if self._is_sending:  # an eager task has used the connection, and the next one has to wait for its end
            return
        self._is_sending = True
        try:
            while self._committed:
                self._committed.popleft()()
        finally:
            self._is_sending = False


_held: weakref.WeakKeyDictionary[Any, _HeldSends] = weakref.WeakKeyDictionary()


def _held_by(connection: Any) -> _HeldSends:
    """Return the sends of a driver's connection, which passes its notifications to them from now on."""
    if connection in _held:
        return _held[connection]
    held = _HeldSends()
    if hasattr(connection, "add_notify_handler") and not hasattr(connection, "__aenter__"):
        connection.add_notify_handler(held.note)
        connection.lock = _SendingLock(connection.lock, held)
    elif isinstance(getattr(connection, "notifies", None), list):
        connection.notifies = _SendingList(connection, held)
    else:
        kind = f"{type(connection).__module__}.{type(connection).__name__}"
        raise AppError(f"in_transaction: expected a synchronous connection of psycopg, psycopg2 or Django, got {kind}")
    _held[connection] = held
    return held


class _SendingLock:
    """Sends once psycopg has released its lock. It holds that in handlers, and an eager task may need it."""

    def __init__(self, lock: Any, held: _HeldSends) -> None:
        self._lock = lock
        self._held = held

    def __enter__(self) -> None:
        self._lock.acquire()

    def __exit__(self, *exc_info: object) -> None:
        self._lock.release()
        self._held.send_committed()


class _SendingList(list[Any]):
    """psycopg2 appends each notification to a list. It still holds its lock then, which nothing can be put behind."""

    def __init__(self, connection: Any, held: _HeldSends) -> None:
        super().__init__(connection.notifies)
        self._connection: Any = weakref.proxy(connection)
        self._held = held

    def append(self, notification: Any) -> None:
        if notification.channel != CHANNEL:
            super().append(notification)
            return
        self._held.note(notification)
        cursor_factory = self._connection.cursor_factory
        self._connection.cursor_factory = _refuse_cursor  # a query would wait for that lock for ever
        try:
            self._held.send_committed()
        except Exception:  # psycopg2 would discard it
            logger.exception("A task that was held until the commit has failed")
        finally:
            self._connection.cursor_factory = cursor_factory


def _refuse_cursor(*args: object) -> NoReturn:
    raise AppError(
        "an eager task cannot use the psycopg2 connection whose commit has started it: give the task a connection of "
        "its own, as in a worker, or use the fixture greenworker_worker"
    )
