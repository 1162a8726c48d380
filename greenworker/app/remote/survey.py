"""Surveys a deployment: the broker's health, the nodes, and every queue that the app or a node knows of.

Rule: a survey changes nothing, and its cost does not grow with the number of queued messages.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import field, replace
from typing import Any, Protocol

from greenworker.app.remote.breakers import BreakerReport, open_breakers, reports
from greenworker.app.remote.broadcast import by_node
from greenworker.app.remote.commands import DEFAULT_TIMEOUT
from greenworker.app.remote.control import REPLY_TIMEOUT, Control, HasQueues
from greenworker.app.remote.dead_letters import SUFFIX, dead_name
from greenworker.app.services import connection_options, limit_store, stored_commands
from greenworker.base.records import record
from greenworker.broker.driver import Driver
from greenworker.broker.drivers import make_driver
from greenworker.broker.health import BrokerCounts, ServerHealth
from greenworker.broker.limits.breaker import Breaker
from greenworker.broker.limits.store import SideQueue, all_side_queues, paused_queue
from greenworker.errors import BrokerError, LimitStoreError, StateFolderError
from greenworker.protocol.control_state import PersistedCommand, pause_patterns
from greenworker.settings.model import Settings

logger = logging.getLogger(__name__)

GREENWORKER, CELERY = "greenworker", "celery"
MAX_OTHER_QUEUES = 50


class KnowsQueues(HasQueues, Protocol):
    """An App, for a survey."""

    def known_queues(self) -> list[str]: ...


@record
class NodeReport:
    """A node that replied. ``queues`` includes the ``paused`` ones, and is empty if the node accepts no tasks.

    Celery's nodes do not tell how many tasks are ``running``, how many wait in memory for their ETA or rate limit
    (``delayed``, by queue), their app's ``known_queues``, or how far their clock is ahead of ours. Nor
    do they tell their ``demand`` (Dispatcher.demand), or the ``worker_limits``, which are not cluster-wide.
    ``key_rates`` has, for each limit with a rate per key, the starts per second and whether all nodes share them.
    """

    kind: str
    queues: Sequence[str]
    paused: Sequence[str] = ()
    slots: int | None = None
    running: int | None = None
    total: int = 0
    uptime: float | None = None
    memory_bytes: int | None = None
    delayed: Mapping[str, int] = field(default_factory=dict)
    known_queues: Sequence[str] = ()
    clock_offset: float | None = None
    demand: Mapping[str, int] = field(default_factory=dict)
    worker_limits: Sequence[str] = ()
    max_running: Mapping[str, int] = field(default_factory=dict)
    key_rates: Mapping[str, tuple[float, bool]] = field(default_factory=dict)
    prefetched: Mapping[str, int] = field(default_factory=dict)  # by queue; neither started nor ``delayed``


@record
class QueueReport:
    """A queue. See QueueCounts; here ``delayed`` includes the tasks in side queues and in its ``nodes``.

    ``demand`` counts its waiting, prefetched, running and due tasks, without those that more workers would not help.
    ``demand_on_broker`` is the part of it that no worker holds. ``prefetched`` leaves out Celery's nodes,
    and the tasks that are ``delayed`` by a rate limit.
    """

    name: str
    depth: int | None
    consumers: int | None
    oldest: float | None
    delayed: int | None
    dead: int
    paused: bool
    nodes: Sequence[str]
    demand: int = 0
    demand_on_broker: int = 0
    prefetched: int = 0

    @property
    def waiting(self) -> int:
        """The tasks that are neither running nor ``delayed``, on the broker and in nodes."""
        return (self.depth or 0) + self.prefetched

    @property
    def unconsumed(self) -> bool:
        """Whether messages wait that no worker will take, although nobody has paused the queue."""
        return bool(self.depth) and self.consumers == 0 and not self.paused


@record
class PausedTasks:
    """The tasks that match ``pattern``, of whose messages ``waiting`` have been moved out of their queues."""

    pattern: str
    since: str
    waiting: int


@record
class Survey:
    """The state of a deployment. ``delayed`` is the total of all queues, on the broker and in nodes.

    During an alarm the broker may not carry commands. ``nodes`` is then empty, and consumers may be unknown.
    ``side_queues`` are those that hold messages.
    """

    broker: ServerHealth
    nodes: Mapping[str, NodeReport]
    queues: Sequence[QueueReport]
    delayed: int
    side_queues: Sequence[SideQueue] = ()
    breakers: Sequence[BreakerReport] = ()
    limited: Mapping[str, Mapping[str, int]] = field(default_factory=dict)  # waiting for a limit, by queue and task
    paused_tasks: Sequence[PausedTasks] = ()
    max_running: Mapping[str, int] = field(default_factory=dict)  # by task, as set by remote control
    parked: Mapping[str, int] = field(default_factory=dict)  # the depths of the limits' side queues, by their names
    behind_limits: Sequence[SideQueue] = ()  # those of them that no open breaker holds


def survey(
    app: KnowsQueues,
    queues: Iterable[str] = (),
    *,
    nodes: bool = True,
    timeout: float = DEFAULT_TIMEOUT,
    max_side_queues: int | None = None,
    commands: Sequence[PersistedCommand] | None = None,
    assumed: Mapping[str, NodeReport] | None = None,
) -> Survey:
    """Survey the app's queues, the nodes' and ``queues``. Nodes have ``timeout`` seconds to reply.

    Without ``nodes``, ask only the broker. Raise BrokerError, or StateFolderError for the embedded broker.
    With ``max_side_queues``, count only that many: those of open breakers, and the most recently used.
    A worker passes the persisted ``commands`` that it knows, and nodes ``assumed`` for the demand unless they reply.
    """
    driver = impatient_driver(app.settings)
    health = driver.health()
    found: Mapping[str, NodeReport] = {}
    nodes = nodes and health.has_broadcasts
    if nodes and not health.blocked and health.schema_revision != 0:
        try:
            with Control(app).connected() as control:
                found = ask_nodes(control, timeout)
        except BrokerError:
            if not health.alarms:  # otherwise the alarm is the better explanation
                raise
    asked = nodes and bool(found or not health.alarms)
    is_worker = commands is not None
    if commands is None:
        commands = [] if health.blocked else _read_commands(app.settings)
    paused = {each.arguments["queue"] for each in commands if each.command == "pause"}
    known = {*queues, *app.known_queues()}
    for node in found.values():
        known.update(node.queues, node.known_queues, node.delayed)
    names = sorted(paused.union(known or app.settings.worker.consumed_queues))
    listed, breakers = _read_limits(app.settings)
    if not is_worker and not health.blocked:  # a worker need not: it restores the store's list from the index
        listed += _read_index(driver)
    sides = [side for side in dict.fromkeys(listed) if side.origin in names]
    sides = sorted(sides, key=lambda side: (side.key not in breakers, side.idle))[:max_side_queues]
    patterns = pause_patterns(commands)
    pauses = [paused_queue(name, pattern) for pattern in patterns for name in names]
    counts = driver.count_queues(list({*names, *map(dead_name, names), *(side.name for side in (*sides, *pauses))}))
    reported = {**(assumed or {}), **found}
    resumed: Counter[str] = Counter()  # they wait for a worker of their queue to move them back
    held = sum((Counter(node.delayed) for node in found.values()), Counter[str]())
    for side in pauses:
        held[side.origin] += counts.queues[side.name].depth or 0
        if not patterns[side.task]:
            resumed[side.origin] += counts.queues[side.name].depth or 0
    on_broker = _demand_on_broker(counts, reported, sides, breakers, paused, resumed=resumed)
    demand = sum((Counter(node.demand) for node in reported.values()), on_broker)
    limited: dict[str, Counter[str]] = {}
    for side in sides:
        held[side.origin] += counts.queues[side.name].depth or 0
        if side.key not in breakers:
            limited.setdefault(side.origin, Counter())[side.task] += counts.queues[side.name].depth or 0
    queue_reports = [_queue_report(name, counts, held[name], found, asked, is_paused=name in paused) for name in names]
    return Survey(
        health,
        found,
        [replace(each, demand=demand[each.name], demand_on_broker=on_broker[each.name]) for each in queue_reports],
        counts.delayed + held.total(),
        [side for side in (*sides, *pauses) if counts.queues[side.name].depth],
        reports(breakers, sides, counts.queues),
        limited,
        [
            PausedTasks(
                pattern, since, sum(counts.queues[side.name].depth or 0 for side in pauses if side.task == pattern)
            )
            for pattern, since in patterns.items()
            if since
        ],
        {task: count for node in reported.values() for task, count in node.max_running.items()},
        {side.name: depth for side in sides if (depth := counts.queues[side.name].depth)},
        [side for side in sides if counts.queues[side.name].depth and side.key not in breakers],
    )


def _demand_on_broker(
    counts: BrokerCounts,
    nodes: Mapping[str, NodeReport],
    sides: Sequence[SideQueue],
    breakers: Mapping[str, Breaker],
    paused: set[str],
    *,
    resumed: Counter[str],
) -> Counter[str]:
    """Count by queue. Without a worker, tasks that wait for a limit count as one, or none would start."""
    consumed = {name for node in nodes.values() for name in node.queues if name not in node.paused}
    paused = paused.union(*(node.paused for node in nodes.values())) - consumed
    per_worker = {name for node in nodes.values() for name in node.worker_limits}
    waiting = Counter({name: (each.depth or 0) + each.due + resumed[name] for name, each in counts.queues.items()})
    for side in sides:
        if side.key in breakers and breakers[side.key].has_given_up:
            continue  # no worker would run them
        depth = counts.queues[side.name].depth or 0
        if side.origin not in consumed:
            waiting[side.origin] = waiting[side.origin] or min(depth, 1)
        elif side.task in per_worker and side.key not in breakers:
            waiting[side.origin] += depth
    return Counter({name: count for name, count in waiting.items() if name not in paused})


def queues_to_search(app: KnowsQueues) -> tuple[str, ...]:
    """Return the queues that the operator has named, or else all that the app or a node knows, less those excluded."""
    settings = app.settings
    if settings.origin("worker", "queues").is_set_by_operator:
        return settings.worker.consumed_queues
    names = {*settings.worker.queues, *(queue.name for queue in survey(app).queues)}
    return tuple(sorted(names.difference(settings.worker.exclude_queues)))


def find_other_queues(app: KnowsQueues, found: Survey) -> list[str]:
    """Return the queues with tasks that the survey has left out, if the broker shows any."""
    driver = impatient_driver(app.settings)
    try:
        others = set(driver.list_queues()) - {queue.name for queue in found.queues}
        names = sorted(name for name in others if not name.endswith((SUFFIX, ".pidbox")) and ".side." not in name)
        return [name for name in names[:MAX_OTHER_QUEUES] if driver.sample_tasks(name, 1)]
    except BrokerError as exc:
        logger.warning("Cannot look for other queues, so name them with -Q: %s", exc)
        return []


def count_other_queues(app: KnowsQueues, names: Sequence[str]) -> list[dict[str, Any]]:
    """Return ``Deployment.unknown_queues`` for the result of ``find_other_queues``. Raise the errors of ``survey``."""
    if not names:
        return []
    counts = impatient_driver(app.settings).count_queues(names).queues
    return [
        {"name": name, "depth": each.depth, "oldest_age": each.oldest} for name, each in counts.items() if each.depth
    ]


def _read_commands(settings: Settings) -> list[PersistedCommand]:
    try:
        return stored_commands(settings, REPLY_TIMEOUT)
    except (BrokerError, ValueError) as exc:
        logger.warning("Cannot read which tasks are paused: %s", exc)
        return []


def _read_index(driver: Driver) -> list[SideQueue]:
    index = driver.side_queue_index()
    try:
        return [] if index is None else index.read()
    except BrokerError as exc:
        logger.warning("Cannot read the broker's index of side queues: %s", exc)
        return []


def _read_limits(settings: Settings) -> tuple[list[SideQueue], dict[str, Breaker]]:
    """Return the queues in which tasks wait for a limit, and the open circuit breakers."""
    store = limit_store(settings)
    if store is None:
        return [], {}
    try:
        return all_side_queues(store), open_breakers(store)
    except (LimitStoreError, StateFolderError):
        return [], {}  # no task has limits, so the file is missing; or the result store is down, which its users report
    finally:
        store.close()


def impatient_driver(settings: Settings) -> Driver:
    """Return a driver for the broker that waits only a few seconds for each reply."""
    return make_driver(settings.broker.url, replace(connection_options(settings), reply_timeout=REPLY_TIMEOUT))


def _queue_report(
    name: str, counts: BrokerCounts, held: int, nodes: Mapping[str, NodeReport], asked: bool, *, is_paused: bool
) -> QueueReport:
    """``is_paused`` is what the broker has stored, which counts if no worker has the queue."""
    own = counts.queues[name]
    having = sorted(node for node, report in nodes.items() if name in report.queues)
    consuming = [node for node in having if name not in nodes[node].paused]
    return QueueReport(
        name,
        own.depth,
        len(consuming) if own.consumers is None and asked else own.consumers,
        own.oldest,
        None if own.delayed is None else own.delayed + held,
        0 if name.endswith(SUFFIX) else counts.queues[dead_name(name)].depth or 0,
        not consuming if having else is_paused and not own.consumers,
        having,
        prefetched=sum(node.prefetched.get(name, 0) for node in nodes.values()),
    )


def ask_nodes(control: Control, timeout: float = DEFAULT_TIMEOUT) -> dict[str, NodeReport]:
    """Return the nodes that reply within ``timeout`` seconds, by name."""
    stats = _mappings(by_node(control.broadcast("stats", reply=True, timeout=timeout) or []))
    ours = [name for name, reply in stats.items() if "steps" in reply]
    overviews: dict[str, Any] = {}

    def note_clock(reply: Mapping[str, Any]) -> None:
        for name, overview in _mappings(reply).items():
            # The node read its clock between our request and now. Assume the moment that is closest to its reading.
            offset = overview["time"] - min(max(overview["time"], asked_at), time.time())
            overviews[name] = {**overview, "clock_offset": offset}

    asked_at, timeout = time.time(), reply_timeout(timeout)
    if ours:  # not to Celery's nodes, which log a traceback for each unknown command
        control.broadcast("queue_overview", {}, ours, reply=True, timeout=timeout, callback=note_clock)
    queues = ask_some(control, "active_queues", {}, [name for name in stats if name not in ours], timeout)
    return {name: _node_report(stats[name], overviews.get(name, {}), queues.get(name)) for name in sorted(stats)}


def reply_timeout(timeout: float) -> float:
    """Return the timeout for nodes that have just replied. It is only used up if one of them has stopped since."""
    return max(timeout, REPLY_TIMEOUT)


def ask_some(
    control: Control, command: str, arguments: Mapping[str, Any], nodes: Sequence[str], timeout: float
) -> dict[str, Any]:
    """Return the replies of ``nodes`` by name, as soon as all have replied. An empty list means none, not all."""
    return by_node(control.broadcast(command, arguments, nodes, reply=True, timeout=timeout) or []) if nodes else {}


def _mappings(replies: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    return {name: reply for name, reply in replies.items() if isinstance(reply, Mapping) and "error" not in reply}


def _node_report(stats: Mapping[str, Any], overview: Mapping[str, Any], active_queues: Any) -> NodeReport:
    pool, memory_kib = stats.get("pool") or {}, (stats.get("rusage") or {}).get("maxrss")
    consuming = stats.get("steps", {}).get("consumer", {}).get("tasks") or {}
    if isinstance(active_queues, list):
        consuming = {"queues": [queue["name"] for queue in active_queues]}
    return NodeReport(
        GREENWORKER if "steps" in stats else CELERY,
        [] if consuming.get("quiet") else consuming.get("queues", []),
        list(consuming.get("paused", ())),
        pool.get("max-concurrency"),
        pool.get("busy"),
        sum((stats.get("total") or {}).values()),
        stats.get("uptime"),
        memory_kib * 1024 if isinstance(memory_kib, int) else None,
        overview.get("delayed", {}),
        overview.get("known_queues", ()),
        overview.get("clock_offset"),
        overview.get("demand", {}),
        overview.get("worker_limits", ()),
        overview.get("max_running", {}),
        overview.get("key_rates", {}),
        Counter(overview.get("prefetched", {})) - Counter(overview.get("rate_limited", {})),
    )
