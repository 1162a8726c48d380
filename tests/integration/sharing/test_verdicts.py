"""What a worker and the doctor do with the findings of the watch for shared state."""

from __future__ import annotations

import configparser
import json
import re
import sys
from pathlib import Path
from unittest import mock

import pytest

from tests.support.execution.isolation import BEGIN_GREEN, GEVENT_AUTO
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker, run_in_process

SEARCH = load_program("sharing/search")
watches_green_runs = pytest.mark.skipif(sys.version_info < (3, 12), reason="green runs are watched from Python 3.12 on")


def search_scene(open_scene: OpenScene) -> Scene:
    scene = open_scene("redis", results="redis", app="search", **BEGIN_GREEN)
    (scene.folder / "search.py").write_text(SEARCH)
    return scene


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene) -> Scene:
    """Only firm findings move the names of a project that is written for gevent."""
    scene = search_scene(open_module_scene)
    scene.start("worker", arguments=GEVENT_AUTO)
    return scene


def doctor(scene: Scene, *flags: str) -> str:
    with mock.patch.dict("os.environ", COLUMNS="200"):  # the processes of xdist inherit 80
        return run_in_process(scene.folder, "doctor", "-b", scene.url, "--timeout", "5", *flags)[1]


def proposal(scene: Scene) -> str:
    file = scene.folder / "proposal.ini"
    file.unlink(missing_ok=True)
    doctor(scene, "--write", str(file))
    return file.read_text() if file.exists() else ""


def wait_at(gate: Path) -> None:
    reached = Path(f"{gate}-reached")
    wait_until(reached.exists, 30.0)
    reached.unlink()


def overlap(scene: Scene, task: str, *calls: tuple[str, ...]) -> None:
    """Start each call once the one before has assigned, and then let them all end."""
    gate = scene.folder / task
    results = []
    for arguments in calls:
        results.append(scene.call(task, *arguments, str(gate)))
        wait_at(gate)
    gate.touch()
    for result in results:
        result.get(timeout=30)
    gate.unlink()


def test_doctor_recommends_green_only_for_what_was_examined_without_a_finding(open_scene: OpenScene) -> None:
    scene = search_scene(open_scene)
    with scene.worker(arguments=["-c", "2", "--isolation", "process"]):
        scene.run("search.build", 1, priority=5)
        scene.run("search.bill", "the only customer so far")
        for _ in range(15):
            scene.run("search.fetch")
        report = doctor(scene)
        proposed = proposal(scene)
    assert re.search(r"search.fetch .* process +auto \(no shared state in 5 runs\)", report)
    assert re.search(r"search.build .* process +process \(shares state\)", report)
    assert re.search(r"search.bill .* process +unknown", report)
    assert re.search(r"warning +shared state +search.build saves and restores index.name", report)
    assert "index.name. If other tasks read what it stores" in proposed
    assert "shared state: search.borrow, search.export, search.refresh, search.reindex, search.render" in report
    parser = configparser.ConfigParser()
    parser.read_string(proposed)
    pasted = {name: dict(parser[name]) for name in parser if name.startswith("task ")}
    assert pasted == {
        "task search.build": {"isolation": "process"},
        "task search.fetch": {"isolation": "auto"},
    }

    with scene.worker(arguments=["-c", "2", "--isolation", "process"], **pasted) as worker:
        assert scene.run("search.fetch") == worker.pid != scene.run("search.build")
        report = doctor(scene)
        assert "[task search." not in proposal(scene)
    assert re.search(r"ok +shared state +search.build saves", report)
    assert ("Green runs are not watched" in worker.output) == (sys.version_info < (3, 12))


@pytest.mark.full
def test_nothing_suits_green_with_the_watch_off(open_scene: OpenScene) -> None:
    scene = search_scene(open_scene)
    with scene.worker(arguments=["--isolation", "process"], worker={"watch_shared_state": "no"}):
        for _ in range(10):
            scene.run("search.build")
        task = json.loads(doctor(scene, "--json"))["tasks"]["search.build"]
    assert (task["suits"], task["watched_runs"], task["shares"]) == ("unknown", 0, {})


def test_verdict_outlasts_a_deploy_until_its_function_changes(open_scene: OpenScene) -> None:
    scene = search_scene(open_scene)
    with scene.worker() as worker:
        overlap(scene, "search.export", ("eu",), ("us",))
        assert scene.run("search.export", "eu") != worker.pid
    assert worker.output.count("All tasks of a process share it") == 1

    (scene.folder / "search.py").write_text(deployed := "\n\n" + SEARCH.replace('"draft"', '"preview"'))
    with scene.worker("second") as worker:
        section = r"\[task search.export\]\n(#.*\n)+isolation = process"
        assert re.search(section, proposal(scene)), "although it has not run since"
        assert scene.run("search.export", "eu") != worker.pid
        (finding,) = scene.client.control.inspect(limit=1, timeout=20).isolation().popitem()[1]["shared_state"]
    line = deployed.splitlines().index('    os.environ["REGION"] = name') + 1
    assert f"search.py:{line}." in finding["text"]
    assert "restart" not in finding["text"]

    (scene.folder / "search.py").write_text(
        SEARCH.replace('"REGION"] = name', '"REGION"] = name  # greenworker: shared')
    )
    with scene.worker() as worker:
        assert scene.run("search.export", "eu") != worker.pid, "the new code is examined first"
        wait_until(lambda: scene.run("search.export", "eu") == worker.pid, 60, "the examination")
        overlap(scene, "search.export", ("eu",), ("us",))
        assert scene.run("search.export", "eu") == worker.pid


@watches_green_runs
def test_ordinary_run_moves_a_name_that_could_swap_and_its_backlog_stays_out(scene: Scene) -> None:
    (worker,) = scene.workers
    assert scene.run("search.build", 1) != worker.pid, "the retry ran in the worker"
    ids = [each for priority in (0, 9) for each in scene.send("search.build", count=40, priority=priority)]
    assert worker.pid not in map(scene.outcome, ids)
    assert "restart" not in worker.wait_for_line("search.build saves and restores index.name")
    assert worker.output.count("search.build saves") == 1


@watches_green_runs
def test_crossed_swaps_ask_for_a_restart(scene: Scene, tmp_path: Path) -> None:
    (worker,) = scene.workers
    results = {name: scene.call("search.reindex", name, f"{tmp_path}/{name}1", f"{tmp_path}/{name}2") for name in "ab"}
    for name in results:
        wait_at(tmp_path / f"{name}1")
    for name in results:
        (tmp_path / f"{name}1").touch()
        wait_at(tmp_path / f"{name}2")
    for name, result in results.items():
        (tmp_path / f"{name}2").touch()
        result.get(timeout=30)
    worker.wait_for_line("search.reindex saves and restores .* left wrong, so restart the worker")


@watches_green_runs
def test_overwriting_moves_a_name_only_once_runs_overlap(scene: Scene) -> None:
    (worker,) = scene.workers
    assert {scene.run("search.bill", name) for name in "abcd"} == {worker.pid}
    worker.wait_for_line("search.bill overwrites customer in each run")
    overlap(scene, "search.bill", ("e",), ("f",))
    worker.wait_for_line("search.bill moves to child processes: .*customer at ")
    assert scene.run("search.bill", "g") != worker.pid


@watches_green_runs
def test_weak_finding_bars_a_name_of_a_prefork_project(open_scene: OpenScene) -> None:
    scene = search_scene(open_scene)
    with scene.worker() as worker:
        places = [scene.run("search.bill", name) for name in "abcd"]
    assert places[0] == worker.pid != places[-1]


@watches_green_runs
def test_task_that_refreshes_a_global_stays_with_its_readers(scene: Scene) -> None:
    (worker,) = scene.workers
    overlap(scene, "search.refresh", (), ())
    assert {scene.run("search.refresh", None) for _ in range(3)} == {worker.pid}
    worker.wait_for_line("search.refresh overwrites rates in each run")


@watches_green_runs
def test_borrowing_from_a_pool_moves_nothing(scene: Scene) -> None:
    assert {scene.run("search.borrow", name) for name in "abcde"} == {scene.workers[0].pid}


@watches_green_runs
def test_turning_the_watch_off_undoes_its_moves(open_scene: OpenScene) -> None:
    scene = search_scene(open_scene)
    with scene.worker() as worker:
        assert scene.run("search.build", 1) != worker.pid
    with scene.worker(worker={"watch_shared_state": "no"}) as worker:
        assert scene.run("search.build", 1) == worker.pid


@pytest.mark.full
def test_overwriting_is_noticed_although_the_first_runs_have_one_customer(open_scene: OpenScene) -> None:
    scene = search_scene(open_scene)
    with scene.worker(arguments=["-c", "1"]) as worker:
        scene.send_each("search.bill", [("first",)] * 40 + [("second",)] * 40)
        worker.wait_for_line(r"search.bill (overwrites |changes search\.)customer")


@watches_green_runs
def test_rare_branch_is_seen_after_the_watch_has_warmed_up(scene: Scene) -> None:
    (worker,) = scene.workers
    for task_id in scene.send("search.render", False, count=150):
        scene.outcome(task_id)
    scene.run("search.render", True)
    worker.wait_for_line("search.render sets theme around a wait")
    assert scene.run("search.render", False) != worker.pid


@pytest.mark.full
def test_children_see_a_library_change_the_environment_in_each_run(open_scene: OpenScene) -> None:
    scene = search_scene(open_scene)
    (scene.folder / "environment.py").write_text(load_program("sharing/environment"))
    with scene.worker(arguments=["-c", "2", "--isolation", "process", "-I", "environment"]):
        for _ in range(4):
            scene.run("search.through_proxy")
            scene.run("search.set_up_once")
        tasks = json.loads(doctor(scene, "--json"))["tasks"]
    assert list(tasks["search.through_proxy"]["shares"]) == ["os.environ['ftp_proxy']"]
    assert tasks["search.through_proxy"]["suits"] != "green"
    assert not tasks["search.set_up_once"]["shares"]


@pytest.mark.full
@pytest.mark.parametrize("arguments", [[], ["-c", "2", "--isolation", "process"]], ids=["green", "children"])
def test_only_a_global_session_needs_children(open_scene: OpenScene, arguments: list[str]) -> None:
    scene = search_scene(open_scene)
    (scene.folder / "sessions.py").write_text(load_program("sharing/sessions"))
    names = [f"sessions.in_{place}" for place in ("global", "class", "scope", "thread_local")]
    with scene.worker(arguments=[*arguments, "-I", "sessions"]) as worker:
        for name in names * 3:
            scene.run(name)
        assert scene.run("sessions.in_global") != worker.pid
        tasks = json.loads(doctor(scene, "--json"))["tasks"]
    assert [list(tasks[name]["shares"]) for name in names] == [["session"], ["Database.session"], [], []]
    assert tasks["sessions.in_global"]["suits"] == "process"
    assert "use a scoped_session" in worker.output.lower()
    assert "# greenworker: shared" not in worker.output


@pytest.mark.full
def test_a_task_may_call_two_copies_of_a_function(open_scene: OpenScene) -> None:
    scene = search_scene(open_scene)
    for name in "first", "second":
        (scene.folder / f"{name}.py").write_text(load_program("sharing/copied"))
    with scene.worker(arguments=["--isolation", "process", "-I", "first,second"]) as worker:
        assert scene.run("first.use_both") == ["first", "second"]
    assert "Cannot watch" not in worker.output


@pytest.mark.full
def test_lock_in_the_local_memory_cache_skips_no_work(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    files = {"shop.py": load_program("sharing/locked_sync")}
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url}
    with Worker(scene.folder / "shop", app="shop", files=files, environ=environ, arguments=["-c", "4"]) as worker:
        results = scene.client.bulk([("shop.sync", (), {}, {})] * 200)
        assert [each.get(timeout=60) for each in results].count("skipped") == 0
        worker.wait_for_line("shop.sync uses Django's local-memory cache as a lock")
