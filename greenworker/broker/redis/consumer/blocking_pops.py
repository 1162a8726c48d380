"""Takes turns with Celery's idle workers, which would otherwise get every message.

Those wait in BRPOP, and Redis serves a blocked client before it tells the others of a message (line.py). Blocked
clients take turns. So if a message has vanished to one, a consumer blocks on that queue too, on one more connection.

Rules:

* BRPOPLPUSH moves the message to another list, and scripts.ADOPT leases it to the session. Both are sent together, so
  Redis runs the script at once, even if this process is frozen. The message is then as safe as any other.
* If the connection fails just between the two, the message stays in that list. Consumers return such messages to their
  queue whenever a connection or a session has ended or begun.
* A message is dispatched only from the script's reply. If that is lost, the session's held set still has the message.
"""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Collection, Iterable, Sequence

from redis.exceptions import ResponseError

from greenworker.base.records import record
from greenworker.broker.connection import ConnectionOptions
from greenworker.broker.redis.connection import CONNECTION_ERRORS, RedisConnection, check_replies, open_redis_connection
from greenworker.broker.redis.consumer.connections import ConsumerConnection
from greenworker.broker.redis.consumer.session import RedisSession, TakeCall, TakenMessage
from greenworker.broker.redis.keys import popped_key, tag_of
from greenworker.broker.redis.scripts import RETURN_POPPED
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

POP_TIMEOUT = 1  # seconds; a pop cannot be cancelled, so a shutdown may wait this long
CHECK_DELAY = 0.05  # seconds for a worker of Celery's that has got a message to block again
LISTEN_INTERVAL = 10.0  # seconds between checks for a rival by a consumer that is not first in line
RETRY_DELAY = 60.0  # seconds after a failure
# Consumers stop blocking GAP seconds before each multiple of PERIOD. Otherwise they would take each other for Celery's.
PERIOD = 600.0  # seconds
GAP = 3.0

_FAILURES = (*CONNECTION_ERRORS, BrokerError, ResponseError)


@record
class Pop:
    """A pop whose replies have not been read. Redis sends ``tag`` as a wakeup when they are ready."""

    take: TakeCall
    tag: str
    deadline: float  # monotonic; the wakeup is taken to be lost after that


class BlockingPops:
    """Used only by the consumer's loop. Methods raise only the errors of ``connection``, like the Lease."""

    def __init__(
        self, url: str, options: ConnectionOptions, connection: ConsumerConnection, session: RedisSession
    ) -> None:
        self.pending: dict[str, Pop] = {}  # by queue, like the next two
        self._connections: dict[str, RedisConnection] = {}
        self._until: dict[str, float] = {}  # Unix time
        self._url = url
        self._options = options
        self._connection = connection
        self._session = session
        self._vanished: set[str] = set()  # the queues that have lost a message since the last check for a rival
        self._check_at = math.inf  # monotonic, like the next two
        self._retry_at = 0.0
        self._listen_at = 0.0
        self._has_logged = False
        self._pop_count: int | None = None  # of all clients, at the last check for a rival

    @property
    def tags(self) -> list[str]:
        """The tags that the session may hold already, although their messages have not arrived."""
        return [pop.tag for pop in self.pending.values()]

    def on_vanished(self, queues: Collection[str]) -> None:
        """Note that Redis has reported a change of these queues, which were empty again a moment later."""
        if time.monotonic() >= self._retry_at:
            self._vanished.update(queue for queue in queues if queue not in self._until)
        if self._vanished:
            self._check_at = min(self._check_at, time.monotonic() + CHECK_DELAY)

    def on_changed(self, queues: Collection[str]) -> None:
        """Note a change of queues whose messages another consumer is to fetch, as the first in line.

        That one may be dead or frozen. And each consumer needs a turn of its own.
        """
        if queues and time.monotonic() >= self._listen_at:
            self._listen_at = time.monotonic() + LISTEN_INTERVAL
            self.on_vanished(queues)

    @property
    def due_in(self) -> float:
        """Seconds until ``begin`` must be called."""
        return max(0.0, self._check_at - time.monotonic())

    def _check(self) -> None:
        queues = sorted(self._vanished)
        self._vanished.clear()
        self._check_at = math.inf
        if not self._has_rival():
            return
        self._until |= dict.fromkeys(queues, _end_of_period() - GAP)
        if not self._has_logged:
            self._has_logged = True
            logger.info("A client of this Redis may be a Celery worker on queue %s; taking turns with it", queues[0])

    def _has_rival(self) -> bool:
        """Return whether a client may be waiting in a pop. Other blocked clients, such as a scrape's, do not pop."""
        earlier_count = self._pop_count
        self.count_pops()
        if self._pop_count is not None and self._pop_count == earlier_count:
            return False
        (info,) = self._connection.call(("INFO", "clients"))
        blocked = re.search(rb"^blocked_clients:(\d+)", info, re.MULTILINE) if isinstance(info, bytes) else None
        # INFO is not among the permissions that greenworker requires. A needless pop only costs a connection, whereas
        # a missing one leaves all tasks to Celery.
        return blocked is None or int(blocked[1]) > 0

    def count_pops(self) -> None:
        """Note how many blocking pops Redis has served, if it tells. The next check for a rival looks for more."""
        (stats,) = self._connection.call(("INFO", "commandstats"))
        self._pop_count = None
        if isinstance(stats, bytes) and b"cmdstat_" in stats:
            self._pop_count = sum(map(int, re.findall(rb"cmdstat_brpop(?:lpush)?:calls=(\d+)", stats)))

    def begin(self, wanted: Sequence[str]) -> None:
        """Block on those of the ``wanted`` queues for which that is needed."""
        if self._vanished and not self.due_in:
            self._check()
        for queue in self._until.keys() - self.pending.keys():
            if time.time() >= self._until[queue]:
                del self._until[queue]
                self._disconnect(queue)
            elif queue in wanted:
                try:
                    self._send(queue)
                except _FAILURES as exc:
                    self._give_up(queue, exc)

    def _send(self, queue: str) -> None:
        if queue not in self._connections:
            self._connections[queue] = open_redis_connection(self._url, self._options)
        take = self._session.adopt(queue)
        pop = ("BRPOPLPUSH", queue, self._session.layout.prefix + popped_key(queue), POP_TIMEOUT)
        self._connections[queue].send_commands([pop, take.call], self._connection.reply_timeout + POP_TIMEOUT)
        self.pending[queue] = Pop(take, tag_of(take.session, take.first_number), time.monotonic() + 2 * POP_TIMEOUT)

    def collect(self, wakeups: Collection[bytes], *, waits: bool = False) -> list[TakenMessage]:
        """Return the messages of the pops that have ended. With ``waits``, wait for all of them to end.

        If this raises, the session's held set still has the messages.
        """
        taken = []
        for queue, pop in list(self.pending.items()):
            if waits or pop.tag.encode() in wakeups or time.monotonic() >= pop.deadline:
                del self.pending[queue]
                try:
                    _, rows = check_replies(self._connections[queue].read_replies(2))
                except _FAILURES as exc:
                    self._give_up(queue, exc)
                else:
                    taken += pop.take.messages(rows)
        return taken

    def _give_up(self, queue: str, error: Exception) -> None:
        logger.warning(
            "Celery's workers may get all tasks of queue %s for now, as blocking on it failed: %s", queue, error
        )
        self._retry_at = time.monotonic() + RETRY_DELAY
        del self._until[queue]
        self._disconnect(queue)
        self.return_popped([queue])

    def return_popped(self, queues: Iterable[str]) -> None:
        """Return any message that a pop has moved and no script has adopted. Redis may refuse, as it would the pop."""
        calls = [RETURN_POPPED([popped_key(queue), queue]) for queue in queues]
        if calls:
            self._connection.call(*calls)

    def close(self) -> None:
        """Drop the connections, and the replies that have not been read. Earlier failures no longer count."""
        self._retry_at = self._listen_at = 0.0
        self.pending.clear()
        for queue in list(self._connections):
            self._disconnect(queue)

    def _disconnect(self, queue: str) -> None:
        connection = self._connections.pop(queue, None)
        if connection is not None:
            connection.drop()


def _end_of_period() -> float:
    return (time.time() // PERIOD + 1) * PERIOD
