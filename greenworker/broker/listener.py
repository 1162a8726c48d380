"""Receives broadcasts to workers: remote-control commands and other nodes' events.

Invariants:

* The listener has its own thread (green, if threading is patched) and its own kombu connection, so neither a broadcast
  handler nor an unresponsive broker ever delays a task.
* It reconnects by itself, so a worker can be inspected even while its consumer is disconnected.
* ``stop`` interrupts a wait immediately by shutting down the connection.
* An outage that lasts more than a moment is logged once, and so is the recovery.
* Before it starts listening, it counts the nodes that already listen, because they may know what this node missed.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Collection
from typing import Any

from amqp.exceptions import ResourceLocked
from kombu.messaging import Consumer

from greenworker.base.clock import backoff
from greenworker.base.records import record
from greenworker.base.threads import LoopThread
from greenworker.broker.drivers import connection_driver_class
from greenworker.broker.listening import POLL_TIMEOUT, ListeningConnection
from greenworker.errors import BrokerError, GreenworkerError, StateFolderError

logger = logging.getLogger(__name__)

RECONNECT_DELAY, RECONNECT_DELAY_MAX = 0.1, 3.0
LOG_OUTAGE_AFTER = 2.0  # seconds before an outage is logged; the consumer already logs a broker restart
MIN_TIMEOUT = 0.001  # seconds; some transports treat 0 as no timeout
STOP_TIMEOUT = 2.0  # seconds that ``stop`` waits for a running handler


class NoBroadcastsError(BrokerError):
    """The broker's transport does not support broadcasts."""


@record
class Subscription:
    """A queue to listen to.

    * ``queue`` is called with the open connection and returns the kombu Queue to declare and consume.
    * ``on_message`` is called in the listener's thread with each undecoded kombu message. Its exceptions are logged.
    * ``on_conflict`` is called with a connection if the queue already existed, so another consumer may own it. If it
      raises anything but a BrokerError, ``Listener.start`` fails with that exception.
    """

    queue: Callable[[Any], Any]
    on_message: Callable[[Any], None]
    on_conflict: Callable[[Any], None] | None = None


class Listener:
    """Listens for broadcasts between ``start`` and ``stop``. Can be restarted.

    ``connect`` returns an open kombu connection or raises BrokerError. ``on_reconnect`` is called in the listener's
    thread when it resumes after a lost connection; broadcasts sent in between were missed. ``_connection`` is written
    by the listener's thread and read by ``stop``.
    """

    def __init__(self, connect: Callable[[], Any], on_reconnect: Callable[[], None] = lambda: None) -> None:
        self.native_client: Any = None  # while listening: an unopened client from broker/native, if there is one
        self._connect = connect
        self._on_reconnect = on_reconnect
        self._subscriptions: list[Subscription] = []
        self._exchanges: set[str] = set()  # those of the subscriptions, for messages about permissions
        self._mailbox: Any = None
        self._on_open: Callable[[int | None], None] = lambda others: None
        self._attempted = threading.Event()  # set when a connection attempt has finished
        self._connection: ListeningConnection | None = None
        self._thread = LoopThread("listener", self._run)
        self._delays = backoff(RECONNECT_DELAY, RECONNECT_DELAY_MAX)
        self._outage_since: float | None = None  # monotonic; None while listening works
        self._outage_logged = False  # whether the current outage has been logged
        self._unsupported = False  # the broker does not support broadcasts
        self._has_listened = False
        self._reopen = False  # set by ``reopen``, cleared by the listener's thread

    @property
    def listening(self) -> bool:
        """Whether the listener is currently connected."""
        return self._connection is not None

    def subscribe(self, subscription: Subscription) -> None:
        """Add a queue to listen to, starting with the next connection."""
        self._subscriptions.append(subscription)

    def count_others(self, mailbox: Any, on_open: Callable[[int | None], None]) -> None:
        """Count the nodes that already listen, starting with the next connection.

        ``mailbox`` is the kombu Queue for commands to this node, even if the node does not consume it. ``on_open`` is
        called whenever this node starts listening, with the number of other nodes, or None if there are some but their
        number is unknown. It must not block.
        """
        self._mailbox, self._on_open = mailbox, on_open

    def start(self) -> None:
        """Connect and start listening. Idempotent.

        If the broker is unreachable or refuses us, keep retrying and log it after a while. If it does not support
        broadcasts, log that once.
        """
        if self._thread.running or self._unsupported:
            return
        try:
            self._open()
        except NoBroadcastsError:
            self._disable()
            return
        except (BrokerError, StateFolderError) as exc:
            self._record_failure(exc)
        self._thread.start()

    def stop(self) -> None:
        """Stop listening, and wait up to STOP_TIMEOUT for a running handler. Idempotent."""
        self._thread.stop(0.0)  # first, or the thread would reconnect
        connection = self._connection
        if connection is not None:
            connection.interrupt()
        if not self._thread.stop(STOP_TIMEOUT):
            logger.warning("A remote command is still running after %g s; no longer waiting for it", STOP_TIMEOUT)

    def reconnect_now(self, timeout: float) -> None:
        """If the connection is lost, reconnect now and wait until the attempt has succeeded or failed."""
        for _ in range(2):  # the first attempt to end may have begun while the broker was still away
            if not self._thread.running or self._connection is not None:
                return
            self._attempted.clear()
            self._thread.notify()
            if not self._attempted.wait(timeout):
                return

    def reopen(self) -> None:
        """Reconnect at once, because the queue of a subscription has changed. Does not wait."""
        self._reopen = True
        self._thread.notify()
        connection = self._connection
        if connection is not None:
            connection.interrupt()

    def keep_alive(self) -> None:
        """See Source.keep_alive."""
        connection = self._connection
        if connection is not None:
            connection.keep_alive()

    # --- listener thread --------------------------------------------------------------------------------------------

    def _run(self) -> None:
        while not self._thread.stopping:
            try:
                if self._connection is None:
                    self._open()
                    self._on_reconnect()
                self._listen()
            except NoBroadcastsError:
                self._disable()
                return
            except (BrokerError, StateFolderError) as exc:
                self._record_failure(exc)
            except Exception as exc:  # such as a broadcast that kombu cannot decode; it is not received again
                if not self._outage_logged:
                    logger.exception("Unexpected error while listening for broadcasts; reconnecting")
                self._record_failure(BrokerError(f"{type(exc).__name__}: {exc}"))
            finally:
                self._close()
                self._attempted.set()
            self._thread.wait(next(self._delays))

    def _disable(self) -> None:
        self._unsupported = True
        logger.warning(
            "Remote control and gossip are unavailable: kombu's transport for this broker does not support broadcasts"
        )

    def _record_failure(self, exc: GreenworkerError) -> None:
        now = time.monotonic()
        self._outage_since = self._outage_since or now
        if not self._outage_logged and now - self._outage_since >= LOG_OUTAGE_AFTER:
            self._outage_logged = True
            logger.warning(
                "Remote control cannot reach this worker, which keeps running tasks (to disable remote control, "
                "set [cluster] control = no): %s",
                exc,
            )

    def _record_success(self) -> None:
        """Record that a wait finished without an error.

        Only that proves that listening works, because the broker may still refuse it after we have connected.
        """
        if self._outage_logged:
            logger.info("Remote control can reach this worker again")
        self._delays = backoff(RECONNECT_DELAY, RECONNECT_DELAY_MAX)
        self._outage_since, self._outage_logged = None, False

    def _open(self) -> None:
        """Connect and consume all queues. Raise BrokerError on failure."""
        self._reopen = False
        others, kombu = self._count(self._connect())
        connection = connection_driver_class(kombu).listening(kombu)
        try:
            channel = kombu.default_channel
            if not can_broadcast(channel):
                raise NoBroadcastsError
            for subscription in self._subscriptions:
                self._consume(connection, channel, subscription)
            connection.begin()
            self.native_client = connection.native_client()
        except BaseException as exc:
            kombu.collect()
            if isinstance(exc, connection.errors) and not isinstance(exc, NoBroadcastsError):
                raise _broker_error(kombu, exc, self._exchanges) from exc
            raise
        self._connection = connection
        self._has_listened = True
        self._on_open(others)
        self._attempted.set()

    def _count(self, kombu: Any) -> tuple[int | None, Any]:
        """Return the number of other listeners and the connection to continue with. Raise BrokerError on failure."""
        if self._mailbox is None:
            return 0, kombu
        connection = connection_driver_class(kombu).listening(kombu)
        try:
            return connection.count_others(self._mailbox) if can_broadcast(kombu.default_channel) else 0, kombu
        except connection.errors as exc:
            kombu.collect()
            logger.warning("Cannot ask other nodes for revoked tasks: %s", exc)
            return 0, self._connect()
        except BaseException:
            kombu.collect()
            raise

    def _consume(self, connection: ListeningConnection, channel: Any, subscription: Subscription) -> None:
        queue = subscription.queue(connection.kombu)
        self._exchanges.add(queue.exchange.name)
        on_conflict = subscription.on_conflict
        # If two nodes with the same name both receive the Mingle step's next broadcast, their replies reveal the
        # conflict, so there is no need to wait here.
        mingle_detects_it = self._has_listened and connection.copies_per_consumer
        if on_conflict is not None and not connection.claim(channel, queue) and not mingle_detects_it:
            self._report_conflict(on_conflict)
            queue = connection.take_over(channel, queue)
        try:
            Consumer(channel, [queue], on_message=_guarded(subscription.on_message), no_ack=True).consume()  # type: ignore[no-untyped-call]
        except ResourceLocked:  # only RabbitMQ has exclusive queues
            if on_conflict is not None:
                self._report_conflict(on_conflict)
            raise

    def _report_conflict(self, on_conflict: Callable[[Any], None]) -> None:
        """Call ``on_conflict`` with a separate connection.

        On Redis, kombu keeps polling closed channels, such as the one used for a reply, which breaks their connection.
        """
        kombu = self._connect()
        try:
            on_conflict(kombu)
        finally:
            kombu.collect()

    def _listen(self) -> None:
        """Handle messages until ``stop``. Raise BrokerError if the connection is lost."""
        connection = self._connection
        assert connection is not None
        known_sockets: list[Any] = []
        timeout, pause = POLL_TIMEOUT, min(connection.polling_interval, POLL_TIMEOUT)
        try:
            while not self._thread.stopping and not self._reopen:
                try:
                    connection.kombu.drain_events(timeout=MIN_TIMEOUT if pause else timeout)
                except TimeoutError:  # no messages
                    if pause:
                        self._thread.wait(pause)  # wait here, because ``stop`` could not interrupt a sleep in kombu
                timeout = connection.check_alive()
                sockets = connection.sockets()
                # Detect that redis-py has reconnected silently, because broadcasts may have been lost.
                if known_sockets and sockets and sockets != known_sockets:
                    raise ConnectionResetError("the connection was briefly lost")
                known_sockets = sockets or known_sockets
                self._record_success()
        except connection.errors as exc:
            raise _broker_error(connection.kombu, exc, self._exchanges) from exc

    def _close(self) -> None:
        self.native_client = None
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.kombu.collect()


def can_broadcast(channel: Any) -> bool:
    """Return whether the channel supports fanout, which some of kombu's transports do not."""
    return bool(getattr(channel, "supports_fanout", True))


def _guarded(on_message: Callable[[Any], None]) -> Callable[[Any], None]:
    def handle(message: Any) -> None:
        try:
            on_message(message)
        except Exception:  # no message, from any sender, may stop the listener
            logger.exception("Error while handling a broadcast")

    return handle


def _broker_error(connection: Any, exc: Exception, exchanges: Collection[str]) -> BrokerError:
    """Return the BrokerError for ``exc``. If the broker denied access, name the required permissions."""
    text = f"{type(exc).__name__}: {exc}"
    if isinstance(exc, tuple(connection.channel_errors)):
        names = " and ".join(sorted(exchanges))
        text += f"; the worker needs permission to declare and read {names}, and its own queue for each"
    return BrokerError(text)
