"""Receives what is broadcast to workers: remote control, and the events of other nodes.

Rules this file keeps:

* It has a thread (green, if threads are) and a kombu connection of its own, so that neither the handling of a broadcast
  nor a broker that does not answer ever holds up a task.
* It connects again by itself, so that a worker whose consumer has no connection can still be asked for its state.
* ``stop`` ends a wait at once, by breaking the connection.
* If it cannot listen for more than a moment, the log says so once, and once more when it can again.
* Before it listens, it counts those who do already, since they may know what this node has missed.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import Any

from amqp.exceptions import ResourceLocked
from kombu.messaging import Consumer

from greenworker.base.clock import backoff
from greenworker.base.records import record
from greenworker.base.threads import LoopThread
from greenworker.broker.drivers import driver_over
from greenworker.broker.listening import TURN, ListeningConnection
from greenworker.errors import BrokerError, GreenworkerError, StateFolderError

logger = logging.getLogger(__name__)

RECONNECT_DELAY, RECONNECT_DELAY_MAX = 0.1, 3.0
TELL_AFTER = 2.0  # seconds without a connection that are not logged: the consumer logs it if the broker restarts
AT_ONCE = 0.001  # seconds; 0 means for ever to some transports
STOP_TIMEOUT = 2.0  # seconds that ``stop`` waits for a message that is being handled


class NoBroadcastsError(BrokerError):
    """The broker's transport has no broadcasts."""


@record
class Subscription:
    """A queue to listen to.

    ``queue`` is called with the open connection and returns the kombu Queue to declare and consume. ``on_message`` is
    called in the listener's thread with each kombu message, undecoded; errors that it raises are logged. ``on_taken``
    is called with the connection if the queue existed before, so that another consumer may have it. Unless it raises a
    BrokerError, ``Listener.start`` fails with its error.
    """

    queue: Callable[[Any], Any]
    on_message: Callable[[Any], None]
    on_taken: Callable[[Any], None] | None = None


class Listener:
    """Listens from ``start`` to ``stop``, and may be started again.

    ``connect`` returns an open kombu connection, or raises BrokerError. ``on_back`` is called in the listener's thread
    when it listens again after its connection was lost: it has missed what was broadcast in between. ``_connection`` is
    written by the thread that listens, and read by ``stop``.
    """

    def __init__(self, connect: Callable[[], Any], on_back: Callable[[], None] = lambda: None) -> None:
        self._connect = connect
        self._on_back = on_back
        self._subscriptions: list[Subscription] = []
        self._mailbox: Any = None
        self._on_open: Callable[[int | None], None] = lambda others: None
        self._tried = threading.Event()  # an attempt to connect has ended
        self._connection: ListeningConnection | None = None
        self._thread = LoopThread("listener", self._run)
        self._delays = backoff(RECONNECT_DELAY, RECONNECT_DELAY_MAX)
        self._deaf_since: float | None = None  # monotonic; None: it can listen
        self._told = False  # whether the log says that it cannot
        self._useless = False  # the broker has no broadcasts
        self._has_listened = False

    @property
    def listening(self) -> bool:
        """Whether it is connected just now."""
        return self._connection is not None

    def subscribe(self, subscription: Subscription) -> None:
        """Listen to one more queue, from the next connection on."""
        self._subscriptions.append(subscription)

    def count_others(self, mailbox: Any, on_open: Callable[[int | None], None]) -> None:
        """From the next connection on, count the nodes that listen already.

        ``mailbox`` is the kombu Queue for commands to this node, whether it has one or not. ``on_open`` is called
        whenever this node begins to listen, with the number of the others; None if there are some, and nobody knows how
        many. It must not wait.
        """
        self._mailbox, self._on_open = mailbox, on_open

    def start(self) -> None:
        """Connect and begin to listen. Harmless twice.

        If the broker cannot be reached or refuses us, that is logged after a while, and tried again. If it has no
        broadcasts, that is logged once.
        """
        if self._thread.running or self._useless:
            return
        try:
            self._open()
        except NoBroadcastsError:
            self._give_up()
            return
        except (BrokerError, StateFolderError) as exc:
            self._note_fault(exc)
        self._thread.start()

    def stop(self) -> None:
        """Stop, and wait up to STOP_TIMEOUT for a message that is being handled. Harmless twice."""
        self._thread.stop(0.0)  # first, or it would connect again
        connection = self._connection
        if connection is not None:
            connection.hang_up()
        if not self._thread.stop(STOP_TIMEOUT):
            logger.warning("A remote command has not ended after %g s; the worker waits no longer for it", STOP_TIMEOUT)

    def hurry(self, timeout: float) -> None:
        """If the connection was lost, connect now, and wait until that has succeeded or failed."""
        if self._thread.running and self._connection is None:
            self._tried.clear()
            self._thread.ring()
            self._tried.wait(timeout)

    def keep_alive(self) -> None:
        """See Source.keep_alive."""
        connection = self._connection
        if connection is not None:
            connection.keep_alive()

    # --- in the thread ------------------------------------------------------------------------------------------

    def _run(self) -> None:
        while not self._thread.stopping:
            try:
                if self._connection is None:
                    self._open()
                    self._on_back()
                self._listen()
            except NoBroadcastsError:
                self._give_up()
                return
            except (BrokerError, StateFolderError) as exc:
                self._note_fault(exc)
            except Exception as exc:  # kombu cannot read a broadcast; over a new connection, it does not come again
                logger.error("A broadcast cannot be read; listening over a new connection: %r", exc)
            finally:
                self._close()
                self._tried.set()
            self._thread.wait(next(self._delays))

    def _give_up(self) -> None:
        self._useless = True
        logger.warning(
            "Remote control and gossip do not work with this broker, since kombu's transport for it has no broadcasts"
        )

    def _note_fault(self, exc: GreenworkerError) -> None:
        now = time.monotonic()
        self._deaf_since = self._deaf_since or now
        if not self._told and now - self._deaf_since >= TELL_AFTER:
            self._told = True
            logger.warning(
                "Remote control does not reach this worker, which goes on running tasks (to do without remote control, "
                "set [cluster] control = no): %s",
                exc,
            )

    def _note_health(self) -> None:
        """A wait has ended without an error. Only this shows that the broker lets us listen: it may refuse that after
        we have connected.
        """
        if self._told:
            logger.info("Remote control reaches this worker again")
        self._delays = backoff(RECONNECT_DELAY, RECONNECT_DELAY_MAX)
        self._deaf_since, self._told = None, False

    def _open(self) -> None:
        """Connect and consume all queues. Raises BrokerError."""
        others, kombu = self._count(self._connect())
        connection = driver_over(kombu).listening(kombu)
        try:
            channel = kombu.default_channel
            if not can_broadcast(channel):
                raise NoBroadcastsError
            for subscription in self._subscriptions:
                self._consume(connection, channel, subscription)
            connection.begin()
        except NoBroadcastsError:
            kombu.collect()
            raise
        except connection.errors as exc:
            kombu.collect()
            raise _fault(kombu, exc) from exc
        except BaseException:
            kombu.collect()
            raise
        self._connection = connection
        self._has_listened = True
        self._on_open(others)
        self._tried.set()

    def _count(self, kombu: Any) -> tuple[int | None, Any]:
        """How many others listen, and the open connection to go on with. Raises BrokerError."""
        if self._mailbox is None:
            return 0, kombu
        connection = driver_over(kombu).listening(kombu)
        try:
            return connection.count_others(self._mailbox) if can_broadcast(kombu.default_channel) else 0, kombu
        except connection.errors as exc:
            kombu.collect()
            logger.warning("Other nodes cannot be asked which tasks are revoked: %s", exc)
            return 0, self._connect()
        except BaseException:
            kombu.collect()
            raise

    def _consume(self, connection: ListeningConnection, channel: Any, subscription: Subscription) -> None:
        queue = subscription.queue(connection.kombu)
        taken = subscription.on_taken is not None and not connection.claim(channel, queue)
        # Where both of a name hear what the Mingle step asks next, their answers show it, and nobody has to wait here.
        if taken and subscription.on_taken is not None and not (self._has_listened and connection.copies_by_consumer):
            self._ask(subscription.on_taken)
        try:
            Consumer(channel, [queue], on_message=_guarded(subscription.on_message), no_ack=True).consume()  # type: ignore[no-untyped-call]
        except ResourceLocked:  # only on RabbitMQ, which has exclusive queues
            if subscription.on_taken is not None:
                self._ask(subscription.on_taken)
            raise

    def _ask(self, on_taken: Callable[[Any], None]) -> None:
        """Call ``on_taken`` with a connection of its own. On Redis, kombu goes on to look at channels that were closed,
        such as that of an answer, and breaks their connection by it.
        """
        kombu = self._connect()
        try:
            on_taken(kombu)
        finally:
            kombu.collect()

    def _listen(self) -> None:
        """Handle messages until ``stop``. Raises BrokerError when the connection is lost."""
        connection = self._connection
        assert connection is not None
        known: list[Any] = []
        turn, pause = TURN, min(connection.pause, TURN)
        try:
            while not self._thread.stopping:
                try:
                    connection.kombu.drain_events(timeout=AT_ONCE if pause else turn)
                except TimeoutError:  # nothing came
                    if pause:
                        self._thread.wait(pause)  # not in kombu, where ``stop`` could not end it
                turn = connection.check_life()
                sockets = connection.sockets()
                if known and sockets and sockets != known:  # redis-py has connected again, silently: see on_back
                    raise ConnectionResetError("it was lost for a moment")
                known = sockets or known
                self._note_health()
        except connection.errors as exc:
            raise _fault(connection.kombu, exc) from exc

    def _close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.kombu.collect()


def can_broadcast(channel: Any) -> bool:
    """Whether a message can be sent to all who listen. Of kombu's transports, some cannot do that."""
    return bool(getattr(channel, "supports_fanout", True))


def _guarded(on_message: Callable[[Any], None]) -> Callable[[Any], None]:
    def handle(message: Any) -> None:
        try:
            on_message(message)
        except Exception:  # no message, whoever sent it, may stop the listener
            logger.exception("A broadcast could not be handled")

    return handle


def _fault(connection: Any, exc: Exception) -> BrokerError:
    """The BrokerError for ``exc``. If the broker has refused to let us listen, it says which rights are needed."""
    text = f"{type(exc).__name__}: {exc}"
    if isinstance(exc, tuple(connection.channel_errors)):
        text += "; the worker needs the right to declare and read celery.pidbox and NODE.celery.pidbox"
    return BrokerError(text)
