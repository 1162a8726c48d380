"""The tool says so if it cannot read a Python's bytecode, because silence would look like a clean result."""

import platform

import pytest

from tests.support.programs import load_program
from tests.support.watch.worker_log import TOOL

pytestmark = pytest.mark.full

WARNING = f"Cannot read the code of tasks on Python {platform.python_version()}:"


@pytest.mark.parametrize("changed", ["STORE_ATTR", "STORE_GLOBAL"])
def test_a_worker_runs_its_tasks_with_one_warning(open_scene, changed):
    scene = open_scene("redis", results="redis", app="search")
    (scene.folder / "sitecustomize.py").write_text(load_program("sharing/other_python"))
    (scene.folder / "search.py").write_text(load_program("sharing/search"))
    arguments = ["--children", "1", *TOOL]
    with scene.worker(arguments=arguments, environ={"CHANGED": changed}) as worker:
        for _ in range(6):
            scene.run("search.fetch")
    assert worker.output.count(WARNING) == 1
    assert "has been examined" not in worker.output
    assert "Traceback" not in worker.output
