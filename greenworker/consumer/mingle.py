"""The Mingle step: syncs revokes and paused queues from other nodes before this node starts its first task.

Celery clients only broadcast these commands, so a node that was not listening has to ask the nodes that were. This node
therefore asks every time its listener connects, not just at startup. Tasks wait up to one second for the replies. If
the listener finds no other nodes, nothing is asked and tasks do not wait.

The request uses a separate connection, because during a resource alarm RabbitMQ stops reading from any connection that
has published.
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
from greenworker.broker.drivers import connection_driver_class, open_any
from greenworker.consumer.consumer import Consumer
from greenworker.errors import BrokerError, StateFolderError
from greenworker.protocol.control_state import latest_commands
from greenworker.protocol.fields import MAX_CLOCK

logger = logging.getLogger(__name__)

SYNC_TIMEOUT = 1.0  # seconds that tasks wait for replies; the same as in Celery
REPLY_TIMEOUT = 5.0  # seconds to keep listening, because late replies are still useful
# Seconds that tasks wait for further replies after the first, if the broker cannot count the nodes. Every node receives
# all revokes and has synced at its own startup, so the first reply is almost always complete.
EXTRA_REPLY_TIMEOUT = 0.1
CLOSING_INTERVAL = 0.05  # how often a waiting step checks for shutdown
STOP_TIMEOUT = 0.2  # seconds; a thread that is still connecting after this is abandoned
INTERRUPT_INTERVAL = 0.01


class Mingle(ConsumerStep[Consumer]):
    """Waits for the revokes that other nodes know of. They are queried whenever ``consumer.listener`` connects."""

    name: ClassVar[str] = "mingle"
    requires: ClassVar[tuple[str, ...]] = ("control",)
    _connection: Any = None  # written by the thread

    def include_if(self, consumer: Consumer) -> bool:
        cluster = consumer.parts.settings.cluster
        return cluster.control or cluster.gossip

    def create(self, consumer: Consumer) -> None:
        self._thread = LoopThread("mingle", lambda: self._run(consumer))
        self._others: int | None = 0
        self._synced = threading.Event()  # set when tasks need not wait for more replies
        mailbox = node_queue(consumer.parts.hostname)
        consumer.listener.count_others(mailbox, self._begin)

    def start(self, consumer: Consumer) -> None:
        deadline = time.monotonic() + SYNC_TIMEOUT
        consumer.listener.start()  # no-op if ControlStep has already started it
        consumer.listener.reconnect_now(SYNC_TIMEOUT)
        while self._thread.running and not self._synced.wait(CLOSING_INTERVAL) and not consumer.closing.is_set():
            if time.monotonic() > deadline:
                logger.info("Some nodes have not reported their revoked tasks yet; those tasks may run until they do")
                return

    def stop(self, consumer: Consumer) -> None:
        if not consumer.closing.is_set():
            return
        consumer.listener.stop()
        deadline = time.monotonic() + STOP_TIMEOUT
        while not self._thread.stop(INTERRUPT_INTERVAL) and time.monotonic() < deadline:
            connection = self._connection
            if connection is not None:  # interrupt it repeatedly, because the thread may not be blocked yet
                connection_driver_class(connection).listening(connection).interrupt()

    def _begin(self, others: int | None) -> None:
        """Start a sync when the listener has connected. ``others`` is the number of other nodes, or None if unknown."""
        self._others = others
        if others != 0:
            self._synced.clear()
            self._thread.start()

    # --- in the thread ------------------------------------------------------------------------------------------

    def _run(self, consumer: Consumer) -> None:
        try:
            self._ask(consumer)
        except (BrokerError, StateFolderError) as exc:
            if not self._thread.stopping:
                logger.warning("Cannot sync revoked tasks from other nodes: %s", exc)
        finally:
            self._synced.set()

    def _ask(self, consumer: Consumer) -> None:
        parts = consumer.parts
        # No heartbeats: the connection only lives for seconds, or for as long as a task blocks this thread.
        options = replace(connection_options(parts.settings), heartbeat=0)
        self._connection = connection = open_any(parts.settings.broker.url, options)
        try:
            if not self._thread.stopping:
                arguments = {"from_node": parts.hostname, "revoked": parts.revocations.listing()}
                self._listen(consumer, connection, Broadcast("hello", arguments))
        finally:
            self._connection = None
            connection.release()

    def _listen(self, consumer: Consumer, connection: Any, request: Broadcast) -> None:
        """Merge replies until all nodes have replied or the timeout expires."""
        own, others = consumer.parts.hostname, self._others
        logger.debug("Syncing revoked tasks from %s", "other nodes" if others is None else f"{others} other node(s)")
        answered: set[str] = set()
        known: set[str] = set()  # nodes named in the replies; Celery nodes do not report any
        has_predecessor = consumer.parts.handover.shares(own)
        own_name_replies = 0  # this node also replies if it has a mailbox
        enough_at = end = time.monotonic() + REPLY_TIMEOUT
        with asking(connection, request, REPLY_TIMEOUT, consumer.parts.settings.broker.accept) as receive:
            while not (known and known <= answered | {own} if others is None else len(answered) >= others):
                now = time.monotonic()
                if now >= enough_at:
                    self._synced.set()
                if now >= end:
                    return
                for reply in receive((end if now >= enough_at else enough_at) - now):
                    for name, answer in reply.items():
                        own_name_replies += name == own
                        if own_name_replies == 2 and has_predecessor:  # whose state file this process has read
                            answered.add(own)
                        elif own_name_replies == 2:
                            logger.error("Another node took this node's name while it was disconnected: %r", own)
                        if name != own and isinstance(answer, dict):
                            _merge_reply(consumer, name, answer)
                            answered.add(name)
                            known.update(_strings(answer.get("nodes")))
                if answered and others is None:
                    enough_at = min(enough_at, time.monotonic() + EXTRA_REPLY_TIMEOUT)
            self._synced.set()  # set it here, because closing the connection can be slow


def _merge_reply(consumer: Consumer, name: str, answer: dict[str, Any]) -> None:
    if consumer.parts.settings.cluster.gossip and not answer.get("replaced"):
        consumer.cluster.mark_alive(name)
    clock, ids = answer.get("clock"), _strings(answer.get("revoked"))
    if isinstance(clock, int) and clock <= MAX_CLOCK:
        consumer.parts.logical_clock.adjust(clock)
    consumer.parts.revocations.merge(ids)
    try:
        consumer.control_state.apply(latest_commands(_strings(answer.get("orders"))))
    except ValueError as exc:
        logger.warning("Cannot parse the control state sent by node %s: %s", name, exc)
    consumer.wake()
    logger.debug("Synced with %s: %d revoked task(s), clock %s", name, len(ids), clock)


def _strings(answer: Any) -> list[str]:
    """Return the strings in a list. Older Celery versions reply with a mapping keyed by task id instead."""
    return [each for each in answer if isinstance(each, str)] if isinstance(answer, (list, dict)) else []
