"""The publisher on PostgreSQL. Concurrent callers share a statement, and so a commit."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence

from greenworker.broker.batcher import PublishBatcher
from greenworker.broker.postgresql.connection import InterruptedCallError, InvalidDataError
from greenworker.broker.postgresql.publishing import publish
from greenworker.broker.postgresql.queues import PostgresQueues
from greenworker.broker.postgresql.server import PostgresDatabase
from greenworker.broker.postgresql.transactions import Transaction, joined
from greenworker.broker.publisher import Outgoing, PublisherOptions
from greenworker.broker.sql.content import publication_of
from greenworker.broker.sql.publisher import SqlPublisher, marking_unpublished
from greenworker.broker.sql.store import Publication
from greenworker.broker.transactions import check_not_unique, is_new_task
from greenworker.errors import BrokerError, PublishError, RefusedError


class PostgresPublisher(SqlPublisher):
    """Implements broker/publisher.Publisher."""

    batch_size = 500

    def __init__(self, database: PostgresDatabase, options: PublisherOptions) -> None:
        super().__init__((database.address.url, database.address.schema))
        self._database = database
        self._timeout = options.timeout
        self._batcher = PublishBatcher(1, self._round_trip)  # the pool's other connection stays free for the source

    def publish(self, messages: Iterable[Outgoing], timeout: float | None = None) -> None:
        messages = list(messages)
        if any(is_new_task(each.envelope.headers) for each in messages) and (transaction := joined(self._database)):
            with marking_unpublished(messages):
                self._join(transaction, [each for each in messages if is_new_task(each.envelope.headers)])
            messages = [each for each in messages if not is_new_task(each.envelope.headers)]
        if not messages:
            return
        if self._database.server.pooled_transaction() is None:
            self._batcher.publish(messages, self._timeout if timeout is None else timeout)
        else:
            super().publish(messages, timeout)  # only the caller's own thread can find that it is in a deadlock

    def is_empty(self, queue: str) -> bool:
        return PostgresQueues(self._database).is_empty(queue)

    def close(self) -> None:
        self._database.close()

    def _join(self, transaction: Transaction, tasks: Sequence[Outgoing]) -> None:
        for each in tasks:
            check_not_unique(each.envelope.headers)
        publications = [publication_of(each) for each in tasks]
        for batch in self._batches(publications):
            transaction.publish(publications[batch])

    def _round_trip(self, messages: Sequence[Outgoing], deadline: float) -> None:
        super().publish(messages, deadline - time.monotonic())

    def _write(self, publications: Sequence[Publication], timeout: float | None) -> list[int | None]:
        timeout = self._timeout if timeout is None else timeout
        try:
            return publish(self._database, publications, timeout, waits_for_server=True)
        except PublishError:
            raise
        except InterruptedCallError as exc:
            raise PublishError(f"not confirmed; it may still be delivered: {exc}") from exc
        except BrokerError as exc:
            kind = RefusedError if isinstance(exc, InvalidDataError) else PublishError
            raise kind(f"not published: {exc}") from exc
