"""What the rules take and return, and the wording that they share."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import field
from typing import Any

from greenworker.base.patterns import pattern_for
from greenworker.base.records import record
from greenworker.base.units import DAY, HOUR, MINUTE

OK, UNKNOWN, WARNING, PROBLEM = LEVELS = "ok", "unknown", "warning", "problem"
MAX_NAMES = 3
MIN_BURSTS = 2  # of failures, before a limit is advised. One may have been an outage
ONE_BURST = "They came in one burst, as in an outage, which does not show whether fewer at once would help"
RECENT = 10 * MINUTE  # for which a killed process, an eviction or a retry storm is reported

Row = Mapping[str, Any]
Sections = Mapping[str, Row]  # of an INI file: header -> key -> value


@record
class Finding:
    """The result of one check. ``fix`` says what to do about a warning or a problem.

    ``kind`` and ``subject`` (a task, queue or node) label it on the dashboard and in the metrics. ``action`` is a
    button there: its name and its arguments. ``sections`` are the settings in ``fix`` that ``doctor --write`` takes.
    """

    level: str
    check: str
    text: str
    fix: str = ""
    kind: str = ""
    subject: str = ""
    action: Sequence[Any] = ()
    sections: Sections = field(default_factory=dict)


@record
class Deployment:
    """What is known about a deployment at the Unix time ``time``.

    * ``broker``: its ServerHealth, and ``evicted_at`` if it was seen to evict.
    * ``queues``: each has ``name``, ``depth``, ``consumers``, ``oldest_age``, ``dead`` and ``paused``, and perhaps a
      ``history`` of pairs of seconds ago and depth, latest first.
    * ``nodes``: the queues of each known node. ``vitals``: the replies of those that have any (``control/vitals``).
    * ``samples``: queue -> task -> messages in a sample. ``limited``: queue -> task -> messages that wait for a limit.
    * ``rate_delays``: like ``limited``, the seconds that a rate per key needs for the longest backlog of one key.
    * ``breakers`` and ``errors``: see BreakerReport and ``task_failures``. ``schedule``: see ``beat/report``.
    * ``runs``: task -> how many have ``ended``, ``failed`` and ``retried`` on one worker in the last minute.
    * ``paused_tasks`` and ``max_running``: see Survey. ``other_queues``: see ``find_other_queues``.
    """

    time: float
    broker: Row = field(default_factory=dict)
    queues: Sequence[Row] = ()
    nodes: Mapping[str, Sequence[str]] = field(default_factory=dict)
    vitals: Mapping[str, Row] = field(default_factory=dict)
    samples: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    limited: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    breakers: Sequence[Row] = ()
    errors: Sequence[Row] = ()
    schedule: Row = field(default_factory=dict)
    runs: Mapping[str, Row] = field(default_factory=dict)
    paused_tasks: Sequence[Row] = ()
    max_running: Mapping[str, int] = field(default_factory=dict)
    rate_delays: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    other_queues: Sequence[str] = ()

    def task(self, name: str) -> Iterator[Row]:
        """Yield what each node has reported about a task name."""
        return (node["tasks"][name] for node in self.vitals.values() if name in node["tasks"])

    def usual(self, name: str) -> float | None:
        """Return the seconds of a task's longest recent success on any node, or None if there was none."""
        return max((task["usual"] for task in self.task(name) if task["usual"] is not None), default=None)


def listing(names: Iterable[str]) -> str:
    """Join the first few names."""
    unique = sorted(set(names))
    return ", ".join(unique[:MAX_NAMES]) + (f" and {len(unique) - MAX_NAMES} more" if unique[MAX_NAMES:] else "")


def max_running(count: int) -> Row:
    return {"max_running": max(1, count), "running_scope": "cluster"}


def section_for(kind: str, task: str) -> str:
    """Return the header of a section for one task name, such as "limit shop.mail"."""
    return f"{kind} {pattern_for(task)}"


def format_sections(sections: Sections) -> str:
    lines = []
    for header, values in sections.items():
        lines += [f"[{header}]", *(f"{key} = {value}" for key, value in values.items())]
    return "\n".join(lines)


def span(seconds: float) -> str:
    """Format a duration roughly, in one unit."""
    for size, unit in (DAY, "days"), (HOUR, "h"), (MINUTE, "min"):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s" if seconds >= 1 else f"{seconds * 1000:.0f} ms"
