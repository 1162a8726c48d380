"""Sends tasks on the caller's own connection, so that they exist if and only if its transaction commits.

Only new tasks join a transaction. A retry or a replacement is announced by an exception, which would roll it back, and
events and control messages must not wait for a commit.

The transaction may stay open for long, so it must hold nothing that others need: the schema and the queues are created
on our own connection. The caller's connection is used only in the caller's thread.
"""

from __future__ import annotations

import inspect
import re
import sys
import weakref
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Any

from greenworker.broker.postgresql import schema
from greenworker.broker.postgresql.address import Address
from greenworker.broker.postgresql.connection import Row
from greenworker.broker.postgresql.notifications import NOTIFY, Throttle
from greenworker.broker.postgresql.publishing import PUBLISH, Batch, payload_of
from greenworker.broker.postgresql.server import IDENTITY, PostgresDatabase
from greenworker.broker.postgresql.values import from_column, to_parameter
from greenworker.broker.sql.store import Publication
from greenworker.broker.transactions import CALLER, Caller
from greenworker.errors import AppError
from greenworker.green.aio.hub_calls import in_calling_thread

_ROUTE = "SELECT greenworker.route($1)"

# By the driver's connection: the schemas that it is known to reach
_checked: weakref.WeakKeyDictionary[Any, set[Address]] = weakref.WeakKeyDictionary()


def joined(database: PostgresDatabase) -> Transaction | None:
    """Return the caller's transaction, if it has one and has opted in."""
    caller, alias = CALLER.get(), database.address.joined_alias
    if caller is None and alias is not None and "django.db" in sys.modules:
        caller = in_calling_thread(_atomic_block, alias)
    return None if caller is None else Transaction(database, caller)


def _atomic_block(alias: str) -> Caller | None:
    connections = sys.modules["django.db"].connections
    if alias not in connections:
        raise AppError(f"join_transaction: expected an alias in Django's DATABASES, got {alias!r}")
    connection = connections[alias]
    # TestCase's transaction is not the project's own, and would refuse its unique tasks.
    is_in_test_case = any(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)
    return Caller(connection) if connection.in_atomic_block and not is_in_test_case else None


class Transaction:
    """The caller's connection, of Django, psycopg or psycopg2. Its errors are not translated."""

    def __init__(self, database: PostgresDatabase, caller: Caller) -> None:
        self._database = database
        self._caller = caller
        self._schema = database.address.schema

    def publish(self, publications: Sequence[Publication]) -> list[int | None]:
        """See SqlStore.publish."""
        batch = Batch(publications)
        batch.arguments["is_joined"] = True
        [row] = self.call(PUBLISH, batch.arguments, batch.contents)
        if row[0] is None and row[2] is None:  # neither published nor unroutable
            with closing(self._database.copy()) as own:  # a web process may never need our connection again
                for destination in batch.arguments["destinations"]:
                    destination["targets"] = own.value(_ROUTE, destination)
            [row] = self.call(PUBLISH, batch.arguments, batch.contents)
        reached, queues = batch.outcome(row)
        in_calling_thread(self._notify_on_commit, queues, self._database.shared.throttle)
        return reached

    def call(self, statement: str, *parameters: Any) -> list[Row]:
        """Like ``PostgresDatabase.call``."""
        checked = in_calling_thread(self._checked_addresses)
        address = self._database.address
        if address not in checked:
            # The check needs our own connection, and a pooler may have none left.
            if self._caller.is_broker or self._database.shared.may_share_pooler(self._caller.connection):
                self._ensure_schema()
            else:
                self._check_database()
            checked.add(address)
        return self._execute(schema.qualified(statement, self._schema), parameters)

    def _notify_on_commit(self, queues: set[str], throttle: Throttle) -> None:
        connection = self._caller.connection
        if hasattr(connection, "in_atomic_block") and (connection.in_atomic_block or connection.get_autocommit()):
            connection.on_commit(lambda: self._notify(throttle.due(queues)), robust=True)
        else:
            self._notify(list(queues))  # there is no hook, so the commit has to carry it

    def _notify(self, queues: list[str]) -> None:
        if queues:
            self._execute(NOTIFY, (self._schema, payload_of(queues)))

    def _checked_addresses(self) -> set[Address]:
        connection = self._caller.connection
        if inspect.iscoroutinefunction(getattr(connection, "commit", None) or getattr(connection, "execute", None)):
            raise AppError(
                f"in_transaction: expected a synchronous connection, got {type(connection).__name__}, which is "
                "asynchronous; send the task after the commit, or use a synchronous connection in a thread"
            )
        with closing(connection.cursor()) as cursor:
            return _checked.setdefault(cursor.connection, set())

    def _ensure_schema(self) -> None:
        """Ask on the caller's connection first, so that a web process needs no second one."""
        if schema.read_state(self._execute, self._database.address).revision < schema.REVISION:
            with closing(self._database.copy()) as own:
                own.connect()

    def _check_database(self) -> None:
        """Check that the connection leads to the broker's database. No worker would look in another."""
        server = self._database.server
        [(identity,)] = self._execute(f"SELECT {IDENTITY}")
        if identity != server.identity and identity != self._database.value(f"SELECT {IDENTITY}"):
            raise AppError(
                f"a task can only join a transaction in the database of {self._database.address.name}, and this "
                "connection leads to another; use the same database for both, or send the task after the commit"
            )
        server.identity = identity
        if not server.revision:
            self._ensure_schema()

    def _execute(self, statement: str, parameters: Sequence[Any] = ()) -> list[Row]:
        return in_calling_thread(self._execute_here, statement, parameters)

    def _execute_here(self, statement: str, parameters: Sequence[Any]) -> list[Row]:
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
