"""The control step: listens for remote-control commands and all other broadcasts to workers.

It also enforces unique node names. Two nodes with the same name would share a mailbox and look like a single node, so
the second one refuses to start and reports which process has the name.
"""

from __future__ import annotations

import glob
import logging
import time
from collections import deque
from collections.abc import Collection, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, ClassVar

from greenworker.app.remote.broadcast import Broadcast, ask, node_queue, own_queue
from greenworker.bootsteps import ConsumerStep
from greenworker.broker.listener import Subscription
from greenworker.consumer.consumer import Consumer
from greenworker.consumer.heart import Heart
from greenworker.control.command_table import COMMANDS
from greenworker.control.mailbox import Mailbox
from greenworker.control.vitals import Vitals
from greenworker.errors import EXIT_UNAVAILABLE, GreenworkerError
from greenworker.settings.model import Settings

logger = logging.getLogger(__name__)

PING_TIMEOUT = 0.25  # seconds; sent twice, because a node starting at the same time may not be listening yet
STATS_TIMEOUT = 1.0
MAX_MEMORY_SAMPLES = 1_000


class ControlStep(ConsumerStep[Consumer]):
    """Runs ``consumer.listener``, which has its own connection and keeps running when the task connection is lost."""

    name: ClassVar[str] = "control"
    requires: ClassVar[tuple[str, ...]] = ("connection",)

    def include_if(self, consumer: Consumer) -> bool:
        return consumer.parts.settings.cluster.control

    def create(self, consumer: Consumer) -> None:
        custom = {command.name: command for command in consumer.parts.app.node_commands}
        self.mailbox = Mailbox(consumer.node, consumer.parts.broadcasts, {**COMMANDS, **custom})
        self._name = NodeNameGuard(consumer.parts.hostname, consumer.parts.settings)
        handover, hostname = consumer.parts.handover, consumer.parts.hostname

        def queue(connection: Any) -> Any:
            name = handover.mailbox_name(hostname)
            if name != hostname:  # no later process has this name, so nothing is kept for it
                return node_queue(name, consumer.parts.settings)
            return own_queue(name, consumer.parts.settings)

        def on_taken(connection: Any) -> None:
            if not handover.shares(hostname):
                self._name.on_taken(connection)

        consumer.listener.subscribe(Subscription(queue, self.mailbox.on_message, on_taken))
        if handover.shares(hostname):
            handover.when_done(consumer.listener.reopen)

    def start(self, consumer: Consumer) -> None:
        consumer.listener.start()  # raises NameTakenError
        self._name.keep()

    def stop(self, consumer: Consumer) -> None:
        if consumer.closing.is_set():
            consumer.listener.stop()
            self.mailbox.stop()

    def info(self, consumer: Consumer) -> Mapping[str, Any]:
        return {"listening": consumer.listener.listening, "dropped": self.mailbox.dropped}


class NameTakenError(GreenworkerError):
    """Another node is using this node's name. ``reason`` identifies it; ``nodes`` lists all nodes that replied."""

    exit_code = EXIT_UNAVAILABLE

    def __init__(self, reason: str, nodes: Collection[str]) -> None:
        super().__init__(f"{reason}: choose a different name for this node ([worker] name, -n)")
        self.reason = reason
        self.nodes = nodes


class NodeNameGuard:
    """Detects duplicate node names. Used by the thread that starts the listener, then by the listener's thread."""

    def __init__(self, hostname: str, settings: Settings) -> None:
        self._hostname = hostname
        self._settings = settings
        self._is_ours = False

    def keep(self) -> None:
        """Mark this node as started. It then keeps its name even if another node takes it during a disconnect."""
        self._is_ours = True

    def on_taken(self, connection: Any) -> None:
        """Handle an existing mailbox with this node's name. Raises NameTakenError if its owner is alive.

        Otherwise the mailbox was left behind by a dead node, or by this node before it lost its connection.
        """
        if not any(self._ask(connection, "ping", PING_TIMEOUT) for _ in range(2)):
            return
        other = _describe_node(self._ask(connection, "stats", STATS_TIMEOUT))
        if not self._is_ours:
            pongs = ask(connection, Broadcast("ping"), self._settings, timeout=PING_TIMEOUT)
            nodes = {name for reply in pongs for name in reply}
            raise NameTakenError(f"a node named {self._hostname!r} is already running{other}", nodes)
        logger.error("Another node took this node's name while it was disconnected: %r%s", self._hostname, other)

    def _ask(self, connection: Any, command: str, timeout: float) -> Any:
        """Return the reply of the node with this name, or None if there is none."""
        # With a destination, a node of release 0.12.0 would also reply to celery@HOST, which is not its name.
        broadcast = Broadcast(command, pattern=glob.escape(self._hostname), matcher="glob")
        replies = list(ask(connection, broadcast, self._settings, timeout=timeout, limit=1))
        return replies[0].get(self._hostname) if replies else None


def _describe_node(stats: Any) -> str:
    """Describe the other node's pid and start time from its ``stats``. Return "" if they are missing."""
    if not isinstance(stats, dict) or type(stats.get("pid")) is not int or type(stats.get("uptime")) is not int:
        return ""
    since = datetime.now(UTC) - timedelta(seconds=stats["uptime"])
    return f" (process {stats['pid']}, since {since:%Y-%m-%d %H:%M:%S} UTC)"


class ConsumerNode:
    """The parts of this worker that remote-control commands can use. Implements control/node.Node."""

    def __init__(self, consumer: Consumer) -> None:
        parts = consumer.parts
        self.app = parts.app
        self.settings = parts.settings
        self.logical_clock = parts.logical_clock
        self.events = parts.events
        self.ledger = parts.services.ledger
        self.history = parts.history
        self.costs = parts.costs
        self.key_counts = parts.key_counts
        self.dispatcher = parts.services.dispatcher
        self.scheduler = parts.services.scheduler
        self.pool = parts.pool
        self.pool_size = parts.pool_size
        self.revocations = parts.revocations
        self.task_limits = parts.task_limits
        self.task_controls = parts.task_controls
        self.loop_watch = parts.loop_watch
        self.consumer = consumer
        self.worker = parts.worker
        self.handover = parts.handover
        self.cluster = consumer.cluster
        self.started_at = time.monotonic()
        self.memory_samples: deque[int] = deque(maxlen=MAX_MEMORY_SAMPLES)
        self.vitals = Vitals(self, parts.timer)

    @property
    def hostname(self) -> str:
        return self.consumer.parts.handover.reply_name(self.consumer.parts.hostname)

    @property
    def replaced(self) -> bool:
        return self.hostname != self.consumer.parts.hostname

    def beat(self) -> None:
        for step in self.consumer.blueprint.steps:
            if isinstance(step, Heart):
                step.beat(self.consumer)
