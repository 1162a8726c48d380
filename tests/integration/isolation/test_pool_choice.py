"""Without -P, a worker is monkey-patched only if it has green tasks. It usually knows that before the import."""

from __future__ import annotations

import json
import re
from typing import Any, NamedTuple

import pytest

from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker

GREEN_OPTION = {"OPTIONS": json.dumps({"isolation": "green"})}
PROCESS_OPTION = {"OPTIONS": json.dumps({"isolation": "process"})}


class Start(NamedTuple):
    """How a worker is started, and what is expected of it."""

    pool: str
    is_green: bool
    imports: int
    flags: str = ""
    environ: dict[str, str] = {}  # noqa: RUF012
    sections: dict[str, Any] = {}  # noqa: RUF012
    module: str = "project"


def project(scene: Scene, *arguments: str, module: str = "project", environ: dict[str, str], **sections: Any) -> Worker:
    for name in "project", "own_app":
        (scene.folder / f"{name}.py").write_text(load_program(f"pool_choice/{name}"))
    (scene.folder / "indirect.py").write_text("from own_app import app\n")
    return scene.worker(app=f"{module}:app", arguments=arguments, environ={"BROKER": scene.url, **environ}, **sections)


def count_imports(scene: Scene) -> int:
    return (scene.folder / "imports").read_text().count("imported")


STARTS = {
    "a thread in os.read": Start("threads", False, 1, environ={"READS": "yes"}),
    "green in the code": Start("gevent", True, 2, environ=GREEN_OPTION),
    "green in a section": Start("gevent", True, 1, sections={"task project.*": {"isolation": "green"}}),
    "thread-safe": Start("gevent", True, 1, "--thread-safe"),
    "thread-safe, but one slot": Start("threads", False, 2, "--thread-safe -c 1"),
    "worker_pool": Start("gevent", True, 2, environ={"SETTINGS": json.dumps({"worker_pool": "gevent"})}),
    "the project patches": Start("gevent", False, 2, environ={"PATCHES": "yes"}),
    "a named pool": Start("gevent", False, 1, "-P gevent --isolation process"),
    "-P prefork": Start("threads", False, 1, "-P prefork"),
    "own App": Start("gevent", True, 1, module="own_app"),
    "own App in another module": Start("gevent", True, 2, module="indirect"),
    "own App in children": Start("threads", False, 1, "--isolation process", module="own_app"),
    "own App, process in the code": Start("threads", False, 2, environ=PROCESS_OPTION, module="own_app"),
}


@pytest.mark.quick_cases("a thread in os.read", "green in the code")
@pytest.mark.parametrize("name", STARTS)
def test_pool_suits_the_tasks(open_scene: OpenScene, name: str) -> None:
    start = STARTS[name]
    scene = open_scene("redis", results="redis")
    with project(scene, *start.flags.split(), module=start.module, environ=start.environ, **start.sections) as worker:
        assert (scene.run("project.where") == worker.pid) == start.is_green
        assert re.findall(r"^  pool +(\w+),", worker.output, re.MULTILINE) == [start.pool]
        assert count_imports(scene) == start.imports


@pytest.mark.full
def test_processes_still_share_one_import_after_a_second_start(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with project(scene, "--processes", "3", "-c", "6", environ=GREEN_OPTION) as worker:
        worker.wait_for_line(r" ready$", count=3)
        assert scene.run("project.where") != worker.pid  # which is the supervisor's
        assert count_imports(scene) == 2


@pytest.mark.full
@pytest.mark.parametrize("environ", [{}, GREEN_OPTION], ids=["default", "green in the code"])
def test_named_workers_each_get_their_pool(open_scene: OpenScene, environ: dict[str, str]) -> None:
    scene = open_scene("redis", results="redis")
    sections = {
        "results": {"url": scene.results_url},
        "worker first": {"processes": 2, "concurrency": 2},
        "worker second": {"concurrency": 2},
        "worker green": {"isolation": "green"},
    }
    files = {"project.py": load_program("pool_choice/project")}
    environ_with_broker = {"BROKER": scene.url, **environ}
    worker = Worker(scene.folder, app="project", ini=sections, files=files, environ=environ_with_broker, named=False)
    with worker:
        worker.wait_for_line(r" ready$", count=4)
        for queue in "first", "second", "green":
            assert scene.run("project.where", queue=queue)
        replies = scene.client.control.broadcast("stats", reply=True, limit=4, timeout=20)
        pools = {
            re.match(r"[a-z]+", node)[0]: stats["pool"]["implementation"]
            for each in replies
            for node, stats in each.items()
        }
        others = "greenworker:gevent" if environ else "greenworker:threads"
        assert pools == {"first": others, "second": others, "green": "greenworker:gevent"}
