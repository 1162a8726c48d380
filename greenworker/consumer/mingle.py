"""The Mingle step: learns what other nodes know to be revoked or paused, before this one takes its first task.

Celery's clients only broadcast such orders. Whoever does not listen at that moment has to ask those who did. So this
node asks whenever it begins to listen, not only when it starts. Tasks wait for the answers, for a second at most. If it
is alone, it asks nobody, and they do not wait: the listener has counted the others.

It asks over a connection of its own, because in an alarm RabbitMQ reads nothing more from one that has published.
"""

from __future__ import annotations

import logging
import threading
import time
from dataclasses import replace
from typing import Any, ClassVar

from greenworker.app.remote.broadcast import Broadcast, asking, node_queue
from greenworker.app.services import connection_options
from greenworker.base.threads import LoopThread
from greenworker.bootsteps import ConsumerStep
from greenworker.broker.drivers import driver_over, open_any
from greenworker.consumer.consumer import Consumer
from greenworker.errors import BrokerError, StateFolderError
from greenworker.protocol.control_state import last_orders
from greenworker.protocol.fields import MAX_CLOCK

logger = logging.getLogger(__name__)

PATIENCE = 1.0  # seconds that tasks wait; as long as Celery's do
REPLY_TIMEOUT = 5.0  # seconds after which we stop to listen to answers: late ones are of use, too
# Seconds that tasks wait for more answers after the first, where the broker does not tell how many nodes there are. Any
# node hears all revokes, and has asked the others at its own start, so the first answer rarely lacks any.
MORE_PATIENCE = 0.1
CLOSING_INTERVAL = 0.05  # in which a waiting step notices that the worker is to end
STOP_TIMEOUT = 0.2  # seconds; a thread that is still connecting then is left behind
HANG_UP_INTERVAL = 0.01


class Mingle(ConsumerStep[Consumer]):
    """Waits for what other nodes know to be revoked. They are asked whenever ``consumer.listener`` has connected."""

    name: ClassVar[str] = "mingle"
    requires: ClassVar[tuple[str, ...]] = ("control",)
    _connection: Any = None  # written by the thread

    def include_if(self, consumer: Consumer) -> bool:
        cluster = consumer.parts.settings.cluster
        return cluster.control or cluster.gossip

    def create(self, consumer: Consumer) -> None:
        self._thread = LoopThread("mingle", lambda: self._run(consumer))
        self._others: int | None = 0
        self._told = threading.Event()  # nobody is left who may know of more
        mailbox = node_queue(consumer.parts.hostname)
        consumer.listener.count_others(mailbox, self._begin)

    def start(self, consumer: Consumer) -> None:
        deadline = time.monotonic() + PATIENCE
        consumer.listener.start()  # does nothing if Control has started it
        consumer.listener.hurry(PATIENCE)
        while self._thread.running and not self._told.wait(CLOSING_INTERVAL) and not consumer.closing.is_set():
            if time.monotonic() > deadline:
                logger.info("Some nodes have not said yet what is revoked; such tasks may run until they do")
                return

    def stop(self, consumer: Consumer) -> None:
        if not consumer.closing.is_set():
            return
        consumer.listener.stop()
        deadline = time.monotonic() + STOP_TIMEOUT
        while not self._thread.stop(HANG_UP_INTERVAL) and time.monotonic() < deadline:
            connection = self._connection
            if connection is not None:  # repeatedly, because the thread may only be about to wait
                driver_over(connection).listening(connection).hang_up()

    def _begin(self, others: int | None) -> None:
        """This node listens, beside so many others; None: beside some."""
        self._others = others
        if others != 0:
            self._told.clear()
            self._thread.start()

    # --- in the thread ------------------------------------------------------------------------------------------

    def _run(self, consumer: Consumer) -> None:
        try:
            self._ask(consumer)
        except (BrokerError, StateFolderError) as exc:
            if not self._thread.stopping:
                logger.warning("Other nodes could not be asked what is revoked: %s", exc)
        finally:
            self._told.set()

    def _ask(self, consumer: Consumer) -> None:
        parts = consumer.parts
        # No heartbeat: the connection lives for seconds, or for as long as a task blocks this thread.
        options = replace(connection_options(parts.settings), heartbeat=0)
        self._connection = connection = open_any(parts.settings.broker.url, options)
        try:
            if not self._thread.stopping:
                arguments = {"from_node": parts.hostname, "revoked": parts.revocations.listing()}
                self._listen(consumer, connection, Broadcast("hello", arguments))
        finally:
            self._connection = None
            connection.release()

    def _listen(self, consumer: Consumer, connection: Any, question: Broadcast) -> None:
        """Learn from the answers until all nodes have answered, or time is over."""
        own, others = consumer.parts.hostname, self._others
        logger.debug("Asking %s what is revoked", "other nodes" if others is None else f"{others} other nodes")
        answered: set[str] = set()
        known: set[str] = set()  # nodes that the others know; Celery's do not say
        namesakes = 0  # this node answers, too, if it has a mailbox
        enough_at = end = time.monotonic() + REPLY_TIMEOUT
        with asking(connection, question, REPLY_TIMEOUT) as receive:
            while not (known and known <= answered | {own} if others is None else len(answered) >= others):
                now = time.monotonic()
                if now >= enough_at:
                    self._told.set()
                if now >= end:
                    return
                for reply in receive((end if now >= enough_at else enough_at) - now):
                    for name, answer in reply.items():
                        namesakes += name == own
                        if namesakes == 2:
                            logger.error("While this node had no connection, another one took its name %r", own)
                        if name != own and isinstance(answer, dict):
                            _take(consumer, name, answer)
                            answered.add(name)
                            known.update(_texts(answer.get("nodes")))
                if answered and others is None:
                    enough_at = min(enough_at, time.monotonic() + MORE_PATIENCE)
            self._told.set()  # now, because it can take a while to close the connection


def _take(consumer: Consumer, name: str, answer: dict[str, Any]) -> None:
    if consumer.parts.settings.cluster.gossip:
        consumer.cluster.met(name)
    clock, ids = answer.get("clock"), _texts(answer.get("revoked"))
    if isinstance(clock, int) and clock <= MAX_CLOCK:
        consumer.parts.logical_clock.adjust(clock)
    consumer.parts.revocations.merge(ids)
    try:
        consumer.orders.follow(last_orders(_texts(answer.get("orders"))))
    except ValueError as exc:
        logger.warning("What node %s knows of orders for all cannot be read: %s", name, exc)
    consumer.wake()
    logger.debug("Learned from %s: %d revoked tasks, clock %s", name, len(ids), clock)


def _texts(answer: Any) -> list[str]:
    """A list of names. Older versions of Celery answer with a mapping whose keys are the ids."""
    return [each for each in answer if isinstance(each, str)] if isinstance(answer, (list, dict)) else []
