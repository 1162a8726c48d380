"""What one worker's HTTP API reports about other nodes, the queues, the broker and the result backend."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.support.polling import wait_until
from tests.support.scene import BROKERS, OpenScene, Scene, node
from tests.support.servers import redis_server
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.servers.redis_server import RedisServer
from tests.support.worker import Worker

pytestmark = pytest.mark.full

TOKEN = "0123456789abcdef"
HTTP = {"listen": "127.0.0.1:0", "token": TOKEN}
DEADLINE = 60.0  # several polls


class Site:
    """A client for a worker's HTTP API, which sends the token by default."""

    def __init__(self, worker: Worker) -> None:
        found = re.search(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))
        assert found is not None
        self._client = httpx.Client(base_url=found[0], auth=("for", "the proxy"), timeout=15.0)

    def get(self, path: str, token: bool = True, **query: str) -> httpx.Response:
        headers = {"Connection": "close", **({"X-Greenworker-Token": TOKEN} if token else {})}
        return self._client.get(path, params=query or None, headers=headers)

    def wait(self, path: str, condition: Callable[[Any], object]) -> Any:
        """Poll like an open dashboard, and return the first response that meets ``condition``."""
        answers: list[Any] = [None]

        def is_met() -> bool:
            self.get("/fleet")
            answer = self.get(path)
            answers[0] = answer.text.splitlines() if path == "/metrics" else answer.json()
            return answer.is_success and bool(condition(answers[0]))

        wait_until(is_met, DEADLINE, path, lambda: answers[0])
        return answers[0]

    def wait_for_metrics(self, *lines: str) -> None:
        self.wait("/metrics", lambda found: {f"greenworker_{line}" for line in lines} <= set(found))


@pytest.fixture(scope="module", params=BROKERS)
def fleet(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[tuple[Scene, Site, dict[str, str]]]:
    """A worker that serves HTTP, a second worker on which tasks fail, and a queue without a consumer."""
    scene = open_module_scene(request.param, **{"route tests.add": {"queue": "forgotten"}})
    sections = {"task tests.size": {"isolation": "process"}}
    with scene.worker(http=HTTP, **sections) as worker, scene.worker("far", worker={"queues": "far"}):
        scene.send("add", 1, 2, count=5, queue="forgotten")
        ids = {
            "failed": scene.send("fail", "secret", queue="far")[0],
            "delayed": scene.send("work", queue="far", countdown=20 * 60)[0],
            "parked": scene.send("work", countdown=30 * 60)[0],
            "running": scene.send("held", str(scene.folder / "gate"), queue="far")[0],
        }
        scene.wait_notes(30, *scene.send("gives_up", count=10, queue="far"), timeout=DEADLINE)  # saves a poll
        yield scene, Site(worker), ids
        (scene.folder / "gate").touch()


def test_fleet_lists_nodes_and_errors_of_all_workers(fleet: tuple[Scene, Site, dict[str, str]]) -> None:
    _, site, ids = fleet
    found = site.wait("/fleet", lambda found: sum(group["count"] for group in found["errors"]) == 31)
    assert {each["name"]: each["queues"] for each in found["nodes"]}[node("far")] == ["far"]
    groups = {(each["name"], each["state"]): each for each in found["errors"]}
    assert groups["tests.gives_up", "RETRY"]["streak"] == 20
    failure = groups["tests.fail", "FAILURE"]
    assert (failure["ids"], failure["node"]) == ([ids["failed"]], node("far")) and "secret" in failure["error"]
    group = {key: failure[key] for key in ("node", "name", "state", "exception")}
    wait_until(lambda: "raise ShopError" in site.get("/traceback", **group).text, DEADLINE)
    assert site.get("/traceback", False, **group).status_code == 401
    assert "secret" not in site.get("/fleet", False).text


def test_search_finds_tasks_on_other_nodes(fleet: tuple[Scene, Site, dict[str, str]]) -> None:
    _, site, ids = fleet
    (task,) = site.wait(f"/tasks?search={ids['failed']}", lambda found: found["tasks"])["tasks"]
    assert (task["state"], task["node"]) == ("FAILURE", node("far")) and "secret" in task["error"]
    wait_until(lambda: "ShopError" in site.get("/tasks", False, search="tests.fail").text, DEADLINE)
    assert "secret" not in site.get("/tasks", False, search="tests.fail").text
    site.wait("/tasks?state=STARTED", lambda found: ids["running"] in [task["id"] for task in found["tasks"]])
    wait_until(lambda: "in held" in site.get("/stack", id=ids["running"], node=node("far")).text, DEADLINE)


def test_metrics_count_unconsumed_queues_and_delayed_tasks(fleet: tuple[Scene, Site, dict[str, str]]) -> None:
    scene, site, ids = fleet
    site.wait_for_metrics(
        'queue_messages{queue="forgotten"} 5.0',
        'queue_consumers{queue="forgotten"} 0.0',
        'queue_consumers{queue="far"} 1.0',
        'queue_paused{queue="far"} 0.0',
        *([] if scene.url.startswith("postgresql") else ['broker_alarm{resource="disk"} 0.0']),  # it has none
        "tasks_delayed 2.0",
    )
    if not scene.url.startswith("amqp"):  # RabbitMQ's delay queues cannot be read
        site.wait("/delayed", lambda found: [task["id"] for task in found["tasks"]] == [ids["delayed"], ids["parked"]])


def test_metrics_count_child_processes(fleet: tuple[Scene, Site, dict[str, str]]) -> None:
    scene, site, _ = fleet
    scene.send("size", "text")
    site.wait_for_metrics('task_isolated{task="tests.size"} 1.0', "children 1.0", "tasks_waiting_for_child 0.0")
    isolation = site.get("/status").json()["isolation"]
    assert isolation["tasks"] == [{"name": "tests.size", "reason": "isolation = process"}]
    assert "tests.add" in [task["name"] for task in isolation["green_tasks"]]


def test_queue_depths_are_recorded_without_open_dashboard(open_scene: OpenScene) -> None:
    scene = open_scene("sqlite", **{"route tests.add": {"queue": "forgotten"}})
    scene.send("add", 1, 2, count=5, queue="forgotten")
    with scene.worker(http=HTTP) as worker:
        site = Site(worker)  # /history starts no polling
        wait_until(lambda: '"depths": {"forgotten": 5}' in site.get("/history").text, DEADLINE)


def test_celery_worker_is_listed_and_counted_as_consumer(open_scene: OpenScene) -> None:
    scene = open_scene("redis")
    with scene.worker(http=HTTP) as worker, scene.celery_worker("old", "-Q", "legacy"):
        site = Site(worker)
        site.wait("/fleet", lambda found: ("old@lab", "celery") in [(n["name"], n["kind"]) for n in found["nodes"]])
        site.wait_for_metrics('queue_consumers{queue="legacy"} 1.0')
        assert site.wait("/tasks?search=anything", bool) == {"tasks": []}


@pytest.mark.parametrize(
    "app", [None, "tests.support.celery_compat.celery_tasks:app"], ids=["own app", "Celery project"]
)
def test_result_backend_outage_is_reported(open_scene: OpenScene, tmp_path: Path, app: str | None) -> None:
    with RedisServer(tmp_path / "backend") as backend:
        scene = open_scene("redis", results=backend.url())
        with scene.worker(http=HTTP, app=app, environ={"BROKER": scene.url, "BACKEND": backend.url()}) as worker:
            site = Site(worker)
            backend.kill()
            scene.send("shop.add" if app else "add", 1, 2)
            assert str(backend.port) in site.wait("/status", lambda found: found["results_fault"])["results_fault"]
            assert str(backend.port) not in site.get("/status", False).json()["results_fault"]
            site.wait_for_metrics("results_failing 1.0")
            backend.start()
            site.wait_for_metrics("results_failing 0.0")


def test_redis_evictions_are_reported(open_scene: OpenScene, tmp_path: Path) -> None:
    with (
        RedisServer(tmp_path / "broker", options={"maxmemory": "8mb", "maxmemory-policy": "volatile-lru"}) as broker,
        open_scene(url=broker.url()).worker(http=HTTP) as worker,
        redis_server.client(broker.url(1)) as client,
    ):
        site = Site(worker)
        site.wait_for_metrics("broker_evicted_keys_total 0.0")
        for number in range(200):
            client.set(f"cached-{number}", "x" * 50_000, ex=600)
        client.flushdb()
        assert site.wait("/status", lambda found: found["broker"]["evicted_at"])["broker"]["evicted_keys"] > 0


def test_rabbitmq_memory_alarm_is_reported(open_scene: OpenScene, tmp_path: Path, rabbitmq: RabbitMQ) -> None:
    server = RabbitMQ(tmp_path / "rabbitmq")
    server.start()
    try:
        with open_scene(url=server.url).worker(http=HTTP) as worker:
            site = Site(worker)
            for limit, raised in (1_000_000, 1.0), (4_000_000_000, 0.0):
                server.evaluate(f"vm_memory_monitor:set_vm_memory_high_watermark({{absolute, {limit}}}).")
                site.wait_for_metrics(f'broker_alarm{{resource="memory"}} {raised}')
    finally:
        server.kill()
