"""Engine: the classes that run an app's tasks and handle their outcomes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from greenworker.app.app import App
from greenworker.app.services import results_store
from greenworker.base.records import record
from greenworker.broker.results.store import PendingResults
from greenworker.execution.coroutines import CoroutineRunner
from greenworker.execution.executor import TaskExecutor
from greenworker.execution.isolation.children.handoff import Handoff
from greenworker.execution.links import LinkBuilder
from greenworker.execution.middleware.reporting import TaskLog
from greenworker.execution.running import RunningTasks
from greenworker.execution.settlement import Settler


def own_results(app: App) -> PendingResults:
    """Make the store at ``[results] url`` the App's, and return it for a worker to start."""
    app.use_results(store := results_store(app.settings, lambda: app.publisher, create=True))
    return store


@record
class Engine:
    """The defaults suit a plain App. An app with other needs supplies its own engine (``App.engine``)."""

    executor: type[TaskExecutor] = TaskExecutor
    coroutines: type[CoroutineRunner] = CoroutineRunner
    running: type[RunningTasks] = RunningTasks
    settler: type[Settler] = Settler
    links: type[LinkBuilder] = LinkBuilder
    task_log: type[TaskLog] = TaskLog
    handoff: Callable[[Any], Handoff] = Handoff
    results: Callable[[Any], PendingResults] = own_results
    connection_reuse: Callable[[Any], int] = lambda app: 0  # tasks that may inherit each other's database session
    cold_delay: float = 0.0  # seconds that a cold shutdown waits for running tasks
