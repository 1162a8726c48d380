"""What a worker does on a Python whose bytecode it cannot read."""

import platform

import pytest

from tests.support.execution.advice import proposal, report
from tests.support.execution.billing import billing, burst
from tests.support.programs import load_program

pytestmark = pytest.mark.full

WARNING = f"Cannot read the code of tasks on Python {platform.python_version()}:"


@pytest.fixture
def scene(open_scene):
    scene = open_scene("redis", results="redis")
    (scene.folder / "sitecustomize.py").write_text(load_program("sharing/other_python"))
    return scene


@pytest.mark.parametrize("changed", ["STORE_ATTR", "get_instructions"])
def test_nothing_is_examined_or_proposed_for_green_threads(scene, changed):
    with billing(scene, environ={"CHANGED": changed}) as worker:
        assert worker.pid not in burst(scene, "notify")
        assert report(scene)["tasks"]["tests.notify"]["suits"] == "unknown"
        assert "isolation = green" not in proposal(scene)
    assert worker.output.count(WARNING) == 1
    assert "Traceback" not in worker.output


def test_a_thread_safe_project_runs_green_with_a_warning(scene):
    with billing(scene, "--thread-safe", environ={"CHANGED": "STORE_GLOBAL"}) as worker:
        assert set(burst(scene, "notify")) == {worker.pid}
    assert worker.output.count(WARNING) == 1
