"""Examines the runs of Celery's tasks in one process, which runs a project's tests or the tasks of a worker.

Rule: the watch of lines sees every run. Only a run in the main thread is also compared, because no other run changes
the state meanwhile, and only until its task name's examination is over.
"""

from __future__ import annotations

import functools
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any

from celery import Task, signals, states

from greenworker.watch.shared_state.environment import EnvironmentWatch
from greenworker.watch.shared_state.examination import ComparedRun, Examination
from greenworker.watch.shared_state.hazards import Hazard, Hazards
from greenworker.watch.shared_state.history import TaskHistory
from greenworker.watch.shared_state.rules import WatchedRun
from greenworker.watch.shared_state.self_check import first_failure
from greenworker.watch.shared_state.source import ProjectCode
from greenworker.watch.shared_state.threads import following_threads
from greenworker.watch.shared_state.tracers import Watch, thread_waits

GOOD_ENDINGS = (states.SUCCESS, states.IGNORED)  # A task that replaces itself ends as ignored.

_RUN: ContextVar[WatchedRun | None] = ContextVar("greenworker_watched_run", default=None)


class CeleryWatch:
    """Collects the findings. It starts with the first task, when the project has been imported."""

    def __init__(self, *, in_tests: bool) -> None:
        self.hazards = Hazards()
        self.examinations: dict[str, Examination] = {}  # by task name
        self.judged_runs: Counter[str] = Counter()
        self.isolation: dict[str, Any] = {}  # the option of each registered task name
        self.shared_places: Sequence[str] = ()  # These are not reported.
        self._in_tests = in_tests
        self._watch = Watch(ProjectCode(()), _current_run)
        self._watch.is_thorough = in_tests
        self._environment = EnvironmentWatch(self._watch.rules, _current_run)
        self._open: dict[tuple[int, str], tuple[WatchedRun, ExitStack]] = {}  # by thread and task id
        self._latest: WatchedRun | None = None

        # A run without findings would prove nothing, so the user has to hear of these.
        self.warning = ""  # why nothing is watched
        if failure := first_failure():
            self.warning = f"{failure}. No task is watched. Upgrade greenworker, or use an older Python"
        elif not self._watch.take_tool_id():
            self.warning = "Other tools use the ids 3 and 4 of sys.monitoring. No task is watched. Turn one of them off"
        else:
            self._connect()

    def on_finding(self, hazard: Hazard) -> None:
        """Hear of a new finding. This and the next two methods are for subclasses."""

    def on_examined(self, task: str, examination: Examination) -> None:
        """Hear that an examination is over without a finding."""

    def on_run_in_thread(self, task: str) -> None:
        """Hear of a run that cannot be compared, because it is not in the main thread."""

    def disconnect(self) -> None:
        """Watch none of the tasks that a worker runs in this process. Call this before the first one."""
        signals.task_prerun.disconnect(self._on_prerun)
        signals.task_postrun.disconnect(self._on_postrun)

    def _connect(self) -> None:
        signals.task_prerun.connect(self._on_prerun, weak=False)
        signals.task_postrun.connect(self._on_postrun, weak=False)
        if self._in_tests:
            self._watch_direct_calls()

    def _watch_direct_calls(self) -> None:
        original = Task.__call__

        @functools.wraps(original)
        def call(task: Any, /, *args: Any, **kwargs: Any) -> Any:
            if _current_run() is not None:  # then it is part of that run
                return original(task, *args, **kwargs)
            with self._watching(task) as run:
                value = original(task, *args, **kwargs)
                run.has_succeeded = True
                return value

        Task.__call__ = call

    def _on_prerun(self, task: Any, task_id: str, **_: Any) -> None:
        # In tests, an eager subtask stands for one that is sent. In a worker, it really is a part of its caller's run.
        if _current_run() is not None and not self._in_tests:
            return
        stack = ExitStack()
        run = stack.enter_context(self._watching(task))
        self._open[threading.get_ident(), task_id] = run, stack

    def _on_postrun(self, task_id: str, state: str | None = None, **_: Any) -> None:
        opened = self._open.pop((threading.get_ident(), task_id), None)
        if opened is not None:
            run, stack = opened
            run.has_succeeded = state in GOOD_ENDINGS
            stack.close()

    @contextmanager
    def _watching(self, task: Any) -> Iterator[WatchedRun]:
        examination = self._examination_of(task)
        found = Hazards()
        # Tests mock their I/O, so there any two lines may have a wait between them.
        waits = object if self._in_tests else thread_waits
        run = WatchedRun(task.name, self._watch.count_run(task.name), waits, found.add)
        self._latest = run
        if threading.current_thread() is threading.main_thread():
            run.is_examined = not examination.is_over
        else:
            self.on_run_in_thread(task.name)
        compared = ComparedRun(self._watch, examination.history)
        token = _RUN.set(run)
        try:
            with ExitStack() as stack:
                if run.is_examined:
                    # This comes first, because its patches would look like changes to the comparison.
                    stack.enter_context(self._following_threads(run, examination.history))
                    stack.enter_context(compared.comparing())
                stack.callback(self._watch.end, run)
                yield run
        finally:
            run.has_ended = True
            _RUN.reset(token)
            self._judge(run, compared, found.all())

    def _examination_of(self, task: Any) -> Examination:
        if task.name not in self.isolation:
            self._add_tasks([task, *task.app.tasks.values()])
        if task.name not in self.examinations:
            history = TaskHistory(task.name, reports_locks=not self._in_tests)
            self.examinations[task.name] = Examination(history)
        return self.examinations[task.name]

    def _add_tasks(self, tasks: list[Any]) -> None:
        is_first_run = not self.isolation
        self.isolation |= {each.name: getattr(each, "isolation", None) for each in tasks}
        rules = self._watch.rules
        rules.project = ProjectCode(rules.project.task_modules | {each.__module__ for each in tasks})
        if is_first_run:
            self._watch.start()
            self._environment.start()

    def _following_threads(self, run: WatchedRun, history: TaskHistory) -> AbstractContextManager[None]:
        """Watch the lines in the run's other threads too, and add the functions that they enter to the history."""
        return following_threads(
            on_thread=functools.partial(_RUN.set, run),
            on_function=functools.partial(history.add_function, project=self._watch.rules.project),
        )

    def _judge(self, run: WatchedRun, compared: ComparedRun, found_by_watch: list[Hazard]) -> None:
        """Keep the findings of a run that has ended, and count it towards its examination."""
        self.judged_runs[run.task] += run.is_conclusive
        if self._latest is not run:  # The comparison cannot tell the run's changes from those of an eager subtask.
            compared.discard()
        is_conclusive, hazards = compared.verdict(run, found_by_watch, self.shared_places)

        examination = self.examinations[run.task]
        for hazard in hazards:
            examination.has_finding = True
            if self.hazards.add(hazard):
                self.on_finding(hazard)
        if run.is_examined:
            examination.add_run(has_succeeded=run.has_succeeded, is_conclusive=is_conclusive)
            if examination.is_over and not examination.has_finding:
                self.on_examined(run.task, examination)


def _current_run() -> WatchedRun | None:
    """Return the run that the calling thread works for. An executor's thread may be left over from an earlier one."""
    run = _RUN.get()
    if run is None or run.has_ended:
        return None
    return run
