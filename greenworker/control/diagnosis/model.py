"""What the rules take and return, and the wording that they share."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import field

from greenworker.base.patterns import pattern_for
from greenworker.base.records import record
from greenworker.base.units import DAY, HOUR, MINUTE
from greenworker.broker.health import ServerHealth, StrayQueue
from greenworker.control.diagnosis.facts import ErrorGroup, NodeFacts, TaskFacts
from greenworker.control.diagnosis.vitals import LimitWait, NodeVitals, Point, TaskVitals
from greenworker.protocol.redaction import mask_error
from greenworker.settings.secrets import mask_url

OK, UNKNOWN, WARNING, PROBLEM = LEVELS = "ok", "unknown", "warning", "problem"
MAX_NAMES = 3
MIN_BURSTS = 2  # of failures, before a limit is advised. One may have been an outage
ONE_BURST = "They came in one burst, as in an outage, which does not show whether fewer at once would help"
RECENT = 10 * MINUTE  # for which a killed process, an eviction or a retry storm is reported

Sections = Mapping[str, Mapping[str, object]]  # of an INI file: header -> key -> value


@record
class Finding:
    """What a rule has seen, with its evidence (``text``), and what to do about a warning or a problem (``fix``).

    ``check`` is its heading in the doctor's report. Only a finding with a ``kind`` appears on the dashboard and in the
    metrics, where its ``subject`` (a task, queue or node) labels it. ``action`` is a button there: its name and its
    arguments. ``sections`` are the settings in ``fix`` that ``doctor --write`` takes.
    """

    level: str
    check: str
    text: str
    fix: str = ""
    kind: str = ""
    subject: str = ""
    action: Sequence[object] = ()
    sections: Sections = field(default_factory=dict)


@record
class Queue:
    name: str = ""
    depth: int = 0  # on the broker
    consumers: int | None = None  # None if the broker does not tell
    oldest_age: float = 0.0
    dead: int = 0
    paused: bool = False
    history: Sequence[Point] = ()  # as the supervisor has recorded it, latest first


@record
class OpenBreaker:
    """A circuit breaker that lets only ``limit`` tasks run at once, or none since the Unix time ``gave_up_at``."""

    name: str = ""
    key: str = ""
    error: str = ""
    limit: int = 1
    waiting: int = 0
    key_name: str = ""
    gave_up_at: float | None = None


@record
class ParkedKey:
    """One of the longest side queues of a ``limit``, with what the ``nodes`` that consume its ``queue`` say of it."""

    queue: str = ""
    limit: str = ""  # as in Deployment.limited
    waiting: int = 0
    nodes: Sequence[LimitWait] = ()


@record
class PausedTask:
    pattern: str = ""
    waiting: int = 0


@record
class RecentRuns:
    """A task name's runs on one worker in the last minute."""

    ended: int = 0
    failed: int = 0
    retried: int = 0


@record
class ScheduleEntry:
    """A periodic task. Times are Unix times: see ``worker/beat/report``."""

    name: str = ""
    task: str = ""
    schedule: str = ""
    listed: bool = False  # on the broker, by greenworker's beat
    sent: float | None = None
    next: float | None = None
    due: float | None = None  # when greenworker's beat must send it
    expected_since: float | None = None  # any beat, even Celery's, should have sent it since
    seen: float | None = None  # when a worker last had it; ``schedule.timetable`` fills in this and the next
    overdue: bool = False


@record
class Schedule:
    time: float = 0.0  # that of the vitals too
    has_leader: bool = False
    entries: Sequence[ScheduleEntry] = ()
    fault: str = ""  # why it could not be read


@record
class Deployment:
    """What is known about a deployment at the Unix time ``time``. Build it with ``wire.read``."""

    time: float = 0.0
    broker: ServerHealth | None = None
    evicted_at: float | None = None  # when the broker was last seen to evict keys
    queues: Sequence[Queue] = ()
    unknown_queues: Sequence[Queue] = ()  # they hold tasks, but neither the app nor a node knows them
    nodes: Mapping[str, Sequence[str]] = field(default_factory=dict)  # the queues of each node, including Celery's
    vitals: Mapping[str, NodeVitals] = field(default_factory=dict)  # of the nodes that report any
    schedule: Schedule = field(default_factory=Schedule)
    errors: Sequence[ErrorGroup] = ()
    runs: Mapping[str, RecentRuns] = field(default_factory=dict)
    breakers: Sequence[OpenBreaker] = ()
    paused_tasks: Sequence[PausedTask] = ()
    max_running: Mapping[str, int] = field(default_factory=dict)  # by task, as set by remote control

    # These three are by queue, and then by task.
    # samples: how many messages in a sample of the queue belong to the task
    # limited: how many of its messages wait for a limit
    # rate_delays: with a rate limit per key, the seconds until the key with the longest backlog has worked it off
    samples: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    limited: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    rate_delays: Mapping[str, Mapping[str, float]] = field(default_factory=dict)

    parked_keys: Sequence[ParkedKey] = ()

    # Only the doctor collects these.
    facts: Mapping[str, NodeFacts] = field(default_factory=dict)
    broker_url: str = ""
    backend: ServerHealth | None = None  # if it is a Redis other than the broker
    backend_url: str = ""
    strays: Sequence[StrayQueue] = ()
    clock_offsets: Mapping[str, float] = field(default_factory=dict)  # of the broker and of each node

    def consumers(self, queue: str) -> list[NodeVitals]:
        return [node for node in self.vitals.values() if queue in node.queues]

    def held_in_workers(self, queue: str) -> Counter[str]:
        """Count by name the queue's tasks that wait in workers."""
        held: Counter[str] = Counter()
        for node in self.consumers(queue):
            held.update({name: task.waiting[queue] for name, task in node.tasks.items() if queue in task.waiting})
        return held

    def lacks_slots(self, queue: str) -> bool:
        """Return whether all of a queue's consumers are full. A slot may just have become free."""
        nodes = self.consumers(queue)
        full = [node for node in nodes if node.is_full or any(task.held_by == "slots" for task in node.tasks.values())]
        return bool(nodes) and len(full) == len(nodes)

    def task_vitals(self, name: str) -> list[TaskVitals]:
        """Return what each node has reported about a task name."""
        return [node.tasks[name] for node in self.vitals.values() if name in node.tasks]

    def task_facts(self) -> Iterator[tuple[str, TaskFacts]]:
        """Yield each task name with its facts, once for each node that has it."""
        for node in self.facts.values():
            yield from node.tasks.items()

    def usual(self, name: str) -> float | None:
        """Return the seconds of a task's longest recent success on any node, or None if there was none."""
        return max((task.usual for task in self.task_vitals(name) if task.usual is not None), default=None)

    @property
    def lacks_cpu(self) -> bool:
        return any(node.is_starved for node in self.vitals.values())

    @property
    def unstarved(self) -> dict[str, NodeVitals]:
        """The nodes whose slow runs mean something. ``check_cpu`` reports the others."""
        return {name: node for name, node in self.vitals.items() if not node.is_starved}


def listing(names: Iterable[str]) -> str:
    """Join the first few names."""
    unique = sorted(set(names))
    if len(unique) <= MAX_NAMES:
        return ", ".join(unique)
    return f"{', '.join(unique[:MAX_NAMES])} and {len(unique) - MAX_NAMES} more"


def without_passwords(error: str) -> str:
    """Mask an error message, and the whole query of its URLs, because findings are shown without the token."""
    return re.sub(r"\b[a-z][a-z0-9+]*://[^\s'\"]+", lambda url: mask_url(url[0]), mask_error(error))


def max_running(count: int) -> Mapping[str, object]:
    return {"max_running": max(1, count), "running_scope": "cluster"}


def section_for(kind: str, task: str) -> str:
    """Return the header of a section for one task name, such as "limit shop.mail"."""
    return f"{kind} {pattern_for(task)}"


def format_sections(sections: Sections) -> str:
    lines = []
    for header, values in sections.items():
        lines += [f"[{header}]", *(f"{key} = {value}" for key, value in values.items())]
    return "\n".join(lines)


def span(seconds: float, rounding: Callable[[float], int] = round) -> str:
    """Format a duration roughly, in one unit."""
    for size, unit in (DAY, "days"), (HOUR, "h"), (MINUTE, "min"):
        if seconds >= 2 * size:
            return f"{rounding(seconds / size)} {unit}"
    return f"{rounding(seconds)} s" if seconds >= 1 else f"{rounding(seconds * 1000)} ms"


def at_least(seconds: float) -> str:
    """Word a lower bound, which must not be rounded up."""
    return f"at least {span(seconds, math.floor)}"
