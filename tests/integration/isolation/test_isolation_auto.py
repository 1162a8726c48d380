"""With ``isolation = auto``, task names move to child processes while they block, and green tasks keep running."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from greenworker.isolation.placement.blocks import LONG_BLOCK

from tests.support.execution.isolation import BEGIN_GREEN, isolation_of, shop
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.worker import run

full = pytest.mark.full


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene) -> Iterator[Scene]:
    """A Celery project whose tasks begin green."""
    scene = open_module_scene("redis", results="redis")
    package = scene.folder / "slow_package"
    package.mkdir()
    parts = [f"part{number}" for number in range(round(1.1 * LONG_BLOCK / 0.01))]  # a shorter first run never moves
    (package / "__init__.py").write_text(f"from . import {', '.join(parts)}\n")
    for part in parts:
        (package / f"{part}.py").write_text("import shop\nshop.burn(0.01)\n")
    with shop(scene, "celery", *forking_tasks(scene), **BEGIN_GREEN) as worker:
        scene.workers.append(worker)
        yield scene


def forking_tasks(scene: Scene) -> list[str]:
    """Return the arguments that give a worker the tasks of ``forking_shop.py``."""
    (scene.folder / "forking_shop.py").write_text(load_program("isolation/forking_shop"))
    library = "import multiprocessing\ndef run():\n    with multiprocessing.Pool(1) as pool: pool.map(abs, [1])"
    (scene.folder / "pool_library.py").write_text(library)
    return ["--include", "forking_shop"]


@pytest.mark.parametrize(
    ("name", "first_is_green", "reason"),
    [
        ("fork", True, "a run has forked or used multiprocessing"),
        ("hidden_pool", True, "a run has forked or used multiprocessing"),
        ("open_terminal", True, "a run has opened a pseudo-terminal"),
        ("visible_pool", False, "its code uses multiprocessing.Pool"),
    ],
)
def test_task_that_starts_processes_moves_to_children_permanently(
    scene: Scene, name: str, first_is_green: bool, reason: str
) -> None:
    (worker,) = scene.workers
    assert [scene.run(name) == worker.pid for _ in range(3)] == [first_is_green, False, False]
    assert (f"Task tests.{name} moves to child processes: {reason}" in worker.output) == first_is_green
    assert isolation_of(scene)["tasks"][f"tests.{name}"] == reason


@pytest.mark.full
def test_doctor_reports_reason_for_isolation(scene: Scene) -> None:
    scene.run("fork")
    report = json.loads(run(scene.folder, "doctor", "-b", scene.url, "--json", "--timeout", "3").stdout)
    assert report["tasks"]["tests.fork"]["behavior"] == "starts processes"
    texts = [each["text"] for each in report["findings"]]
    assert "tests.fork runs in child processes: a run has forked or used multiprocessing" in texts
    assert "tests.visible_pool runs in child processes: its code uses multiprocessing.Pool" in texts


def test_using_subprocess_does_not_move_task(scene: Scene) -> None:
    assert [scene.run("run_programs") for _ in range(2)] == [scene.workers[0].pid] * 2


@full
def test_task_moves_to_children_while_cpu_bound_and_back_afterwards(scene: Scene) -> None:
    (worker,) = scene.workers
    assert [scene.run("compute", 0.15) for _ in range(2)] == [worker.pid] * 2
    worker.wait_for_line(r"Task tests.compute moves to child processes: its average run keeps .* for \d+ ms")
    assert scene.run("compute", 0.0) != worker.pid
    assert "tests.compute" in isolation_of(scene)["tasks"]
    wait_until(lambda: scene.outcome(scene.send("compute", 0.0, count=20)[-1]) == worker.pid, 90, "a green run")
    worker.wait_for_line("Task tests.compute goes green")


def test_only_first_three_of_backlog_that_blocks_in_c_run_green(scene: Scene) -> None:
    ran_in = [scene.outcome(each) for each in scene.send("block_in_c", 0.4, count=6)]
    assert ran_in.count(scene.workers[0].pid) == 3
    assert isolation_of(scene)["tasks"]["tests.block_in_c"] == "it has waited inside a C library"


def test_slow_first_import_does_not_move_task(scene: Scene) -> None:
    assert [scene.run("import_slowly") for _ in range(2)] == [scene.workers[0].pid] * 2


@full
def test_move_after_which_the_runs_fail_is_undone(scene: Scene) -> None:
    (worker,) = scene.workers

    def succeeds() -> bool:
        return scene.outcome(*scene.send("compute_only_in", worker.pid)) == worker.pid

    assert [succeeds() for _ in range(5)] == [True] * 2 + [False] * 3
    # A child stores its failure before the worker hears of it.
    worker.wait_for_line(r"compute_only_in goes green: it has failed since it moved to children \(LookupError\)")
    assert [succeeds() for _ in range(7)] == [True] * 7


@pytest.mark.full
@pytest.mark.parametrize(
    ("kind", "pool"),
    [("celery", "gevent"), *(("app", pool) for pool in ("eventlet", "threads", "solo"))],
)
def test_isolation_decision_survives_kill(open_scene: OpenScene, kind: str, pool: str) -> None:
    scene = open_scene("redis", results="redis")
    arguments = "-P", pool, "--isolation", "auto", *forking_tasks(scene)
    with shop(scene, kind, *arguments) as worker:
        assert scene.run("compute", 0.15) == scene.run("compute", 0.15) == scene.run("fork") == worker.pid
        state = scene.folder / "state"
        wait_until(lambda: any(each.read_text().count("cause") == 2 for each in state.glob("verdicts-*.json")), 20)
        worker.kill()
    with shop(scene, kind, *arguments) as worker:
        assert worker.output.count("(remembered from an earlier run)") == 2
        assert worker.pid not in [scene.run("compute", 0.0), scene.run("fork", False), scene.run("fork", False)]


@pytest.mark.full
@pytest.mark.parametrize(
    ("kind", "arguments", "celery"),
    [
        ("app", (), None),
        ("celery", ("-P", "gevent"), None),
        ("celery", (), {"worker_pool": "gevent"}),
    ],
)
def test_tasks_stay_green_by_default_and_the_warning_names_the_option(
    open_scene: OpenScene, kind: str, arguments: tuple[str, ...], celery: dict | None
) -> None:
    scene = open_scene("redis", results="redis")
    with shop(scene, kind, *arguments, celery=celery, guardian={"block_after": "200ms"}) as worker:
        assert [scene.run("compute", seconds) for seconds in (0.6, 0.0)] == [worker.pid] * 2
        worker.wait_for_line("Event loop was blocked .* set isolation = process")
        assert scene.run("pinned_process") != worker.pid


@pytest.mark.full
@pytest.mark.parametrize("broker", ["redis", "rabbitmq", "sqlite"])
def test_a_backlog_for_children_takes_no_slots_or_prefetch_from_green_tasks(
    open_scene: OpenScene, tmp_path: Path, broker: str
) -> None:
    scene, gate = open_scene(broker, results="redis"), tmp_path / "gate"
    sections = {
        "worker": {"concurrency": 3, "children": 2, "queues": "celery, exports"},
        "task tests.h*": {"isolation": "process"},
    }
    with shop(scene, "app", **sections) as worker:
        queue = "exports" if broker == "rabbitmq" else "celery"  # there, a worker looks only a minute ahead in a queue
        ids = scene.send("hold", str(gate), count=150, queue=queue)
        assert len(scene.wait_notes(2, *ids)) == 2
        assert scene.run("where") == worker.pid
        wait_until(lambda: scene.waiting(queue) >= 50, 20, "the backlog on the broker")
        assert not scene.parked()
        gate.touch()
