"""Flower 2 with a real worker: its pages show the node, its tasks and its pool, and its buttons work."""

from __future__ import annotations

import json
import subprocess
import sys
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from greenworker import App
from greenworker.settings import load_settings
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.servers.rabbitmq import free_port
from tests.support.worker import Worker, environment

START_TIMEOUT = 20.0
NODE = "shop@lab"
TASKS = load_program("flower/tasks")


@dataclass
class Flower:
    """A Flower that monitors the node NODE, and that node's app."""

    address: str
    app: App

    def get(self, path: str) -> Any:
        """Return the response of an API path."""
        return json.loads(self.page(path))

    def page(self, path: str) -> str:
        with urllib.request.urlopen(self.address + path, timeout=10.0) as response:
            return str(response.read().decode())

    def press(self, path: str, **values: object) -> str:
        """POST as a button does, and return Flower's message, also for an error."""
        data = urllib.parse.urlencode(values).encode()
        try:
            with urllib.request.urlopen(self.address + path, data, timeout=10.0) as response:
                return str(response.read().decode())
        except urllib.error.HTTPError as exc:
            return f"{exc.code} {exc.read().decode()}"

    def node(self) -> dict[str, Any]:
        """Refresh and return Flower's data on the node. It keeps the old data if the reply takes over a second."""
        answers: dict[str, dict[str, Any]] = self.get(f"/api/workers?refresh=1&workername={NODE}")
        return answers[NODE]

    def queues(self) -> set[str]:
        """Return the queues that the node consumes."""
        return {queue["name"] for queue in self.node()["active_queues"]}

    def state_of(self, task_id: str) -> str | None:
        """Return a task's state according to its events."""
        tasks: dict[str, dict[str, Any]] = self.get("/api/tasks")
        return tasks.get(task_id, {}).get("state")


@pytest.fixture(scope="module", params=["rabbitmq", pytest.param("redis", marks=pytest.mark.full)])
def flower(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Flower]:
    url = request.getfixturevalue(f"{request.param}_module_url")
    folder: Path = tmp_path_factory.mktemp("flower")
    port = free_port()
    command = [sys.executable, "-m", "celery", f"--broker={url}", "flower", f"--port={port}", "--address=127.0.0.1"]
    ini = {"worker": {"concurrency": 5}, "broker": {"url": url}, "results": {"url": "none"}, "events": {"tasks": "yes"}}
    app = App("client", settings=load_settings(overrides={("broker", "url"): url}, environ={}), set_as_current=False)
    with (
        Worker(folder, app="shop:app", ini=ini, files={"shop.py": TASKS}, arguments=["-n", NODE]),
        (folder / "flower.log").open("w") as log,
        subprocess.Popen(
            command, cwd=folder, env=environment(folder, {"FLOWER_UNAUTHENTICATED_API": "true"}), stdout=log, stderr=log
        ) as process,
        app,
    ):
        shown = Flower(f"http://127.0.0.1:{port}", app)
        try:
            wait_until(lambda: _knows_the_node(shown), START_TIMEOUT, "Flower to show the node")
            yield shown
        finally:
            process.kill()


def _knows_the_node(flower: Flower) -> bool:
    try:
        return NODE in flower.page("/workers") and "stats" in flower.node()
    except (OSError, KeyError):  # it is not listening yet, or has not discovered the node
        return False


def test_pages_show_the_node_and_its_details(flower: Flower) -> None:
    node = flower.node()
    assert node["stats"]["pool"]["max-concurrency"] == 5
    assert [queue["name"] for queue in node["active_queues"]] == ["celery"]
    assert any(name.startswith("shop.add") for name in node["registered"])
    page = flower.page(f"/worker/{NODE}").lower()
    for shown in (NODE, "shop.add", "greenworker:gevent"):
        assert shown in page


def test_pages_show_tasks_in_their_states(flower: Flower) -> None:
    done, failed = flower.app.send_task("shop.add", (2, 3)), flower.app.send_task("shop.fail")
    wait_until(lambda: flower.state_of(done.id) == "SUCCESS", what="the task that succeeds")
    wait_until(lambda: flower.state_of(failed.id) == "FAILURE", what="the task that fails")
    assert "no stock left" in flower.page(f"/task/{failed.id}")


def test_buttons_work(flower: Flower) -> None:
    flower.press(f"/api/worker/pool/grow/{NODE}", n=3)
    flower.press(f"/api/worker/pool/shrink/{NODE}", n=1)
    wait_until(lambda: flower.node()["stats"]["pool"]["max-concurrency"] == 7, what="the pool's new size")
    flower.press(f"/api/worker/queue/add-consumer/{NODE}", queue="mail")
    wait_until(lambda: flower.queues() == {"celery", "mail"}, what="the added queue")
    flower.press(f"/api/worker/queue/cancel-consumer/{NODE}", queue="mail")
    wait_until(lambda: flower.queues() == {"celery"}, what="the cancelled queue to be gone")
    assert "--autoscale MAX,MIN" in flower.press(f"/api/worker/pool/autoscale/{NODE}", min=1, max=9)


def test_terminate_button_stops_a_task(flower: Flower) -> None:
    sent = flower.app.send_task("shop.wait")
    wait_until(lambda: flower.state_of(sent.id) == "STARTED", what="the task to start")
    flower.press(f"/api/task/revoke/{sent.id}", terminate="true")
    wait_until(lambda: flower.state_of(sent.id) == "REVOKED", what="the task to be revoked")
