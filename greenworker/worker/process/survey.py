"""Answers the supervisor's queries about the whole deployment, which it cannot ask itself: it has no broker client."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from greenworker.app.remote.backlog_by_key import ParkingKeys, backlog_by_key
from greenworker.app.remote.control import Control
from greenworker.app.remote.history import find_tasks
from greenworker.app.remote.purge import Purge
from greenworker.app.remote.survey import (
    GREENWORKER,
    NodeReport,
    Survey,
    ask_nodes,
    ask_some,
    count_other_queues,
    find_other_queues,
    survey,
)
from greenworker.app.remote.vitals import collect_vitals
from greenworker.app.services import driver_for, publisher_options
from greenworker.consumer.backlog import Backlog
from greenworker.control.cluster import Change
from greenworker.errors import GreenworkerError, MalformedMessage
from greenworker.execution.middleware.history import SCHEDULED
from greenworker.protocol.message import Limits, decode_task
from greenworker.worker.beat.report import schedule_report

if TYPE_CHECKING:
    from greenworker.consumer.consumer import Consumer

REPLY_TIMEOUT = 1.0  # seconds to wait for the other nodes
KNOWN_NODE_TIMEOUT = 3.0  # the same for nodes that are asked by name, where the wait ends with the last reply
NODES_MAX_AGE = 15.0  # seconds for which a search relies on the last list of nodes
DEMAND_MAX_AGE = 180.0  # seconds for which other nodes' last replies count towards the demand
# A search for unknown queues scans the keys of Redis. The next is due after this many times as long, or these seconds.
SEARCH_PAUSE_FACTOR = 50
MAX_SEARCH_INTERVAL = 60.0
MAX_SIDE_QUEUES = 1_000  # counted in each poll
MAX_BREAKERS = 50  # listed one by one
NODE_FIELDS = ("kind", "queues", "slots", "running", "total", "uptime", "memory_bytes")


class Surveyor(Backlog):
    """Each public method answers one query. Backlog estimates the age of a queue where the broker does not tell it."""

    def __init__(self, consumer: Consumer) -> None:
        super().__init__(consumer)
        self._app = consumer.parts.app
        self._lock = threading.Lock()
        self._last_nodes: tuple[float, Mapping[str, NodeReport]] = (0.0, {})  # with the monotonic time of the survey
        self._other_queues: list[str] = []
        self._other_queues_deadline = 0.0
        self._included: Sequence[str] = ()
        self._introduced: dict[tuple[str, float], Any] = {}  # replies to active_queues, by node and time of joining

    def include_queues(self, names: Sequence[str]) -> dict[str, Any]:
        """Cover these queues in later answers, even if no node names them."""
        self._included = names
        return {}

    def backlog(self) -> dict[str, Any]:
        """Return the state of the broker and its queues, without asking any node but those that are new."""
        with self._one_at_a_time():
            asked_at, nodes = self._last_nodes
            recent = nodes if time.monotonic() - asked_at < DEMAND_MAX_AGE else {}
            found = self._survey(self._queues(), recent, nodes=False)
            backlog = self._backlog(found)
            if self._app.settings.cluster.control and not found.broker.alarms:
                backlog["consumers"] = self._queues_of_members()
            return backlog

    def _queues_of_members(self) -> dict[str, list[str]]:
        """Ask each node once, so that its queues are known if it dies before anybody has opened the dashboard."""
        changes = self.consumer.cluster.members.changes.copy()
        members = [(name, at) for name, (change, at) in changes.items() if change is Change.JOINED]
        new = [name for name, at in members if (name, at) not in self._introduced]
        replies = ask_some(self._app.control, "active_queues", {}, new, KNOWN_NODE_TIMEOUT)
        self._introduced = {(name, at): self._introduced.get((name, at), replies.get(name)) for name, at in members}
        return {
            name: [queue["name"] for queue in reply]
            for (name, _), reply in self._introduced.items()
            if isinstance(reply, list)
        }

    def fleet(self) -> dict[str, Any]:
        """Return the nodes, their errors and vitals, the queues as they see them, and the schedule."""
        with self._one_at_a_time():
            asks = self._app.settings.cluster.control
            queues = dict.fromkeys((*self.consumer.queues.names, *self._app.settings.service_queues, *self._included))
            found = self._survey(list(queues), {}, nodes=asks)
            self._last_nodes = time.monotonic(), found.nodes
            ours = [name for name, node in found.nodes.items() if node.clock_offset is not None]
            replies = ask_some(self._app.control, "task_failures", {"tracebacks": False}, ours, KNOWN_NODE_TIMEOUT)
            observed = collect_vitals(self._app.control, self._app.settings, found, KNOWN_NODE_TIMEOUT)
            observed["vitals"][self.consumer.node.hostname] = self.consumer.node.vitals.report()  # even without control
            observed["schedule"] = {} if found.broker.alarms else schedule_report(self._app)
            if found.nodes and time.monotonic() >= self._other_queues_deadline:
                self._search_other_queues(found)
            # They stay out of the survey, and so out of purges, because they may be another project's.
            observed["unknown_queues"] = count_other_queues(self._app, self._other_queues)
        return {
            "observed": observed,
            "backlog": self._backlog(found),
            "nodes": {name: {key: getattr(node, key) for key in NODE_FIELDS} for name, node in found.nodes.items()},
            "queues": [{**asdict(queue), "waiting": queue.waiting} for queue in found.queues],
            "errors": [
                {**each, "node": node} for node, own in replies.items() if isinstance(own, list) for each in own
            ],
            "delayed": found.delayed,
        }

    def _search_other_queues(self, found: Survey) -> None:
        began_at = time.monotonic()
        self._other_queues = find_other_queues(self._app, found)
        seconds = time.monotonic() - began_at
        self._other_queues_deadline = began_at + min(SEARCH_PAUSE_FACTOR * seconds, MAX_SEARCH_INTERVAL)

    def tasks(self, search: str, state: str | None, limit: int) -> dict[str, Any]:
        """Return the latest tasks of all nodes that have this id, or this text in their name."""
        with self._app.control.connected() as control:
            nodes = self.nodes(control)
            return {"tasks": find_tasks(control, nodes, search, n=limit, state=state, timeout=KNOWN_NODE_TIMEOUT)}

    def nodes(self, control: Control) -> Mapping[str, NodeReport]:
        """Return the nodes, from the last poll if that is recent. Raise GreenworkerError if there are none."""
        asked_at, nodes = self._last_nodes
        if not nodes or time.monotonic() - asked_at > NODES_MAX_AGE:
            nodes = ask_nodes(control, REPLY_TIMEOUT)
        if not nodes:
            raise GreenworkerError("none has replied, not even this one: is [cluster] control off?")
        return nodes

    def delayed(self, limit: int) -> dict[str, Any]:
        """Return tasks that wait for their ETA, in nodes or on the broker, soonest first."""
        found = {task["id"]: task for task in self.tasks("", SCHEDULED, limit)["tasks"]}
        settings = self._app.settings
        with contextlib.closing(
            driver_for(settings).read_parked(self._queues(), publisher_options(settings))
        ) as parked:
            for queue, envelope in itertools.islice(parked, limit):
                with contextlib.suppress(MalformedMessage):  # it is reported and dead-lettered when it is due
                    task = decode_task(envelope, settings.broker.accept, Limits.of(settings.worker))
                    due = task.eta and task.eta.timestamp()  # None if it waits for a rate limit
                    found[task.id] = {"id": task.id, "name": task.task, "queue": queue, "state": SCHEDULED, "due": due}
        return {"tasks": sorted(found.values(), key=lambda task: task["due"] or 0.0)[:limit]}

    def keys(self) -> dict[str, Any]:
        """Return the keys with the most waiting tasks. Unlike a poll, this counts all side queues."""
        asks = self._app.settings.cluster.control
        known = self.consumer.control_state.known
        found = survey(self._app, self._queues(), nodes=asks, timeout=REPLY_TIMEOUT, commands=known)
        return asdict(backlog_by_key(self._app, found, KNOWN_NODE_TIMEOUT))

    def purge_key(self, key: str) -> dict[str, Any]:
        """Delete the parked tasks of ``NAME=VALUE`` from all known queues."""
        queues = [self._app.queue_spec(name) for name in self.all_queues()]
        only = ParkingKeys(self._app).selector(key)
        with contextlib.closing(Purge(self._app.settings, queues, only=only)) as purge:
            return {"count": purge.run().total(), "notes": purge.notes}

    def node(self, node: str, command: str, arguments: Mapping[str, Any]) -> Any:
        """Return one node's reply to a remote-control command."""
        replies = ask_some(self._app.control, command, arguments, [node], KNOWN_NODE_TIMEOUT)
        if node not in replies:
            raise GreenworkerError(f"{node:.100} has not replied within {KNOWN_NODE_TIMEOUT:g} s")
        return replies[node]

    def all_queues(self) -> list[str]:
        """Return the queues that the app names, those of this worker, and those of the other nodes."""
        return sorted({*self._queues(), *self._app.known_queues()})

    def _survey(self, queues: Sequence[str], others: Mapping[str, NodeReport], *, nodes: bool) -> Survey:
        node, own = self.consumer.node, self.consumer.queues
        report = NodeReport(
            GREENWORKER,
            own.names,
            list(own.paused),
            demand=node.dispatcher.demand(),
            worker_limits=node.task_controls.worker_limits,
            max_running=node.task_controls.max_running,
        )
        return survey(
            self._app,
            queues,
            nodes=nodes,
            timeout=REPLY_TIMEOUT,
            max_side_queues=MAX_SIDE_QUEUES,
            commands=self.consumer.control_state.known,
            assumed={**others, node.hostname: report},
        )

    def purge_task(self, pattern: str) -> dict[str, Any]:
        """Delete the waiting tasks whose names match from all known queues."""
        queues = [each for each in map(self._app.queue_spec, self.all_queues()) if not each.private]
        with contextlib.closing(Purge(self._app.settings, queues, pattern)) as purge:
            return {"count": purge.run().total(), "notes": [*purge.notes, *filter(None, [purge.order_notice])]}

    def _queues(self) -> list[str]:
        """Return the queues of this service, the included ones, and those that the nodes named when last asked."""
        theirs = (name for node in self._last_nodes[1].values() for name in (*node.queues, *node.known_queues))
        return sorted({*self.consumer.queues.names, *self._app.settings.service_queues, *self._included, *theirs})

    def _backlog(self, found: Survey) -> dict[str, Any]:
        here = self._ages([queue.name for queue in found.queues])
        waiting: Counter[str] = Counter()
        for breaker in found.breakers:
            waiting[breaker.name] += breaker.waiting
        return {
            "breakers": {"listed": [asdict(breaker) for breaker in found.breakers[:MAX_BREAKERS]]},
            "breakers_open": dict(Counter(breaker.name for breaker in found.breakers)),
            "breakers_waiting": dict(waiting),
            "depths": {queue.name: queue.depth or 0 for queue in found.queues},
            "demand": {queue.name: queue.demand for queue in found.queues},
            "demand_on_broker": {queue.name: queue.demand_on_broker for queue in found.queues},
            "task_controls": {
                "max_running": found.max_running,
                "paused_tasks": [asdict(each) for each in found.paused_tasks],
            },
            "ages": {each.name: max(each.oldest or 0.0, here[each.name] or 0.0) or None for each in found.queues},
            "exact_ages": [queue.name for queue in found.queues if queue.oldest is not None],
            "consumers": {name: node.queues for name, node in found.nodes.items()},
            "dead": {queue.name: queue.dead for queue in found.queues},
            "broker": asdict(found.broker),
        }

    @contextlib.contextmanager
    def _one_at_a_time(self) -> Iterator[None]:
        if not self._lock.acquire(blocking=False):
            raise GreenworkerError("the previous query is still waiting for the broker")
        try:
            yield
        finally:
            self._lock.release()
