"""Backlogs of tasks in child processes, in a Celery project with nothing configured."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.execution.isolation import NO_GREEN_TASK, isolation_of, shop
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import QUEUE, OpenScene, Scene


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene) -> Iterator[Scene]:
    scene = open_module_scene("redis", results="redis")
    (scene.folder / "backlog_shop.py").write_text(load_program("isolation/backlog_shop"))
    with shop(scene, "celery", "--include", "backlog_shop", "-Q", f"{QUEUE},urgent", **NO_GREEN_TASK) as worker:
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
    "urgent", [{"priority": 0}, {"priority": 6, "queue": "urgent"}], ids=["by_priority", "by_queue"]
)
def test_urgent_task_overtakes_backlog(scene: Scene, tmp_path: Path, urgent: dict) -> None:
    gate = str(tmp_path / "gate")
    scene.run("compute_after", 0.3, str(tmp_path))
    backlog = scene.send("compute_after", 0.02, gate, count=60, priority=6)
    children = isolation_of(scene)["max_children"]

    def count(event: str) -> int:
        return len(set(backlog).intersection(ids_of(scene, event)))

    wait_until(lambda: count("received") > count("begin") > 0, 30)  # the rest stays on the broker
    (task,) = scene.send("compute_after", 0.02, gate, **urgent)
    wait_until(lambda: task in ids_of(scene, "received"), 30)
    Path(gate).touch()
    for each in (task, *backlog):
        scene.outcome(each)
    assert [each for each in ids_of(scene, "begin") if each in (task, *backlog)].index(task) <= 2 * children
