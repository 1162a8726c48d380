"""The tool neither crashes a project nor breaks its tasks, in pytest and in a worker's child."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.celery_compat.celery_versions import install
from tests.support.programs import load_program
from tests.support.scene import OpenScene
from tests.support.watch.worker_log import TOOL
from tests.support.worker import REPOSITORY, environment

TESTS = """
from {module} import app

def test_tasks():
    for name in {names}:
        for number in range(5):
            app.tasks[name](number)
"""

each_project = pytest.mark.parametrize(
    "module",
    [pytest.param("foreign_memory", marks=pytest.mark.packages), pytest.param("executors", marks=pytest.mark.full)],
)


def write_project(folder: Path, module: str) -> tuple[dict[str, str | None], dict[str, str]]:
    """Return the place that each task name must report, and the environment that the project needs."""
    source = load_program(f"sharing/{module}")
    (folder / f"{module}.py").write_text(source)
    tasks = [node for node in ast.parse(source).body if ast.unparse(node).startswith("@app.task")]
    path = [folder, REPOSITORY]
    if "import numpy" in source:
        # Each Python needs its own build, and the tool takes code outside "*-packages" for the project's.
        path.append(install(f"numpy-{sys.implementation.cache_tag}-packages", ["numpy"], 250.0))
    places = {f"{module}.{task.name}": ast.get_docstring(task) for task in tasks}
    return places, {"PYTHONPATH": os.pathsep.join(map(str, path))}


def check_findings(output: str, places: dict[str, str | None]) -> None:
    found = dict(re.findall(r"Task (\S+) changes (\S+) in run after run", output))
    assert found == {name: place for name, place in places.items() if place}, output
    assert "Cannot watch" not in output


@each_project
def test_in_pytest(tmp_path: Path, module: str) -> None:
    places, environ = write_project(tmp_path, module)
    (tmp_path / "test_tasks.py").write_text(TESTS.format(module=module, names=list(places)))
    command = [sys.executable, "-m", "pytest", "--watch-shared-state"]
    env = environment(tmp_path, environ)
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=100, check=False)
    assert "1 passed" in done.stdout, done.stdout + done.stderr
    check_findings(done.stdout, places)
    assert done.returncode == any(places.values())


@each_project
def test_in_a_child(open_scene: OpenScene, module: str) -> None:
    scene = open_scene("redis", results="redis", app=module)
    places, environ = write_project(scene.folder, module)
    with scene.worker(arguments=["-c", "1", *TOOL], environ=environ) as worker:
        for name in places:
            for number in range(5):
                scene.run(name, number)
    check_findings(worker.output, places)
    assert re.findall(r"Task (\S+) has been examined", worker.output) == [name for name in places if not places[name]]
