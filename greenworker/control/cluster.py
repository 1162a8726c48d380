"""This node's view of the cluster: which nodes are alive, and its role in elections.

It is driven by the listener's events and by the timer, and sends nothing unless there is an election.

A node joins with its first event and leaves with ``worker-offline``. As in Celery, it is lost after being silent for
twice its heartbeat interval. But a frozen broker silences all nodes without closing a connection. So a node that sends
heartbeats blames another only if its own have come back meanwhile, and on time.
"""

from __future__ import annotations

import enum
import logging
import math
import os
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any
from uuid import NAMESPACE_URL, uuid5

from kombu.clocks import LamportClock

from greenworker.app.app import App
from greenworker.app.options import SendOptions
from greenworker.app.remote.events import event_queue
from greenworker.base.clock import Clock, Ticker, Timer
from greenworker.base.records import record
from greenworker.broker.events import EventDispatcher
from greenworker.control.elections import DONE, Effect, Elections, PerformAction
from greenworker.errors import BrokerError, MalformedMessage, StateFolderError
from greenworker.protocol.events import NodeEvent, decode_node_event
from greenworker.protocol.redelivery import mark_sent_again
from greenworker.protocol.serialization import JSON
from greenworker.signals import node_join, node_leave, node_lost

logger = logging.getLogger(__name__)

TICK_INTERVAL = 0.5  # seconds between checks for lost nodes, while there are other nodes
PUBLISH_TIMEOUT = 2.0  # seconds to publish an elected task; other nodes take over after elections.DONE_TIMEOUT
QUEUE_LENGTH = 10_000  # backlog of unread events; beyond this the oldest are dropped
TASK = "task"  # Celery's topic: the elected node sends the task in this signature
DEFAULT_INTERVAL = 60.0  # assumed heartbeat interval of a node that does not report one; Celery's value
MAX_MISSED_HEARTBEATS = 2  # a node that misses this many heartbeats is lost
MAX_ECHO_DELAY = 1.0  # seconds by which this node's own heartbeat may be late, before it doubts the broker
UNKNOWN_PID = 0  # the pid of a node that has not sent an event yet
MAX_NODES = 10_000  # maximum number of nodes, so that events with made-up names cannot exhaust memory


class Change(enum.Enum):
    """A membership change."""

    JOINED = "joined"
    LEFT = "left"
    LOST = "lost"


SIGNALS = {Change.JOINED: node_join, Change.LEFT: node_leave, Change.LOST: node_lost}


@record
class Member:
    """Another node. ``interval`` is the seconds between its heartbeats, ``deadline`` when it counts as lost."""

    hostname: str
    pid: int
    interval: float
    deadline: float  # monotonic


class Members:
    """The live nodes. Only one thread at a time may modify this, but any may read it.

    It has no clock: callers pass in the time. ``changes`` has the latest change of each node, with its time.
    """

    def __init__(self, hostname: str) -> None:
        """``hostname`` is this node's name, which is needed because it also receives its own events."""
        self._hostname = hostname
        self._members: dict[str, Member] = {}
        self._echoed_at = math.inf  # when its own heartbeat last came back; infinite while it sends none
        self.changes: dict[str, tuple[Change, float]] = {}

    @property
    def names(self) -> list[str]:
        """The sorted names of all live nodes, including this one."""
        return sorted([self._hostname, *self._members.copy()])

    @property
    def count(self) -> int:
        """The number of live nodes, including this one."""
        return 1 + len(self._members)

    def lost_since(self, moment: float) -> dict[str, float]:
        """Return the nodes that were lost after ``moment`` and have not come back, each with the time of its loss."""
        return {name: at for name, (change, at) in self.changes.copy().items() if change is Change.LOST and at > moment}

    def on_event(self, event: NodeEvent, now: float) -> tuple[Member, Change] | None:
        """Process an event. Return the node and the change if a node joined or left."""
        if event.hostname == self._hostname:
            self._on_own_event(event, now)
            return None
        known = self._members.get(event.hostname)
        if known is None and len(self._members) >= MAX_NODES:
            return None
        if event.kind == "worker-offline":
            if known is not None and known.pid not in (event.pid, UNKNOWN_PID):
                return None  # from the node's previous process, after a new one started
            self._record(event.hostname, Change.LEFT, now)
            return None if known is None else (self._members.pop(event.hostname), Change.LEFT)
        interval = event.interval or (DEFAULT_INTERVAL if known is None else known.interval)
        member = Member(event.hostname, event.pid, interval, now + MAX_MISSED_HEARTBEATS * interval)
        self._members[event.hostname] = member
        if known is not None and known.pid == event.pid:
            return None
        self._record(event.hostname, Change.JOINED, now)
        return member, Change.JOINED

    def _on_own_event(self, event: NodeEvent, now: float) -> None:
        if event.kind == "worker-offline":
            self._echoed_at = math.inf
        elif event.interval:
            if now > self._echoed_at + event.interval + MAX_ECHO_DELAY:
                self.reset_deadlines(now)
            self._echoed_at = now

    def _record(self, hostname: str, change: Change, now: float) -> None:
        self.changes.pop(hostname, None)  # so that the oldest change comes first
        self.changes[hostname] = change, now
        if len(self.changes) > MAX_NODES:
            del self.changes[next(iter(self.changes))]

    def mark_alive(self, hostname: str, now: float) -> None:
        """Record that a node replied, so it is alive. It only joins with its first event."""
        if hostname != self._hostname and hostname not in self._members and len(self._members) < MAX_NODES:
            deadline = now + MAX_MISSED_HEARTBEATS * DEFAULT_INTERVAL
            self._members[hostname] = Member(hostname, UNKNOWN_PID, DEFAULT_INTERVAL, deadline)

    def expire(self, now: float) -> list[tuple[Member, Change]]:
        """Remove the nodes that have been silent for too long, and return those that count as lost.

        A node that never sent an event does not count as lost, because it may have heartbeats disabled.
        """
        overdue = [member for member in self._members.values() if member.deadline <= now]
        silent = [member for member in overdue if member.deadline - member.interval < self._echoed_at]
        for member in silent:
            del self._members[member.hostname]
            if member.pid != UNKNOWN_PID:
                self._record(member.hostname, Change.LOST, now)
        return [(member, Change.LOST) for member in silent if member.pid != UNKNOWN_PID]

    def reset_deadlines(self, now: float) -> None:
        """Give every node a new deadline, because this node was disconnected and missed their heartbeats."""
        for name, member in self._members.items():
            self._members[name] = replace(member, deadline=now + MAX_MISSED_HEARTBEATS * member.interval)


class Cluster:
    """Membership and elections. Any thread may call ``elect`` and read ``members``; a lock guards the state.

    ``topics`` holds the election topics besides Celery's ``task``: name -> function that is called with the action. A
    node only takes part in elections whose topic it knows. Boot steps can add topics in their ``create``.
    """

    def __init__(
        self,
        hostname: str,
        *,
        app: App,
        events: EventDispatcher,
        logical_clock: LamportClock,
        clock: Clock,
        timer: Timer,
        listening: Callable[[], bool],
    ) -> None:
        """``listening`` returns whether events are being received. If not, silent nodes must not count as lost."""
        self.members = Members(hostname)
        self.topics: dict[str, Callable[[Any], object]] = {}
        self._app = app
        self._events = events
        self._logical_clock = logical_clock
        self._clock = clock
        self._timer = timer
        self._listening = listening
        self._elections = Elections(f"{hostname}.{os.getpid()}", lambda: self.members.names)
        self._lock = threading.Lock()
        self._ticker: Ticker | None = None
        self.running = False  # whether this node takes part in the cluster

    def start(self) -> None:
        """Start taking part. Idempotent."""
        with self._lock:
            self.running = True
            self._update_ticker()

    def stop(self) -> None:
        """Stop taking part. Idempotent."""
        with self._lock:
            self.running = False
            self._update_ticker()

    def mark_alive(self, hostname: str) -> None:
        """Record that another node replied to one of our requests."""
        with self._lock:
            self.members.mark_alive(hostname, self._clock.monotonic())
            self._update_ticker()

    def elect(self, name: str, topic: str, action: Any) -> None:
        """Take part in the election ``name``, which decides which node performs ``action``."""
        if not self.running:
            logger.info("Election %s: not taking part because this node is not listening to the others", name)
            return
        if topic != TASK and topic not in self.topics:
            logger.warning("Election %s: not taking part because the topic %r is unknown", name, topic)
            return
        if topic == TASK and self._app.settings.security.keys:
            # Broadcasts are unsigned, so anyone could have called the election, and we would sign their task.
            logger.warning("Election %s: not taking part because [security] keys is set; send the task directly", name)
            return
        with self._lock:
            effects = self._elections.enter(name, topic, action, self._clock.monotonic())
            self._update_ticker()
        self._apply(effects)

    # --- the listener's thread ----------------------------------------------------------------------------------

    def queue(self, connection: Any) -> Any:
        """Return the queue for worker events on a new connection. Earlier events were missed."""
        with self._lock:
            self.members.reset_deadlines(self._clock.monotonic())
            self._elections.withdraw()
        return event_queue(connection, self._app.settings, "worker.#", max_length=QUEUE_LENGTH)

    def on_message(self, message: Any) -> None:
        """Handle one event."""
        try:
            # This accepts JSON even if a project's auth serializer has disabled it in kombu.
            message.accept = {JSON, self._app.settings.event_content_type}
            event = decode_node_event(message.payload)
            self._logical_clock.adjust(event.clock)
            with self._lock:
                now = self._clock.monotonic()
                change = self.members.on_event(event, now)
                effects = self._elections.on_event(event, now)
                self._update_ticker()
        except MalformedMessage as exc:
            logger.debug("Dropped a malformed event: %s", exc)
            return
        self._apply(effects)
        if change is not None:
            _notify(*change)

    # --- the timer's thread -------------------------------------------------------------------------------------

    def _tick(self) -> None:
        with self._lock:
            now = self._clock.monotonic()
            lost = self.members.expire(now) if self._listening() else []
            effects = self._elections.advance(now)
            self._update_ticker()
        self._apply(effects)
        if lost:  # signal receivers may block, and the timer must not
            threading.Thread(target=_notify_all, args=(lost,), name="nodes-lost", daemon=True).start()

    def _update_ticker(self) -> None:
        """Run the ticker only while there are other nodes or open elections. Call with the lock held."""
        wanted = self.running and (self.members.count > 1 or self._elections.open)
        if wanted and self._ticker is None:
            self._ticker = Ticker(self._timer, TICK_INTERVAL, self._tick)
        elif not wanted and self._ticker is not None:
            self._ticker.stop()
            self._ticker = None

    # --- election effects ---------------------------------------------------------------------------------------

    def _apply(self, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, PerformAction):
                threading.Thread(target=self._perform, args=(effect,), name="elected", daemon=True).start()
            else:
                self._events.send(effect.kind, effect.fields, at_once=True)

    def _perform(self, elected: PerformAction) -> None:
        """Perform the action that this node was elected for, and report it as done.

        A task and the report are published together, which leaves almost no window for the process to be killed between
        them. A function is called after the report: it may take a long time, and no other node should repeat it if the
        process is killed meanwhile.
        """
        logger.info("Elected for %s %r", elected.topic, elected.election)
        messages = [self._events.message(DONE, elected.fields)]
        if elected.topic == TASK:
            try:
                messages = [*self._tasks(elected), *messages]
            except Exception as exc:  # the action is arbitrary client input; other nodes would fail too
                logger.error("Election %s: cannot send its task: %s: %s", elected.election, type(exc).__name__, exc)
        try:
            self._app.publisher.publish(messages, PUBLISH_TIMEOUT)
        except (BrokerError, StateFolderError) as exc:
            logger.warning("Election %s: cannot publish, so the next node takes over: %s", elected.election, exc)
            return
        if elected.topic != TASK:
            try:
                self.topics[elected.topic](elected.action)
            except Exception:  # user code
                logger.exception("Election %s: %s failed", elected.election, elected.topic)

    def _tasks(self, elected: PerformAction) -> list[Any]:
        """Return the messages of the elected task. There may be several (see Client.prepare_all).

        The task id is derived from the election id, so that it is the same task if two nodes send it.

        The second message is then marked as resent, and a worker that has seen the first one skips it. It is not marked
        if the caller supplied an id, because that id may have been used for other work before.
        """
        signature = self._app.signature(elected.action)
        options = {name: value for name, value in signature.options.items() if name in SendOptions.__annotations__}
        derived_id = str(uuid5(NAMESPACE_URL, f"greenworker:election:{elected.election}"))
        is_derived = options.setdefault("task_id", derived_id) == derived_id
        messages = self._app.prepare_all(signature.task, signature.args, signature.kwargs, options)
        if elected.again and is_derived:
            return [replace(outgoing, envelope=mark_sent_again(outgoing.envelope)) for outgoing in messages]
        return messages


def _notify_all(changes: Sequence[tuple[Member, Change]]) -> None:
    for member, change in changes:
        _notify(member, change)


def _notify(member: Member, change: Change) -> None:
    if change is Change.LOST:
        logger.warning("Node %s is lost: it missed its heartbeats", member.hostname)
    else:
        logger.debug("Node %s has %s", member.hostname, change.value)
    SIGNALS[change].send(member.hostname, pid=member.pid)
