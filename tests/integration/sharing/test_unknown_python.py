"""What a worker does on a Python whose bytecode it cannot read."""

import platform

import pytest

from tests.support.execution.billing import billing, burst, run_until, verdict
from tests.support.programs import load_program

pytestmark = pytest.mark.full

WARNING = f"Cannot read the code of tasks on Python {platform.python_version()}:"


@pytest.fixture
def scene(open_scene):
    scene = open_scene("redis", results="redis")
    (scene.folder / "sitecustomize.py").write_text(load_program("sharing/other_python"))
    return scene


@pytest.mark.parametrize("changed", ["STORE_ATTR", "get_instructions"])
def test_names_of_a_prefork_project_stay_in_children_despite_a_saved_verdict(scene, changed):
    with billing(scene) as worker:
        run_until(scene, "notify", "examined")
    assert WARNING not in worker.output

    green_ping = {"task tests.ping": {"isolation": "green"}}
    with billing(scene, environ={"CHANGED": changed}, **green_ping) as worker:
        assert worker.pid not in burst(scene, "notify", 60)
        assert verdict(scene, "notify")["cause"] == "unknown_python"
        assert set(burst(scene, "ping")) == {worker.pid}
    assert worker.output.count(WARNING) == 1
    assert "Tasks with isolation = auto stay in child processes" in worker.output
    assert "Traceback" not in worker.output

    with billing(scene) as worker:
        assert scene.run("notify", 1) == worker.pid


def test_a_project_that_begins_green_stays_in_children_too(scene):
    with billing(scene, "--thread-safe", environ={"CHANGED": "STORE_GLOBAL"}) as worker:
        assert worker.pid not in burst(scene, "notify")


def test_a_project_for_gevent_stays_green_with_a_warning(scene):
    with billing(scene, "-P", "gevent", environ={"CHANGED": "STORE_ATTR"}) as worker:
        assert scene.run("notify", 1) == worker.pid
    assert worker.output.count(WARNING) == 1
