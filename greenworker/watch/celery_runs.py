"""Watches the runs of Celery's tasks for shared state where Celery runs them itself: in its worker, and in tests."""

from __future__ import annotations

import functools
import logging
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

from celery import Task, signals

from greenworker.base.current import current_run
from greenworker.watch.shared_state.examination import ComparedRun
from greenworker.watch.shared_state.hazards import Hazard, Hazards
from greenworker.watch.shared_state.history import TaskHistory
from greenworker.watch.shared_state.rules import WatchedRun
from greenworker.watch.shared_state.self_check import SHARING_CHECKS, first_failure
from greenworker.watch.shared_state.source import ProjectCode
from greenworker.watch.shared_state.tracers import FIRST_RUNS, MONITORING, Watch, thread_waits

logger = logging.getLogger(__name__)

COMPARED_RUNS = 5  # of each task name

_RUN: ContextVar[WatchedRun | None] = ContextVar("greenworker_watched_run", default=None)


class CeleryWatch:
    """Starts with the first task, when the project has been imported."""

    def __init__(self, *, in_tests: bool) -> None:
        self.hazards = Hazards()
        self.judged_runs: Counter[str] = Counter()
        self.isolation: dict[str, Any] = {}  # the option of each registered task name
        self._in_tests = in_tests
        self._watch = Watch(ProjectCode(()), _RUN.get)
        self._watch.is_thorough = in_tests
        self._open: dict[WatchedRun | None, ExitStack] = {}
        self._histories: dict[str, TaskHistory] = {}
        self._latest: WatchedRun | None = None
        self.warning = ""  # why nothing is watched
        failure = first_failure(SHARING_CHECKS)
        if failure is not None:  # A run without findings would prove nothing.
            self.warning = f"{failure}. No task is watched. Upgrade greenworker, or use an older Python"
            if not in_tests:  # There, the summary shows it.
                logger.warning("%s", self.warning)
            return
        signals.task_prerun.connect(self._on_prerun, weak=False)
        signals.task_postrun.connect(self._on_postrun, weak=False)
        if in_tests:
            self._watch_direct_calls()

    def _watch_direct_calls(self) -> None:
        original = Task.__call__

        @functools.wraps(original)
        def call(task: Any, /, *args: Any, **kwargs: Any) -> Any:
            if _RUN.get() is not None:  # then it is part of that run
                return original(task, *args, **kwargs)
            with self._watching(task):
                return original(task, *args, **kwargs)

        Task.__call__ = call

    def _on_prerun(self, task: Any, **_: Any) -> None:
        is_affordable = self._in_tests or MONITORING is not None or self._watch.runs[task.name] < FIRST_RUNS
        if is_affordable and current_run() is None:  # greenworker's worker has a watch of its own
            stack = ExitStack()
            self._open[stack.enter_context(self._watching(task))] = stack

    def _on_postrun(self, task: Any, **_: Any) -> None:
        run = _RUN.get()
        if run is not None and run.task == task.name and run in self._open:
            self._open.pop(run).close()

    @contextmanager
    def _watching(self, task: Any) -> Iterator[WatchedRun]:
        if task.name not in self.isolation:
            self._add_tasks([task, *task.app.tasks.values()])
        found = Hazards()
        # Tests mock their I/O, so there any two lines may have a wait between them.
        waits = object if self._in_tests else thread_waits
        run = WatchedRun(task.name, self._watch.count_run(task.name), waits, found.add)
        self._latest = run
        is_alone = threading.current_thread() is threading.main_thread()  # unlike in a pool of threads or greenlets
        is_known = any(each.task == task.name for each in self.hazards.all())
        run.is_examined = is_alone and run.number <= COMPARED_RUNS and not is_known
        history = self._histories.pop(task.name, None) or TaskHistory(task.name)
        if run.is_examined and run.number < COMPARED_RUNS:
            self._histories[task.name] = history
        compared = ComparedRun(self._watch, history)
        token = _RUN.set(run)
        try:
            with compared.comparing(is_warm=True) if run.is_examined else nullcontext(), self._watch.watching(run):
                yield run
        finally:
            _RUN.reset(token)
            self.judged_runs[task.name] += run.is_conclusive
            hazards = found.all()
            if self._latest is run:  # the comparison cannot tell its changes from those of an eager subtask
                _, hazards = compared.verdict(run, hazards)
            for hazard in hazards:
                self._add(hazard)

    def _add_tasks(self, tasks: list[Any]) -> None:
        self.isolation |= {each.name: getattr(each, "isolation", None) for each in tasks}
        rules = self._watch.rules
        rules.project = ProjectCode(rules.project.task_modules | {each.__module__ for each in tasks})

    def _add(self, hazard: Hazard) -> None:
        if self.hazards.add(hazard) and not self._in_tests:
            logger.warning("Task %s. To run it in green threads, %s", hazard.text, hazard.cure)
