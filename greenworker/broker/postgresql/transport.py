"""PostgreSQL's kombu transport, for Celery's senders and monitors. Its one transport option is ``lease_timeout``."""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any

import psycopg

from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.postgresql.address import parse_address
from greenworker.broker.postgresql.publishing import UnconfirmedError, publish
from greenworker.broker.postgresql.queues import PostgresQueues
from greenworker.broker.postgresql.server import CALL_TIMEOUT, PostgresDatabase
from greenworker.broker.postgresql.transactions import joined
from greenworker.broker.sql.store import Publication
from greenworker.broker.sql.transport import SqlTransport
from greenworker.broker.transactions import check_not_unique, is_new_task
from greenworker.settings.secrets import mask_url

# The headers, body and receipt of the caller's last message, if that is in doubt. kombu retries with the same objects.
_UNCONFIRMED: ContextVar[tuple[object, object, int | None]] = ContextVar("unconfirmed", default=(None, None, None))


class PostgresTransport(SqlTransport):
    """All of a process's kombu connections share its few connections to the server."""

    driver_type = "postgresql"  # not "sql", for which Celery turns off events
    driver_name = "psycopg"
    can_parse_url = True  # so kombu leaves the whole URL in ``hostname``

    store: PostgresQueues

    def driver_version(self) -> str:
        return psycopg.__version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        """kombu's own cannot parse a list of hosts."""
        return uri if include_password else mask_url(uri)

    def open_store(self) -> PostgresQueues:
        timeout = self.client.connect_timeout or ConnectionOptions().connect_timeout
        database = PostgresDatabase(parse_address(self.client.hostname), timeout)
        try:
            database.connect()
        except BaseException:
            database.close()
            raise
        return PostgresQueues(database)

    def publish(self, publication: Publication, headers: Mapping[str, Any]) -> int | None:
        if is_new_task(headers) and (transaction := joined(self.store.database)):
            check_not_unique(headers)
            return transaction.publish([publication])[0]
        last_headers, last_body, receipt = _UNCONFIRMED.get()
        _UNCONFIRMED.set((None, None, None))
        if last_headers is not headers or last_body is not publication.body:
            receipt = None
        try:
            return publish(self.store.database, [publication], CALL_TIMEOUT, waits_for_server=False, receipt=receipt)[0]
        except UnconfirmedError as exc:
            _UNCONFIRMED.set((headers, publication.body, exc.receipt))
            raise
