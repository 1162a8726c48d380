"""The records of a node's vitals: what it is doing now. ``control/vitals`` reports them. Times are in seconds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import field
from typing import Any, NamedTuple

from greenworker.base.records import record
from greenworker.base.resources import STARVED
from greenworker.base.units import HOUR

LOST_PERIOD = HOUR  # for which a node is reported after it has disappeared


class Point(NamedTuple):
    """A queue's ``backlog`` some time ``ago``, and how many of its tasks the node has started since."""

    ago: float
    backlog: int
    taken: float = 0


@record
class Run:
    """A running task. It ``waits_for`` "cpu", "pool", "database" or "host", if known, at a ``line`` of the project."""

    age: float = 0.0
    waits_for: str | None = None
    line: str | None = None


@record
class TaskVitals:
    """A task name on one node. ``age``, ``waits_for`` and ``line`` describe its typical running task, as in Run."""

    running: int = 0
    age: float = 0.0
    waits_for: str | None = None
    line: str | None = None
    oldest: Run | None = None
    id: str | None = None  # of the oldest run
    time_limit: float = 0.0  # of the oldest run: its soft time limit if it has one, and otherwise its hard one
    in_children: bool = False
    waiting: Mapping[str, int] = field(default_factory=dict)  # by queue: the tasks that are due, but have not started
    waited: float = 0.0  # the longest time since the worker received one of those waiting tasks
    held_by: str | None = None  # what they wait for: see execution/scheduling/waits
    ended_ago: float | None = None
    usual: float | None = None  # its longest recent success

    @property
    def typical(self) -> Run:
        return Run(self.age, self.waits_for, self.line)


@record
class Hold:
    """A backlog of tasks that mostly wait, and that only a default keeps from running more at once."""

    task: str = ""
    default: str = ""  # a key of holds.REASONS
    running: int = 0
    backlog: int = 0  # in the worker, and on the broker with any task name
    queue: str = ""
    per_core: int = 0  # the runs at once that would fill a core
    processes: int = 1
    children: int | None = None  # of all processes, if a higher concurrency would start more of them
    worker: str = ""  # the name of the section [worker NAME]
    has_limit_store: bool = True


@record
class Leak:
    """A process that has grown by ``growth`` to ``bytes``, and the tasks whose runs best explain it."""

    bytes: int = 0
    growth: int = 0
    seconds: float = 0.0
    tasks: Sequence[str] = ()


@record
class LongRun:
    """A late-acked run that has lasted longer than the ``timeout`` of a shutdown."""

    name: str = ""
    seconds: float = 0.0
    timeout: float = 0.0


@record
class Refusals:
    """A host that refuses calls. It ``is_one_of_many`` if only some runs of its tasks call it, as a customer's does."""

    refusal: str = ""  # the latest, such as "HTTP 503"
    is_one_of_many: bool = False
    # The calls that it has refused (in a row, if it is down), their tasks, and the key of each task's limits
    calls: int = 0
    tasks: Sequence[str] = ()
    keys: Mapping[str, str | None] = field(default_factory=dict)
    # If tasks swallow its refusals: those runs by task name, and what it has accepted
    runs: Mapping[str, int] = field(default_factory=dict)
    at_once: int | None = 0  # None if it is not known
    per_minute: float = 0.0
    is_occasional: bool = False
    bursts: int = 0  # of bad runs


@record
class FailingHost:
    calls: int = 0  # that have failed in a row
    failure: str = ""
    tasks: Sequence[str] = ()


@record
class HostWait:
    """A host whose calls have lately passed the limits of the section ``reason``."""

    reason: str = ""


@record
class LimitWait:
    """A limit on one node, for a task name or for one ``key``. It ``holds`` their backlog, or else only applies.

    ``quotas`` has pairs of tasks and seconds: this process's share, unless the rate ``is_shared``.
    """

    name: str = ""  # the same on all nodes, such as "host api.example.org"
    terms: Sequence[str] = ()
    tasks: Sequence[str] = ()
    queue: str = ""  # of a name's latest task
    holds: bool = False
    is_task_rate: bool = False
    started: int = 0  # the running tasks whose calls wait for it
    parked: int = 0  # the tasks that it has sent to the broker's delay queues
    quotas: Sequence[Sequence[float]] = ()
    burst: int = 1
    is_shared: bool = False
    pace: float = 0.0  # tasks a second that have been done lately
    pause: float = 0.0  # for which nothing starts
    pause_reason: str = ""  # a key of limit_terms.PAUSES
    has_keys: bool = False
    key: str = ""  # as NAME=VALUE, if this node has run it. It comes from a message
    pace_of_all_keys: float = 0.0
    head_age: float = 0.0  # for which the first task of an ordered key has been running


@record
class FailingHosts:
    """The hosts whose last call has failed. Unless ``is_complete``, there are more than ``count``."""

    count: int = 0
    is_complete: bool = True
    worst: Mapping[str, FailingHost] = field(default_factory=dict)


@record
class NodeVitals:
    """A node. ``queues`` has the history of each queue that it consumes, latest first."""

    uptime: float = 0.0
    slots: int = 0
    busy: int = 0  # slots
    waiting_for_child: int = 0
    cpu: float = 0.0  # the share of one core that its own process has lately wanted
    cpu_wait: float = 0.0  # the share of the last minute for which it has waited for a core, or for its cgroup's quota
    spare_cpus: int = 0  # beyond one for each worker process
    has_limit_store: bool = True
    queues: Mapping[str, Sequence[Point]] = field(default_factory=dict)
    tasks: Mapping[str, TaskVitals] = field(default_factory=dict)
    holds: Sequence[Hold] = ()
    long_runs: Sequence[LongRun] = ()
    leaks: Mapping[str, Leak] = field(default_factory=dict)  # of the "worker" and of its "children"
    outages: Mapping[str, Refusals] = field(default_factory=dict)  # by host, like the next
    swallowed: Mapping[str, Refusals] = field(default_factory=dict)
    failing_hosts: FailingHosts = field(default_factory=FailingHosts)
    host_waits: Mapping[str, HostWait] = field(default_factory=dict)
    limits: Sequence[LimitWait] | None = None  # of task names. None from a worker that cannot tell
    services: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)  # as in ``inspect services``
    lost_nodes: Mapping[str, float] = field(default_factory=dict)  # how long ago it began to miss their heartbeats

    @property
    def is_starved(self) -> bool:
        return self.cpu_wait >= STARVED

    @property
    def is_full(self) -> bool:
        return self.busy >= self.slots
