"""Keeps the task history in PostgreSQL."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from greenworker.broker.history import Chunk
from greenworker.broker.postgresql.limits import Scope
from greenworker.broker.postgresql.server import PostgresDatabase

PAGE_SIZE = 2_000  # chunks whose terms one query checks
ANY_COUNT = 2**31 - 1
ROUNDING = 1.2  # for partly filled pages
OVERHEAD_BYTES = 200  # the row's other columns, and its entries in the indexes


class PostgresHistory:
    """Implements broker/history.HistoryStore."""

    def __init__(self, database: PostgresDatabase, scope: Scope) -> None:
        self._database = database
        self._scope = scope

    def add(self, series: str, chunk: Chunk, max_bytes: int, share: float) -> None:
        cost = int((len(chunk.terms) + len(chunk.data)) * ROUNDING) + OVERHEAD_BYTES
        row = self._scope.prefix + series, chunk.lifetime, cost, chunk.terms, chunk.data
        add = "SELECT greenworker.add_history($1, $2, $3, $4, $5, $6, $7)"
        self._database.call(add, *row, max_bytes * share, ANY_COUNT)

    def read(
        self, series: str, terms: Sequence[bytes], since: float, until: float = math.inf
    ) -> Iterator[tuple[float, bytes | None]]:
        series, before = self._scope.prefix + series, 2**63 - 1
        has_terms = "".join(f" AND position(${place} IN terms) > 0" for place in range(3, 3 + len(terms)))
        # With a plain LIMIT, a planner that takes the series for shorter than that sorts all of it for each page.
        page = (
            f"SELECT id, stored_at, expires_at > greenworker.unix_time(){has_terms} FROM greenworker.history"
            f" WHERE series = $1 AND id < $2 ORDER BY id DESC LIMIT (SELECT {PAGE_SIZE})"
        )
        # After a failover, another chunk may have the same id.
        one = "SELECT data FROM greenworker.history WHERE series = $1 AND id = $2 AND stored_at = $3"
        while rows := self._database.call(page, series, before, *terms):
            for id, stored_at, is_wanted in rows:
                if stored_at < since:
                    return
                if is_wanted and stored_at <= until:
                    yield stored_at, self._database.value(one, series, id, stored_at)
            before, stored_at, _ = rows[-1]
            yield stored_at, None

    def oldest(self, series: str) -> float | None:
        first = (
            "SELECT stored_at FROM greenworker.history WHERE series = $1 AND expires_at + 0 > greenworker.unix_time()"
            " ORDER BY id LIMIT 1"
        )
        stored_at: float | None = self._database.value(first, self._scope.prefix + series)
        return stored_at

    def close(self) -> None:
        self._database.close()
