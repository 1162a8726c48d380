"""One pub/sub connection, shared by everything in the process that waits for a result.

A background thread reads it. A waiter must subscribe to the result's channel first and read the key afterwards; in the
other order it could miss a result that arrives in between. So each listener is notified to read the key once its
subscription is confirmed, and again after every reconnect.

When there have been no listeners for a while, the thread closes the connection and exits.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from greenworker.base.threads import LoopThread
from greenworker.broker.redis.connection import CONNECTION_ERRORS, RedisConnection
from greenworker.errors import BrokerError

logger = logging.getLogger(__name__)

POLL_TIMEOUT = 0.5  # seconds
JOIN_TIMEOUT = 3.0
PING_INTERVAL = 10.0  # seconds of silence before a ping; after twice as long, the connection counts as dead
IDLE_LIMIT = 60.0
RECONNECT_DELAY, RECONNECT_DELAY_MAX = 0.1, 5.0

type Listener = Callable[[bytes | None], None]  # see ``ResultWaiter.next`` for its argument


class ResultWaiter:
    """The mailbox of a caller that waits for a result. The thread writes it and the caller reads it."""

    def __init__(self) -> None:
        self._documents: deque[bytes | None] = deque()
        self._arrived = threading.Event()

    def next(self, timeout: float) -> bytes | None:
        """Return the next document published on the channel.

        Return None if the caller should read the key itself: the subscription was just confirmed, or ``timeout``
        seconds have passed.
        """
        if not self._documents and not self._arrived.wait(timeout):
            return None
        self._arrived.clear()
        return self._documents.popleft() if self._documents else None

    def notify(self, document: bytes | None) -> None:
        """Pass a document, or None, to the waiting caller."""
        self._documents.append(document)
        self._arrived.set()


class RedisChannels:
    """Safe to use from any greenlet or thread. ``_lock`` guards the fields below it and writes to the connection."""

    def __init__(self, opener: Callable[[], RedisConnection]) -> None:
        """``opener`` opens a connection, or raises BrokerError."""
        self._open = opener
        self._lock = threading.Lock()
        self._listeners: dict[str, list[Listener]] = {}
        self._conn: RedisConnection | None = None
        self._thread = LoopThread("results-listener", self._serve)
        self._received_at = 0.0  # this and the next field are used only by the thread
        self._pinged = False

    @contextmanager
    def listening(self, channel: str) -> Iterator[ResultWaiter]:
        """Subscribe to ``channel`` for the duration of the block."""
        waiter = ResultWaiter()
        with self.subscribed(channel, waiter.notify):
            yield waiter

    @contextmanager
    def subscribed(self, channel: str, listener: Listener) -> Iterator[None]:
        """Like ``listening``, but call ``listener``, which must not block."""
        try:
            self._add(channel, listener)
            yield
        finally:
            self._remove(channel, listener)

    def close(self) -> None:
        """Stop the thread. ``listening`` restarts it."""
        self._thread.stop(JOIN_TIMEOUT)

    def _add(self, channel: str, listener: Listener) -> None:
        with self._lock:
            listeners = self._listeners.setdefault(channel, [])
            listeners.append(listener)
            if len(listeners) == 1:
                self._send("SUBSCRIBE", channel)
            else:
                listener(None)  # already subscribed, or about to be, in which case it is notified again
        self._thread.start()

    def _remove(self, channel: str, listener: Listener) -> None:
        with self._lock:
            listeners = self._listeners[channel]
            listeners.remove(listener)
            if not listeners:
                del self._listeners[channel]
                self._send("UNSUBSCRIBE", channel)

    def _send(self, *command: str) -> None:
        """Send a command, with the lock held. If the connection is dead, the thread reconnects and resubscribes."""
        if self._conn is None:
            return
        try:
            self._conn.send(command)
        except CONNECTION_ERRORS as exc:
            logger.debug("Cannot send %s to Redis: %s", command[0], exc)

    # --- the background thread

    def _serve(self) -> None:
        delay = RECONNECT_DELAY
        while self._listeners and not self._thread.stopping:
            try:
                self._connect()
                delay = RECONNECT_DELAY
                self._listen()
            except Exception as exc:  # a driver may raise anything, and all waiters depend on this thread
                logger.log(
                    logging.DEBUG if self._thread.stopping else logging.WARNING,
                    "Lost the pub/sub connection for results, retrying in %.1f s: %s",
                    delay,
                    exc,
                )
                self._disconnect()
                self._thread.pause(delay)
                delay = min(delay * 2, RECONNECT_DELAY_MAX)
        self._disconnect()

    def _disconnect(self) -> None:
        with self._lock:
            conn, self._conn = self._conn, None
        if conn is not None:
            conn.drop()

    def _connect(self) -> None:
        if self._conn is not None:
            return
        conn = self._open()
        with self._lock:
            self._conn = conn
            if self._listeners:
                conn.send(("SUBSCRIBE", *self._listeners))
        self._received_at, self._pinged = time.monotonic(), False

    def _listen(self) -> None:
        """Dispatch messages until there has been no listener for IDLE_LIMIT seconds. Raises CONNECTION_ERRORS."""
        conn = self._conn
        assert conn is not None
        used_at = time.monotonic()
        while not self._thread.stopping and time.monotonic() - used_at < IDLE_LIMIT:
            reply = conn.receive(POLL_TIMEOUT)
            if self._listeners:
                used_at = time.monotonic()
            if reply is None:
                self._keep_alive()
                continue
            self._received_at, self._pinged = time.monotonic(), False
            if isinstance(reply, list):
                self._on_reply(*reply)
            elif isinstance(reply, Exception):
                raise BrokerError(f"Redis refused the subscription to results: {reply}")

    def _on_reply(self, kind: bytes, channel: bytes, payload: bytes | int | None = None) -> None:
        if kind in {b"message", b"subscribe"}:
            with self._lock:
                listeners = list(self._listeners.get(channel.decode(), ()))
            for listener in listeners:
                listener(payload if isinstance(payload, bytes) else None)

    def _keep_alive(self) -> None:
        silence = time.monotonic() - self._received_at
        if silence > 2 * PING_INTERVAL:
            raise BrokerError(f"no response for {silence:.0f} s")
        if silence > PING_INTERVAL and not self._pinged:
            self._pinged = True
            with self._lock:
                self._send("PING")
