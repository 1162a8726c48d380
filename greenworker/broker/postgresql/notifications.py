"""Wakes consumers when a queue has got messages. A notification is only a hint: consumers also poll.

NOTIFY holds a server-wide lock until its transaction has been flushed to disk, so transactions that notify cannot share
a flush. A sender therefore notifies after its commit, in a transaction that writes nothing, and at most once in
THROTTLE seconds for a queue. A consumer that is notified looks once more after that time, for what was not announced.

The channel is the schema's name, and the payload has the queues on a line each. An empty one means all queues.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Iterable, Sequence

from greenworker.base.clock import backoff
from greenworker.base.threads import LoopThread
from greenworker.broker.postgresql.connection import Connection
from greenworker.broker.postgresql.values import from_column
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

THROTTLE = 0.005  # seconds
MAX_ANNOUNCED = 20  # queues in a payload, which is limited to 8,000 bytes
LISTEN_TIMEOUT = 5.0
STOP_INTERVAL = 0.5  # seconds between checks of whether the listener is still needed

NOTIFY = """SELECT pg_notify($1, CASE WHEN length(payload) < 8000 THEN payload ELSE '' END)
    FROM array_to_string($2::text[], chr(10)) AS payload"""


class Throttle:
    """Decides which notifications a process sends. A race between threads only sends one too many."""

    def __init__(self) -> None:
        self._sent: set[str] = set()
        self._until = 0.0  # monotonic

    def due(self, queues: Collection[str]) -> list[str]:
        """Return those of ``queues`` that must be announced."""
        now = time.monotonic()
        if now >= self._until:
            self._sent, self._until = set(), now + THROTTLE
        due = [name for name in queues if name not in self._sent]
        self._sent.update(due)
        return due


class Watch:
    """When each of a consumer's queues is next worth a claim. Any thread may call ``notify``; the rest is for one."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._next_at: dict[str, float] = {}  # monotonic, like the next
        self._again_at: dict[str, float] = {}  # the second look after a notification
        self._notified: set[str] = set()

    def notify(self, queues: Iterable[str] | None) -> None:
        """Note that these queues, or all, may have new messages."""
        watched = list(self._next_at) if queues is None else [name for name in queues if name in self._next_at]
        if watched:
            self._notified.update(watched)
            self._wake()

    def next_at(self, queue: str) -> float:
        """Return the monotonic time from which ``queue`` may have a message. It is watched from now on."""
        while self._notified:
            name = self._notified.pop()
            self._next_at[name], self._again_at[name] = 0.0, time.monotonic() + THROTTLE
        return self._next_at.setdefault(queue, 0.0)

    def update(self, queues: Sequence[str], next_in: Sequence[float], asked_at: float) -> None:
        """Record what the server has said, in seconds, in reply to a call made at the monotonic ``asked_at``."""
        now = time.monotonic()
        for name, seconds in zip(queues, next_in, strict=True):
            if self._again_at.get(name, math.inf) <= asked_at:
                del self._again_at[name]
            self._next_at[name] = min(now + seconds, self._again_at.get(name, math.inf))

    def keep_only(self, queues: Collection[str]) -> None:
        """Stop watching the others."""
        for name in self._next_at.keys() - queues:
            del self._next_at[name]
            self._again_at.pop(name, None)


class Listener:
    """Passes notifications to a process's watches. It has a thread and a connection while there are any."""

    def __init__(self, connect: Callable[[], Connection], channel: str) -> None:
        self.is_listening = False
        self._connect = connect
        self._channel = channel
        self._is_asked = False  # for its connection
        self._spare: list[Connection] = []  # at most one
        self._watches: tuple[Watch, ...] = ()
        self._lock = threading.Lock()  # guards writes to ``_watches``, and starting and stopping the thread
        self._thread = LoopThread("postgresql-listener", self._run)

    def add(self, watch: Watch, *, can_listen: bool) -> None:
        """Unless it ``can_listen``, the watch learns only of this process's messages."""
        with self._lock:
            self._watches = (*self._watches, watch)
            if can_listen:
                self._thread.start()

    def remove(self, watch: Watch) -> None:
        with self._lock:
            self._watches = tuple(each for each in self._watches if each is not watch)
            if not self._watches:
                self._thread.stop(0.0)

    def notify(self, queues: Collection[str] | None) -> None:
        for watch in self._watches:
            watch.notify(queues)

    def ask_for_connection(self) -> None:
        """Have the connection put aside for ``take_spare``. Consumers can do without notifications, but not calls."""
        self._is_asked = not self._spare

    def take_spare(self) -> Connection | None:
        try:
            return self._spare.pop()
        except IndexError:
            return None

    def _run(self) -> None:
        delays = backoff(0.1, 2.0)
        while not self._thread.stopping:
            try:
                self._listen()
            except BrokerError as exc:  # the consumers report an outage, and poll meanwhile
                logger.debug("Cannot listen for notifications: %s", exc)
                self._thread.pause(next(delays))

    def _listen(self) -> None:
        connection = self._connect()
        self._is_asked = is_spare = False
        try:
            connection.execute(f'LISTEN "{self._channel}"', (), LISTEN_TIMEOUT)
            self.is_listening = True
            self.notify(None)
            while not self._thread.stopping and not self._is_asked:
                for payload in set(connection.notifications(STOP_INTERVAL)):
                    self.notify(from_column(payload.split("\n")) if payload else None)
            if not self._thread.stopping:
                connection.execute("UNLISTEN *", (), LISTEN_TIMEOUT)
                is_spare = True
        finally:
            self.is_listening = False
            if is_spare:
                self._spare.append(connection)
            else:
                connection.drop()
