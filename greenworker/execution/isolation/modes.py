"""Where each task name runs: in a green thread of the worker's own process, or in a child process.

Rule: that follows from the configuration alone, and never changes while the worker runs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from greenworker.app.app import App
from greenworker.app.limits import BUILTIN_PREFIX
from greenworker.app.task_sections import task_sections
from greenworker.base.patterns import pattern_for
from greenworker.settings.baseline import PREFORK, asks_for_process
from greenworker.settings.model import Settings
from greenworker.settings.named import GREEN, PROCESS, TaskPatternSettings

MAP_TASKS = ("celery.map", "celery.starmap")  # ``chunks`` sends these too


class Mode(NamedTuple):
    """``isolation`` is GREEN or PROCESS."""

    isolation: str
    reason: str
    is_own: bool = False  # the task's option or its section has decided


FOR_PREFORK = Mode(PROCESS, "the project was written for prefork")
ASKS_FOR_PROCESS = Mode(PROCESS, "-c 1 or max_tasks_per_child = 1 asks for a process")
ONE_PROCESS = Mode(GREEN, "the project runs its tasks in one process")
THREAD_SAFE = Mode(GREEN, "thread_safe is set")
RUNS_OTHER_TASKS = Mode(PROCESS, "it runs the code of other tasks, and some of those need a child process")
LIKE_OWN_TASKS = "so do all of the project's tasks"


class Declared(NamedTuple):
    """All that the modes follow from: the settings, and the ``isolation`` in the code of each task name, if any."""

    settings: Settings
    isolations: Mapping[str, str | None]

    @classmethod
    def by(cls, app: App) -> Declared:
        own = {name: app.tasks[name].given.get("isolation") for name in app.tasks}
        return cls(app.settings, dict.fromkeys(app.tasks.builtin) | own)


class Modes:
    """The modes of an App's tasks. As a container, it has the task names that run in children."""

    def __init__(self, source: App | Declared, *, may_fork: bool = True) -> None:
        """Without ``may_fork``, all tasks run in the worker."""
        declared = source if isinstance(source, Declared) else Declared.by(source)
        self._settings = declared.settings
        self._isolations = declared.isolations
        self._may_fork = may_fork
        self.default = self._resolve(None, self._settings.task.thread_safe)
        own = {name: self._configured(name) for name in self._isolations if not name.startswith(BUILTIN_PREFIX)}
        places = {mode.isolation for mode in own.values()} or {self.default.isolation}
        built_in = [name for name in self._isolations if name not in own]
        self.by_name = own | {name: self._built_in(name, places) for name in built_in}
        places |= {mode.isolation for mode in self.by_name.values()}
        self.has_children = PROCESS in places
        self.has_green_tasks = GREEN in places

    def __contains__(self, name: object) -> bool:
        return self.of(str(name)).isolation == PROCESS

    def of(self, name: str) -> Mode:
        """Return a task's mode. One that a boot step has registered after the start has the default."""
        return self.by_name.get(name, self.default)

    def _configured(self, name: str) -> Mode:
        section = self._section(name)
        isolation = section.isolation or self._isolations[name]
        if section.thread_safe is None:
            return self._resolve(isolation, self._settings.task.thread_safe)
        mode = self._resolve(isolation, section.thread_safe)
        return mode._replace(is_own=True) if mode == FOR_PREFORK else mode

    def _section(self, name: str) -> TaskPatternSettings:
        """Return the two keys that decide, as the task's sections set them."""
        matching = task_sections(self._settings, name)
        isolation, thread_safe = matching.get("isolation"), matching.get("thread_safe")
        if isolation == GREEN and thread_safe is False:
            keys = {matching.source(key): key for key in ("thread_safe", "isolation")}
            narrower = next(keys[pattern] for pattern in matching.patterns if pattern in keys)
            if narrower == "thread_safe":  # it withdraws the consent that a wider section gives
                isolation = None
        return TaskPatternSettings(isolation=isolation, thread_safe=thread_safe)

    def _resolve(self, own: str | None, is_thread_safe: bool) -> Mode:
        """Return the mode of a task whose option or section has the isolation ``own``."""
        settings = self._settings
        if not self._may_fork:
            return ONE_PROCESS
        if own is not None:
            return Mode(own, f"isolation = {own}", is_own=True)
        if settings.origin("task", "isolation").is_set_by_operator:
            return Mode(settings.task.isolation, f"isolation = {settings.task.isolation}")
        if asks_for_process(settings):
            return ASKS_FOR_PROCESS
        if is_thread_safe:
            return THREAD_SAFE
        return FOR_PREFORK if settings.celery_pool == PREFORK else ONE_PROCESS

    def _built_in(self, name: str, places: set[str]) -> Mode:
        """``places`` are those of the project's tasks."""
        section = self._section(name)
        if section.isolation or section.thread_safe is not None:
            return self._configured(name)
        if name in MAP_TASKS and PROCESS in places:
            return RUNS_OTHER_TASKS
        if self.default.isolation in places:
            return self.default
        return Mode(min(places), LIKE_OWN_TASKS)


def ini_lines(name: str, isolation: str) -> str:
    """Return the section that sets a task's isolation."""
    return f"[task {pattern_for(name)}]\nisolation = {isolation}"
