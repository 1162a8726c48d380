"""The worker warns of pycurl when a green task uses it, and not when it is merely imported."""

from importlib.util import find_spec

import pytest

from tests.support.celery_compat.celery_versions import install
from tests.support.programs import load_program
from tests.support.scene import OpenScene, node
from tests.support.worker import REPOSITORY


@pytest.mark.packages
@pytest.mark.parametrize("isolation", ["green", "process"])
def test_warns_only_of_a_green_task_that_uses_it(open_scene: OpenScene, isolation: str) -> None:
    scene = open_scene("redis", results="redis", app="project")
    page = scene.folder / "project.py"
    page.write_text(load_program("libraries/with_pycurl"))
    path = [scene.folder, REPOSITORY]
    if find_spec("pycurl") is None:  # test_library_versions.py brings its own
        path.append(install("pycurl", ["pycurl"]))

    def reported() -> bool:
        (reply,) = scene.client.control.broadcast("deployment_facts", destination=[name], reply=True, timeout=20)
        return any("pycurl" in each for each in reply[name]["blocking_drivers"])

    name = node("worker")
    environ = {"PYTHONPATH": ":".join(map(str, path))}
    with scene.worker(environ=environ, task={"isolation": isolation, "thread_safe": "yes"}) as worker:
        scene.run("idle")
        assert not reported()
        assert scene.run("fetch", page.as_uri()) == [page.read_text()] * 2
        assert reported() == (isolation == "green")
    warnings = [line for line in worker.output.splitlines() if "WARNING" in line and "pycurl" in line]
    assert ["Task tests.fetch uses pycurl" in line for line in warnings] == [True] * (isolation == "green")
