"""A node keeps its name, queues and ``worker_ready`` state when its processes are reloaded or recycled."""

from __future__ import annotations

import signal
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from celery import Celery

from greenworker.errors import EXIT_UNAVAILABLE
from tests.support.celery_compat.celery_client import celery_client
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.worker import Worker

HOST = socket.gethostname()
WEB = f"web@{HOST}"
TIMEOUT = 30.0


@pytest.fixture(params=["redis", pytest.param("rabbitmq", marks=pytest.mark.full)])
def url(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(f"{request.param}_url"))


@pytest.fixture
def client(url: str) -> Iterator[Celery]:
    with celery_client(url, broker_pool_limit=10) as app:
        yield app


def web(folder: Path, url: str, *arguments: str) -> Worker:
    files, environ = {"project.py": load_program("handover/project")}, {"BROKER": url}
    return Worker(
        folder, app="project", name="web", files=files, environ=environ, arguments=arguments, start_timeout=TIMEOUT
    )


def ask(client: Celery, command: str, node: str = WEB, **arguments: Any) -> Any:
    """Return the node's reply. Retry, because a process reconnects when it takes over."""
    replies: list[Any] = []

    def replied() -> bool:
        replies.extend(client.control.broadcast(command, arguments, destination=[node], reply=True, timeout=3.0))
        return bool(replies)

    wait_until(replied, TIMEOUT)
    return replies[0][node]


def queues(client: Celery) -> dict[str, str]:
    return {queue["name"]: queue["exchange"]["name"] for queue in ask(client, "active_queues")}


def pid_in(line: str) -> int:
    return int(line.rsplit(maxsplit=1)[-1])


def test_reload_hands_node_over_to_new_process(tmp_path: Path, url: str, client: Celery) -> None:
    with web(tmp_path, url, "--processes", "1", "-Q", "celery,old") as worker:
        old = pid_in(worker.wait_for_line("^bound", TIMEOUT))
        ask(client, "add_consumer", queue="extra", exchange="extras")
        ask(client, "cancel_consumer", queue="old")
        client.send_task("hold")
        worker.wait_for_line("^holding", TIMEOUT)

        worker.send(signal.SIGHUP)
        worker.wait_for_line("Quiet: accepting no new work", TIMEOUT)
        assert [task["name"] for task in ask(client, "active", f"web.old-{old}@{HOST}")] == ["hold"]
        assert ask(client, "active") == []
        assert queues(client) == {"celery": "celery", "extra": "extras"}
        client.send_task("name", exchange="", routing_key="extra")
        child = pid_in(worker.wait_for_line(f"^ran as {WEB}", TIMEOUT))
        new = ask(client, "stats")["pid"]
        assert psutil.Process(new) in psutil.Process(child).parents()

        (tmp_path / "release").touch()
        worker.wait_for_line(f"^bound in {new}", TIMEOUT)
        assert (tmp_path / "ready").exists()
        assert ask(client, "stats")["pid"] == new != old
        assert worker.stop() == 0
    assert not (tmp_path / "ready").exists()
    assert "ERROR" not in worker.output


@pytest.mark.full
def test_recycled_processes_keep_their_names_and_reject_duplicates(tmp_path: Path, url: str, client: Celery) -> None:
    with web(tmp_path, url, "--processes", "2", "--worker-max-tasks", "1") as worker:
        worker.wait_for_line("all 2 worker processes are ready", TIMEOUT)
        for count in range(1, 4):
            before = {name: ask(client, "stats", name)["pid"] for name in (WEB, f"web-2@{HOST}")}
            client.send_task("name")
            worker.wait_for_line("Stopped; all running tasks finished", TIMEOUT, count=count)
            assert sum(ask(client, "stats", name)["pid"] != pid for name, pid in before.items()) == 1
        wait_until(lambda: len(client.control.ping()) == 2, TIMEOUT)
        for name in ("web", "web-2"):
            (tmp_path / name).mkdir()
            intruder = web(tmp_path / name, url, "-n", f"{name}@%h")
            intruder.launch()
            try:
                assert intruder.wait() == EXIT_UNAVAILABLE
            finally:
                intruder.kill()
    assert "took this node's name" not in worker.output


@pytest.mark.full
def test_added_queues_survive_a_reload_but_not_a_restart(tmp_path: Path, url: str, client: Celery) -> None:
    with web(tmp_path, url) as worker:
        ask(client, "add_consumer", queue="extra")
        ask(client, "pause", queue="extra")
        worker.send(signal.SIGHUP)
        worker.wait_for_line(f"^{WEB} ready", TIMEOUT, count=2)
        assert "ok" in ask(client, "resume", queue="extra")
        assert "Queue extra is not consumed: it was paused" in worker.output
    with web(tmp_path, url):
        assert list(queues(client)) == ["celery"]
