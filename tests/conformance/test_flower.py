"""Flower 2 beside a real worker: its pages show the node, its tasks and its pool, and what its buttons send works."""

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
from tests.support.rabbitmq import free_port
from tests.support.worker import Worker, environment

START_TIMEOUT = 20.0
NODE = "shop@lab"
TASKS = load_program("flower/tasks")


@dataclass
class Flower:
    """A Flower that looks at the node NODE, and the app whose tasks that runs."""

    address: str
    app: App

    def get(self, path: str) -> Any:
        """What an address of its API answers."""
        return json.loads(self.page(path))

    def page(self, path: str) -> str:
        with urllib.request.urlopen(self.address + path, timeout=10.0) as response:
            return str(response.read().decode())

    def press(self, path: str, **values: object) -> str:
        """What a button of its pages does: a POST; returns what Flower says of it, also of a refusal."""
        data = urllib.parse.urlencode(values).encode()
        try:
            with urllib.request.urlopen(self.address + path, data, timeout=10.0) as response:
                return str(response.read().decode())
        except urllib.error.HTTPError as exc:
            return f"{exc.code} {exc.read().decode()}"

    def node(self) -> dict[str, Any]:
        """What it knows of the node, asked anew. It keeps an old answer if the new one takes more than a second."""
        answers: dict[str, dict[str, Any]] = self.get(f"/api/workers?refresh=1&workername={NODE}")
        return answers[NODE]

    def queues(self) -> set[str]:
        """The queues that the node takes tasks from."""
        return {queue["name"] for queue in self.node()["active_queues"]}

    def state_of(self, task_id: str) -> str | None:
        """The state of a task, as its events have told it."""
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
    except (OSError, KeyError):  # it does not listen yet, or has not heard of the node
        return False


def test_pages_show_the_node_and_what_it_is(flower: Flower) -> None:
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


def test_the_button_that_terminates_a_task(flower: Flower) -> None:
    sent = flower.app.send_task("shop.wait")
    wait_until(lambda: flower.state_of(sent.id) == "STARTED", what="the task to start")
    flower.press(f"/api/task/revoke/{sent.id}", terminate="true")
    wait_until(lambda: flower.state_of(sent.id) == "REVOKED", what="the task to be revoked")
