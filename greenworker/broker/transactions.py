"""Which of the caller's transactions new tasks join. Only PostgreSQL can do that: see postgresql/transactions.py."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

from greenworker.base.records import record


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
    broker, this has no effect.
    """
    if not callable(getattr(connection, "cursor", None)):
        raise TypeError(
            f"in_transaction: expected a connection of psycopg, psycopg2 or Django, got {type(connection).__name__}; "
            "with SQLAlchemy, pass session.connection().connection"
        )
    return joining(Caller(connection))


@contextlib.contextmanager
def joining(caller: Caller) -> Iterator[None]:
    token = CALLER.set(caller)
    try:
        yield
    finally:
        CALLER.reset(token)
