"""Sends tasks on the caller's own connection, so that they exist if and only if its transaction commits.

Only new tasks join a transaction. A retry or a replacement is announced by an exception, which would roll it back, and
events and control messages must not wait for a commit.
"""

from __future__ import annotations

import re
import sys
import weakref
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Any

from greenworker.broker.postgresql import schema
from greenworker.broker.postgresql.address import Address
from greenworker.broker.postgresql.connection import Row
from greenworker.broker.postgresql.notifications import NOTIFY
from greenworker.broker.postgresql.publishing import PUBLISH, Batch, payload_of
from greenworker.broker.postgresql.server import Database
from greenworker.broker.postgresql.values import from_column, to_parameter
from greenworker.broker.sql.store import Publication
from greenworker.broker.transactions import CALLER, Caller
from greenworker.errors import AppError
from greenworker.protocol.locks import LOCK_HEADER

_checked: weakref.WeakKeyDictionary[Any, set[Address]] = weakref.WeakKeyDictionary()  # by the driver's connection


def joined(database: Database) -> Transaction | None:
    """Return the caller's transaction, if it has one and has opted in."""
    caller = CALLER.get()
    alias, django = database.address.joined_alias, sys.modules.get("django.db")
    if caller is None and alias is not None and django is not None:
        if alias not in django.connections:
            raise AppError(f"join_transaction: expected an alias in Django's DATABASES, got {alias!r}")
        connection = django.connections[alias]
        # TestCase's transaction is in a test database, and never commits.
        if connection.in_atomic_block and not any(
            getattr(b, "_from_testcase", False) for b in connection.atomic_blocks
        ):
            caller = Caller(connection)
    return None if caller is None else Transaction(database, caller)


def is_new_task(headers: Mapping[str, Any]) -> bool:
    """Return whether a message with these headers may join a transaction."""
    return "task" in headers and not headers.get("retries") and headers.get("id") != headers.get("parent_id")


def check_not_unique(headers: Mapping[str, Any]) -> None:
    if LOCK_HEADER in headers:
        raise AppError(
            f"task {headers['task']} is unique, so it cannot join a transaction: a rollback would leave its lock, and "
            "until the commit an equal call would take that over; use delay_on_commit, or send it after the commit"
        )


class Transaction:
    """The caller's connection, of Django, psycopg or psycopg2. Its errors are not translated."""

    def __init__(self, database: Database, caller: Caller) -> None:
        self._database = database
        self._caller = caller
        self._schema = database.address.schema

    def publish(self, publications: Sequence[Publication]) -> list[int | None]:
        """See SqlStore.publish."""
        batch = Batch(publications)
        [row] = self.call(PUBLISH, batch.arguments, batch.contents)
        reached, queues = batch.outcome(row)
        connection = self._caller.connection
        if hasattr(connection, "in_atomic_block") and (connection.in_atomic_block or connection.get_autocommit()):
            connection.on_commit(lambda: self._notify(self._database.server.throttle.due(queues)), robust=True)
        else:
            self._notify(list(queues))  # there is no hook, so the commit has to carry it
        return reached

    def call(self, statement: str, *parameters: Any) -> list[Row]:
        """Like ``Database.call``."""
        self._check_schema()
        return self._execute(schema.qualified(statement, self._schema), parameters)

    def _notify(self, queues: list[str]) -> None:
        if queues:
            self._execute(NOTIFY, (self._schema, payload_of(queues)))

    def _check_schema(self) -> None:
        """Make sure that the connection leads to the broker's database. No worker would find the task in another."""
        caller, address = self._caller, self._database.address
        with closing(self._caller.connection.cursor()) as cursor:
            checked = _checked.setdefault(cursor.connection, set())
        if address in checked:
            return
        version, identity = schema.read_version(self._execute, address)
        if caller.is_broker:
            if version < schema.VERSION:
                with sys.modules["django.db.transaction"].atomic(caller.connection.alias):
                    schema.migrate(self._execute, self._execute, address)
            # One that the open transaction has created is gone after a rollback.
            is_committed = "SELECT txid_current_if_assigned() IS NULL OR age(xmin) > 0 FROM greenworker.version"
            if not self._execute(schema.qualified(is_committed, self._schema))[0][0]:
                return
        else:
            self._database.connect()
            identity = identity or schema.read_version(self._execute, address)[1]  # it may be new
            if identity != self._database.server.identity:
                raise AppError(
                    f"a task can only join a transaction in the database of {address.name}, and this connection leads "
                    "to another; use the same database for both, or send the task after the commit"
                )
        checked.add(address)

    def _execute(self, statement: str, parameters: Sequence[Any] = ()) -> list[Row]:
        values = {f"p{place}": to_parameter(each) for place, each in enumerate(parameters, 1)}
        with closing(self._caller.connection.cursor()) as cursor:
            if values:
                cursor.execute(re.sub(r"\$(\d+)", r"%(p\1)s", statement), values)
            else:
                cursor.execute(statement)
            rows = cursor.fetchall() if cursor.description else []
        return [tuple(map(_from_driver, row.values() if isinstance(row, Mapping) else row)) for row in rows]


def _from_driver(value: Any) -> Any:
    return bytes(value) if isinstance(value, memoryview) else from_column(value)
