"""A task runs where its configuration says, however busy it gets, so that ordinary tasks have Celery's outcomes."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.execution.isolation import isolation_of
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker

COUNT = 120  # tasks in a backlog


def project(scene: Scene, *arguments: str, **sections: Any) -> Worker:
    (scene.folder / "shop.py").write_text(load_program("defaults/shop"))
    return scene.worker(app="shop", arguments=arguments, environ={"BROKER": scene.url}, **sections)


def outcomes(scene: Scene, task: str, arguments: list[tuple]) -> list[Any]:
    return [scene.outcome(each) for each in scene.send_each(f"shop.{task}", arguments)]


@pytest.fixture(scope="module", params=["greenworker", pytest.param("celery", marks=pytest.mark.full)])
def prefork(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Scene]:
    """The project without flags."""
    scene = open_module_scene("redis", results="redis")
    worker = project(scene)
    if request.param == "celery":
        environ = {"BROKER": scene.url, "CELERY_RESULT_BACKEND": scene.results_url}
        worker = CeleryWorker(scene.folder, "shop", environ, ["-c", str(os.cpu_count())], pool="prefork")
    with worker:
        yield scene


NUMBERS = [(number,) for number in range(COUNT)]


def test_a_file_named_after_the_process_belongs_to_one_run(prefork: Scene) -> None:
    assert outcomes(prefork, "invoice", NUMBERS) == list(range(COUNT))


def test_a_rare_change_of_a_global_reaches_no_other_run(prefork: Scene) -> None:
    senders = outcomes(prefork, "mail", NUMBERS)
    assert [number for number, sender in enumerate(senders) if sender == "partner"] == [39, 79, 119]


def test_a_segfault_costs_only_its_own_task(prefork: Scene) -> None:
    results = outcomes(prefork, "convert", NUMBERS)
    assert type(results.pop(80)).__name__ == "WorkerLostError"
    assert results == [number for number in range(COUNT) if number != 80]


def test_no_run_finds_its_lock_held(prefork: Scene) -> None:
    feeds = 15 * os.cpu_count()
    results = outcomes(prefork, "import_feed", [(number % feeds,) for number in range(4 * feeds)])
    assert Counter(results) == {"imported": 4 * feeds}


def test_a_fast_phase_of_a_service_does_not_raise_the_concurrency(prefork: Scene) -> None:
    assert Counter(outcomes(prefork, "call_service", NUMBERS)) == {"accepted": COUNT}


def test_a_thread_safe_task_with_a_lock_stays_in_the_only_process(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with project(scene, "--thread-safe", "-c", "20") as worker:
        assert sorted(outcomes(scene, "next_number", [()] * 300)) == list(range(1, 301))
        assert isolation_of(scene)["tasks"] == {}
        assert Path(f"/proc/{worker.pid}/task/{worker.pid}/children").read_text() == "", "it has a fork server"


@pytest.mark.parametrize(
    "sections",
    [
        {"task shop.where": {"isolation": "green"}},
        pytest.param(
            {"task *": {"isolation": "green"}, "task shop.invoice": {"isolation": "process"}}, marks=pytest.mark.full
        ),
        pytest.param(
            {"task": {"thread_safe": "yes"}, "task shop.invoice": {"isolation": "process"}}, marks=pytest.mark.full
        ),
    ],
    ids=["one green task", "wildcard", "thread-safe"],
)
def test_chunks_run_in_children_if_any_task_does(open_scene: OpenScene, sections: dict) -> None:
    scene = open_scene("redis", results="redis")
    with project(scene, "-c", "20", "--children", "2", **sections) as worker:
        assert scene.run("shop.where") == worker.pid
        parts = [{"task": {"task": "shop.invoice"}, "it": [[number]]} for number in range(20)]
        results = [scene.call("celery.starmap", kwargs=part) for part in parts]
        assert [result.get(timeout=20) for result in results] == [[number] for number in range(20)]


@pytest.mark.full
@pytest.mark.parametrize("flags", ["-P gevent", "-P eventlet", "-P threads", "--thread-safe"])
def test_every_pool_has_celerys_concurrency(open_scene: OpenScene, flags: str) -> None:
    scene = open_scene("redis", results="redis")
    with project(scene, *flags.split()) as worker:
        assert Counter(outcomes(scene, "call_service", NUMBERS)) == {"accepted": COUNT}
        assert f", {os.cpu_count()} slots\n" in worker.output
        assert scene.run("shop.where") == worker.pid
