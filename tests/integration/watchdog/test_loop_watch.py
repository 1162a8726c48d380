"""What a real worker reports about its event loop: lag, blocking tasks, and running tasks with their stacks."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support import speed
from tests.support.polling import wait_until
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker

BLOCK = 0.6  # seconds


@pytest.fixture(
    scope="module",
    params=[
        "gevent",
        pytest.param("eventlet", marks=pytest.mark.full),
        pytest.param("threads", marks=pytest.mark.full),
    ],
)
def pool(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def scene(pool: str, open_module_scene: OpenScene) -> Scene:
    return open_module_scene(results=True, worker={"pool": pool, "concurrency": 10})


@pytest.fixture(scope="module")
def worker(scene: Scene) -> Worker:
    [worker] = scene.start("worker")
    return worker


def test_running_tasks_are_reported_with_age_and_stack(scene: Scene, worker: Worker) -> None:
    gate = scene.folder / "gate"
    waiting = scene.call("held", str(gate))
    wait_until(lambda: "tests.held" in scene.run("load")["stacks"], 10.0, "the task to run")
    told = scene.run("load")
    oldest = told["running"][0]
    assert (oldest["id"], oldest["name"], oldest["queue"]) == (waiting.id, "tests.held", "celery")
    assert 0.0 < oldest["age"] < 20.0
    stack = told["stacks"]["tests.held"]
    assert "wait_for_file(until)" in stack
    assert "executor.py" not in stack, "the worker's own frames are left out"
    gate.touch()
    waiting.get(timeout=20)


def test_blocking_task_is_reported_with_duration_and_location(scene: Scene, pool: str, worker: Worker) -> None:
    for task in ("compute", "compute_late", "async_compute"):
        scene.run(task, BLOCK)
    loop = scene.run("load")["loop"]
    if pool == "threads":
        assert loop["lag"] is None
        assert loop["note"].startswith("not known")
        return
    assert loop["lag"]["max"] > BLOCK / 2
    assert 0.0 <= loop["lag"]["p50"] <= loop["lag"]["p99"] <= loop["lag"]["max"]

    def seen() -> dict[str, Any]:
        return {block["task"]: block for block in scene.run("load")["loop"]["blocks"]}

    all_three = {"tests.compute", "tests.compute_late", "tests.async_compute"}
    wait_until(lambda: all_three <= seen().keys(), what="all blocks to be known, as they are soon after", state=seen)
    blocks = seen()
    for name in ("tests.compute", "tests.compute_late"):
        speed.at_least(blocks[name]["seconds"], BLOCK - 0.15, f"seconds of {name} that the watchdog saw")
        speed.at_most(blocks[name]["seconds"], BLOCK + 0.5, f"seconds that {name} blocked")
    assert "(compute)" in blocks["tests.compute"]["place"]
    assert "(compute_late), in " in blocks["tests.compute_late"]["place"]
    assert "(async_compute), in " in blocks["tests.async_compute"]["place"]


def test_a_long_block_is_logged(scene: Scene, pool: str, worker: Worker) -> None:
    if pool == "threads":
        pytest.skip("threads hold up nobody")
    scene.run("compute", 1.3)
    line = worker.wait_for_line("Event loop was blocked for")
    assert "tests.compute[" in line
    assert "hard_tasks.py" in line
