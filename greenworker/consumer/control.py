"""The Control step: listens to remote-control commands, and to everything else that is broadcast to workers.

It also makes sure that no two nodes have the same name, since they would share a mailbox, and look like one node to
everybody else. The second one refuses to start, and says who has the name.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Collection, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, ClassVar

from greenworker.app.remote.broadcast import Broadcast, ask
from greenworker.bootsteps import ConsumerStep
from greenworker.broker.listener import Subscription
from greenworker.consumer.consumer import Consumer
from greenworker.consumer.heart import Heart
from greenworker.control.command_table import COMMANDS
from greenworker.control.mailbox import Mailbox
from greenworker.errors import EXIT_UNAVAILABLE, GreenworkerError

logger = logging.getLogger(__name__)

# Seconds to wait for an answer. We ask twice, since a node that starts at the same moment may not listen yet.
PING_TIMEOUT = 0.25
STATS_TIMEOUT = 1.0
SAMPLES_LIMIT = 1_000  # of memory


class Control(ConsumerStep[Consumer]):
    """Runs ``consumer.listener``, which has a connection of its own and goes on when the tasks' connection is lost."""

    name: ClassVar[str] = "control"
    requires: ClassVar[tuple[str, ...]] = ("connection",)

    def include_if(self, consumer: Consumer) -> bool:
        return consumer.parts.settings.cluster.control

    def create(self, consumer: Consumer) -> None:
        own = {command.name: command for command in consumer.parts.app.node_commands}
        self._mailbox = Mailbox(consumer.node, consumer.parts.broadcasts, {**COMMANDS, **own})
        self._name = OwnName(consumer.parts.hostname)
        consumer.listener.subscribe(Subscription(self._mailbox.queue, self._mailbox.on_message, self._name.on_taken))

    def start(self, consumer: Consumer) -> None:
        consumer.listener.start()  # raises NameTakenError
        self._name.keep()

    def stop(self, consumer: Consumer) -> None:
        if consumer.closing.is_set():
            consumer.listener.stop()
            self._mailbox.stop()

    def info(self, consumer: Consumer) -> Mapping[str, Any]:
        return {"listening": consumer.listener.listening, "dropped": self._mailbox.dropped}


class NameTakenError(GreenworkerError):
    """Another node has this node's name. ``reason`` says which one, ``nodes`` are the names of all that answered."""

    exit_code = EXIT_UNAVAILABLE

    def __init__(self, reason: str, nodes: Collection[str]) -> None:
        super().__init__(f"{reason}: give this one another name ([worker] name, -n)")
        self.reason = reason
        self.nodes = nodes


class OwnName:
    """Used first by the thread that starts the listener, then by the listener's thread."""

    def __init__(self, hostname: str) -> None:
        self._hostname = hostname
        self._is_ours = False

    def keep(self) -> None:
        """This node has started, and keeps its name even if another node takes it while we are disconnected."""
        self._is_ours = True

    def on_taken(self, connection: Any) -> None:
        """A mailbox of this name exists already. Raises NameTakenError if it belongs to a node that is alive.

        Otherwise a dead node has left it, or this node before it lost its connection.
        """
        if not any(self._ask(connection, "ping", PING_TIMEOUT) for _ in range(2)):
            return
        other = _described(self._ask(connection, "stats", STATS_TIMEOUT))
        if not self._is_ours:
            nodes = {name for reply in ask(connection, Broadcast("ping"), timeout=PING_TIMEOUT) for name in reply}
            raise NameTakenError(f"there is a node {self._hostname!r} already{other}", nodes)
        logger.error("While this node had no connection, another one took its name %r%s", self._hostname, other)

    def _ask(self, connection: Any, command: str, timeout: float) -> Any:
        """What the node of this name answers; None if there is none."""
        replies = list(ask(connection, Broadcast(command, destination=[self._hostname]), timeout=timeout))
        return replies[0].get(self._hostname) if replies else None


def _described(stats: Any) -> str:
    """The other node's process and start time, from its ``stats``; empty if they do not tell."""
    if not isinstance(stats, dict) or type(stats.get("pid")) is not int or type(stats.get("uptime")) is not int:
        return ""
    since = datetime.now(UTC) - timedelta(seconds=stats["uptime"])
    return f" (process {stats['pid']}, since {since:%Y-%m-%d %H:%M:%S} UTC)"


class ConsumerNode:
    """What remote-control commands can use of this worker: implements control/node.Node."""

    def __init__(self, consumer: Consumer) -> None:
        parts = consumer.parts
        self.hostname = parts.hostname
        self.app = parts.app
        self.settings = parts.settings
        self.logical_clock = parts.logical_clock
        self.events = parts.events
        self.ledger = parts.services.ledger
        self.dispatcher = parts.services.dispatcher
        self.pool = parts.pool
        self.pool_size = parts.pool_size
        self.revocations = parts.revocations
        self.task_limits = parts.task_limits
        self.loop_watch = parts.loop_watch
        self.consumer = consumer
        self.worker = parts.worker
        self.cluster = consumer.cluster
        self.started_at = time.monotonic()
        self.memory_samples: deque[int] = deque(maxlen=SAMPLES_LIMIT)

    def beat(self) -> None:
        for step in self.consumer.blueprint.steps:
            if isinstance(step, Heart):
                step.beat(self.consumer)
