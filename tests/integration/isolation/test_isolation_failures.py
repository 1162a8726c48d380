"""What the doctor concludes from failing runs: a client that they share, their own bug, or a server's fault."""

from __future__ import annotations

import socket
import socketserver
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from greenworker.execution.scheduling.symptoms import REFUSAL
from tests.support.execution.advice import facts_of, proposal, report, sections_of
from tests.support.execution.isolation import shop
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene
from tests.support.worker import Worker

full = pytest.mark.full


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


def fragile_shop(scene: Scene, *arguments: str) -> Worker:
    (scene.folder / "fragile_shop.py").write_text(load_program("isolation/fragile_shop"))
    return shop(scene, "celery", "--include", "fragile_shop", *arguments)


def run_all(scene: Scene, name: str, *args: object, count: int) -> list:
    return [scene.outcome(each) for each in scene.send(name, *args, count=count)]


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene) -> Iterator[Scene]:
    scene = open_module_scene("redis", results="redis")
    with fragile_shop(scene, "-P", "gevent", "-c", "20") as worker:
        scene.workers.append(worker)
        yield scene


def errors_of(scene: Scene, name: str, runs: int) -> dict[str, int]:
    """Return the kinds of the task's bad runs. The worker counts a run after it has stored the result."""
    wait_until(lambda: facts_of(scene, f"tests.{name}")["tally"]["ended"] >= runs)
    return facts_of(scene, f"tests.{name}")["tally"]["errors"]


def test_green_task_with_one_global_socket_suits_children(scene: Scene, ftp_port: int) -> None:
    scene.run("raises", ftp_port)
    assert any(isinstance(each, Exception) for each in run_all(scene, "raises", ftp_port, count=20))
    run_all(scene, "has_bug", count=5)
    tasks = report(scene)["tasks"]
    assert (tasks["tests.raises"]["behavior"], tasks["tests.raises"]["suits"]) == ("fails when green", "process")
    assert tasks["tests.has_bug"]["behavior"] != "fails when green"


@full
def test_task_with_one_global_socket_never_fails_in_a_prefork_project(open_scene: OpenScene, ftp_port: int) -> None:
    scene = open_scene("redis", results="redis")
    with fragile_shop(scene):
        for name in "raises", "warns":
            assert {type(each) for each in run_all(scene, name, ftp_port, count=50)} == {int}
        sections = sections_of(proposal(scene))
    assert not sections.keys() & {"task tests.raises", "task tests.warns"}, "only the owner may turn them green"


def test_a_future_of_another_loop_is_a_sign_of_sharing(scene: Scene) -> None:
    run_all(scene, "awaits_foreign_future", count=1)
    assert errors_of(scene, "awaits_foreign_future", 1) == {"attached to a different loop": 1}


def test_a_closed_port_and_an_error_of_a_server_are_refusals(scene: Scene) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert "refused" in str(run_all(scene, "is_refused", closed.getsockname()[1], count=1))
    with HTTPServer(("127.0.0.1", 0), Broken) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        (outcome,) = run_all(scene, "is_refused", server.server_port, count=1)
        server.shutdown()
    assert isinstance(outcome, OSError)
    assert errors_of(scene, "is_refused", 2).keys() == {REFUSAL.kind}


def test_rejected_mail_is_a_refusal(scene: Scene) -> None:
    assert "No such user" in str(run_all(scene, "mails_nobody", count=1))
    assert errors_of(scene, "mails_nobody", 1) == {REFUSAL.kind: 1}


def test_polling_by_retry_is_no_failure(scene: Scene) -> None:
    scene.run("polls", 3)
    scene.run("retries_quietly", 3)
    assert errors_of(scene, "polls", 4) == {}
    assert sum(errors_of(scene, "retries_quietly", 4).values()) == 3
