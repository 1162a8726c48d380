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
from greenworker.broker.postgresql.notifications import Watch
from greenworker.broker.postgresql.publishing import announce
from greenworker.broker.postgresql.server import Database
from greenworker.broker.postgresql.values import TextArray, number_array
from greenworker.broker.sql.store import CLAIM_BYTES, ClaimedMessage, parse_tag
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

POLL_INTERVAL = 1.0  # seconds; also the longest delay that a lost notification causes
POOLER_POLL_INTERVAL = 0.25  # the same through a pooler, which delivers no notifications
CLOSE_TIMEOUT = 2.0

Redeclare = Callable[[Sequence[str]], None]


class SessionExpiredError(ConnectionLostError):
    """Another consumer has ended the session, and requeued its messages."""

    def __init__(self) -> None:
        super().__init__(
            "this consumer's lease expired: it was stalled or cut off for longer than [broker] lease_timeout. "
            "Its unfinished tasks may run a second time, here or elsewhere"
        )


class PostgresSession:
    """Only its consumer's loop may use it, except for ``keep_alive``. Methods raise BrokerError."""

    def __init__(
        self, database: Database, lease_timeout: float, redeclare: Redeclare, wake: Callable[[], None]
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
        database.call(begin, self.id, lease_timeout)
        self._server = server = database.server
        self._interval = min(POOLER_POLL_INTERVAL if server.has_pooler else POLL_INTERVAL, lease_timeout / 6)
        server.listener.add(self.watch, can_listen=not server.has_pooler)

    def run(self, consumed: Sequence[str]) -> None:
        """If that is due, renew the lease, clean up, and poll the ``consumed`` queues."""
        now = time.monotonic()
        if now < self.run_at:
            return
        self._server.close_blocking()
        self._consumed = TextArray(consumed)
        self.watch.keep_only(consumed)
        [(is_alive, next_in, missing, requeued, has_more)] = self._database.call(
            "SELECT * FROM greenworker.maintain($1, $2)", self.id, self._consumed, timeout=self.timeout
        )
        if not is_alive:
            raise SessionExpiredError
        self.run_at = 0.0 if has_more else now + self._interval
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
        statement = "SELECT * FROM greenworker.settle_and_claim($1)"
        *rows, (_, _, late, *_, next_in) = self._database.call_raw(statement, [call], timeout or self.timeout)
        if next_in is None:
            raise SessionExpiredError
        self.watch.update(queues, next_in, asked_at)
        claimed = [message_of(queues[row[0]], row[1:-1]) for row in rows]
        return claimed, late

    def resume(self, received: Iterable[int]) -> None:
        """Continue after a call has failed. It may have claimed messages: all but those ``received`` are released."""
        self._epoch += 1
        resume = "SELECT greenworker.resume_session($1, $2, $3)"
        if not self._database.value(resume, self.id, self._epoch, number_array(received), timeout=self.timeout):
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

    def __init__(self, database: Database, lease_timeout: float, redeclare: Redeclare) -> None:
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
    ids, attempts = zip(*map(parse_tag, tags), strict=True)
    return {"ids": number_array(ids), "attempts": number_array(attempts)}


def message_of(queue: str, row: Sequence[Any]) -> ClaimedMessage:
    """Return the message of a row. One that we have not written may be invalid, and is then a dead letter."""
    id, attempt, is_text, head, body = row
    try:
        content = body.decode(errors="surrogatepass") if is_text else body
    except UnicodeDecodeError:
        content = body
    return ClaimedMessage(id, attempt, queue, head.decode(errors="replace"), content)
