"""The tool says so if it cannot watch, because silence would look like a clean result."""

import platform

import pytest

from tests.integration.sharing.test_habits import PYTEST, python
from tests.support.programs import load_program

pytestmark = pytest.mark.full

WARNING = f"Cannot read the code of tasks on Python {platform.python_version()}:"


@pytest.mark.parametrize("changed", ["STORE_ATTR", "STORE_GLOBAL"])
def test_a_worker_runs_its_tasks_with_one_warning(open_scene, changed):
    scene = open_scene("redis", results="redis", app="search")
    (scene.folder / "sitecustomize.py").write_text(load_program("sharing/other_python"))
    (scene.folder / "search.py").write_text(load_program("sharing/search"))
    arguments = ["--children", "1", "-I", "greenworker.watch.celery_worker"]
    with scene.worker(arguments=arguments, environ={"CHANGED": changed}) as worker:
        for _ in range(6):
            scene.run("search.fetch")
    assert worker.output.count(WARNING) == 1
    assert "has been examined" not in worker.output
    assert "Traceback" not in worker.output


def test_pytest_says_that_other_tools_occupy_the_monitoring(tmp_path):
    occupy = "import sys\nfor tool in 3, 4: sys.monitoring.use_tool_id(tool, 'other')"
    (tmp_path / "sitecustomize.py").write_text(occupy)
    (tmp_path / "search.py").write_text(load_program("sharing/search"))
    (tmp_path / "test_search.py").write_text("import search\ndef test(): search.build()")
    _, output = python(tmp_path, *PYTEST)
    assert "1 passed" in output
    assert "sys.monitoring. No task is watched" in output
