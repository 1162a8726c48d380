"""A consumer's session: its lease, its claims, and its periodic call. The source has one, as do kombu's consumers."""

from __future__ import annotations

import logging
import math
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from greenworker.broker.connection import ConnectionLostError
from greenworker.broker.postgresql.connection import UnavailableError
from greenworker.broker.postgresql.notifications import Watch
from greenworker.broker.postgresql.publishing import announce
from greenworker.broker.postgresql.server import IDENTITY, PostgresDatabase
from greenworker.broker.postgresql.values import TextArray, number_array
from greenworker.broker.sql.content import MAX_PRIORITY
from greenworker.broker.sql.store import CLAIM_BYTES, ClaimedMessage
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

POLL_INTERVAL = 1.0  # seconds; also the longest delay that a lost notification causes
POOLER_POLL_INTERVAL = 0.25  # the same through a pooler, which delivers no notifications
CLOSE_TIMEOUT = 2.0

# A failover between two calls, or behind a pooler, would fail no call. So these do nothing on another server.
_MAINTAIN = f"SELECT * FROM greenworker.maintain($1, $2) WHERE {IDENTITY} = $3"
_SETTLE_AND_CLAIM = f"SELECT * FROM greenworker.settle_and_claim_2($1) WHERE coalesce({IDENTITY} = $2, true)"
_SERVER_CHANGED = "the server has restarted or failed over"
# A consumer that has been cut off for long, and still has its session, was probably not the only one. Others may take
# longer to find the server again, so all get a new lease. This also works while the messages are locked.
_EXTEND_LEASES = """
    UPDATE greenworker.sessions SET lease_until = greenworker.unix_time() + lease, overdue_at = NULL
    WHERE EXISTS (SELECT FROM greenworker.sessions WHERE id = $1 AND lease_until < greenworker.unix_time() + lease / 3)
        AND id IN (SELECT id FROM greenworker.sessions FOR NO KEY UPDATE SKIP LOCKED)"""
_RESUME = """
    SELECT greenworker.resume_session($1, $2, ARRAY(
        SELECT id FROM greenworker.messages WHERE owner = $1 AND (
            concat(greenworker.message_id(id, ready_at), '.', attempt) = ANY ($3) OR concat(id, '.', attempt) = ANY ($3)
        )
    ))"""

# A search is two plain statements, so that it needs no revision of the schema.
_READ_NAMES = """
    SELECT id, coalesce(substring(rest FOR greatest(0, position('"' IN rest) - 1)), '') FROM (
        SELECT id, substring(head FROM nullif(position('"task":"' IN head), 0) + 8 FOR 1000) AS rest
        FROM (
            SELECT id, head FROM greenworker.messages
            WHERE queue = $1 AND owner IS NULL AND visible_at IS NULL
                AND coalesce(expires_at > greenworker.unix_time(), true)
            ORDER BY rank, id LIMIT $2 OFFSET $3
        ) AS ready
    ) AS named"""
# As in settle_and_claim, the lock keeps the session from ending, or from being resumed, until the claims are committed.
# ``coalesce`` keeps the planner from reading the whole index of ready messages when its statistics are out of date.
_CLAIM_ROWS = f"""
    WITH ours AS (
        SELECT FROM greenworker.sessions WHERE id = $1 AND epoch = $2 AND {IDENTITY} = $3 FOR KEY SHARE
    ), locked AS (
        SELECT id, rank, octet_length(body) AS size FROM greenworker.messages
        WHERE id = ANY ($4) AND coalesce(owner, visible_at) IS NULL AND EXISTS (TABLE ours)
        FOR UPDATE SKIP LOCKED
    ), sized AS (
        SELECT id, sum(size) OVER (ORDER BY rank, id) - size AS before FROM locked
    ), claimed AS (
        UPDATE greenworker.messages SET owner = $1, attempt = attempt + 1
        WHERE id = ANY (ARRAY(SELECT id FROM sized WHERE before < $5)) RETURNING *
    )
    SELECT greenworker.message_id(id, ready_at)::text, attempt, is_text, head, body
    FROM claimed ORDER BY claimed.rank, claimed.id"""
# A head that is locked is left alone: to skip to the next row, as other claims do, would overtake it. A head gets the
# highest priority, so that it is first again after a requeue, even if a transaction has since committed a lower id.
# No index has owned messages by queue. An order, with a limit that the planner cannot know, keeps it on the small
# index of all owned ones, whatever the statistics say.
_CLAIM_HEADS = f"""
    WITH ours AS (
        SELECT FROM greenworker.sessions WHERE id = $1 AND epoch = $2 AND {IDENTITY} = $3 FOR KEY SHARE
    ), lent AS MATERIALIZED (
        SELECT queue FROM greenworker.messages WHERE owner IS NOT NULL
        ORDER BY owner LIMIT (SELECT 2 ^ 62)::bigint
    ), heads AS MATERIALIZED (
        SELECT (
            SELECT ctid FROM greenworker.messages WHERE queue = name AND owner IS NULL AND visible_at IS NULL
            ORDER BY rank, id LIMIT 1
        ) AS head
        FROM unnest($4::text[]) AS name WHERE name NOT IN (TABLE lent) AND EXISTS (TABLE ours)
    )
    UPDATE greenworker.messages SET owner = $1, attempt = attempt + 1, rank = -{MAX_PRIORITY}
    WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM greenworker.messages
        WHERE ctid = ANY (ARRAY(TABLE heads)) AND coalesce(owner, visible_at) IS NULL
        FOR UPDATE SKIP LOCKED
    ))
    RETURNING array_position($4::text[], queue) - 1, greenworker.message_id(id, ready_at)::text, attempt, is_text, head,
        body"""

type Redeclare = Callable[[Sequence[str]], None]


class SessionExpiredError(ConnectionLostError):
    """Another consumer has ended the session, and requeued its messages."""

    def __init__(self) -> None:
        super().__init__(
            "this consumer's lease expired: it was stalled or cut off for longer than [broker] lease_timeout, or "
            "the database has lost its data. Its unfinished tasks may run a second time, here or elsewhere"
        )


class PostgresSession:
    """Only its consumer's loop may use it, except for ``keep_alive``. Methods raise BrokerError."""

    def __init__(
        self, database: PostgresDatabase, lease_timeout: float, redeclare: Redeclare, wake: Callable[[], None]
    ) -> None:
        """Begin a session. ``wake`` is called, from any thread, when a watched queue may have a message."""
        self.id = secrets.randbits(62) + 1  # not a sequence's, which a failover could hand out again
        self.watch = Watch(wake)
        self.run_at = 0.0  # monotonic time at which ``run`` is next due
        self.timeout = max(CLOSE_TIMEOUT, lease_timeout / 4)  # of a call; it leaves time to reconnect
        self._database = database
        self._redeclare = redeclare
        self._epoch = 0
        self._consumed = TextArray()
        self._alive_at = 0.0  # the same as run_at, for ``keep_alive``
        begin = "INSERT INTO greenworker.sessions VALUES ($1, 0, $2, greenworker.unix_time() + $2)"
        self._identity = database.value(f"{begin} RETURNING {IDENTITY}", self.id, lease_timeout)
        self._server = server = database.server
        self._interval = min(POLL_INTERVAL if server.can_listen else POOLER_POLL_INTERVAL, lease_timeout / 6)
        server.listener.add(self.watch, can_listen=server.can_listen)

    def run(self, consumed: Sequence[str]) -> None:
        """If that is due, renew the lease, clean up, and poll the ``consumed`` queues."""
        now = time.monotonic()
        if now < self.run_at:
            return
        self._server.close_blocking()
        self._server.refresh()
        self._consumed = TextArray(consumed)
        self.watch.keep_only(consumed)
        rows = self._database.call(_MAINTAIN, self.id, self._consumed, self._identity, timeout=self.timeout)
        if not rows:
            raise UnavailableError(_SERVER_CHANGED)
        [(is_alive, next_in, missing, requeued, has_more)] = rows
        if not is_alive:
            raise SessionExpiredError
        self.run_at = 0.0 if has_more else time.monotonic() + self._interval
        self.watch.update(consumed, next_in, now)
        if requeued:
            logger.warning("Requeued %d message(s) of a dead consumer", requeued)
            announce(self._database, None)
        if missing:
            logger.warning("Recreating consumed queues that were deleted: %s", ", ".join(missing))
            self._redeclare(missing)

    def settle_and_claim(
        self,
        settlements: Mapping[str, Sequence[str]],
        wanted: Mapping[str, int],
        limit: int,
        *,
        max_bytes: int = CLAIM_BYTES,
        flags: Iterable[str] = (),
        timeout: float | None = None,
    ) -> tuple[list[ClaimedMessage], int]:
        """Call the SQL function of this name, with tags by kind. Return the messages, and the number of late acks."""
        queues, asked_at = list(wanted), time.monotonic()
        call = {
            "session": self.id,
            "epoch": self._epoch,
            "settlements": [{"kind": kind, **tag_arrays(tags)} for kind, tags in settlements.items() if tags],
            "queues": list(wanted.items()),
            "limit": limit,
            "bytes": min(max_bytes, CLAIM_BYTES),
            **dict.fromkeys(flags, True),
        }
        identity = None if timeout else self._identity  # a consumer that is closing has no time to resume
        rows = self._database.call_raw(_SETTLE_AND_CLAIM, [call, identity], timeout or self.timeout)
        if not rows:
            raise UnavailableError(_SERVER_CHANGED)
        _, _, late, *_, next_in = rows.pop()
        if next_in is None:
            raise SessionExpiredError
        self.watch.update(queues, next_in, asked_at)
        claimed = [message_of(queues[row[0]], row[1:-1]) for row in rows]
        return claimed, late

    def read_names(self, queue: str, start: int, limit: int) -> list[Any]:
        """Return the row id and the task name (see sql/source.stored_name) of the ready messages after ``start``."""
        return self._database.call_raw(_READ_NAMES, [queue, limit, start], self.timeout)

    def claim_rows(self, queue: str, ids: Sequence[int], max_bytes: int) -> list[ClaimedMessage]:
        """Claim those of these rows that are still ready. An ended session gets none, and ``run`` reports it."""
        parameters = [self.id, self._epoch, self._identity, number_array(ids), min(max_bytes, CLAIM_BYTES)]
        return [message_of(queue, row) for row in self._database.call_raw(_CLAIM_ROWS, parameters, self.timeout)]

    def claim_heads(self, queues: Sequence[str]) -> list[ClaimedMessage]:
        """Like ``claim_rows``, for the first message of each of ``queues`` that has no owned message."""
        parameters = [self.id, self._epoch, self._identity, TextArray(queues)]
        rows = self._database.call_raw(_CLAIM_HEADS, parameters, self.timeout)
        return [message_of(queues[row[0]], row[1:]) for row in rows]

    def count_sessions(self) -> int:
        return int(self._database.value("SELECT count(*) FROM greenworker.sessions", timeout=self.timeout))

    def accept_server(self) -> bool:
        """Go on with the server that answers now. Return, once, whether it lacks a result that we have written."""
        self._identity = self._database.value(f"SELECT {IDENTITY}", timeout=self.timeout)
        times = self._server.result_times
        earlier = set(times) - {self._identity}
        if not earlier:
            return False
        is_behind = "SELECT date_part('epoch', pg_last_xact_replay_timestamp()) < $1"
        try:
            has_lost = self._database.value(is_behind, max(times[each] for each in earlier), timeout=self.timeout)
        except UnavailableError:
            raise
        except BrokerError as exc:  # a provider may have turned that function off
            logger.info("Cannot tell whether the server has lost results: %s", exc)
            has_lost = False
        for each in earlier:
            del times[each]
        return bool(has_lost)

    def resume(self, held: Iterable[str]) -> None:
        """Release all of the session's messages but those with the tags ``held``.

        A failed call may have claimed others, and a failover may have lost their acks.
        """
        self._database.call(_EXTEND_LEASES, self.id, timeout=self.timeout)
        self._epoch += 1
        if not self._database.value(_RESUME, self.id, self._epoch, TextArray(held), timeout=self.timeout):
            raise SessionExpiredError
        self.run_at = 0.0

    def keep_alive(self) -> None:
        """See Source.keep_alive."""
        if time.monotonic() >= self._alive_at:
            self._alive_at = time.monotonic() + self._interval
            self._server.call_blocking("SELECT greenworker.renew_session($1, $2)", self.id, self._consumed)

    def end(self, session: int) -> None:
        """End this session or a dead process's, which requeues its messages."""
        if self._database.value("SELECT greenworker.end_session($1)", session, timeout=CLOSE_TIMEOUT):
            announce(self._database, None)
            self.run_at = 0.0

    def stop_listening(self) -> None:
        self._server.listener.remove(self.watch)


class KombuSession:
    """Implements broker/sql/store.Session. If its lease has expired, kombu reconnects and gets a new one."""

    def __init__(self, database: PostgresDatabase, lease_timeout: float, redeclare: Redeclare) -> None:
        self._woken = threading.Event()
        self._session = PostgresSession(database, lease_timeout, redeclare, self._woken.set)
        self.id = self._session.id

    def run(self, consumed: Sequence[str]) -> None:
        self._session.run(consumed)

    def take(self, queue: str, count: int, *, no_ack: bool, is_forced: bool = False) -> list[ClaimedMessage]:
        if not is_forced and self._session.watch.next_at(queue) > time.monotonic():
            return []
        return self._session.settle_and_claim({}, {queue: count}, count, flags=["no_ack"] if no_ack else [])[0]

    def wait(self, consumed: Sequence[str], timeout: float) -> None:
        until = min(self._session.run_at, math.inf, *map(self._session.watch.next_at, consumed))
        self._woken.wait(max(0.0, min(timeout, until - time.monotonic())))
        self._woken.clear()

    def interrupt(self) -> None:
        self._woken.set()

    def keep_alive(self) -> None:
        self._session.keep_alive()

    def close(self) -> None:
        self._session.stop_listening()
        try:
            self._session.end(self.id)
        except BrokerError as exc:
            logger.debug("Cannot end a session, whose lease will expire instead: %s", exc)


def tag_arrays(tags: Sequence[str]) -> dict[str, Any]:
    """Return the ``ids`` and ``attempts`` of delivery tags, as parameters."""
    ids, attempts = zip(*[tag.split(".") for tag in tags], strict=True)  # as text: an id has 35 digits
    return {"ids": number_array(ids), "attempts": number_array(attempts)}


def message_of(queue: str, row: Sequence[Any]) -> ClaimedMessage:
    """Return the message of a row. One that we have not written may be invalid, and is then a dead letter."""
    id, attempt, is_text, head, body = row
    try:
        content = body.decode(errors="surrogatepass") if is_text else body
    except UnicodeDecodeError:
        content = body
    return ClaimedMessage(int(id), attempt, queue, head.decode(errors="replace"), content)
