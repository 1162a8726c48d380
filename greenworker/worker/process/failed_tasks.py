"""Answers the dashboard's queries about the failed tasks on the broker. Each query reads through all of them."""

from __future__ import annotations

import contextlib
import heapq
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from greenworker.app.app import App
from greenworker.app.masking import mask_arguments
from greenworker.app.remote.failed_tasks import FailedTask, RetryPlan, drop_failed, find_failed, reason_to_skip
from greenworker.broker.failed_tasks import MAX_TASKS
from greenworker.execution.revocations import Revocations
from greenworker.protocol.metrics import MAX_SERIES
from greenworker.protocol.redaction import mask_error


class FailedQueries:
    """A group is the tasks with the same name and exception. ``queues`` returns the queues to look at.

    Times are ISO 8601 in UTC, which sorts as text.
    """

    def __init__(self, app: App, queues: Callable[[], Sequence[str]], revocations: Revocations) -> None:
        self._app = app
        self._queues = queues
        self._revocations = revocations

    def groups(self) -> dict[str, Any]:
        """Return the groups, each with its size and its latest error."""
        groups: dict[tuple[str, str], dict[str, Any]] = {}
        with contextlib.ExitStack() as cleanup:
            for task in find_failed(self._app, self._queues(), cleanup):
                name, death = task.details.task, task.content.last_death
                group = groups.setdefault((name, death.kind), {"name": name, "exception": death.kind, "count": 0})
                group["count"] += 1
                if task.at >= group.get("at", ""):
                    group.update(at=task.at, error=death.reason)
        return {"groups": heapq.nlargest(MAX_SERIES, groups.values(), key=lambda group: group["at"])}

    def tasks(self, name: str, exception: str, limit: int) -> dict[str, Any]:
        """Return the latest tasks of a group."""
        with contextlib.ExitStack() as cleanup:
            latest = heapq.nlargest(limit, self._group(name, exception, cleanup), key=lambda task: task.at)
        return {"tasks": [_describe(self._app, task) for task in latest]}

    def task(self, id: str) -> dict[str, Any]:
        """Like ``tasks``, for the latest failure of one task."""
        with contextlib.ExitStack() as cleanup:
            own = (task for task in find_failed(self._app, self._queues(), cleanup) if task.details.id == id)
            latest = heapq.nlargest(1, own, key=lambda task: task.at)
        return {"tasks": [_describe(self._app, task) for task in latest]}

    def change(self, retry: bool, name: str, exception: str, id: str, until: str) -> dict[str, Any]:
        """Retry or delete a group, or its task ``id``, except what failed after ``until``, and so was not seen."""
        with contextlib.ExitStack() as cleanup:
            group = self._group(name, exception, cleanup)
            chosen = (task for task in group if id in ("", task.details.id) and (not until or task.at <= until))
            tasks = heapq.nsmallest(MAX_TASKS, chosen, key=lambda task: task.at)
            if not retry:
                return {"count": sum(drop_failed(tasks)), "skipped": {}}
            plan = RetryPlan(self._app, tasks, self._revocations.covers_any)
            return {"count": sum(plan.send()), "skipped": {reason: len(ids) for reason, ids in plan.skipped.items()}}

    def _group(self, name: str, exception: str, cleanup: contextlib.ExitStack) -> Iterator[FailedTask]:
        tasks = find_failed(self._app, self._queues(), cleanup)
        return (task for task in tasks if (task.details.task, task.content.last_death.kind) == (name, exception))


def _describe(app: App, task: FailedTask) -> dict[str, Any]:
    details, death = task.details, task.content.last_death
    return {
        "id": details.id,
        "name": details.task,
        "arguments": mask_arguments(app, details.task, details.arguments, details.parameters),
        "exception": death.kind,
        "error": death.reason,
        "traceback": mask_error(details.traceback),
        "at": task.at,
        "queue": death.queue,
        "node": death.hostname,
        "attempt": death.tries,
        "reason_to_skip": reason_to_skip(task, time.time()),
    }
