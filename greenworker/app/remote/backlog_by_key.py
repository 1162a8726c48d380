"""Finds the keys, such as customers, that have the most waiting tasks, and the side queues of one key.

A side queue's name has only a digest of its key, so the key is read from its first message.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from greenworker.app.remote.survey import GREENWORKER, Survey, ask_some, impatient_driver
from greenworker.app.services import publisher_options
from greenworker.app.task_keys import label_of, parking_keys, values_of
from greenworker.base.records import record
from greenworker.broker.health import age_of_oldest
from greenworker.broker.limits.hosts import host_of
from greenworker.broker.limits.notation import HOST_OF
from greenworker.broker.limits.store import SideQueue
from greenworker.errors import MalformedMessage, UsageError
from greenworker.protocol.message import Limits, TaskMessage, decode_task
from greenworker.protocol.signing import check_signature

if TYPE_CHECKING:
    from greenworker.app.app import App

MAX_KEYS = 20  # that are listed
MAX_READ = 50  # side queues whose first message is read


@dataclass
class KeyBacklog:
    """The tasks of one ``key``, which is ``NAME=VALUE``. ``waiting`` counts the ``parked`` ones and those in workers.

    ``oldest`` is the seconds for which one of them has waited at least, or None if that is unknown.
    """

    key: str
    waiting: int = 0
    parked: int = 0
    running: int = 0
    oldest: float | None = None
    tasks: list[str] = field(default_factory=list)

    def add(self, task: str, waiting: int, waited: float | None) -> None:
        """Count waiting tasks of one name or pattern."""
        self.waiting += waiting
        self.tasks = sorted({*self.tasks, task})
        if waiting and waited is not None:
            self.oldest = round(max(waited, self.oldest or 0.0), 1)


@record
class BacklogByKey:
    """``keys`` begins with the longest backlog. ``other_parked`` counts the tasks that limits have parked besides."""

    keys: Sequence[KeyBacklog]
    other_parked: int


class ParkingKeys:
    """The keys by which an app's tasks are parked. ``names`` are those of the headers and arguments."""

    def __init__(self, app: App) -> None:
        self.by_task = {task.name: parking_keys(task) for task in app.tasks.values()}
        self.by_limit = {limit: key for keys in self.by_task.values() for limit, key in keys.items() if key.name}
        self.names = sorted({key.name for key in self.by_limit.values()})

    def selector(self, label: str) -> Callable[[SideQueue], bool]:
        """Return a test for the side queues of ``NAME=VALUE``. Raise UsageError if no limit has such a key."""
        name, equals, text = label.partition("=")
        if not self.names:
            raise UsageError("no task has a limit per key; pass the workers' app with -A, and their INI file with -C")
        if not equals or name not in self.names:
            expected = " or ".join(f"{each}=VALUE" for each in self.names)
            raise UsageError(f"expected a key such as {expected}, got {label!r:.100}")
        keys = {limit: key for limit, key in self.by_limit.items() if key.name == name}
        values = values_of(text)
        if any(key.kind.startswith(HOST_OF) for key in keys.values()):
            values.append(host_of(text) or text)
        digests = {
            limit: tuple(key.digest(scope, value) for value in values for scope in (limit, "fair"))
            for limit, key in keys.items()
        }
        return lambda side: side.key.startswith(digests.get(side.task, ()))


def backlog_by_key(app: App, found: Survey, timeout: float) -> BacklogByKey:
    """Break a survey's waiting tasks down by key. Nodes have ``timeout`` seconds. Raise the errors of ``survey``."""
    keys = ParkingKeys(app)
    depths = found.parked
    sides = [side for side in found.side_queues if side.name in depths and side.task in keys.by_limit]
    longest = heapq.nlargest(MAX_READ, sides, key=lambda side: depths[side.name])
    first = _first_messages(app, longest)
    ours = [name for name, node in found.nodes.items() if node.kind == GREENWORKER]
    replies = ask_some(app.control, "key_counts", {"side_queues": [side.name for side in longest]}, ours, timeout)
    reports = [reply for reply in replies.values() if "error" not in reply]

    rows = _held_in_workers(reports)
    labels = {}
    for side, message in first.items():
        key = keys.by_task.get(message.task, {}).get(side.task)
        if key is not None:
            labels[side] = label_of(key, message)
    for label in {*labels.values(), *(row.key for row in _longest(rows.values()))}:
        if label.partition("=")[0] in keys.names:  # its shorter side queues were not read
            labels.update(dict.fromkeys(filter(keys.selector(label), sides), label))
    for side, label in labels.items():
        depth = depths[side.name]
        waited = _since_sent(first.get(side)) or _since_parked(side, depth, reports)
        row = rows.setdefault(label, KeyBacklog(label))
        row.add(side.task.partition(" ")[0], depth, waited)
        row.parked += depth
    listed = _longest(rows.values())
    return BacklogByKey(listed, sum(depths.values()) - sum(row.parked for row in listed))


def _longest(rows: Iterable[KeyBacklog]) -> list[KeyBacklog]:
    return heapq.nsmallest(MAX_KEYS, rows, key=lambda row: (-row.waiting, -row.running, row.key))


def _held_in_workers(reports: Iterable[Mapping[str, Any]]) -> dict[str, KeyBacklog]:
    rows: dict[str, KeyBacklog] = {}
    for report in reports:
        for held in report["held"]:
            row = rows.setdefault(held["key"], KeyBacklog(held["key"]))
            row.add(held["task"], held["waiting"], held["waited"])
            row.running += held["running"]
    return rows


def _first_messages(app: App, sides: Sequence[SideQueue]) -> dict[SideQueue, TaskMessage]:
    if not sides:
        return {}
    settings = app.settings
    by_name = {side.name: side for side in sides}
    messages = {}
    for name, envelope in impatient_driver(settings).peek(list(by_name), publisher_options(settings)).items():
        try:
            if settings.security.keys:
                check_signature(envelope, settings.security.keys)
            messages[by_name[name]] = decode_task(envelope, settings.broker.accept, Limits.of(settings.worker))
        except MalformedMessage:
            continue  # a worker will dead-letter it; until then its queue counts among the others
    return messages


def _since_sent(message: TaskMessage | None) -> float | None:
    """Return the seconds since a task was due, if its message tells. Celery's have no timestamp."""
    if message is None:
        return None
    return age_of_oldest([message.sent_at if message.eta is None else message.eta.timestamp()])


def _since_parked(side: SideQueue, depth: int, reports: Iterable[Mapping[str, Any]]) -> float | None:
    """Return the seconds in which the nodes have parked the last ``depth`` tasks, as far as they remember."""
    batches = sorted(batch for report in reports for batch in report["parked"].get(side.name, ()))
    waited = None
    for ago, count in batches:
        if depth > 0:
            waited = ago
        depth -= count
    return waited
