"""Backlogs of tasks that ``isolation = auto`` runs in child processes, in a Celery project with nothing configured."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from greenworker.base.resources import cpu_limit
from tests.support.execution.isolation import BEGIN_GREEN, GEVENT_AUTO, isolation_of, shop
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import QUEUE, OpenScene, Scene


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene) -> Iterator[Scene]:
    scene = open_module_scene("redis", results="redis")
    (scene.folder / "backlog_shop.py").write_text(load_program("isolation/backlog_shop"))
    with shop(scene, "celery", "--include", "backlog_shop", "-Q", f"{QUEUE},urgent") as worker:
        scene.workers.append(worker)
        yield scene


def ids_of(scene: Scene, event: str) -> list[str]:
    return [line["id"] for line in scene.journal.lines() if line["event"] == event]


@pytest.mark.full
def test_one_slow_run_does_not_defer_the_fast_ones_behind_it(scene: Scene) -> None:
    ids = scene.send_each("compute", [(1.0,), (1.0,), *[(0.0,)] * 198])
    for each in ids:
        scene.outcome(each)
    assert sorted(each for each in ids_of(scene, "received") if each in ids) == sorted(ids)


@pytest.mark.quick_cases("by_priority")
@pytest.mark.parametrize(
    ("name", "urgent"), [("by_priority", {"priority": 0}), ("by_queue", {"priority": 6, "queue": "urgent"})]
)
def test_urgent_task_overtakes_backlog(scene: Scene, tmp_path: Path, name: str, urgent: dict) -> None:
    gate = str(tmp_path / "gate")
    scene.run(name, 0.3, str(tmp_path))
    backlog = scene.send(name, 0.02, gate, count=60, priority=6)
    children = isolation_of(scene)["max_children"]

    def count(event: str) -> int:
        return len(set(backlog).intersection(ids_of(scene, event)))

    wait_until(lambda: count("received") > count("begin") > 0, 30)  # the rest stays on the broker
    (task,) = scene.send(name, 0.02, gate, **urgent)
    wait_until(lambda: task in ids_of(scene, "received"), 30)
    Path(gate).touch()
    for each in (task, *backlog):
        scene.outcome(each)
    assert [each for each in ids_of(scene, "begin") if each in (task, *backlog)].index(task) <= 2 * children


@pytest.mark.full
@pytest.mark.skipif(cpu_limit() < 2, reason="needs two CPUs")
@pytest.mark.parametrize("arguments", [(), GEVENT_AUTO], ids=["prefork", "gevent"])
def test_short_cpu_bound_tasks_use_other_cores(open_scene: OpenScene, arguments: tuple[str, ...]) -> None:
    scene = open_scene("redis", results="redis")
    (scene.folder / "backlog_shop.py").write_text(load_program("isolation/backlog_shop"))
    with shop(scene, "celery", "--include", "backlog_shop", *arguments, **BEGIN_GREEN) as worker:

        def runs_in_children() -> bool:
            return worker.pid not in {scene.outcome(each) for each in scene.send("compute_in_pieces", count=150)}

        wait_until(runs_in_children, 60)
        worker.wait_for_line("compute_in_pieces moves to child processes: its backlog needs more than one core")
        wait_until(lambda: scene.run("compute_in_pieces", 0.05) == worker.pid, 40, "a green run", lambda: worker.output)


@pytest.mark.full
@pytest.mark.skipif(cpu_limit() < 2, reason="needs two CPUs")
@pytest.mark.parametrize("sections", [{}, BEGIN_GREEN], ids=["new", "green"])
def test_tasks_that_partly_wait_get_preforks_children(open_scene: OpenScene, sections: dict) -> None:
    scene = open_scene("redis", results="redis")
    (scene.folder / "backlog_shop.py").write_text(load_program("isolation/backlog_shop"))
    with shop(scene, "celery", "--include", "backlog_shop", "-c", "8", **sections) as worker:

        def uses_all_children() -> bool:
            ids = [each for _ in range(50) for number in range(3) for each in scene.send(f"export{number}")]
            places = {scene.outcome(each) for each in ids}
            return len(places) == 8 and worker.pid not in places

        wait_until(uses_all_children, 120, "runs in eight children", lambda: worker.output)
