"""Which of the caller's transactions new tasks join. Only PostgreSQL can do that: see postgresql/transactions.py."""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from typing import Any

from greenworker.base.records import record
from greenworker.errors import AppError
from greenworker.protocol.locks import LOCK_HEADER
from greenworker.settings.urls import is_postgresql


@record
class Caller:
    """The caller's ``connection``. With ``is_broker`` it is Django's, and the broker's URL was made from it."""

    connection: Any
    is_broker: bool = False


CALLER: ContextVar[Caller | None] = ContextVar("greenworker_caller", default=None)


def in_transaction(connection: Any) -> contextlib.AbstractContextManager[None]:
    """Send the tasks of this block on ``connection``, so that they exist if and only if its transaction commits.

    The broker must be PostgreSQL, and ``connection`` a connection to the same database: psycopg's, psycopg2's, or
    Django's, but not an asynchronous one. With SQLAlchemy, pass ``session.connection().connection``. With any other
    broker, sending a task in the block raises AppError. Under ``always_eager`` and the fixtures of pytest, the tasks
    are held until the commit.
    """
    if not callable(getattr(connection, "cursor", None)):
        raise TypeError(
            f"in_transaction: expected a connection of psycopg, psycopg2 or Django, got {type(connection).__name__}; "
            "with SQLAlchemy, pass session.connection().connection"
        )
    if "celery.app.base" in sys.modules:
        _guard_celery()
    return joining(Caller(connection))


@contextlib.contextmanager
def joining(caller: Caller | None) -> Iterator[None]:
    token = CALLER.set(caller)
    try:
        yield
    finally:
        CALLER.reset(token)


def is_new_task(headers: Mapping[str, Any]) -> bool:
    """Return whether a message with these headers may join a transaction."""
    return "task" in headers and not headers.get("retries") and headers.get("id") != headers.get("parent_id")


def check_not_unique(headers: Mapping[str, Any]) -> None:
    if LOCK_HEADER in headers:
        raise AppError(
            f"task {headers['task']} is unique, so it cannot join a transaction: a rollback would leave its lock, and "
            "until the commit an equal call would take that over; use delay_on_commit, or send it after the commit"
        )


def cannot_join(task_name: str, broker_url: str) -> AppError:
    """Return the error for a task that would be sent at once, and so would run although its transaction rolls back."""
    broker = broker_url.partition("://")[0]
    return AppError(
        f"in_transaction: expected PostgreSQL as the broker of task {task_name}, got {broker}, which cannot join a "
        "transaction. The task was not sent: send it after the commit, or with delay_on_commit in Django"
    )


@functools.cache
def _guard_celery() -> None:
    """Have Celery refuse what cannot join. On other brokers, none of our code would see that it sends a task."""
    celery_class = sys.modules["celery.app.base"].Celery
    send_task = celery_class.send_task

    @functools.wraps(send_task)
    def checked(app: Any, name: str, *args: Any, **options: Any) -> Any:
        caller = CALLER.get()
        if caller is not None and not caller.is_broker and not options.get("retries"):
            url = app.connection_for_write().as_uri()  # it does not connect
            if not is_postgresql(url):
                raise cannot_join(name, url)
        return send_task(app, name, *args, **options)

    celery_class.send_task = checked
