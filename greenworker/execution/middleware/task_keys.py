"""Middleware that tells operators about the keys of tasks: in ``queues --by-key``, and in the log."""

from __future__ import annotations

import heapq
from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from greenworker.app.app import App
from greenworker.app.limits import LimitOptions, limit_layers, limits_of
from greenworker.app.task_keys import label_of, named_keys, value_text
from greenworker.base.clock import Clock
from greenworker.broker.publisher import Outgoing
from greenworker.execution.middleware.base import Middleware
from greenworker.execution.outcome import Outcome
from greenworker.execution.request import Request, Stage
from greenworker.service.logs import JsonFormatter

MAX_ROWS = 1_000  # in a reply
MAX_QUEUES = 1_000  # whose times of parking are remembered
MAX_BATCHES = 32  # for each of those
BATCH_INTERVAL = 1.0  # seconds
MAX_ENDED = 1_000  # tasks whose keys are kept for the lines that follow their run


@dataclass(slots=True)
class ParkedBatch:
    """``count`` messages were parked at about the monotonic time ``at``, or before."""

    at: float
    count: int = 0


class KeyCounts(Middleware):
    """Counts this worker's tasks by key when asked. It remembers when it parked them, which messages do not tell."""

    def __init__(self, app: App, clock: Clock) -> None:
        self._keys = {task.name: keys for task in app.tasks.values() if (keys := named_keys(task))}
        self.rates = dict(rate for name in self._keys for rate in _key_rates(limits_of(app.tasks[name])))
        self._clock = clock
        self._parked: OrderedDict[str, list[ParkedBatch]] = OrderedDict()  # by queue, least recently used first

    @property
    def enabled(self) -> bool:
        return bool(self._keys)

    def notation(self, task: str) -> str | None:
        """Return the key of a task's limits as it is written in them, if they have just one."""
        keys = self._keys.get(task, [])
        return keys[0].notation if len(keys) == 1 else None

    def on_moved(self, outgoing: Outgoing) -> None:
        now = self._clock.monotonic()
        batches = self._parked.pop(outgoing.routing_key, [])
        self._parked[outgoing.routing_key] = batches
        if len(self._parked) > MAX_QUEUES:
            self._parked.popitem(last=False)
        if not batches or now > batches[-1].at + BATCH_INTERVAL:
            batches.append(ParkedBatch(now))
        batches[-1].count += 1
        if len(batches) > MAX_BATCHES:
            _merge_closest(batches, now)

    def report(self, requests: Iterable[Request], side_queues: Iterable[str]) -> dict[str, Any]:
        """Return ``requests`` counted by key and task name, and for each side queue pairs of seconds ago and count."""
        now = self._clock.monotonic()
        groups: defaultdict[tuple[str, str], list[Request]] = defaultdict(list)
        for request in requests:
            for key in self._keys.get(request.name, ()):
                groups[label_of(key, request.message), request.name].append(request)
        held = []
        for (label, task), group in heapq.nlargest(MAX_ROWS, groups.items(), key=lambda item: len(item[1])):
            waits = [self._waited(request, now) for request in group if request.stage is Stage.WAITING]
            counts = {"waiting": len(waits), "running": len(group) - len(waits)}
            held.append({"key": label, "task": task, "waited": max(waits, default=None), **counts})
        parked = {name: [(now - each.at, each.count) for each in self._parked.get(name, ())] for name in side_queues}
        return {"held": held, "parked": parked}

    def _waited(self, request: Request, now: float) -> float:
        eta = request.message.eta
        return now - request.received_at if eta is None else (self._clock.utcnow() - eta).total_seconds()


def _key_rates(limits: LimitOptions) -> Iterator[tuple[str, tuple[float, bool]]]:
    """Yield the items of NodeReport.key_rates. A rate also holds up the tasks that ``fair`` has parked by its key."""
    for limit in limits.keyed:
        if limit.rate is None or limit.quotas:  # how fast those let a backlog go depends on its weights
            continue
        yield limit.name, (limit.rate, limit.shared_rate)
        if limits.fair is not None and limits.fair.key.name == limit.key.name:
            yield limits.fair.name, (limit.rate, limit.shared_rate)


def _merge_closest(batches: list[ParkedBatch], now: float) -> None:
    """Add one batch to the next, where that understates the age of its messages by the smallest factor."""

    def factor(index: int) -> float:
        return (now - batches[index + 1].at) / (now - batches[index - 1].at)

    index = max(range(1, len(batches) - 1), key=factor)  # the first stays, for a queue that never moves
    batches[index + 1].count += batches[index].count
    del batches[index]


class KeysInLog(Middleware):
    """Gives the JSON formatter the keys of the tasks that have ``log_keys``."""

    runs_in_child = True

    def __init__(self, app: App) -> None:
        logged = [task for task in app.tasks.values() if limit_layers(task).get("log_keys")]
        self._keys = {task.name: named_keys(task) for task in logged}
        self._current: dict[str, Mapping[str, str]] = {}  # by task id, like the next
        self._ended: OrderedDict[str, Mapping[str, str]] = OrderedDict()
        JsonFormatter.keys_of = self._keys_of if self._keys else None

    @property
    def enabled(self) -> bool:
        return bool(self._keys)

    def on_received(self, request: Request) -> None:
        keys = self._keys.get(request.name)
        if keys:
            self._current[request.id] = {key.name: value_text(key, request.message) for key in keys}

    def before_run(self, request: Request) -> None:
        if request.id not in self._current:  # as in a child process
            self.on_received(request)

    def after_run(self, request: Request, outcome: Outcome) -> None:
        self.on_release(request)  # which is not called in a child process

    def on_release(self, request: Request) -> None:
        values = self._current.pop(request.id, None)
        if values is None:
            return
        self._ended[request.id] = values
        if len(self._ended) > MAX_ENDED:
            self._ended.popitem(last=False)

    def _keys_of(self, task_id: str) -> Mapping[str, str] | None:
        return self._current.get(task_id) or self._ended.get(task_id)
