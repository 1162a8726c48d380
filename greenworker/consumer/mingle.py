"""The Mingle step: syncs revokes and paused queues from other nodes before this node starts its first task.

Celery clients only broadcast these commands, so a node that was not listening has to ask the nodes that were. This node
therefore asks every time its listener connects, not just at startup. Tasks wait up to one second for the replies. If
the listener finds no other nodes, nothing is asked and tasks do not wait.

Nodes that start together answer each other before they know anything. Their replies say so, and the sync goes on until
a node that has finished its own has replied.

A list of revokes can have 2 MB. So greenworker's nodes reply with only the checksum of a long list, and this node then
fetches the lists that differ from its own, from a few of them. Celery's nodes always reply with the whole list.

The request uses a separate connection, because during a resource alarm RabbitMQ stops reading from any connection that
has published.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, ClassVar

from greenworker.app.remote.broadcast import Broadcast, ask, asking, node_queue, send_command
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
# Seconds that tasks wait for further replies after the first from a synced node, if the broker cannot count the nodes.
# Every node receives all revokes, so that reply is almost always complete.
EXTRA_REPLY_TIMEOUT = 0.1
FETCH_TIMEOUT = 2.0  # seconds; less than REPLY_TIMEOUT, so that there is time to ask another node
MAX_FETCHES = 3  # long lists fetched in one sync
MAX_SHARED = 1_000  # revokes that this node broadcasts if others lack them: the newest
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
        self._revocations = consumer.parts.revocations
        self._others: int | None = 0
        self._unshared: list[str] = []  # this node's revokes from before the sync, which others may lack
        self._checksum = 0  # of all its revokes from before the sync
        self._fetched: list[Any] = []  # the checksums of the lists fetched in this sync
        self._synced = threading.Event()  # set when tasks need not wait for more replies
        self._syncs = 0  # counts the syncs, so that one can tell whether a later one has begun
        mailbox = node_queue(consumer.parts.hostname, consumer.parts.settings)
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
            self._revocations.is_syncing = True
            self._syncs += 1
            self._synced.clear()
            self._thread.start()

    # --- in the thread ------------------------------------------------------------------------------------------

    def _run(self, consumer: Consumer) -> None:
        number = self._syncs
        try:
            self._ask(consumer)
        except (BrokerError, StateFolderError) as exc:
            if not self._thread.stopping:
                logger.warning("Cannot sync revoked tasks from other nodes: %s", exc)
        finally:
            if number == self._syncs:  # otherwise the listener has reconnected, and tasks wait for the next sync
                self._revocations.is_syncing = False
                self._synced.set()

    def _ask(self, consumer: Consumer) -> None:
        self._unshared, self._fetched = consumer.parts.revocations.recent()[-MAX_SHARED:], []
        self._checksum = consumer.parts.revocations.checksum()
        with self._connect(consumer) as connection:
            if not self._thread.stopping:
                # False asks for checksums. Celery's workers ignore this value.
                arguments = {"from_node": consumer.node.hostname, "revoked": False}
                self._listen(consumer, connection, Broadcast("hello", arguments))

    @contextlib.contextmanager
    def _connect(self, consumer: Consumer) -> Iterator[Any]:
        """Open a connection that ``stop`` can interrupt."""
        settings, previous = consumer.parts.settings, self._connection
        # No heartbeats: the connection only lives for seconds, or for as long as a task blocks this thread.
        options = replace(connection_options(settings), heartbeat=0)
        self._connection = connection = open_any(settings.broker.url, options)
        try:
            yield connection
        finally:
            self._connection = previous
            connection.release()

    def _exchange(self, consumer: Consumer, name: str, answer: dict[str, Any]) -> None:
        """Merge a node's reply, fetch its list if that is needed, and share the revokes that it lacks."""
        parts, checksum = consumer.parts, answer.get("checksum")
        settings, hello = parts.settings, {"from_node": consumer.node.hostname}
        _merge_reply(consumer, name, answer)
        if checksum is not None:
            if len(self._fetched) >= MAX_FETCHES or checksum in (*self._fetched, self._checksum):
                return
            self._fetched.append(checksum)
            with self._connect(consumer) as connection:
                replies = list(ask(connection, Broadcast("hello", hello, [name]), settings, timeout=FETCH_TIMEOUT))
            answer = replies[0].get(name, {}) if replies else {}
            if not isinstance(answer, dict) or "revoked" not in answer:
                self._fetched[-1] = None  # another node with this list may reply
                return
            _merge_reply(consumer, name, answer)
        known = set(_strings(answer.get("revoked")))
        if unknown := [each for each in self._unshared if each not in known]:
            self._unshared = [each for each in self._unshared if each in known]
            with self._connect(consumer) as connection:
                send_command(connection, Broadcast("hello", {**hello, "revoked": unknown}), settings)

    def _listen(self, consumer: Consumer, connection: Any, request: Broadcast) -> None:
        """Merge replies until all nodes have replied or the timeout expires."""
        own, others = consumer.node.hostname, self._others
        logger.debug("Syncing revoked tasks from %s", "other nodes" if others is None else f"{others} other node(s)")
        answered: set[str] = set()
        known: set[str] = set()  # nodes named in the replies; Celery nodes do not report any
        has_predecessor = consumer.parts.handover.shares(own)
        own_name_replies = 0  # this node also replies if it has a mailbox
        enough_at = end = time.monotonic() + REPLY_TIMEOUT

        def is_complete() -> bool:
            if self._revocations.is_syncing:
                return False
            if others is None:
                return bool(known) and known <= answered | {own}
            return len(answered) >= others

        with asking(connection, request, consumer.parts.settings, REPLY_TIMEOUT) as receive:
            while not is_complete():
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
                            self._revocations.is_syncing = False
                        elif own_name_replies == 2:
                            logger.error("Another node took this node's name while it was disconnected: %r", own)
                        if name != own and isinstance(answer, dict):
                            self._exchange(consumer, name, answer)
                            answered.add(name)
                            known.update(_strings(answer.get("nodes")))
                            if not answer.get("syncing"):
                                self._revocations.is_syncing = False
                if others is None and not self._revocations.is_syncing:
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
        texts = _strings(answer.get("orders")) + _strings(answer.get("task_controls"))
        consumer.control_state.apply(latest_commands(texts))
    except ValueError as exc:
        logger.warning("Cannot parse the control state sent by node %s: %s", name, exc)
    consumer.wake()
    logger.debug("Synced with %s: %d revoked task(s), clock %s", name, len(ids), clock)


def _strings(answer: Any) -> list[str]:
    """Return the strings in a list. Older Celery versions reply with a mapping keyed by task id instead."""
    return [each for each in answer if isinstance(each, str)] if isinstance(answer, (list, dict)) else []
