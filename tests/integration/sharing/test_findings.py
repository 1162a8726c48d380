"""What a worker and the doctor do with the findings of the watch for shared state."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from tests.support.execution.advice import doctor, facts_of, proposal, report, sections_of
from tests.support.execution.isolation import isolation_of
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker

SEARCH = load_program("sharing/search")
GREEN = ("--thread-safe", "-c", "10")
watches_green_runs = pytest.mark.skipif(sys.version_info < (3, 12), reason="green runs are watched from Python 3.12 on")


def search_scene(open_scene: OpenScene) -> Scene:
    scene = open_scene("redis", results="redis", app="search")
    (scene.folder / "search.py").write_text(SEARCH)
    return scene


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene) -> Scene:
    scene = search_scene(open_module_scene)
    scene.start("worker", arguments=GREEN)
    return scene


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
    with scene.worker(arguments=["-c", "2"]):
        scene.run("search.build", 1, priority=5)
        scene.run("search.bill", "the only customer so far")
        for _ in range(15):
            scene.run("search.fetch")
        text = doctor(scene)
        proposed = proposal(scene)
    assert re.search(r"search.fetch .* process +green \(no shared state in 5 runs\)", text)
    assert re.search(r"search.build .* process +process \(shares state\)", text)
    assert re.search(r"search.bill .* process +unknown", text)
    assert re.search(r"warning +shared state +search.build saves and restores index.name", text)
    assert "index.name. If other tasks read what it stores" in proposed
    assert "shared state: search.borrow, search.export, search.refresh, search.reindex, search.render" in text
    pasted = {name: values for name, values in sections_of(proposed).items() if name.startswith("task ")}
    assert pasted == {
        "task search.build": {"isolation": "process"},
        "task search.fetch": {"isolation": "green"},
    }

    with scene.worker(arguments=["-c", "2"], **pasted) as worker:
        assert scene.run("search.fetch") == worker.pid != scene.run("search.build", 1)
        text = doctor(scene)
        assert "[task search." not in proposal(scene)
    assert re.search(r"ok +shared state +search.build saves", text)
    assert ("Green runs are not watched" in worker.output) == (sys.version_info < (3, 12))


@pytest.mark.full
def test_nothing_is_proposed_for_green_threads_with_the_watch_off(open_scene: OpenScene) -> None:
    scene = search_scene(open_scene)
    with scene.worker(arguments=["--isolation", "process"], worker={"watch_shared_state": "no"}):
        for _ in range(10):
            scene.run("search.build")
        task = report(scene)["tasks"]["search.build"]
        assert "isolation = green" not in proposal(scene)
    assert (task["suits"], task["watched_runs"], task["shares"]) == ("unknown", 0, {})


def test_a_finding_in_a_green_task_names_its_line_and_the_lines_that_move_it(scene: Scene) -> None:
    (worker,) = scene.workers
    overlap(scene, "search.export", ("eu",), ("us",))
    line = SEARCH.splitlines().index('    os.environ["REGION"] = name') + 1
    logged = worker.wait_for_line(rf"search.export .*search.py:{line}\. ")
    assert "WARNING" in logged
    assert "'[task search.export]' and 'isolation = process'" in logged
    assert scene.run("search.export", "eu") == worker.pid
    assert re.search(r"\[task search.export\]\n(#.*\n)+isolation = process", proposal(scene))
    findings = [each for each in report(scene)["findings"] if f"search.py:{line}." in each["text"]]
    assert [each["fix"].endswith("[task search.export]\nisolation = process") for each in findings] == [True]


@pytest.mark.full
def test_a_comment_accepts_a_shared_place(open_scene: OpenScene) -> None:
    scene = search_scene(open_scene)
    accepted = SEARCH.replace('"REGION"] = name', '"REGION"] = name  # greenworker: shared')
    (scene.folder / "search.py").write_text(accepted)
    with scene.worker(arguments=GREEN):
        overlap(scene, "search.export", ("eu",), ("us",))
        assert not isolation_of(scene)["shared_state"]


@watches_green_runs
def test_an_ordinary_run_shows_that_a_task_could_swap_which_is_logged_once(scene: Scene) -> None:
    (worker,) = scene.workers
    assert scene.run("search.build", 1) == worker.pid
    assert set(map(scene.outcome, scene.send("search.build", count=40))) == {worker.pid}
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
def test_overwriting_is_a_firm_finding_only_once_runs_overlap(scene: Scene) -> None:
    (worker,) = scene.workers
    assert {scene.run("search.bill", name) for name in "abcd"} == {worker.pid}
    worker.wait_for_line("search.bill overwrites customer in each run")
    assert facts_of(scene, "search.bill")["shares"] == {"customer": False}
    overlap(scene, "search.bill", ("e",), ("f",))
    wait_until(lambda: facts_of(scene, "search.bill")["shares"] == {"customer": True})


@watches_green_runs
def test_task_that_refreshes_a_global_is_not_sent_away_from_its_readers(scene: Scene) -> None:
    (worker,) = scene.workers
    overlap(scene, "search.refresh", (), ())
    assert {scene.run("search.refresh", None) for _ in range(3)} == {worker.pid}
    worker.wait_for_line("search.refresh overwrites rates in each run")
    assert "task search.refresh" not in sections_of(proposal(scene))


@watches_green_runs
def test_borrowing_from_a_pool_is_no_firm_finding(scene: Scene) -> None:
    assert {scene.run("search.borrow", name) for name in "abcde"} == {scene.workers[0].pid}
    assert not any(facts_of(scene, "search.borrow")["shares"].values())


@pytest.mark.full
@pytest.mark.parametrize(("arguments", "watch"), [(GREEN, "no"), (("-P", "gevent"), "yes")], ids=["off", "gevent"])
def test_green_runs_are_not_watched_on_request_or_if_the_project_was_written_for_them(
    open_scene: OpenScene, arguments: tuple[str, ...], watch: str
) -> None:
    scene = search_scene(open_scene)
    with scene.worker(arguments=arguments, worker={"watch_shared_state": watch}) as worker:
        assert scene.run("search.build", 1) == worker.pid
        assert not isolation_of(scene)["shared_state"]


@pytest.mark.full
def test_overwriting_is_noticed_although_the_first_runs_have_one_customer(open_scene: OpenScene) -> None:
    scene = search_scene(open_scene)
    with scene.worker(arguments=["-c", "1", "-l", "INFO"]) as worker:
        scene.send_each("search.bill", [("first",)] * 40 + [("second",)] * 40)
        worker.wait_for_line(r"search.bill (overwrites |changes search\.)customer")


@watches_green_runs
def test_rare_branch_is_seen_after_the_watch_has_warmed_up(scene: Scene) -> None:
    (worker,) = scene.workers
    for task_id in scene.send("search.render", False, count=150):
        scene.outcome(task_id)
    scene.run("search.render", True)
    worker.wait_for_line("search.render sets theme around a wait")


@pytest.mark.full
def test_children_see_a_library_change_the_environment_in_each_run(open_scene: OpenScene) -> None:
    scene = search_scene(open_scene)
    (scene.folder / "environment.py").write_text(load_program("sharing/environment"))
    with scene.worker(arguments=["-c", "2", "-I", "environment"]):
        for _ in range(4):
            scene.run("search.through_proxy")
            scene.run("search.set_up_once")
        tasks = report(scene)["tasks"]
    assert list(tasks["search.through_proxy"]["shares"]) == ["os.environ['ftp_proxy']"]
    assert tasks["search.through_proxy"]["suits"] != "green"
    assert not tasks["search.set_up_once"]["shares"]


@pytest.mark.full
@pytest.mark.parametrize("arguments", [GREEN, ["-c", "2"]], ids=["green", "children"])
def test_only_a_global_session_needs_children(open_scene: OpenScene, arguments: list[str]) -> None:
    scene = search_scene(open_scene)
    (scene.folder / "sessions.py").write_text(load_program("sharing/sessions"))
    names = [f"sessions.in_{place}" for place in ("global", "class", "scope", "thread_local")]
    with scene.worker(arguments=[*arguments, "-l", "INFO", "-I", "sessions"]) as worker:
        for name in names * 3:
            scene.run(name)
        tasks = report(scene)["tasks"]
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
    with Worker(
        scene.folder / "shop", app="shop", files=files, environ=environ, arguments=["-c", "4", "-l", "INFO"]
    ) as worker:
        results = scene.client.bulk([("shop.sync", (), {}, {})] * 200)
        assert [each.get(timeout=60) for each in results].count("skipped") == 0
        worker.wait_for_line("shop.sync uses Django's local-memory cache as a lock")
