"""The limit store on PostgreSQL. sql/1-limits.sql has the rules.

Callers need holders and side queues back in full. If one is stored as a digest, the table of states has its text.

A mark in a caller's transaction must lock nothing that others need, and counts from the commit. So it is a *pending*
row of its own, with the mark 0 and a random suffix. Whoever reads the list next turns it into an ordinary mark.
"""

from __future__ import annotations

import json
import secrets
import zlib
from collections.abc import Callable, Sequence
from typing import Any

from greenworker.broker.limits.store import (
    ANY_AGE,
    HORIZON,
    IN_USE_AFTER,
    MAX_BREAKERS,
    MAX_REMEMBERED,
    SIDE_QUEUE_PAGE_SIZE,
    BurstSwap,
    ClaimResult,
    PermitClaim,
    SideQueue,
    Starts,
    StartsClaim,
    TaskLocation,
)
from greenworker.broker.postgresql.long_names import DIGEST_PREFIX, index_key, paired_key
from greenworker.broker.postgresql.server import PostgresDatabase
from greenworker.broker.postgresql.transactions import joined
from greenworker.broker.postgresql.values import TextArray
from greenworker.errors import BrokerError, LimitBrokerError

_SIDE_QUEUES = """
    SELECT entry, greenworker.unix_time() - mark / 1e6::float8 FROM greenworker.side_queues
    WHERE (mark >= ((greenworker.unix_time() - $1) * 1e6)::bigint OR mark = 0) AND starts_with(entry, $2)
    ORDER BY mark, entry LIMIT $3 OFFSET $4"""
_ADD_PENDING = "INSERT INTO greenworker.side_queues SELECT unnest($1::text[]), 0"
_MARK_PENDING = """
    WITH pending AS (
        DELETE FROM greenworker.side_queues WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM greenworker.side_queues WHERE mark = 0 FOR UPDATE SKIP LOCKED
        )) RETURNING rtrim(entry, '0123456789') AS entry
    )
    SELECT greenworker.mark(ARRAY(TABLE pending))"""
# The schema's function would free a counter that is too far ahead, so pull it back first, as ``next_starts`` does. The
# condition makes the function wait for that. It has no effect on the result.
_RESERVE_STARTS = """
    WITH turn AS MATERIALIZED (SELECT greenworker.take_turn('greenworker.rates') AS now),
    pulled_back AS (
        UPDATE greenworker.rates AS rates
        SET free_at = least(free_at, turn.now + $2::float8 + claim.step * claim.burst - 1e-6)
        FROM turn, jsonb_to_recordset($1::jsonb) AS claim (name text, step float8, burst bigint)
        WHERE rates.name = claim.name
        RETURNING 1
    )
    SELECT * FROM greenworker.reserve_starts($1::jsonb, $2::float8) WHERE (SELECT count(*) FROM pulled_back) >= 0"""
_BREAKERS = """
    SELECT name, state FROM greenworker.states WHERE kind = 'breaker' AND expires_at > greenworker.unix_time()"""
# Without swaps, swap_states only takes its turn and deletes what has expired.
_KEEP_NAME = """
    INSERT INTO greenworker.states AS s SELECT 'name', $1, $2, false, greenworker.unix_time() + $3
    WHERE NOT EXISTS (SELECT FROM greenworker.swap_states('name', '[]'))
    ON CONFLICT (kind, name) DO UPDATE SET expires_at = greatest(s.expires_at, excluded.expires_at)"""
NAME_MARGIN = 600.0  # seconds for which a holder's text outlasts its lease, which starts in a later call


class Scope:
    """The prefix that keeps apart the names of several brokers in one store. See LimitStoreOptions.broker."""

    def __init__(self, broker: Callable[[], str] | None) -> None:
        self._broker = broker
        self._prefix = "" if broker is None else None

    @property
    def prefix(self) -> str:
        """Raise BrokerError if the broker cannot be asked."""
        if self._prefix is None:
            assert self._broker is not None
            self._prefix = f"{zlib.crc32(self._broker().encode()):08x}:"
        return self._prefix


class PostgresLimits:
    """Implements LimitStore (broker/limits/store.py). ``database`` must raise LimitStoreError."""

    def __init__(self, database: PostgresDatabase, scope: Scope, *, joins: bool = False) -> None:
        """For ``joins``, see LimitStoreOptions.joins_transactions."""
        self._database = database
        self._joins = joins
        self._scope = scope

    def start(self) -> None:
        """Do nothing: it connects on first use."""

    def acquire(self, claims: Sequence[PermitClaim]) -> list[ClaimResult]:
        return self._acquire(claims, is_renewal=False)

    def renew(self, claims: Sequence[PermitClaim]) -> list[bool]:
        results = self._acquire(claims, is_renewal=True)
        return [result.holder == claim.holder for claim, result in zip(claims, results, strict=True)]

    def _acquire(self, claims: Sequence[PermitClaim], *, is_renewal: bool) -> list[ClaimResult]:
        statement = "SELECT * FROM greenworker.acquire($1, $2, $3)"
        rows = self._database.call(statement, list(map(self._fields, claims)), is_renewal, IN_USE_AFTER)
        return [
            ClaimResult(
                self._in_full(holder),
                mark,
                state and TaskLocation(state, self._unscoped(queue), age),
                bool(purged),
                revoked,
            )
            for holder, mark, state, queue, age, purged, revoked in rows
        ]

    def _fields(self, claim: PermitClaim) -> dict[str, Any]:
        fields = {
            **self._permit(claim),
            "lease": claim.lease,
            "permits": claim.permits,
            "will_defer": claim.will_defer,
            "prefix": claim.group,
            "prefix_permits": claim.group_permits,
        }
        if (location := claim.location) is not None:
            fields |= {"state": location.state, "queue": self._scoped(location.queue), "age": location.age}
        return fields

    def _permit(self, claim: PermitClaim) -> dict[str, Any]:
        side = claim.side and self._entry(claim.side)
        holder = self._keep(claim.holder, paired_key(claim.holder), claim.lease + NAME_MARGIN)
        return {"name": self._scoped(paired_key(claim.name)), "holder": holder, "side": side}

    def release(self, permits: Sequence[tuple[PermitClaim, str]]) -> list[str | None]:
        claims = [{**self._permit(claim), "mark": mark} for claim, mark in permits]
        return [mark for (mark,) in self._database.call("SELECT * FROM greenworker.release($1)", claims)]

    def record_purged(self, queues: Sequence[str]) -> None:
        self._record("purged", TextArray(map(self._scoped, queues)))

    def record_revoked(self, ids: Sequence[str]) -> None:
        self._record("revoked", TextArray(map(paired_key, ids)))

    def _record(self, kind: str, names: TextArray) -> None:
        self._database.call("SELECT greenworker.record_removals($1, $2, $3)", kind, names, MAX_REMEMBERED)

    def mark_side_queue(self, *sides: SideQueue) -> None:
        entries = [self._entry(side.entry) for side in sides]
        if self._joins and (transaction := joined(self._database)):
            transaction.call(_ADD_PENDING, TextArray(f"{entry}{secrets.randbits(80)}" for entry in entries))
        else:
            self._database.call("SELECT greenworker.mark($1)", TextArray(entries))

    def side_queues(self, within: float, skip: int = 0) -> list[SideQueue]:
        page = within, self._scoped("["), SIDE_QUEUE_PAGE_SIZE, skip
        rows = self._database.call(_SIDE_QUEUES, *page)
        if not skip and any(map(_is_pending, (entry for entry, _ in rows))):
            self._database.call(_MARK_PENDING)
            rows = self._database.call(_SIDE_QUEUES, *page)
        return [self._side_queue(entry, idle) for entry, idle in rows]

    def forget(self, side: SideQueue, mark: str) -> bool:
        statement = "SELECT greenworker.forget_side_queue($1, $2)"
        return bool(self._database.value(statement, self._entry(side.entry), mark))

    def reserve_all(self, claims: Sequence[StartsClaim]) -> list[Starts]:
        asked = [
            {"name": self._scoped(each.name), "step": 1 / each.rate, "wanted": each.wanted, "burst": each.burst}
            for each in claims
        ]
        rows = self._database.call(_RESERVE_STARTS, asked, HORIZON)
        return [Starts(delay, count) for delay, count in rows]

    def read_clock(self) -> float:
        return float(self._database.value("SELECT extract(epoch FROM clock_timestamp())::float8"))

    def read_breakers(self, names: Sequence[str]) -> list[str]:
        scoped = TextArray(map(self._scoped, names))
        found: dict[str, str] = dict(self._database.call(f"{_BREAKERS} AND name = ANY ($1)", scoped))
        return [found.get(name, "") for name in scoped]

    def swap_breaker(self, name: str, old: str, new: str, ttl: float, *, is_open: bool) -> str:
        return self._swap("breaker", [BurstSwap(name, old, new, ttl)], is_open=is_open)[0]

    def swap_bursts(self, swaps: Sequence[BurstSwap]) -> list[str]:
        return self._swap("burst", swaps, is_open=False)

    def _swap(self, kind: str, swaps: Sequence[BurstSwap], *, is_open: bool) -> list[str]:
        given = [
            {"name": self._scoped(each.name), "old": each.old, "new": each.new, "ttl": each.ttl, "is_open": is_open}
            for each in swaps
        ]
        return [state for (state,) in self._database.call("SELECT * FROM greenworker.swap_states($1, $2)", kind, given)]

    def open_breakers(self) -> dict[str, str]:
        query = f"{_BREAKERS} AND is_open AND starts_with(name, $1) ORDER BY expires_at DESC LIMIT $2"
        rows = self._database.call(query, self._scoped(""), MAX_BREAKERS)
        return {self._unscoped(name): state for name, state in rows}

    def close(self) -> None:
        self._database.close()

    def _entry(self, entry: str) -> str:
        """Return a side queue's entry as it is stored. That is a list of three."""
        if index_key(entry) != entry:
            origin, task, key = json.loads(entry)  # the key is short, and a project has only so many of the others
            entry = json.dumps([*(self._keep(name, index_key(name, 0), ANY_AGE) for name in (origin, task)), key])
        return self._scoped(entry)

    def _side_queue(self, entry: str, idle: float) -> SideQueue:
        if _is_pending(entry):
            return self._side_queue(entry.rstrip("0123456789"), 0.0)
        origin, task, key = json.loads(self._unscoped(entry))
        return SideQueue(self._in_full(origin), self._in_full(task), key, idle)

    def _keep(self, name: str, key: str, lifetime: float) -> str:
        """Return ``key``, for which ``_in_full`` returns ``name`` during the next ``lifetime`` seconds."""
        if key != name:
            self._database.call(_KEEP_NAME, key, name, lifetime)
        return key

    def _in_full(self, key: str) -> str:
        if not key.startswith(DIGEST_PREFIX):
            return key
        query = "SELECT state FROM greenworker.states WHERE kind = 'name' AND name = $1"
        return str(self._database.value(query, key) or key)

    def _scoped(self, name: str) -> str:
        try:
            return self._scope.prefix + index_key(name)
        except BrokerError as exc:
            raise LimitBrokerError(f"limits: cannot tell which broker they belong to: {exc}") from exc

    def _unscoped(self, name: str) -> str:
        return name.removeprefix(self._scope.prefix)


def _is_pending(entry: str) -> bool:
    return not entry.endswith("]")
