"""The ways in which a worker runs a Celery project's tasks, and the proof that it took the way that a test asked for.

A project ends with ``observe(app)``. A test starts its worker with a Configuration's ``arguments``, ``sections`` and
``environ``, and afterwards calls ``assert_taken``.
"""

from __future__ import annotations

import functools
import json
import os
import sys
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any

VARIABLE = "TEST_CONFIGURATION"
FAST, TRACER = "fast path", "Celery's tracer"
TRACERS = {
    ("greenworker.celery_compat.fast_path", "_run"): FAST,
    ("celery.app.trace", "trace_task"): TRACER,
}  # by their frames
PROCESS, GREEN, MIXED = ISOLATIONS = ("process", "green", "mixed")


@dataclass(frozen=True)
class Configuration:
    """``path`` is FAST or TRACER, and ``isolation`` is one of ISOLATIONS.

    PROCESS is the default, without flags, and GREEN is ``--thread-safe``. Under MIXED, sections make the task names
    that the test gives as ``green`` run green, and the others run in children.
    """

    path: str
    isolation: str

    def __str__(self) -> str:
        return f"{self.path}, {self.isolation}"

    @property
    def arguments(self) -> list[str]:
        """The worker's flags. A test that needs more than one task per core at once adds ``-c``."""
        return ["--thread-safe"] if self.isolation == GREEN else []

    def sections(self, green: Collection[str]) -> dict[str, dict[str, str]]:
        """Return the sections of the worker's INI file."""
        return {f"task {name}": {"isolation": GREEN} for name in green if self.isolation == MIXED}

    def environ(self, folder: Path) -> dict[str, str]:
        return {VARIABLE: json.dumps([self.path, str(folder / "runs")])}

    def assert_taken(self, folder: Path, worker_pid: int, green: Collection[str]) -> None:
        """Check the path and the process of every run."""
        runs = [json.loads(line) for line in (folder / "runs").read_text().splitlines()]
        taken = {(name, path, GREEN if pid == worker_pid else PROCESS) for name, path, pid in runs}
        assert taken == {(name, self.path, self._isolation_of(name, green)) for name, _, _ in runs}

    def _isolation_of(self, name: str, green: Collection[str]) -> str:
        if self.isolation == MIXED:
            return GREEN if name in green else PROCESS
        return self.isolation


CONFIGURATIONS = [Configuration(path, where) for where in ISOLATIONS for path in (FAST, TRACER)]


def observe(app: Any) -> None:
    """Make a Celery app's tasks record their runs, if the environment has a configuration.

    This adds no hook and no receiver on the fast path, and leaves ``self.request`` alone, since a worker notices those.
    """
    if VARIABLE not in os.environ:
        return
    path, file = json.loads(os.environ[VARIABLE])
    for task in set(app.tasks.values()):
        if path == TRACER:  # any hook requires it
            type(task).before_start = functools.partialmethod(type(task).before_start)
        task.run = _recorded(task, task.run, file)


def _recorded(task: Any, body: Callable[..., Any], file: str) -> Callable[..., Any]:
    @functools.wraps(body)
    def recorded(*args: Any, **kwargs: Any) -> Any:
        if path := path_of(task):
            with Path(file).open("ab", buffering=0) as runs:
                runs.write(json.dumps([task.name, path, os.getpid()]).encode() + b"\n")
        return body(*args, **kwargs)

    return recorded


def path_of(task: Any) -> str | None:
    """Return which tracer is running ``task``, or None if this is a direct or an eager call, as of an errback."""
    frame: Any = sys._getframe()
    found = []
    while frame := frame.f_back:
        if path := TRACERS.get((frame.f_globals.get("__name__"), frame.f_code.co_name)):
            found.append(path if frame.f_locals["task"] is task else None)
    return found[0] if len(found) == 1 else None
