"""What PostgreSQL tells about itself and the queues."""

from __future__ import annotations

import time
from collections.abc import Sequence

from greenworker.broker.health import BrokerCounts, QueueCounts, ServerHealth
from greenworker.broker.postgresql.publishing import NAME
from greenworker.broker.postgresql.queues import PARKED, READY
from greenworker.broker.postgresql.server import PostgresDatabase
from greenworker.broker.postgresql.values import TextArray
from greenworker.broker.virtual import decode_message

# A snapshot keeps every row that was deleted after it, and each claim has to step over those.
OLD_SECONDS = 300
OLD_TRANSACTIONS = 10_000
COUNT_TIMEOUT = 30.0

# Other users' sessions show their age in transactions, but not in seconds. Autovacuum has no user.
_OLDEST_SNAPSHOT = """
    SELECT replace(holder, chr(92), '/') FROM (
        SELECT greatest(age(backend_xmin), age(backend_xid)), date_part('epoch', now() - xact_start),
            format('process %s of user %s', pid, concat_ws(', application ', usename, nullif(application_name, '')))
        FROM pg_stat_activity
        WHERE usename IS NOT NULL AND coalesce(datname, current_database()) = current_database()
            AND coalesce(query, '') NOT ILIKE 'vacuum%'
        UNION ALL SELECT age(xmin), NULL, format('replication slot %s', slot_name) FROM pg_replication_slots
        UNION ALL SELECT age(transaction), date_part('epoch', now() - prepared), format('prepared transaction %s', gid)
        FROM pg_prepared_xacts WHERE database = current_database()
    ) AS holders (transactions, seconds, holder)
    WHERE transactions > $1 OR (transactions > 0 AND seconds > $2) ORDER BY transactions DESC LIMIT 1"""
_IN_QUEUE = f"greenworker.messages WHERE queue = wanted AND {READY}"
# In one pass: if one queue has most messages, the planner expects that of each, and reads the table for each count.
_DEPTHS = f"SELECT queue, count(*) FROM greenworker.messages WHERE queue = ANY ($1) AND {READY} GROUP BY queue"
# The oldest message is the first of one of the priorities.
_AGES = f"""
    SELECT
        EXISTS (SELECT FROM greenworker.queues WHERE name = wanted),
        (
            WITH RECURSIVE firsts AS (
                (SELECT rank, ready_at FROM {_IN_QUEUE} ORDER BY rank, id LIMIT 1)
                UNION ALL SELECT next.* FROM firsts, LATERAL (
                    SELECT rank, ready_at FROM {_IN_QUEUE} AND rank > firsts.rank ORDER BY rank, id LIMIT 1
                ) AS next
            ) SELECT greenworker.unix_time() - min(ready_at) FROM firsts
        )
    FROM unnest($1::text[]) AS wanted"""
_PARKED_COUNTS = f"""
    SELECT queue, count(*), count(*) FILTER (WHERE visible_at <= (SELECT greenworker.unix_time()))
    FROM greenworker.messages WHERE {PARKED} GROUP BY queue"""
_SAMPLE = f"""
    SELECT head FROM greenworker.messages WHERE id = ANY (ARRAY(
        SELECT id FROM (
            SELECT id FROM greenworker.messages WHERE queue = $1 AND {READY} ORDER BY rank, id LIMIT 100000
        ) AS first ORDER BY random() LIMIT $2
    ))"""


def read_health(database: PostgresDatabase) -> ServerHealth:
    """See Driver.health."""
    holder = database.value(_OLDEST_SNAPSHOT, OLD_TRANSACTIONS, OLD_SECONDS)
    before = time.time()
    [(version, now)] = database.call("SELECT current_setting('server_version'), date_part('epoch', now())")
    offset = now - (before + time.time()) / 2
    return ServerHealth(
        NAME,
        version.split()[0],
        clock_offset=round(offset, 3),
        old_snapshot=holder,
        schema_revision=database.server.revision,
    )


def count_queues(database: PostgresDatabase, queues: Sequence[str]) -> BrokerCounts:
    """See Driver.count_queues."""
    parked = {name: (count, due) for name, count, due in database.call(_PARKED_COUNTS, timeout=COUNT_TIMEOUT)}
    depths: dict[str, int] = dict(database.call(_DEPTHS, TextArray(queues), timeout=COUNT_TIMEOUT))
    rows = database.call(_AGES, TextArray(queues), timeout=COUNT_TIMEOUT)
    rows = rows or [(False, None)] * len(queues)  # there is no schema
    counts = {}
    for name, (exists, oldest) in zip(queues, rows, strict=True):
        depth = depths.get(name, 0)
        delayed, due = parked.get(name, (0, 0))
        age = None if oldest is None else round(max(0.0, oldest), 1)
        counts[name] = QueueCounts(depth if exists or depth else None, oldest=age, delayed=delayed, due=due)
    return BrokerCounts(counts, sum(count for count, _ in parked.values()))


def sample_tasks(database: PostgresDatabase, queue: str, size: int) -> list[str]:
    """See Driver.sample_tasks."""
    return [name for (head,) in database.call(_SAMPLE, queue, size) if (name := _task_of(head))]


def _task_of(head: bytes) -> str | None:
    try:
        return str(decode_message(head.decode())["headers"]["task"])[:255]
    except (ValueError, KeyError, TypeError):
        return None  # not a task; a worker will dead-letter it
