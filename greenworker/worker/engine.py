"""Engine: the classes that run the tasks of an app and see to what follows."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from greenworker.app.app import App
from greenworker.app.services import results_store
from greenworker.base.records import record
from greenworker.execution.executor import TaskExecutor
from greenworker.execution.links import Links
from greenworker.execution.settlement import Settler
from greenworker.middleware.task_log import TaskLog
from greenworker.results.store import ResultStore


def own_results(app: App) -> ResultStore:
    """The store of ``[results] url``, for a worker."""
    return results_store(app.settings, lambda: app.publisher, create=True)


@record
class Engine:
    """The defaults are those for an App. An app with other needs has an engine of its own (``App.engine``)."""

    executor: type[TaskExecutor] = TaskExecutor
    settler: type[Settler] = Settler
    links: type[Links] = Links
    task_log: type[TaskLog] = TaskLog
    results: Callable[[Any], ResultStore] = own_results
    releases_django: bool = True  # after every task, without being told (middleware/release.py)
    acked_timeout: float = 0.0  # seconds that a shutdown waits at least for tasks whose messages were acked early
