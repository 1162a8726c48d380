"""The result store on PostgreSQL: a row for each result document, and a statement for each batch."""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from greenworker.broker.postgresql.connection import InvalidDataError, Row
from greenworker.broker.postgresql.long_names import index_key, paired_key
from greenworker.broker.postgresql.server import IDENTITY, PostgresDatabase
from greenworker.broker.postgresql.transactions import Transaction, joined
from greenworker.broker.postgresql.values import TextArray
from greenworker.broker.results.groups import ENDED_LIFETIME, by_chord, chord_lifetime
from greenworker.broker.results.record import Record, RefusedRecordError, make_record
from greenworker.broker.results.store import Document, ResultsOptions
from greenworker.broker.sql.results import EXPIRY_INTERVAL, PolledResults
from greenworker.errors import ResultsError
from greenworker.protocol.results import SUCCESS, ResultMeta
from greenworker.settings.secrets import mask_url

logger = logging.getLogger(__name__)

EXPIRY_BATCH = 2_000

# In the order of the ids, so that two batches cannot deadlock.
_WRITE = f"""
    INSERT INTO greenworker.results AS r
    SELECT task_id, status, type, encoding, greenworker.unix_time() + $3::float8 + ttl,
        substring($2::bytea FROM start FOR size)
    FROM jsonb_to_recordset($1)
        AS (task_id text, status text, type text, encoding text, ttl float8, start integer, size integer)
    ORDER BY task_id COLLATE "C"
    ON CONFLICT (task_id) DO UPDATE SET status = excluded.status, content_type = excluded.content_type,
        content_encoding = excluded.content_encoding, expires_at = excluded.expires_at, document = excluded.document
    WHERE r.status <> '{SUCCESS}' OR r.expires_at <= greenworker.unix_time()"""
_WRITE_AND_TIME = f"WITH written AS ({_WRITE}) SELECT {IDENTITY}, greenworker.unix_time()"
_COUNT_AND_TIME = f"SELECT *, {IDENTITY}, greenworker.unix_time() FROM greenworker.count_parts($1, $2, $3, $4)"
_READ = """SELECT task_id, document, content_type, content_encoding FROM greenworker.results
    WHERE task_id = ANY ($1) AND expires_at + 0 > greenworker.unix_time()"""
_EXPIRE = f"""
    WITH deleted AS (
        DELETE FROM greenworker.{{table}} WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM greenworker.{{table}} WHERE expires_at <= greenworker.unix_time()
            ORDER BY expires_at LIMIT {EXPIRY_BATCH} FOR UPDATE SKIP LOCKED
        )) RETURNING 1
    ) SELECT count(*) FROM deleted"""
_KEEP_GROUP = """
    INSERT INTO greenworker.groups AS g (group_id, expires_at, {column}) VALUES ($1, greenworker.unix_time() + $2, $3)
    ON CONFLICT (group_id) DO UPDATE SET expires_at = greatest(g.expires_at, excluded.expires_at), {column} = $3"""


class PostgresResults(PolledResults):
    """Implements ResultStore (broker/results/store.py). ``database`` must raise ResultsError."""

    groups: PostgresGroups

    def __init__(self, database: PostgresDatabase, options: ResultsOptions) -> None:
        super().__init__(mask_url(database.address.url), options)
        self._database = database
        self.groups = PostgresGroups(database, options.expires)

    def start(self) -> None:
        self.writer.start()

    def stop(self) -> None:
        self.writer.stop()
        self._database.close()

    def get(self, task_id: str) -> ResultMeta | None:
        found = self._read(self._database, [task_id]).get(task_id)
        return None if found is None else self.decode(task_id, found)

    def read_documents(self, task_ids: Sequence[str]) -> Mapping[str, Document | ResultsError]:
        return self._read(self._database, task_ids)

    def forget(self, task_id: str) -> None:
        self._database.call("DELETE FROM greenworker.results WHERE task_id = $1", index_key(task_id))

    def store_joined(self, meta: ResultMeta) -> None:
        """Write a state in the caller's transaction (see transactions.py)."""
        self._write(joined(self._database) or self._database, [make_record(meta, self.options.serializer, None)])

    def get_joined(self, task_id: str) -> ResultMeta | None:
        """Like ``get``, in the caller's transaction."""
        found = self._read(joined(self._database) or self._database, [task_id]).get(task_id)
        return None if found is None else self.decode(task_id, found)

    @staticmethod
    def _read(database: PostgresDatabase | Transaction, task_ids: Sequence[str]) -> dict[str, Document]:
        ids = {index_key(task_id): task_id for task_id in task_ids}
        return {ids[key]: Document(*document) for key, *document in database.call(_READ, TextArray(ids))}

    # --- called by the writer's thread --------------------------------------------------------------------------

    def write(self, batch: Sequence[Record]) -> Mapping[Record, Exception]:
        try:
            self._write(self._database, [record for record in batch if record.part is None])
            return self.groups.count(batch)
        except ResultsError as exc:
            if not isinstance(exc.__cause__, InvalidDataError):
                raise
            if len(batch) == 1:
                return {batch[0]: RefusedRecordError(str(exc))}
        return self._write_singly(batch)

    def _write_singly(self, batch: Sequence[Record]) -> dict[Record, Exception]:
        """The server has refused the data of some record, without saying which. The others must still be stored."""
        errors: dict[Record, Exception] = {}
        for record in batch:
            errors.update(self.write([record]))
        return errors

    def _write(self, database: PostgresDatabase | Transaction, records: Sequence[Record]) -> None:
        latest: dict[str, Record] = {}  # a statement cannot write a row twice
        for record in records:
            if latest.setdefault(record.task_id, record).meta.status != SUCCESS:
                latest[record.task_id] = record
        if not latest:
            return
        rows = [
            {
                "task_id": index_key(record.task_id),
                "status": record.meta.status,
                "type": record.content_type,
                "encoding": record.content_encoding,
                "ttl": record.meta.extra_ttl,
                **place,
            }
            for record, place in _placed(list(latest.values()))
        ]
        documents = b"".join(each.body for each in latest.values())
        [(identity, now)] = database.call(_WRITE_AND_TIME, rows, documents, self.options.expires or math.inf)
        if isinstance(database, PostgresDatabase):
            database.server.result_times[identity] = now

    def maintain(self) -> float:
        """Delete a batch of expired results and groups. Return 0 if there may be more."""
        if not self.options.create:  # a client, which may be a test with a database of its own
            return math.inf
        try:
            deleted = [self._database.value(_EXPIRE.format(table=table)) for table in ("results", "groups")]
        except ResultsError as exc:
            logger.warning("Cannot delete expired results; retrying in %g s: %s", EXPIRY_INTERVAL, exc)
            return EXPIRY_INTERVAL
        return 0.0 if EXPIRY_BATCH in deleted else EXPIRY_INTERVAL


def _placed(records: Sequence[Record]) -> Iterator[tuple[Record, dict[str, int]]]:
    """Yield each record with the place that its document has when all are joined."""
    start = 1
    for record in records:
        yield record, {"start": start, "size": len(record.body)}
        start += len(record.body)


class PostgresGroups:
    """Implements GroupStore (broker/results/groups.py)."""

    def __init__(self, database: PostgresDatabase, expires: float | None) -> None:
        self._database = database
        self._expires = expires or math.inf
        self._lifetime = chord_lifetime(expires) or math.inf

    def save_group(self, group_id: str, tree: Any) -> None:
        self._call(_KEEP_GROUP.format(column="tree"), group_id, self._expires, json.dumps(tree))

    def restore_group(self, group_id: str) -> Any:
        tree, *_ = self._select("tree", group_id) or [None]
        return None if tree is None else json.loads(tree)

    def delete_group(self, group_id: str) -> None:
        self._call("UPDATE greenworker.groups SET tree = NULL WHERE group_id = $1", group_id)

    def set_chord_size(self, group_id: str, size: int) -> None:
        self._call(_KEEP_GROUP.format(column="size") + ", claim = NULL", group_id, self._lifetime, size)

    def chord_progress(self, group_id: str) -> tuple[int, int | None]:
        counted, size = self._select("counted, size", group_id) or (0, None)
        return counted, size

    def count(self, records: Sequence[Record]) -> Mapping[Record, Exception]:
        for group, own in by_chord(records).items():
            parts = [each.part for each in own if each.part is not None]
            rows = [
                {"place": part.index, "task_id": paired_key(part.task_id), **place}
                for part, (_, place) in zip(parts, _placed(own), strict=True)
            ]
            documents = b"".join(each.body for each in own)
            [(has_ended, is_sized, claimant, identity, now)] = self._call(
                _COUNT_AND_TIME, group, self._lifetime, rows, documents
            )
            self._database.server.result_times[identity] = now
            claiming = next((part for part in parts if paired_key(part.task_id) == claimant), None)
            for part in () if has_ended else parts:
                part.claimed, part.sized = part is claiming, is_sized
        return {}

    def claim(self, group_id: str, task_id: str) -> bool:
        claim = "UPDATE greenworker.groups SET claim = $2 WHERE group_id = $1 AND coalesce(claim, $2) = $2 RETURNING 1"
        return bool(self._database.value(claim, paired_key(group_id), paired_key(task_id)))

    def chord_parts(self, group_id: str) -> list[bytes]:
        query = "SELECT document FROM greenworker.chord_parts WHERE group_id = $1 ORDER BY place, arrival"
        return [document for (document,) in self._call(query, group_id)]

    def has_ended(self, group_id: str) -> bool:
        return self._select("claim", group_id) == ("",)

    def end_chord(self, group_id: str) -> None:
        end = "SELECT greenworker.end_chord($1, $2, $3)"
        self._call(end, group_id, ENDED_LIFETIME, max(ENDED_LIFETIME, self._expires))

    def _select(self, columns: str, group_id: str) -> Row | None:
        query = f"SELECT {columns} FROM greenworker.groups WHERE group_id = $1 AND expires_at > greenworker.unix_time()"
        return next(iter(self._call(query, group_id)), None)

    def _call(self, statement: str, group_id: str, *parameters: object) -> list[Row]:
        return self._database.call(statement, paired_key(group_id), *parameters)
