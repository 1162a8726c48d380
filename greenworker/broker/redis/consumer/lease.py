"""A consumer's lease on its messages: starting, renewing and ending it, and the housekeeping that follows a renewal.

There is no central process to clean up, so all consumers share the job. The reply to a renewal says whether dead
consumers have left messages behind, and when the next parked message is due; the consumer then requeues the former and
promotes the latter. Renewals are more frequent while there are parked messages, or if the consumer has to poll.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable

from redis.exceptions import ResponseError

from greenworker.broker.connection import ConnectionLostError, ConnectionOptions
from greenworker.broker.redis.connection import LINK_ERRORS, SILENCE_LIMIT, meaning_of, open_link
from greenworker.broker.redis.consumer.connections import Line, Problem
from greenworker.broker.redis.consumer.restore import Restorer
from greenworker.broker.redis.consumer.session import News, Session, promote
from greenworker.errors import BrokerError
from greenworker.settings.secrets import mask_url

logger = logging.getLogger(__name__)

PARKED_INTERVAL = 1.0  # seconds between checks while there are parked messages


class SessionOverError(Exception):
    """The session no longer exists in Redis."""


def loss_of_session() -> ConnectionLostError:
    """Return the error that the consumer gets when its session has expired."""
    return ConnectionLostError(
        "this consumer's session in Redis has expired: the process or Redis was stalled for longer than "
        "[broker] lease_timeout, or Redis lost its data. Unfinished tasks may run a second time"
    )


class Lease:
    """Used only by the consumer's loop. Except for ``begin``, methods raise CONNECTION_ERRORS and ResponseError."""

    def __init__(self, connection: Line, session: Session, restorer: Restorer) -> None:
        self._connection = connection
        self._session = session
        self._restorer = restorer
        self._due_at = 0.0  # monotonic
        self._key_errors = Problem("A due message stays parked, because its queue's key in Redis is unusable: %s")

    def begin(self, url: str) -> None:
        """Start the session. If that fails, close the connections and raise BrokerError."""
        try:
            self._connection.ask(self._session.begin())
        except LINK_ERRORS as exc:
            self._connection.close()
            raise BrokerError(f"broker {mask_url(url)}: {exc}") from exc
        except ResponseError as exc:
            self._connection.close()
            raise BrokerError(f"broker {mask_url(url)}: {meaning_of(exc)}") from exc

    def take_up(self, unsettled: Iterable[str]) -> None:
        """Resume the session on a new connection, and ``reclaim``. Raise SessionExpiredError if it no longer exists."""
        status = News.of(self._connection.ask(self._session.renew()))
        if not status.alive:
            raise SessionOverError
        self.reclaim(unsettled)

    def reclaim(self, unsettled: Iterable[str]) -> None:
        """Requeue all messages that the session holds, except ``unsettled``.

        This process never received them, because the reply to the call that took them was lost.
        """
        held = self._connection.ask(("ZRANGE", self._session.held, 0, -1))
        self._restorer.give_back({tag.decode() for tag in held} - set(unsettled))

    def leave(self, unsettled: Iterable[str]) -> None:
        """Requeue all ``unsettled`` messages and end the session."""
        self._restorer.give_back(unsettled)
        self._connection.ask(self._session.end())

    def release(self, session: str) -> None:
        """End the session of a dead process. The next loop iteration requeues its messages."""
        self._connection.ask(self._session.end(session))
        self._due_at = min(self._due_at, time.monotonic())

    @property
    def due_in(self) -> float:
        """Seconds until the lease must be renewed."""
        return max(0.0, self._due_at - time.monotonic())

    @property
    def overdue(self) -> bool:
        """Whether the lease may have expired because this process was stalled."""
        return time.monotonic() > self._due_at + self._session.lease_timeout / 2

    def follow(self, status: News) -> bool:
        """Do the housekeeping that a renewal's reply calls for. Return whether queues may have new messages."""
        interval = min(self._connection.poll_interval, self._session.lease_timeout / 4)
        moved = False
        if status.parked_due is not None:
            interval = min(interval, status.parked_due, PARKED_INTERVAL)
            moved = status.parked_due <= 0 and self._promote()
        if (status.dead_sessions or status.stale_messages) and self._restorer.sweep():
            moved = True
            interval = 0.0  # there may be more
        self._due_at = time.monotonic() + interval
        return moved

    def _promote(self) -> bool:
        moved, problem = self._connection.ask(promote())
        self._key_errors.now(problem)
        return bool(moved)


def keep_session(url: str, options: ConnectionOptions, session: Session) -> None:
    """Renew the lease and the timestamps in ``unacked_index`` on a separate connection. Never raises.

    This is for the solo pool, whose tasks block the loop's thread for any length of time. If the loop's connection
    failed meanwhile, nothing would reconnect it. A native thread calls this, so the process must not be patched.
    """
    timeout = options.heartbeat or SILENCE_LIMIT
    try:
        conn = open_link(url, options)
        try:
            conn.ask(session.renew(), timeout)
            conn.call(session.touch(conn.ask(("ZCARD", session.held), timeout)), timeout)
        finally:
            conn.drop()
    except (*LINK_ERRORS, BrokerError, ResponseError) as exc:
        logger.debug("Could not renew the lease, will retry: %s", exc)
