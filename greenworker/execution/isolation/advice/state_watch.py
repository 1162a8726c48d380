"""Runs the watch for shared state on green runs. Children use ``watch/shared_state/examination``."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from functools import partial

from greenworker.base.current import running_request
from greenworker.execution.middleware.base import Hook, Middleware
from greenworker.execution.request import Request
from greenworker.integrations.sqlalchemy.sessions import SessionUsers
from greenworker.watch.shared_state.hazards import Hazard
from greenworker.watch.shared_state.rules import WatchedRun
from greenworker.watch.shared_state.sessions import check_session
from greenworker.watch.shared_state.source import ProjectCode
from greenworker.watch.shared_state.tracers import MONITORING, Watch, thread_waits

logger = logging.getLogger(__name__)


class WorkerWatch(Middleware):
    """A run that meets no armed line is only counted."""

    def __init__(self, project: ProjectCode, report: Callable[[Hazard], object]) -> None:
        self._watch = Watch(project, self._current)
        self._report = report
        self._is_monitoring = False
        self._running: dict[Request, WatchedRun] = {}
        self._inconclusive: Counter[str] = Counter()

    def start(self) -> None:
        """Watch green runs from now on, if that is possible."""
        SessionUsers.on_reuse = partial(check_session, self._watch.rules.project, report=self._report)
        self._is_monitoring = self._watch.start_monitoring()
        if not self._is_monitoring:
            reason = "that needs Python 3.12" if MONITORING is None else "other tools occupy sys.monitoring"
            logger.info("Green runs are not watched for shared state: %s", reason)

    def runs(self) -> Counter[str]:
        """Return how many runs of each task name have been watched."""
        return self._watch.runs.copy() - self._inconclusive.copy()

    def uses_hook(self, hook: Hook) -> bool:
        return self._is_monitoring and super().uses_hook(hook)

    def before_run(self, request: Request) -> None:
        if request.child is None:
            self._watch.count_run(request.message.task)

    def _current(self) -> WatchedRun | None:
        request = running_request()
        if request is None or request.child is not None:
            return None
        if request not in self._running:
            self._running[request] = WatchedRun(
                request.name,
                self._watch.runs[request.name],
                partial(_green_waits, request),
                self._report,
                request.delivery.envelope.body,
                request.started_at,
            )
            request.finalizers += (partial(self._end, request),)
        return self._running[request]

    def _end(self, request: Request) -> None:
        if (run := self._running.pop(request, None)) is not None:
            self._watch.end(run)
            self._inconclusive[run.task] += not run.is_conclusive


def _green_waits(request: Request) -> float:
    """A busy event loop switches to other tasks without ever waiting in the kernel."""
    return thread_waits() if request.stopwatch is None else request.stopwatch.suspended_at
