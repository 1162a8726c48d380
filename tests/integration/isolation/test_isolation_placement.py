"""Names that fail or leak in the worker move to children, and a prefork-sized ``-c`` gets that many of those."""

from __future__ import annotations

import json
import socket
import socketserver
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import redis

from greenworker.base.resources import cpu_count
from greenworker.base.units import MIB
from tests.support.execution.isolation import BEGIN_GREEN, GEVENT_AUTO, isolation_of, shop
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker, run

full = pytest.mark.full
MOVES = "moves to child processes: it fails more often in the worker than in children"
MOVES_AT_ONCE = r"moves to child processes: it fails in a shared process \(a run has failed with"


class SlowEcho(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        with suppress(ConnectionError):
            self.wfile.write(b"220 ready\r\n")
            for line in self.rfile:
                time.sleep(0.02)
                self.wfile.write(b"211 " + line)


class Broken(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_error(500)


@pytest.fixture(scope="module")
def ftp_port() -> Iterator[int]:
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), SlowEcho) as server:
        server.daemon_threads = True
        server.socket.listen(100)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_address[1]
        server.shutdown()


def fragile_shop(scene: Scene, *arguments: str, kind: str = "celery", **sections) -> Worker:
    (scene.folder / "fragile_shop.py").write_text(load_program("isolation/fragile_shop"))
    return shop(scene, kind, "--include", "fragile_shop", *arguments, **sections)


def run_all(scene: Scene, name: str, *args: object, count: int) -> list:
    return [scene.outcome(each) for each in scene.send(name, *args, count=count)]


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene) -> Iterator[Scene]:
    scene = open_module_scene("redis", results="redis")
    with fragile_shop(scene, *GEVENT_AUTO) as worker:
        scene.workers.append(worker)
        yield scene


@pytest.mark.environment("slots")
@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "broker", "kind", "slots"),
    [
        ("warns", "redis", "celery", 20),
        ("raises", "redis", "celery", None),
        ("retries", "redis", "celery", None),
        ("raises", "rabbitmq", "celery", 2),
        ("raises", "redis", "celery", 200),
        ("warns", "sqlite", "app", None),
    ],
)
def test_task_with_one_global_socket_moves_after_few_failures(
    open_scene: OpenScene, ftp_port: int, *, name: str, broker: str, kind: str, slots: int | None
) -> None:
    scene = open_scene(broker, results="redis")
    arguments = ["-c", str(slots)] if slots else []
    arguments += ["--isolation", "auto"] if kind == "app" else GEVENT_AUTO
    ids = scene.send(name, ftp_port, count=500)
    with fragile_shop(scene, *arguments, kind=kind) as worker:
        successes = sum(isinstance(scene.outcome(each), int) for each in ids)
        moves = f"{MOVES}.*Error" if name == "warns" else MOVES_AT_ONCE  # of a caught error, only the class is seen
        worker.wait_for_line(f"Task tests.{name} {moves}")
    runs = len(scene.ids("start"))
    already_running = slots or 2 * cpu_count()
    assert runs - successes <= 10 + already_running
    assert (successes if name == "retries" else runs) == 500


@full
@pytest.mark.parametrize("name", ["raises", "warns"])
def test_task_with_one_global_socket_never_fails_in_a_prefork_project(
    open_scene: OpenScene, ftp_port: int, name: str
) -> None:
    scene = open_scene("redis", results="redis")
    with fragile_shop(scene) as worker:
        assert {type(each) for each in run_all(scene, name, ftp_port, count=300)} == {int}
        worker.wait_for_line(f"Task tests.{name} stays in child processes: .*shared state")


@full
def test_runs_that_catch_an_error_do_not_pass_the_examination(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with fragile_shop(scene, "-c", "2") as worker:
        assert worker.pid not in run_all(scene, "always_warns", count=70)
        worker.wait_for_line("always_warns stays in child processes: too few of its runs have succeeded")


@full
def test_move_is_reported_survives_a_restart_and_lapses_much_later_with_new_code(
    open_scene: OpenScene, ftp_port: int
) -> None:
    scene = open_scene("redis", results="redis")
    with fragile_shop(scene, *GEVENT_AUTO):
        run_all(scene, "raises", ftp_port, count=300)
        reason = isolation_of(scene)["tasks"]["tests.raises"]
    with fragile_shop(scene, *GEVENT_AUTO) as worker:
        assert scene.run("raises", ftp_port, priority=3) != worker.pid
        report = json.loads(run(scene.folder, "doctor", "-b", scene.url, "--json", "--timeout", "5").stdout)
    assert report["tasks"]["tests.raises"]["behavior"] == "fails when green"
    assert f"tests.raises runs in child processes: {reason}" in [each["text"] for each in report["findings"]]
    (path,) = (scene.folder / "state").glob("verdicts-*.json")
    rows = json.loads(path.read_text())
    rows["tests.raises"] |= {"since": 1, "earlier": []}
    path.write_text(json.dumps(rows))
    with redis.Redis.from_url(scene.url) as broker:
        assert broker.delete(*broker.keys("*learned*"))
    (scene.folder / "new_feature.py").touch()
    with fragile_shop(scene, *GEVENT_AUTO) as worker:
        assert isolation_of(scene)["verdicts"]["tests.raises"]["cause"] == "reopened"
        wait_until(lambda: scene.run("raises", ftp_port) == worker.pid, 60, "the examination")
        outcomes = run_all(scene, "raises", ftp_port, count=300)
        worker.wait_for_line(MOVES_AT_ONCE)
    assert sum(isinstance(each, Exception) for each in outcomes) <= 10


def test_task_with_a_bug_is_tried_once_and_stays(scene: Scene) -> None:
    (worker,) = scene.workers
    wait_until(lambda: run_all(scene, "has_bug", count=5) and "it fails there too: KeyError" in worker.output, 60)
    ids = scene.send("has_bug", count=10)
    assert {note["pid"] for note in scene.wait_notes(10, *ids, timeout=60)} == {worker.pid}


def test_one_error_of_sharing_moves_a_name_until_children_have_it_too(scene: Scene) -> None:
    (worker,) = scene.workers
    run_all(scene, "awaits_foreign_future", True, count=1)
    worker.wait_for_line(f"{MOVES_AT_ONCE} .*attached to a different loop")
    assert scene.run("awaits_foreign_future", False) != worker.pid
    run_all(scene, "awaits_foreign_future", True, count=2)
    worker.wait_for_line("awaits_foreign_future goes green: .*it fails there too")
    run_all(scene, "awaits_foreign_future", True, count=1)
    assert scene.run("awaits_foreign_future", False) == worker.pid


@full
def test_one_hang_is_reported_until_the_run_ends_by_itself(open_scene: OpenScene, tmp_path: Path) -> None:
    scene = open_scene("redis", results="redis")

    def doctor() -> dict:
        return json.loads(run(scene.folder, "doctor", "-b", scene.url, "--json", "--timeout", "5").stdout)

    with fragile_shop(scene, *GEVENT_AUTO) as worker:
        scene.run("checks_input", str(tmp_path))
        (task_id,) = scene.send("checks_input", str(tmp_path / "gate"))
        worker.wait_for_line(rf"{task_id}\] may hang.* at \S+shop.py:\d+ \(wait_for_file\)", timeout=60)
        report = doctor()
        assert report["tasks"]["tests.checks_input"]["suits"] == "process"
        assert "set isolation = process in [task tests.checks_input]" in str(report["findings"])
        (tmp_path / "gate").touch()
        assert scene.outcome(task_id) is None
        assert doctor()["tasks"]["tests.checks_input"]["suits"] == "auto"


def test_refusals_move_nothing(scene: Scene) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        for _ in range(4):
            (task_id,) = scene.send("is_refused", closed.getsockname()[1])
            assert "refused" in str(scene.outcome(task_id))
    assert scene.notes(task_id)[0]["pid"] == scene.workers[0].pid


def test_errors_of_a_server_move_nothing(scene: Scene) -> None:
    with HTTPServer(("127.0.0.1", 0), Broken) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        for _ in range(4):
            (task_id,) = scene.send("is_refused", server.server_port)
            assert isinstance(scene.outcome(task_id), OSError)
        server.shutdown()
    assert scene.notes(task_id)[0]["pid"] == scene.workers[0].pid


def test_rejected_mail_moves_nothing(scene: Scene) -> None:
    for _ in range(4):
        (task_id,) = scene.send("mails_nobody")
        assert "No such user" in str(scene.outcome(task_id))
    assert scene.notes(task_id)[0]["pid"] == scene.workers[0].pid


@full
def test_task_that_hangs_beside_others_moves(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with fragile_shop(scene, "-c", "20", *GEVENT_AUTO) as worker:
        scene.run("hangs")
        scene.send("hangs", count=6)
        worker.wait_for_line(f"{MOVES}.*a run that does not end", timeout=60)
        assert worker.pid not in run_all(scene, "hangs", count=6)
        worker.kill()


@pytest.mark.full
@pytest.mark.parametrize("flag", ["--max-memory-per-child=150000", "--max-tasks-per-child=20"])
def test_task_that_leaks_moves_and_others_stay(open_scene: OpenScene, flag: str) -> None:
    scene = open_scene("redis", results="redis")
    with fragile_shop(scene, "-c", "4", flag, **BEGIN_GREEN) as worker:
        for _ in range(20):
            scene.send("where", count=5)
            run_all(scene, "leaks", 3, count=4)
        worker.wait_for_line("Task tests.leaks moves to child processes: its runs have made the worker grow")
        assert scene.run("where") == worker.pid
        assert worker.peak_rss_bytes < 250 * MIB
        assert "Restarting" not in worker.output


@full
def test_memory_that_running_tasks_hold_is_no_leak(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with fragile_shop(
        scene, "-c", "20", "--max-memory-per-child=100000", "--max-tasks-per-child=10", **BEGIN_GREEN
    ) as worker:
        run_all(scene, "borrows", 10, count=200)
        assert scene.run("borrows", 1) == worker.pid
        assert "made the worker grow" not in worker.output
        assert "Restarting" not in worker.output


@full
def test_worker_restarts_if_the_leaking_task_cannot_move(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with fragile_shop(scene, "--max-memory-per-child=100000", **BEGIN_GREEN) as worker:
        assert run_all(scene, "leaks_green", 5, count=50) == [None] * 50
        worker.wait_for_line("Restarting the worker to honor max_memory_per_child")
        worker.wait_for_line(" ready", count=2)
        assert scene.run("where") == worker.pid
        assert worker.rss_bytes < 200 * MIB


@pytest.mark.full
def test_large_children_are_no_more_than_in_prefork(open_scene: OpenScene) -> None:
    scene = open_scene("redis", results="redis")
    with fragile_shop(scene, "--min-concurrency", "2") as worker:
        assert len(set(run_all(scene, "predicts", count=30))) == 2
        worker.wait_for_line(r"runs tests.predicts holds 1\d\d MiB, so up to 2 such children run at once")


@full
def test_small_children_are_more_than_in_prefork(open_scene: OpenScene, tmp_path: Path) -> None:
    scene = open_scene("redis", results="redis")
    with shop(scene, "celery", "-c", "100"):
        ids = scene.send("pinned_process", str(tmp_path / "gate"), count=cpu_count() + 1)
        scene.wait_notes(len(ids), *ids, timeout=60)
        (tmp_path / "gate").touch()


@pytest.mark.full
@pytest.mark.parametrize(
    "flags",
    [
        "--min-concurrency 20 --isolation process",
        "--min-concurrency 20",
        "--min-concurrency 20 --max-tasks-per-child 1",
        "-c 20",
    ],
)
def test_waiting_tasks_get_as_many_children_as_the_concurrency(
    open_scene: OpenScene, tmp_path: Path, flags: str
) -> None:
    scene = open_scene("redis", results="redis")
    with shop(scene, "celery", *flags.split()):
        ids = scene.send("pinned_process", str(tmp_path / "gate"), count=20)
        assert len({note["pid"] for note in scene.wait_notes(20, *ids, timeout=60)}) == 20
        (tmp_path / "gate").touch()


def test_polling_by_retry_is_no_failure(scene: Scene) -> None:
    worker = scene.workers[0]
    scene.run("polls", 10)
    scene.run("retries_quietly", 10)
    worker.wait_for_line("Task tests.retries_quietly moves")
    assert "Task tests.polls moves" not in worker.output
