"""This node's view of the others: which are alive, and its part in elections.

It is driven by the events that the listener receives, and by the timer. It sends nothing unless there is an election.

A node joins with its first event, and leaves with its ``worker-offline``. As in Celery, it is lost when it was silent
for twice the interval of its heartbeats.
"""

from __future__ import annotations

import enum
import logging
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
from greenworker.control.elections import DONE, Act, Duty, Elections
from greenworker.errors import BrokerError, MalformedMessage, StateFolderError
from greenworker.protocol.events import NodeEvent, decode_node_event
from greenworker.protocol.redelivery import sent_again
from greenworker.protocol.serialization import JSON
from greenworker.signals import node_join, node_leave, node_lost

logger = logging.getLogger(__name__)

TICK = 0.5  # seconds between two checks whether a node is lost, while there are other nodes
ACT_TIMEOUT = 2.0  # seconds to publish an elected task; other nodes take over after elections.DONE_TIMEOUT
QUEUE_LENGTH = 10_000  # events that wait while this node does not read them; beyond that the oldest are dropped
TASK = "task"  # Celery's topic: the elected node sends the task of this signature
DEFAULT_INTERVAL = 60.0  # seconds between heartbeats of a node that does not tell its interval; Celery's value
SILENT_INTERVALS = 2  # a node that misses so many heartbeats is lost
UNKNOWN = 0  # the pid of a node that has not sent an event yet
LIMIT = 10_000  # nodes, so that somebody who sends events under ever new names cannot fill the memory


class Change(enum.Enum):
    """What has happened to a node."""

    JOINED = "joined"
    LEFT = "left"
    LOST = "lost"


SIGNALS = {Change.JOINED: node_join, Change.LEFT: node_leave, Change.LOST: node_lost}


@record
class Member:
    """Another node. ``interval``: seconds between its heartbeats. ``deadline``: when it counts as lost."""

    hostname: str
    pid: int
    interval: float
    deadline: float  # monotonic


class Members:
    """The nodes that are alive. Only one thread at a time may change it. Any may read ``names`` and ``count``.

    There is no clock here: callers pass the time.
    """

    def __init__(self, hostname: str) -> None:
        """``hostname`` is this node's own name, since it receives its own events, too."""
        self._hostname = hostname
        self._members: dict[str, Member] = {}

    @property
    def names(self) -> list[str]:
        """The sorted names of all nodes that are alive, including this one."""
        return sorted([self._hostname, *self._members.copy()])

    @property
    def count(self) -> int:
        """How many nodes are alive: 1 when this one is alone."""
        return 1 + len(self._members)

    def heard(self, event: NodeEvent, now: float) -> tuple[Member, Change] | None:
        """Process an event; returns the node and the change if the event means that a node has joined or left."""
        known = self._members.get(event.hostname)
        if event.hostname == self._hostname or (known is None and len(self._members) >= LIMIT):
            return None
        if event.kind == "worker-offline":
            if known is None or known.pid not in (event.pid, UNKNOWN):
                return None  # from an old process of that node, after a new one has started
            return self._members.pop(event.hostname), Change.LEFT
        interval = event.interval or (DEFAULT_INTERVAL if known is None else known.interval)
        member = Member(event.hostname, event.pid, interval, now + SILENT_INTERVALS * interval)
        self._members[event.hostname] = member
        return (member, Change.JOINED) if known is None or known.pid != event.pid else None

    def met(self, hostname: str, now: float) -> None:
        """A node has answered us, so it is alive. (It joins only with its first event.)"""
        if hostname != self._hostname and hostname not in self._members and len(self._members) < LIMIT:
            deadline = now + SILENT_INTERVALS * DEFAULT_INTERVAL
            self._members[hostname] = Member(hostname, UNKNOWN, DEFAULT_INTERVAL, deadline)

    def expire(self, now: float) -> list[tuple[Member, Change]]:
        """Remove nodes that were silent for too long, and return those that are lost.

        A node that has never sent an event is not lost: it may be one that sends no heartbeats.
        """
        silent = [member for member in self._members.values() if member.deadline <= now]
        for member in silent:
            del self._members[member.hostname]
        return [(member, Change.LOST) for member in silent if member.pid != UNKNOWN]

    def listen_again(self, now: float) -> None:
        """This node had lost its connection, and heard nobody: all others get a new deadline."""
        for name, member in self._members.items():
            self._members[name] = replace(member, deadline=now + SILENT_INTERVALS * member.interval)


class Cluster:
    """Any thread may call ``elect`` and read ``members``. The lock guards members and elections.

    ``topics`` has what elections can be about besides Celery's ``task``: name -> function that is called with the
    action. A node takes part only in elections whose topic it knows. Boot steps may add topics in their ``create``.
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
        """``listening`` returns whether events reach us at the moment. If not, silent nodes must not count as lost."""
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
        self.running = False  # whether this node takes part

    def start(self) -> None:
        """Take part. Harmless twice."""
        with self._lock:
            self.running = True
            self._watch()

    def stop(self) -> None:
        """Harmless twice."""
        with self._lock:
            self.running = False
            self._watch()

    def met(self, hostname: str) -> None:
        """Another node has answered a question of ours."""
        with self._lock:
            self.members.met(hostname, self._clock.monotonic())
            self._watch()

    def elect(self, name: str, topic: str, action: Any) -> None:
        """Take part in the election ``name``, which decides which node does ``action``."""
        if not self.running:
            logger.info("Election %s: this node does not stand, for it does not hear the others", name)
            return
        if topic != TASK and topic not in self.topics:
            logger.warning("Election %s: this node does not stand, for it knows no topic %r", name, topic)
            return
        if topic == TASK and self._app.settings.security.keys:
            # We would sign the task, although anybody may have called the election, since broadcasts are not signed.
            logger.warning("Election %s: this node does not stand, for [security] keys is set: send the task", name)
            return
        with self._lock:
            duties = self._elections.stand(name, topic, action, self._clock.monotonic())
            self._watch()
        self._do(duties)

    # --- the listener's thread ----------------------------------------------------------------------------------

    def queue(self, connection: Any) -> Any:
        """A queue for the events of nodes, over a new connection. Events from before were missed."""
        with self._lock:
            self.members.listen_again(self._clock.monotonic())
            self._elections.stand_back()
        return event_queue(connection, "worker.#", max_length=QUEUE_LENGTH)

    def on_message(self, message: Any) -> None:
        """Take in one event."""
        try:
            message.accept = {JSON}  # also where a project's auth serializer has switched JSON off in kombu
            event = decode_node_event(message.payload)
            self._logical_clock.adjust(event.clock)
            with self._lock:
                now = self._clock.monotonic()
                change = self.members.heard(event, now)
                duties = self._elections.heard(event, now)
                self._watch()
        except MalformedMessage as exc:
            logger.debug("An event is dropped: %s", exc)
            return
        self._do(duties)
        if change is not None:
            _tell(*change)

    # --- the timer's thread -------------------------------------------------------------------------------------

    def _tick(self) -> None:
        with self._lock:
            now = self._clock.monotonic()
            lost = self.members.expire(now) if self._listening() else []
            duties = self._elections.advance(now)
            self._watch()
        self._do(duties)
        if lost:  # receivers may wait, and the timer must not
            threading.Thread(target=_tell_all, args=(lost,), name="nodes-lost", daemon=True).start()

    def _watch(self) -> None:
        """Run the ticker only while there are other nodes or open elections. Called under the lock."""
        wanted = self.running and (self.members.count > 1 or self._elections.open)
        if wanted and self._ticker is None:
            self._ticker = Ticker(self._timer, TICK, self._tick)
        elif not wanted and self._ticker is not None:
            self._ticker.stop()
            self._ticker = None

    # --- what elections ask for ---------------------------------------------------------------------------------

    def _do(self, duties: Sequence[Duty]) -> None:
        for duty in duties:
            if isinstance(duty, Act):
                threading.Thread(target=self._act, args=(duty,), name="elected", daemon=True).start()
            else:
                self._events.send(duty.kind, duty.fields, at_once=True)

    def _act(self, act: Act) -> None:
        """Do what this node was elected for, and report that it is done.

        A task and the report are published together, so that the process can hardly be killed between the two. A
        function is called after the report: it may take long, and if the process is killed meanwhile, no other node
        repeats it.
        """
        logger.info("Elected for %s %r", act.topic, act.election)
        messages = [self._events.message(DONE, act.fields)]
        if act.topic == TASK:
            try:
                messages = [*self._tasks(act), *messages]
            except Exception as exc:  # the client may have written anything; other nodes could not send it either
                logger.error("Election %s: its task cannot be sent: %s: %s", act.election, type(exc).__name__, exc)
        try:
            self._app.publisher.publish(messages, ACT_TIMEOUT)
        except (BrokerError, StateFolderError) as exc:
            logger.warning("Election %s is left to the next node: %s", act.election, exc)
            return
        if act.topic != TASK:
            try:
                self.topics[act.topic](act.action)
            except Exception:  # the user's function
                logger.exception("Election %s: %s has failed", act.election, act.topic)

    def _tasks(self, act: Act) -> list[Any]:
        """The task's message; there may be several (Client.prepare_all).

        Its id is made from the election's, so that it is the same task if two nodes send it.

        The second message then has a mark, and a worker that knows the first one does not run it. It has no mark if the
        caller has given an id, because other work may have had that id before.
        """
        signature = self._app.signature(act.action)
        options = {name: value for name, value in signature.options.items() if name in SendOptions.__annotations__}
        own_id = str(uuid5(NAMESPACE_URL, f"greenworker:election:{act.election}"))
        is_known = options.setdefault("task_id", own_id) == own_id
        made = self._app.prepare_all(signature.task, signature.args, signature.kwargs, options)
        if act.again and is_known:
            return [replace(outgoing, envelope=sent_again(outgoing.envelope)) for outgoing in made]
        return made


def _tell_all(changes: Sequence[tuple[Member, Change]]) -> None:
    for member, change in changes:
        _tell(member, change)


def _tell(member: Member, change: Change) -> None:
    if change is Change.LOST:
        logger.warning("Node %s is lost: it has missed its heartbeats", member.hostname)
    else:
        logger.debug("Node %s has %s", member.hostname, change.value)
    SIGNALS[change].send(member.hostname, pid=member.pid)
