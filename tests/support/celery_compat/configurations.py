"""The ways in which a worker runs a Celery project's tasks, and the proof that it took the way that a test asked for.

A project ends with ``observe(app)``. A test starts its worker with a Configuration's ``arguments`` and ``environ``,
calls ``warm_up`` before it sends its own tasks, and afterwards calls ``assert_taken``.
"""

from __future__ import annotations

import functools
import json
import os
import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.support.scene import Scene

VARIABLE = "TEST_CONFIGURATION"
FAST, TRACER = "fast path", "Celery's tracer"
TRACERS = {
    ("greenworker.celery_compat.fast_path", "_run"): FAST,
    ("celery.app.trace", "trace_task"): TRACER,
}  # by their frames
BEGINS_GREEN = "begins green"
ISOLATIONS = ("green", "process", "auto", BEGINS_GREEN)
BLOCK = 0.15  # seconds of CPU, for which isolation = auto moves a green task name
BLOCKING_RUNS = 2  # it excuses the first
# The seconds that each run in a child waits under auto. Otherwise a task that only publishes would count as computing.
WAIT = 0.03


@dataclass(frozen=True)
class Configuration:
    """``path`` is FAST or TRACER, and ``isolation`` is one of ISOLATIONS.

    ``auto`` is the default, under which names start in children, and go green in ``warm_up``. Under BEGINS_GREEN, the
    first runs of some names block, which moves them to children.
    """

    path: str
    isolation: str

    def __str__(self) -> str:
        return f"{self.path}, {self.isolation}"

    @property
    def arguments(self) -> list[str]:
        """The worker's flags."""
        return [] if self.isolation in ("auto", BEGINS_GREEN) else ["--isolation", self.isolation]

    def environ(self, folder: Path) -> dict[str, str]:
        environ = {VARIABLE: json.dumps([self.path, self.isolation, str(folder / "runs")])}
        if self.isolation == BEGINS_GREEN:
            environ["GREENWORKER_TASK_BEGINS_GREEN"] = "yes"
        return environ

    def warm_up(self, scene: Scene, folder: Path, calls: Mapping[str, Sequence[Any]]) -> None:
        """Under ``auto``, send these tasks until their names have gone green. Then start a new record of runs."""
        from tests.support.celery_compat.promotion import promote  # projects import this module, and need none of that

        if self.isolation == "auto":
            promote(scene, calls)
            (folder / "runs").rename(folder / "earlier runs")
            (folder / "promoted").write_text(json.dumps(list(calls)))

    def assert_taken(self, folder: Path, worker_pid: int, *, moves: bool = True) -> None:
        """Check the path and process of every run. If ``moves``, a name that began green has left the worker.

        Under ``auto``, a name from ``warm_up`` may have been sent back to children, but only after a green run.
        """
        runs = read_runs(folder / "runs")
        assert {path for _, path, _ in runs} == {self.path}, {(name, path) for name, path, _ in runs}
        green = {name for name, _, pid in runs if pid == worker_pid}
        in_children = {name for name, _, pid in runs if pid != worker_pid}
        if self.isolation == "auto":
            assert green, "nothing has run green"
            earlier_in_children = {name for name, _, pid in read_runs(folder / "earlier runs") if pid != worker_pid}
            unexamined = green - in_children - earlier_in_children
            assert not unexamined, f"{unexamined} have run green, but never in a child"
            promoted = set(json.loads((folder / "promoted").read_text()))
            held_back = (promoted & in_children) - green
            assert not held_back, f"{held_back} have gone green, but have run only in children since"
        elif self.isolation != BEGINS_GREEN:
            assert not (in_children if self.isolation == "green" else green)
        elif moves:
            assert green & in_children


CONFIGURATIONS = [Configuration(path, where) for where in ISOLATIONS for path in (FAST, TRACER)]


def read_runs(file: Path) -> list[tuple[str, str, int]]:
    """Return the task name, path and process id of each run that ``observe`` has recorded."""
    return [tuple(json.loads(line)) for line in file.read_text().splitlines()]


def observe(app: Any, moving: Collection[str]) -> None:
    """Make a Celery app's tasks record their runs, if the environment has a configuration. ``moving`` are task names.

    This adds no hook and no receiver on the fast path, and leaves ``self.request`` alone, since a worker notices those.
    """
    if VARIABLE not in os.environ:
        return
    path, isolation, file = json.loads(os.environ[VARIABLE])
    for task in set(app.tasks.values()):
        if path == TRACER:  # any hook requires it
            type(task).before_start = functools.partialmethod(type(task).before_start)
        blocks = isolation == BEGINS_GREEN and task.name in moving
        task.run = _recorded(task, task.run, file, blocks=blocks, waits=isolation == "auto")


def _recorded(task: Any, body: Callable[..., Any], file: str, *, blocks: bool, waits: bool) -> Callable[..., Any]:
    worker_pid = os.getpid()  # children are forked from the worker
    blocks_in = [worker_pid] * BLOCKING_RUNS if blocks else []

    @functools.wraps(body)
    def recorded(*args: Any, **kwargs: Any) -> Any:
        if path := path_of(task):
            with Path(file).open("ab", buffering=0) as runs:
                runs.write(json.dumps([task.name, path, os.getpid()]).encode() + b"\n")
            if waits and os.getpid() != worker_pid:
                time.sleep(WAIT)
            if os.getpid() in blocks_in:
                blocks_in.pop()
                until = time.thread_time() + BLOCK
                while time.thread_time() < until:
                    pass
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
