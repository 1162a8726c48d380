"""Two unconfigured projects of one user share the embedded broker, with real workers, clients and commands."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.programs import load_program
from tests.support.worker import Worker, environment

# What two people would write after the same tutorial. Each result names the project that ran the task.
TASKS = load_program("two_projects/tasks")


class Project:
    """A folder with a tasks.py. All projects share one state directory."""

    def __init__(self, home: Path, name: str) -> None:
        self.folder = home / name
        self._environ = {"STATE_DIRECTORY": str(home / "state")}
        self.folder.mkdir()
        files = {"tasks.py": TASKS.replace("project_name", name)} if name != "neither" else {}
        self.worker = Worker(self.folder, app="tasks:app", files=files, environ=self._environ, named=False)

    def python(self, program: str) -> list[str]:
        """Run ``program`` in the project's folder, and return its output lines."""
        return self._run("-c", f"from tasks import *\n{program}").stdout.splitlines()

    def call(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """``greenworker call --wait``."""
        return self._run("-m", "greenworker", "call", *arguments, "--wait", "--timeout", "20s")

    def result(self, task_id: str) -> object:
        """Return the result of a task that was sent earlier."""
        [printed] = self.python(f"import json; print(json.dumps(app.AsyncResult({task_id!r}).get(timeout=20)))")
        return json.loads(printed)

    def _run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, *arguments],
            cwd=self.folder,
            env=environment(self.folder, self._environ),
            capture_output=True,
            text=True,
            timeout=40,
            check=False,
        )


@pytest.fixture
def projects(tmp_path: Path) -> Iterator[tuple[Project, Project, Project]]:
    """Two projects, and a folder without tasks."""
    made = Project(tmp_path, "one"), Project(tmp_path, "two"), Project(tmp_path, "neither")
    yield made
    for project in made:
        project.worker.kill()


SEND = "print(add.delay(1, 2).id)"
ADD = "print(*add.delay(1, 2).get(timeout=20))"


@pytest.mark.full
def test_tasks_of_each_project_reach_its_own_worker(projects: tuple[Project, Project, Project]) -> None:
    one, two, neither = projects
    one.worker.start()
    [early] = two.python(SEND)  # no worker of this project has ever run
    two.worker.start()
    assert two.result(early) == ["two", 3]
    for project in (one, two):
        assert project.python(ADD) == [f"{project.folder.name} 3"]

    assert one.worker.stop() == 0
    [waiting] = one.python(SEND)
    assert two.python(ADD) == ["two 3"]  # sent after the waiting task
    one.worker.start()
    assert one.result(waiting) == ["one", 3]

    for name in ("one", "two"):
        assert neither.call(f"tasks.only_{name}").stdout == f'"{name}"\n'
    mistyped = neither.call("tasks.only_noe")
    assert (mistyped.returncode, "no task is named 'tasks.only_noe'" in mistyped.stderr) == (1, True)
