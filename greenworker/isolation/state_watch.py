"""Runs the watch for shared state (``sharing``) in a worker and in its children."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial

from greenworker.execution.middleware import Hook, Middleware
from greenworker.execution.request import Request, running_request
from greenworker.integrations.sqlalchemy.sessions import SessionUsers
from greenworker.isolation.channel import WatchResult
from greenworker.isolation.profiles import Profile
from greenworker.sharing.environment import EnvironmentWatch
from greenworker.sharing.hazards import Hazard, Hazards
from greenworker.sharing.rules import WatchedRun
from greenworker.sharing.sessions import check_session
from greenworker.sharing.source import ProjectCode
from greenworker.sharing.tracers import FIRST_RUNS, MONITORING, Watch, thread_waits

logger = logging.getLogger(__name__)

LONG_LIFE = 1_000  # tasks; a child that runs fewer spends too much of its time on warming up


class WorkerWatch(Middleware):
    """Watches green runs, and decides which runs the children watch. A run that meets no armed line is only counted."""

    def __init__(
        self,
        project: ProjectCode,
        report: Callable[[Hazard], object],
        profiles: Mapping[str, Profile],
        max_tasks_per_child: int | None,
    ) -> None:
        self._watch = Watch(project, self._current)
        self._report = report
        self._profiles = profiles
        self._watches_all_children = MONITORING is not None and (max_tasks_per_child or LONG_LIFE) >= LONG_LIFE
        self._is_monitoring = False
        self._running: dict[Request, WatchedRun] = {}
        self._in_children: Counter[str] = Counter()
        self._inconclusive: Counter[str] = Counter()  # green runs
        self._conclusive_in_children: Counter[str] = Counter()

    def start(self) -> None:
        """Watch green runs from now on, if that is possible."""
        SessionUsers.on_reuse = partial(check_session, self._watch.rules.project, report=self._report)
        self._is_monitoring = self._watch.start_monitoring()
        if not self._is_monitoring:
            reason = "that needs Python 3.12" if MONITORING is None else "other tools occupy sys.monitoring"
            logger.info("Green runs are not watched for shared state: %s. The first runs in children are", reason)

    def runs(self) -> Counter[str]:
        """Return how many runs of each task name have been watched."""
        return self._watch.runs.copy() - self._inconclusive.copy() + self._conclusive_in_children.copy()

    def uses_hook(self, hook: Hook) -> bool:
        return self._is_monitoring and super().uses_hook(hook)

    def before_run(self, request: Request) -> None:
        if request.child is None:
            self._watch.count_run(request.message.task)

    def should_watch(self, task: str, child_index: int) -> bool:
        """Return whether a child is to watch the run that it gets next."""
        if self._watches_all_children:
            return True
        if not self._profiles[task].moved:  # tracing would spoil the comparison with the worker
            return False
        number = self._in_children[task] = self._in_children[task] + 1
        is_early = number <= FIRST_RUNS + 2 * child_index  # some findings take two runs in one child
        return is_early or number.bit_count() == 1

    def on_child_run(self, task: str, result: WatchResult) -> None:
        is_conclusive, hazards = result
        self._conclusive_in_children[task] += is_conclusive
        for hazard in hazards:
            self._report(hazard)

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


class ChildWatch:
    """Watches the runs of a child process. ``result`` describes the last."""

    def __init__(self, project: ProjectCode) -> None:
        self.result: WatchResult | None = None
        self._run: WatchedRun | None = None
        self._watch = Watch(project, self._current)
        EnvironmentWatch(project, self._current).start()
        SessionUsers.on_reuse = self._check_session

    def _check_session(self, session: object, task: str) -> None:
        if self._run is not None:
            check_session(self._watch.rules.project, session, task, self._run.report)

    def _current(self) -> WatchedRun | None:
        return self._run if running_request() is not None else None

    @contextmanager
    def watching(self, task: str) -> Iterator[None]:
        found = Hazards()
        run = self._run = WatchedRun(task, self._watch.count_run(task), thread_waits, found.add)
        with self._watch.watching(run):
            yield
        self._run = None
        self.result = run.is_conclusive, found.all()
