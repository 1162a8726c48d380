"""``app.control``: remote control of the nodes on the App's broker, including Celery's.

The methods have Celery's names and arguments. Most are generated, in ``app/remote/generated``, from the functions that
implement the commands on a node. The ones here have arguments that greenworker's nodes ignore or name differently.
docs/reference/commands.md describes each command.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol, Unpack

from greenworker.app.options import HasSettings
from greenworker.app.remote.broadcast import (
    Broadcast,
    BroadcastOptions,
    Nodes,
    Replies,
    Reply,
    ask,
    by_node,
    send_command,
)
from greenworker.app.remote.commands import DEFAULT_TIMEOUT
from greenworker.app.remote.generated import ControlMethods, InspectMethods
from greenworker.app.remote.purge import Purge
from greenworker.app.send.stale_locks import record_revoked
from greenworker.app.services import connect, control_state_store, revoke_store
from greenworker.base.patterns import escape
from greenworker.broker.delivery import QueueSpec
from greenworker.broker.task_stores import RevokedTasks
from greenworker.errors import BrokerError, UsageError
from greenworker.protocol.control_state import UNDO, to_persisted
from greenworker.protocol.revoke_times import with_marker
from greenworker.protocol.stamps import stamps_in

logger = logging.getLogger(__name__)

REPLY_TIMEOUT = 5.0  # seconds that the broker itself may take to reply


def revoked_by(command: str, arguments: Mapping[str, Any]) -> RevokedTasks | None:
    """Return the tasks that a command revokes, or None if it revokes none."""
    task_id, headers = arguments.get("task_id"), arguments.get("headers")
    if command in {"revoke", "terminate"} and task_id:
        return RevokedTasks(ids=[task_id] if isinstance(task_id, str) else list(task_id))
    if command == "revoke_by_stamped_headers" and headers:
        return RevokedTasks(stamps=stamps_in(headers) if isinstance(headers, Mapping) else list(headers))
    return None


class HasQueues(HasSettings, Protocol):
    """An App, for code that needs only its settings and queues."""

    def queue_spec(self, name: str) -> QueueSpec:
        """Return the queue as the settings describe it."""


class Control(ControlMethods):
    """Sends commands to the nodes named by ``destination`` (one name or several), or to all nodes.

    A method returns None once the command is sent. With ``reply=True`` it waits, and returns a list with one ``{node:
    reply}`` per node. Each call opens its own connection, except within ``connected``. If the broker is unreachable,
    all methods raise BrokerError, or StateFolderError for the embedded broker.
    """

    def __init__(self, app: HasQueues, connection: Any = None) -> None:
        self.app = app
        self._connection = connection

    @contextlib.contextmanager
    def connected(self) -> Iterator[Control]:
        """Yield a Control that reuses one connection. Only one thread or greenlet may use it at a time."""
        with self._connected() as connection:
            yield Control(self.app, connection)

    @contextlib.contextmanager
    def _connected(self) -> Iterator[Any]:
        if self._connection is not None:
            yield self._connection
            return
        # No heartbeats, because nothing would send them between calls.
        connection = connect(self.app.settings, heartbeat=0.0, reply_timeout=REPLY_TIMEOUT)
        try:
            yield connection
        finally:
            connection.release()

    def broadcast(
        self,
        command: str,
        arguments: Mapping[str, Any] | None = None,
        destination: Nodes = None,
        *,
        reply: bool = False,
        timeout: float = DEFAULT_TIMEOUT,
        limit: int | None = None,
        callback: Callable[[Reply], object] | None = None,
        pattern: str | None = None,
        matcher: str | None = None,
    ) -> Replies:
        """Send any command, including custom ones.

        With ``reply``, return the replies that arrive within ``timeout`` seconds, or as soon as all nodes in
        ``destination``, or ``limit`` nodes, have replied. ``callback`` is called with each reply as it arrives.
        ``pattern`` selects nodes by name, and ``matcher`` is its syntax: ``glob`` or ``pcre``. Revokes, pauses and
        limits addressed to all nodes are also stored on the broker, for nodes that start later.
        """
        nodes = [destination] if isinstance(destination, str) else destination
        message = Broadcast(command, arguments or {}, nodes or None, pattern, matcher)
        settings = self.app.settings
        if (nodes or pattern) and (change := to_persisted(command, arguments or {})) and change.is_task_control:
            raise UsageError(f"{command} applies to all nodes, which share the waiting messages: omit the destination")
        name = message.arguments.get("task_pattern") if command == "resume_task" else None
        if isinstance(name, str) and escape(name) != name:
            # The dashboard pauses report[daily] as report[[]daily]. That needs its own command, to be stored too.
            self._send_to_all(Broadcast(command, {"task_pattern": escape(name)}))
        try:
            if not (nodes or pattern):
                self._store(command, arguments or {})
        except BrokerError as exc:  # in a RabbitMQ cluster, the store's node may be the only one that is down
            with self._connected() as connection:
                send_command(connection, message, settings)
            raise BrokerError(
                f"{command} was sent to the running workers, but could not be stored for those that start later; "
                f"repeat it when the broker has recovered: {exc}"
            ) from exc
        with self._connected() as connection:
            if not reply:
                send_command(connection, message, settings)
                return None
            replies: list[Reply] = []
            for answer in ask(connection, message, settings, timeout=timeout, limit=limit):
                replies.append(answer)
                if callback is not None:
                    callback(answer)
            return replies

    def _send_to_all(self, message: Broadcast) -> None:
        with contextlib.suppress(BrokerError):  # the caller's own command, which is stored next, reports that
            self._store(message.command, message.arguments)
        with self._connected() as connection:
            send_command(connection, message, self.app.settings)

    def _store(self, command: str, arguments: Mapping[str, Any]) -> None:
        """Store a revoke, pause or limit on the broker, for nodes that start later."""
        settings = self.app.settings
        if (revokes := revoked_by(command, arguments)) is not None:
            now = time.time()
            timed = RevokedTasks(with_marker(revokes.ids, now), with_marker(revokes.stamps, now))
            revoke_store(settings).add(timed, REPLY_TIMEOUT)
            record_revoked(settings, revokes.ids)
        if command == "unrevoke" and (names := arguments.get("names")):
            entries = [UNDO + name for name in ([names] if isinstance(names, str) else names)]
            revoke_store(settings).add(RevokedTasks(entries, entries), REPLY_TIMEOUT)
        if (state_change := to_persisted(command, arguments)) is not None:
            texts = [str(state_change)]
            entry = RevokedTasks(stamps=texts) if state_change.is_task_control else RevokedTasks(texts)
            control_state_store(settings).add(entry, REPLY_TIMEOUT)

    def inspect(
        self,
        destination: Nodes = None,
        timeout: float = DEFAULT_TIMEOUT,
        callback: Callable[[Reply], object] | None = None,
        *,
        limit: int | None = None,
        pattern: str | None = None,
        matcher: str | None = None,
    ) -> Inspect:
        """Return the read-only commands: ``app.control.inspect().active()``."""
        options = {"timeout": timeout, "callback": callback, "limit": limit, "pattern": pattern, "matcher": matcher}
        return Inspect(self, destination, options)

    def ping(
        self, destination: Nodes = None, timeout: float = DEFAULT_TIMEOUT, *, limit: int | None = None
    ) -> list[Reply]:
        """Return ``[{node: {"ok": "pong"}}, ...]``, one item per node that replies."""
        return self.broadcast("ping", destination=destination, reply=True, timeout=timeout, limit=limit) or []

    def purge(self, queues: Sequence[str] | None = None, *, task: str | None = None) -> int:
        """Delete the waiting tasks of ``queues`` (default: ``[worker] queues``) and return how many there were.

        With ``task``, a name or a pattern such as ``shop.*``, delete only those tasks. This is the same as
        ``greenworker purge`` (see app/remote/purge). Running tasks are not affected.
        """
        names = self.app.settings.worker.consumed_queues if queues is None else queues
        purge = Purge(self.app.settings, [self.app.queue_spec(name) for name in names], task)
        try:
            deleted = purge.run().total()
        finally:
            purge.close()
        for note in purge.notes:
            logger.warning("The purge was incomplete: %s", note)
        return deleted

    discard_all = purge

    def add_consumer(
        self,
        queue: str,
        exchange: str | None = None,
        exchange_type: str = "direct",
        routing_key: str | None = None,
        *,
        options: Mapping[str, Any] | None = None,
        destination: Nodes = None,
        **broadcast_options: Unpack[BroadcastOptions],
    ) -> Replies:
        """Start consuming from a queue. ``options`` are kombu Queue options, for Celery's nodes."""
        binding = {"exchange": exchange, "exchange_type": exchange_type, "routing_key": routing_key}
        return self.broadcast(
            "add_consumer", {"queue": queue, **binding, **(options or {})}, destination, **broadcast_options
        )

    def pool_restart(
        self,
        modules: Sequence[str] | None = None,
        reload: bool = False,
        reloader: str | None = None,
        destination: Nodes = None,
        **options: Unpack[BroadcastOptions],
    ) -> Replies:
        """Restart the pool. Celery's nodes import ``modules``, and with ``reload`` reload those already imported."""
        arguments = {"modules": modules, "reload": reload, "reloader": reloader}
        return self.broadcast("pool_restart", arguments, destination, **options)


class Inspect(InspectMethods):
    """Each method sends one command and returns ``{node: reply}``, or None if no node replied, as in Celery.

    If ``destination`` is a single name rather than a list, the method returns only that node's reply. A node on which
    the command fails replies with ``{"error": text}``. The methods raise the same errors as Control's.
    """

    def __init__(self, control: Control, destination: Nodes, options: Mapping[str, Any]) -> None:
        """``options`` are passed to Control.broadcast."""
        self._control = control
        self._destination = destination
        self._options = options

    def ask(self, command: str, **arguments: Any) -> Any:
        """Send any command, including custom ones."""
        replies = self._control.broadcast(command, arguments, self._destination, reply=True, **self._options)
        if not replies:
            return None
        replies_by_node = by_node(replies)
        return replies_by_node.get(self._destination) if isinstance(self._destination, str) else replies_by_node

    registered_tasks = InspectMethods.registered

    def objgraph(self, type: str = "Request", n: int = 200, max_depth: int = 10) -> Any:
        """Graph the references to ``n`` objects of a type. The reply names the image file on the node."""
        return self.ask("objgraph", num=n, max_depth=max_depth, type=type)
