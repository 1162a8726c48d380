"""What ``-I greenworker.watch.celery_worker`` logs, in greenworker's worker and in Celery's."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.watch.worker_log import TOOL
from tests.support.worker import Worker

SEARCH = load_program("sharing/search")
GREEN_TASKS = "green tasks are not examined"


def search_scene(open_scene: OpenScene, source: str = SEARCH) -> Scene:
    scene = open_scene("redis", results="redis", app="search")
    (scene.folder / "search.py").write_text(source)
    return scene


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene) -> Scene:
    """One child, beside one green task."""
    scene = search_scene(open_module_scene)
    scene.start("worker", arguments=["--children", "1", *TOOL], worker={"shared_places": "token"})
    return scene


@pytest.fixture
def worker(scene: Scene) -> Worker:
    return scene.workers[0]


def run_all(scene: Scene, name: str, *args: object, count: int) -> list[object]:
    return [scene.outcome(task_id) for task_id in scene.send(name, *args, count=count)]


def test_a_child_logs_a_finding_once_with_its_line(scene: Scene, worker: Worker) -> None:
    assert worker.pid not in run_all(scene, "search.build", count=30)
    line = SEARCH.splitlines().index("    usual = index.name") + 1
    assert "WARNING" in worker.wait_for_line(rf"search.build saves and restores index.name, at .*search.py:{line}\. ")
    assert worker.output.count("Task search.build saves") == 1
    assert "search.build has been examined" not in worker.output


def test_green_runs_are_not_watched_which_one_line_says(scene: Scene, worker: Worker) -> None:
    assert set(run_all(scene, "search.build_in_green", count=10)) == {worker.pid}
    assert worker.output.count(GREEN_TASKS) == 1
    assert not re.search(r"Task search.build_in_green (saves|has been|runs outside)", worker.output)


def test_only_successful_runs_complete_an_examination(scene: Scene, worker: Worker) -> None:
    run_all(scene, "search.fetch", True, count=3)
    run_all(scene, "search.fetch", count=10)
    worker.wait_for_line("Task search.fetch has been examined: no shared state was found in 8 runs")
    assert worker.output.count("search.fetch has been examined") == 1


def test_an_examination_gives_up_on_a_task_that_always_fails(scene: Scene, worker: Worker) -> None:
    run_all(scene, "search.always_fails", count=25)
    worker.wait_for_line("Task search.always_fails could not be examined: .* 0 of its first 20 have succeeded")
    assert worker.output.count("could not be examined") == 1


def test_an_eager_subtask_is_part_of_its_callers_run(scene: Scene, worker: Worker) -> None:
    scene.run("search.build_eagerly")
    worker.wait_for_line("Task search.build_eagerly saves and restores index.name")


def test_the_setting_clears_a_place_and_is_offered_if_no_line_is_known(scene: Scene, worker: Worker) -> None:
    for number in range(5):
        scene.run("search.refresh", str(number))
        scene.run("search.debug")
    worker.wait_for_line(r"search.debug changes .* add search.logger.level to \[worker\] shared_places")
    worker.wait_for_line("Task search.refresh has been examined")


def test_a_rare_branch_is_seen_after_the_examination(scene: Scene, worker: Worker) -> None:
    run_all(scene, "search.render", False, count=150)
    scene.run("search.render", True)
    worker.wait_for_line("search.render sets theme around a wait")


def test_overwriting_is_noticed_although_all_runs_have_one_customer(scene: Scene, worker: Worker) -> None:
    run_all(scene, "search.bill", "the only customer", count=5)
    worker.wait_for_line("search.bill overwrites customer in each run")


@pytest.mark.full
def test_a_task_may_call_two_copies_of_a_function(open_scene: OpenScene) -> None:
    scene = search_scene(open_scene, SEARCH.replace('(isolation="green")', ""))
    for name in "first", "second":
        (scene.folder / f"{name}.py").write_text(load_program("sharing/copied"))
    with scene.worker(arguments=["-I", "first,second,greenworker.watch.celery_worker", "-c", "1"]) as worker:
        assert run_all(scene, "first.use_both", count=5) == [["first", "second"]] * 5
        worker.wait_for_line("first.use_both has been examined")
    assert "Cannot watch" not in worker.output
    assert GREEN_TASKS not in worker.output


@pytest.mark.full
def test_a_project_without_celery_is_told_that_nothing_is_examined(open_scene: OpenScene) -> None:
    with open_scene("sqlite").worker(arguments=TOOL) as worker:
        worker.wait_for_line("No task is examined for shared state: that needs a Celery app")


@pytest.mark.full
def test_in_celerys_threads_only_assignments_are_watched(open_scene: OpenScene, tmp_path: Path) -> None:
    scene = search_scene(open_scene)
    environ = {"CELERY_BROKER_URL": scene.url, "CELERY_RESULT_BACKEND": scene.results_url}
    gate = tmp_path / "gate"
    reached = tmp_path / "gate-reached"
    with CeleryWorker(scene.folder, "search", environ, TOOL, pool="threads") as worker:
        run_all(scene, "search.fetch", count=6)
        results = []
        for customer in "ab":
            results.append(scene.call("search.bill", customer, str(gate)))
            wait_until(reached.exists, 30.0)
            reached.unlink()
        gate.touch()
        for result in results:
            result.get(timeout=30)
    assert "search.bill sets customer while another running task relies on its own value" in worker.output
    assert worker.output.count("only assignments are watched") == 1
    assert "has been examined" not in worker.output
