"""Queues, exchanges and messages behind the interface of broker/sql, and the failed tasks among them."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Sequence

from greenworker.broker.delivery import QueueSpec
from greenworker.broker.failed_tasks import MAX_BYTES, MAX_TASKS, StoredFailure
from greenworker.broker.postgresql.publishing import NAME, announce, publish
from greenworker.broker.postgresql.server import CALL_TIMEOUT, PostgresDatabase
from greenworker.broker.postgresql.session import KombuSession, Redeclare, message_of, tag_arrays
from greenworker.broker.sql.admin import SqlDeadQueue
from greenworker.broker.sql.store import CLAIM_BYTES, ClaimedMessage, Publication, QueueDeclaration

READY, PARKED = "owner IS NULL AND visible_at IS NULL", "visible_at IS NOT NULL"
PAGE_SIZE = 200
PURGE_SIZE = 10_000
FAILED_PREFIX = "greenworker.failed."

# A page ends at PAGE_SIZE messages or CLAIM_BYTES. The next one begins after its last position and id.
_PAGE = f"""
    SELECT position, id, greenworker.message_id(id, ready_at)::text AS message_id, attempt, is_text, head, body
    FROM (
        SELECT *, sum(octet_length(body)) OVER (ORDER BY position, id) - octet_length(body) AS before FROM (
            SELECT {{position}} AS position, * FROM greenworker.messages
            WHERE queue = $1 AND {{state}} AND ({{position}}, id) > ($2, $3) AND id + 0 <= $4
                AND coalesce(expires_at > greenworker.unix_time(), true)
            ORDER BY {{position}}, id LIMIT {PAGE_SIZE}
        ) AS page
    ) AS sized WHERE before < {CLAIM_BYTES} ORDER BY position, id"""
_PURGE = f"""
    WITH deleted AS (
        DELETE FROM greenworker.messages WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM greenworker.messages WHERE queue = $1 AND {{state}}
            ORDER BY {{position}} LIMIT {PURGE_SIZE} FOR UPDATE SKIP LOCKED
        )) RETURNING 1
    ) SELECT count(*) FROM deleted"""
# Live consumers refresh a queue when a third of its time has passed.
_COUNT_CONSUMED = """
    SELECT count(DISTINCT name) FROM greenworker.bindings JOIN greenworker.queues ON name = queue
    WHERE exchange = $1 AND name <> $2 AND expires_at > greenworker.unix_time()"""
_DELETE_OLDEST_FAILED = f"""
    DELETE FROM greenworker.messages WHERE id = ANY (ARRAY(
        SELECT id FROM (
            SELECT id, count(*) OVER newer AS count, sum(octet_length(body)) OVER newer AS size
            FROM greenworker.messages WHERE queue >= $1 AND queue < $2 AND {READY} WINDOW newer AS (ORDER BY id DESC)
        ) AS kept WHERE count > $3 OR size > $4
    ))"""


class PostgresQueues:
    """Implements broker/sql/store.SqlStore."""

    name = NAME

    def __init__(self, database: PostgresDatabase) -> None:
        self.database = database

    def declare_queue(self, queue: QueueDeclaration) -> None:
        self.database.call("SELECT greenworker.declare_queue($1)", dataclasses.asdict(queue))

    def has_queue(self, name: str) -> bool:
        """A deleted queue counts while messages wait in it. Owned ones do not, since no index has them by queue."""
        query = "SELECT EXISTS (SELECT FROM greenworker.queues WHERE name = $1) OR greenworker.next_in($1) < 'Infinity'"
        return bool(self.database.value(query, name))

    def refresh_queue(self, name: str) -> None:
        self.database.call(
            "UPDATE greenworker.queues SET expires_at = greenworker.unix_time() + expires_after"
            " WHERE name = $1 AND expires_after IS NOT NULL",
            name,
        )

    def delete_queue(self, name: str) -> None:
        self.database.call("SELECT greenworker.drop_queue($1)", name)

    def declare_exchange(self, name: str, exchange_type: str) -> None:
        self.database.call(
            "INSERT INTO greenworker.exchanges VALUES ($1, $2) ON CONFLICT DO NOTHING", name, exchange_type
        )

    def exchange_type(self, name: str) -> str | None:
        found: str | None = self.database.value("SELECT type FROM greenworker.exchanges WHERE name = $1", name)
        return found

    def delete_exchange(self, name: str) -> None:
        self.database.call(
            "WITH unbound AS (DELETE FROM greenworker.bindings WHERE exchange = $1)"
            " DELETE FROM greenworker.exchanges WHERE name = $1",
            name,
        )

    def bind(self, queue: str, exchange: str, routing_key: str) -> bool:
        insert = "INSERT INTO greenworker.bindings VALUES ($1, $2, $3) ON CONFLICT DO NOTHING RETURNING true"
        return bool(self.database.value(insert, exchange, routing_key, queue))

    def unbind(self, queue: str, exchange: str, routing_key: str) -> None:
        delete = "DELETE FROM greenworker.bindings WHERE exchange = $1 AND routing_key = $2 AND queue = $3"
        self.database.call(delete, exchange, routing_key, queue)

    def bindings(self, exchange: str | None = None) -> list[tuple[str, str, str]]:
        query = "SELECT queue, exchange, routing_key FROM greenworker.bindings WHERE coalesce(exchange = $1, true)"
        return self.database.call(query, exchange)

    def count_consumed(self, exchange: str, *, exclude: str) -> int:
        return int(self.database.value(_COUNT_CONSUMED, exchange, exclude))

    def publish(self, publications: Sequence[Publication], timeout: float | None = None) -> list[int | None]:
        return publish(self.database, publications, timeout or CALL_TIMEOUT, waits_for_server=False)

    def remove(self, tags: Sequence[str]) -> int:
        return self._settle("ack", tags)

    def requeue(self, tags: Sequence[str]) -> int:
        count = self._settle("requeue", tags)
        if count:
            announce(self.database, None)
        return count

    def _settle(self, kind: str, tags: Sequence[str]) -> int:
        if not tags:
            return 0
        settle = "SELECT greenworker.settle_2($1, NULL, $2, $3)"
        return int(self.database.value(settle, kind, *tag_arrays(tags).values()))

    def browse(self, queue: str, *, parked: bool = False) -> Iterator[ClaimedMessage]:
        """Ready messages come by priority first. Those published meanwhile are left out."""
        page = _PAGE.format(**_selection(parked))
        # The table's max(id) would read all queues, if it was empty when it was last vacuumed.
        last = f"SELECT max(id + 0) FROM greenworker.messages WHERE queue = $1 AND {PARKED if parked else READY}"
        newest = self.database.value(last, queue)
        after = (-(2**31), 0)
        while rows := self.database.call_raw(page, (queue, *after, newest), CALL_TIMEOUT):
            yield from (message_of(queue, row[2:]) for row in rows)
            after = rows[-1][:2]

    def size(self, queue: str, limit: int | None = None) -> int:
        ready = f"SELECT FROM greenworker.messages WHERE queue = $1 AND {READY} ORDER BY rank, id LIMIT $2"
        return int(self.database.value(f"SELECT count(*) FROM ({ready}) AS ready", queue, limit))

    def is_empty(self, queue: str) -> bool:
        return bool(self.database.value("SELECT greenworker.next_in($1) > 0", queue))

    def count_parked(self) -> int:
        return int(self.database.value(f"SELECT count(*) FROM greenworker.messages WHERE {PARKED}") or 0)

    def purge(self, queue: str, *, parked: bool = False) -> int:
        statement, deleted = _PURGE.format(**_selection(parked)), 0
        while batch := self.database.value(statement, queue):
            deleted += batch
        return deleted

    def open_session(self, lease_timeout: float, redeclare: Redeclare) -> KombuSession:
        return KombuSession(self.database, lease_timeout, redeclare)

    def close(self) -> None:
        self.database.close()


def _selection(parked: bool) -> dict[str, str]:
    return {"state": PARKED, "position": "visible_at"} if parked else {"state": READY, "position": "rank"}


class PostgresFailedStore:
    """Implements broker/failed_tasks.FailedStore, with expiring messages in queues that nothing consumes."""

    def __init__(self, open_queues: Callable[[], PostgresQueues]) -> None:
        self._open_queues = open_queues
        self._queues = open_queues()

    def add(self, queue: str, failures: Sequence[StoredFailure]) -> None:
        spec, head = QueueSpec(FAILED_PREFIX + queue), '{"properties":{}}'
        self._queues.publish(
            [Publication(head, each.value, spec.name, queue=spec, time_to_live=each.lifetime) for each in failures]
        )
        after_prefix = FAILED_PREFIX[:-1] + "/"
        self._queues.database.call(_DELETE_OLDEST_FAILED, FAILED_PREFIX, after_prefix, MAX_TASKS, MAX_BYTES)

    def open(self, queues: Sequence[str]) -> Iterator[SqlDeadQueue]:
        return (SqlDeadQueue(self._open_queues(), FAILED_PREFIX + queue) for queue in queues)

    def close(self) -> None:
        self._queues.close()
