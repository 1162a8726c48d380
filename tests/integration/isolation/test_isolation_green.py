"""A green task stays green whatever it does, and tasks in children do not hold it up."""

from __future__ import annotations

from pathlib import Path

import psutil
import pytest

from tests.support.execution.advice import report
from tests.support.execution.billing import billing
from tests.support.execution.isolation import isolation_of, shop
from tests.support.polling import wait_until
from tests.support.scene import OpenScene


def test_a_thread_safe_project_has_no_other_process_whatever_its_tasks_do(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with billing(scene, "--thread-safe") as worker:
        for name in "report", "run_programs", "open_terminal", "fork", "hidden_pool":
            assert not psutil.Process(worker.pid).children()  # the pool leaves its resource tracker
            assert [scene.run(name, number) for number in range(3)] == [worker.pid] * 3, name
        assert not isolation_of(scene)["tasks"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("kind", "arguments", "celery"),
    [
        ("app", (), None),
        ("celery", ("-P", "gevent"), None),
        ("celery", ("--thread-safe",), None),
        ("celery", (), {"worker_pool": "gevent"}),
    ],
)
def test_a_task_that_blocks_stays_green_and_the_log_and_the_doctor_say_how_to_move_it(
    open_scene: OpenScene, kind: str, arguments: tuple[str, ...], celery: dict | None
) -> None:
    scene = open_scene("redis", results="redis")
    with shop(scene, kind, *arguments, celery=celery, guardian={"block_after": "200ms"}) as worker:
        assert [scene.run("compute", seconds) for seconds in (0.6, 0.6, 0.0)] == [worker.pid] * 3
        worker.wait_for_line(
            r"Event loop was blocked .*shop.py:\d+.*'\[task tests.compute\]' and 'isolation = process'"
        )
        (finding,) = [each for each in report(scene)["findings"] if each["check"] == "blocking"]
        assert "shop.py:" in finding["text"]
        assert finding["fix"].endswith("[task tests.compute]\nisolation = process")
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
