"""What one worker's HTTP API reports about other nodes, the queues, the broker and the result backend."""

from __future__ import annotations

import json
import re
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from greenworker.cli import main
from tests.conftest import skip_or_fail
from tests.support import speed
from tests.support.monitoring import browser
from tests.support.monitoring.dashboard import go, picture, reload, text_of
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import BROKERS, OpenScene, Scene, node
from tests.support.servers import redis_server
from tests.support.servers.limited_service import Service
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.servers.redis_server import RedisServer
from tests.support.worker import Worker, run

pytestmark = pytest.mark.full

TOKEN = "0123456789abcdef"
HTTP = {"listen": "127.0.0.1:0", "token": TOKEN}
DEADLINE = 60.0  # several polls


class Site:
    """A client for a worker's HTTP API, which sends the token by default."""

    def __init__(self, worker: Worker) -> None:
        found = re.search(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))
        assert found is not None
        self.url = found[0]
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


@pytest.fixture(scope="module")
def hosts() -> Iterator[dict[str, str]]:
    with (
        Service(seconds=2).running() as busy,
        Service(capacity=0, retry_after=3_000).running() as paused,
        Service(seconds=0).running() as spent,
    ):
        yield {"busy": busy, "paused": paused, "spent": spent}


@pytest.fixture(scope="module")
def limit_store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with RedisServer(tmp_path_factory.mktemp("limits")) as server:
        yield server.url()


@pytest.fixture(scope="module", params=BROKERS)
def fleet(
    request: pytest.FixtureRequest, open_module_scene: OpenScene, hosts: dict[str, str]
) -> Iterator[tuple[Scene, Site, dict[str, str]]]:
    """A worker that serves HTTP, a second worker with limits on which tasks fail, and queues without a consumer."""
    store = {"store_url": request.getfixturevalue("limit_store")} if request.param == "rabbitmq" else {}
    scene = open_module_scene(request.param, cluster=store, **{"route tests.add": {"queue": "forgotten"}})
    sections = {"task tests.size": {"isolation": "process"}}
    limits = {
        f"host {hosts['busy']}": {"max_running": 3, "rate_limit": "500/m", "rate_scope": "cluster"},
        f"host {hosts['paused']}": {"max_running": 1, "obey_retry_after": "yes"},
        f"host {hosts['spent']}": {"rate_limit": "1/s, 2/d"},
        "limit limited.hourly": {"rate_limit": "1/h"},
        "limit limited.daily": {"rate_limit": "10/s, 2/d", "rate_scope": "cluster"},
        "limit limited.per_customer": {"rate_limit": "10/s, 2/d per argument customer"},
        "limit limited.ordered": {"ordered": "no" if request.param == "rabbitmq" else "per argument customer"},
    }
    (scene.folder / "limited.py").write_text(load_program("page/limited"))
    scene.send("add", 1, 2, count=4, queue="mistyped")
    far = scene.worker("far", worker={"queues": "far"}, arguments=["-I", "limited"], **limits)
    with scene.worker(http=HTTP, **sections) as worker, far:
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
        far.kill()  # a warm shutdown would wait for the calls to the closed hosts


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


def test_tasks_in_a_mistyped_queue_are_counted(fleet: tuple[Scene, Site, dict[str, str]]) -> None:
    scene, site, _ = fleet
    if scene.url.startswith("amqp"):
        return  # AMQP cannot list queues
    status = site.wait("/status", lambda found: "mistyped" in [queue["name"] for queue in found["queues"]])
    (queue,) = [queue for queue in status["queues"] if queue["name"] == "mistyped"]
    assert (queue["depth"], queue["consumers"]) == (4, 0) and queue["oldest_age"] > 0
    (finding,) = [each for each in status["findings"] if "mistyped" in each["text"]]
    assert finding["text"].startswith("4 task(s) wait in mistyped, which the app does not declare")
    scene.send("add", 1, 2, queue="typo")
    sent_at = time.monotonic()
    site.wait("/status", lambda found: "typo" in [queue["name"] for queue in found["queues"]])
    speed.at_most(time.monotonic() - sent_at, 30.0, "seconds until a new queue is listed")


# These backlogs stay, so this is the last test of ``fleet``.
@pytest.mark.timeout(300)
def test_limits_of_another_worker_are_shown_with_their_backlogs(
    fleet: tuple[Scene, Site, dict[str, str]], hosts: dict[str, str], request: pytest.FixtureRequest
) -> None:
    scene, site, _ = fleet
    can_order = not scene.url.startswith("amqp")
    expected = {  # by task and key: the limit, the tasks that wait, the hours that they need, and a pause
        ("paused", ""): (f"host {hosts['paused']}", 4, 0.8, "(Retry-After)"),
        ("spent", ""): (f"host {hosts['spent']}", 6, 72, "quota is used up"),
        ("hourly", ""): ("rate_limit of limited.hourly", 11, 11, ""),
        ("daily", ""): ("rate_limit of limited.daily", 58, 29 * 24, "quota is used up"),
        ("per_customer", "customer=acme"): ("rate_limit of limited.per_customer", 8, 96, "quota is used up"),
    }

    def send(task: str, argument: str, count: int) -> None:
        """Each has its own queue, because the shares of the names in a queue are only estimated."""
        scene.send(f"limited.{task}", argument, count=count, queue=task)
        scene.client.control.add_consumer(task, destination=[node("far")])

    send("paused", hosts["paused"], 5)
    send("spent", hosts["spent"], 8)
    send("hourly", "", 12)
    send("daily", "", 60)
    send("per_customer", "acme", 10)
    if can_order:
        send("ordered", "initech", 7)
        expected["ordered", "customer=initech"] = ("order of limited.ordered", 7, 0.8, "waits for its retry")

    def rows_of(status: Any) -> dict[tuple[str, str], Any]:
        return {(row["tasks"][0].removeprefix("limited."), row["key"]): row for row in status["limited"]}

    def has_settled(status: Any) -> bool:
        found = {name: (row["limit"], row["waiting"], bool(row["note"])) for name, row in rows_of(status).items()}
        return found == {name: (limit, count, bool(note)) for name, (limit, count, _, note) in expected.items()}

    rows = rows_of(site.wait("/status", has_settled))
    for name, (_, _, hours, note) in expected.items():
        assert rows[name]["seconds"] / 3600 == pytest.approx(hours, abs=0.5) and note in rows[name]["note"], rows[name]
    public = site.wait("/status", has_settled) and site.get("/status", False).text
    assert "limited.per_customer" in public and not re.search("acme|initech", public)

    send("busy", hosts["busy"], 400)
    status = site.wait("/status", lambda found: not rows_of(found).get(("busy", ""), {}).get("is_lower_bound", True))
    busy = rows_of(status)["busy", ""]
    assert busy["terms"] == ["3 at once in each worker", "500/m across all workers"]
    assert busy["waiting"] > 200 and busy["seconds"] > busy["waiting"] / 3  # three calls take two seconds

    services = {each["host"]: each for each in status["services"]}
    assert services[hosts["busy"]]["terms"] == busy["terms"] and services[hosts["busy"]]["tasks"] == ["limited.busy"]
    assert services[hosts["spent"]]["waiting"] and "quota is used up" in services[hosts["spent"]]["pause"]
    assert "Retry-After" in services[hosts["paused"]]["pause"]
    assert hosts["busy"] not in site.get("/metrics").text  # each supervisor has the metrics of its own workers
    printed = run(scene.folder, "inspect", "services", "-b", scene.url, "-d", node("far"), "--timeout", "20").stdout
    for text in *busy["terms"], "1/s, 2/d in each worker", "Retry-After":
        assert text in printed

    vitals = scene.client.control.broadcast("vitals", reply=True, destination=[node("far")], timeout=20)[0][node("far")]
    assert vitals["tasks"]["limited.spent"]["waits_for"] == "host"  # so they are not reported as hanging

    skip_or_fail(request, browser.missing())
    with browser.Browser(scene.folder / "browser") as page:
        page.open(site.url)
        reload(page, TOKEN)
        for view, table, texts in (
            ("overview", "limited", ["customer=acme", "about 11 h", f"host {hosts['busy']}"]),
            ("services", "service-hosts", [*busy["terms"], "quota is used up", "Retry-After"]),
        ):
            go(page, view)
            for width in 1280, 390:
                page.resize(width, 800)
                page.wait_for(f"{texts}.every(text => {text_of(table)}.includes(text))", DEADLINE)
                box = f"document.getElementById('{table}').parentElement"
                assert page.evaluate(f"{box}.scrollWidth <= {box}.clientWidth")
        assert not page.errors


@pytest.mark.timeout(300)
@pytest.mark.parametrize("broker", BROKERS)
def test_each_unfinished_task_is_counted_once(
    open_scene: OpenScene, broker: str, hosts: dict[str, str], request: pytest.FixtureRequest, capsys
) -> None:
    store = {"store_url": request.getfixturevalue("limit_store")} if broker == "rabbitmq" else {}
    scene = open_scene(broker, cluster=store)
    limits = {
        "limit limited.hourly": {"rate_limit": "60/m, 2/h"},
        "limit limited.daily": {"rate_limit": "10/s, 4/d", "rate_scope": "cluster"},
        "limit limited.capped": {"max_running": 3, "running_scope": "cluster"},
        f"host {hosts['spent']}": {"rate_limit": "1/s, 2/d", "rate_scope": "cluster"},
        "limit limited.ordered": {"ordered": "no" if broker == "rabbitmq" else "per argument customer"},
    }
    sent = {"hourly": 24, "daily": 16, "capped": 20, "spent": 40, "ordered": 7}
    (scene.folder / "limited.py").write_text(load_program("page/limited"))
    settings = {"arguments": ["-I", "limited"], "worker": {"queues": ",".join([*sent, "later"]), "concurrency": 20}}
    (web,) = scene.start("web", http=HTTP, **settings, **limits)
    scene.start("far", **settings, **limits)
    for task, count in sent.items():
        scene.send(f"limited.{task}", hosts["spent"], count=count, queue=task)
    for countdown in 280, 7_200:
        scene.fill("work", count=5, queue="later", countdown=countdown)
    site = Site(web)

    def printed(*command: str) -> Any:
        main.run([*command, "--json", "-C", str(scene.folder / "client.ini")])
        return json.loads(capsys.readouterr().out)

    def count_running() -> int:
        return sum(each.get("running", 0) for each in site.get("/fleet").json()["nodes"])

    def adds_up(status: Any) -> bool:
        finished = len(site.get("/tasks", state="SUCCESS").json().get("tasks", ()))
        waiting = sum(queue["waiting"] or 0 for queue in status["queues"])
        unfinished = waiting + (status["delayed"] or 0) + count_running()
        return finished >= 8 and finished + unfinished == sum(sent.values()) + 10

    def agrees_with_the_command(status: Any) -> bool:
        listed = printed("queues")["queues"]
        expected = {name: ((each["depth"] or 0) + each["prefetched"], each["delayed"]) for name, each in listed.items()}
        return {queue["name"]: (queue["waiting"], queue["delayed"]) for queue in status["queues"]} == expected

    status = site.wait("/status", lambda status: adds_up(status) and agrees_with_the_command(status))
    demand = {queue["name"]: queue["demand"] for queue in status["queues"]}
    assert (demand["daily"], demand["capped"], demand["later"]) == (0, 3, 0)
    assert demand["hourly"] >= 20  # more workers would help

    # The chart does not depend on whether the nodes have been asked.
    on_broker = sum(queue["depth"] for queue in status["queues"])
    site.wait("/history", lambda found: found["points"] and found["points"][-1]["waiting"] == on_broker)

    spent = "12 task(s) of limited.daily wait for the rate_limit of limited.daily (10/s, 4/d across all workers)"
    site.wait("/status", lambda found: any(each["text"].startswith(spent) for each in found["findings"]))
    wait_until(lambda: any(each["text"].startswith(spent) for each in printed("doctor")["findings"]), DEADLINE)

    if broker != "rabbitmq":
        (head,) = site.wait("/tasks?state=RETRY", lambda found: found["tasks"])["tasks"]
        assert printed("task", head["id"])["due"] == pytest.approx(time.time() + 3_000, abs=300)

    skip_or_fail(request, browser.missing())
    with browser.Browser(scene.folder / "browser") as page:
        page.open(site.url)
        reload(page, TOKEN)
        figures = "['waiting', 'delayed', 'running'].map(name => document.querySelector(`#figures [data-of=${name}]`))"
        finished = len(site.get("/tasks", state="SUCCESS").json()["tasks"])
        total = f"{figures}.reduce((total, each) => total + +each.textContent, 0)"
        page.wait_for(f"{total} === {sum(sent.values()) + 10 - finished}", DEADLINE)
        page.wait_for(f"/at least [23] days/.test({text_of('limited')})")
        at_least = re.search(r"(?ms)^function atLeast.*?^}", site.get("/").text)[0]
        assert page.evaluate(f"[3.9 * 86400, 45.9].map({at_least})") == ["at least 3 days", "at least 45 s"]
        picture(page, f"counts-{broker}")
        assert not page.errors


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


@pytest.mark.timeout(300)
def test_frozen_redis_gets_no_other_worker_blamed(open_scene: OpenScene, tmp_path: Path) -> None:
    with RedisServer(tmp_path / "broker") as broker:
        scene = open_scene(url=broker.url(), cluster={"heartbeat_interval": "3s"})
        (web,) = scene.start("web", http=HTTP)
        scene.start("far", worker={"queues": "far"})
        site = Site(web)
        site.wait("/fleet", lambda found: len(found["nodes"]) == 2)
        web.wait_for_line(f"joined: {node('far')}")
        seen: set[str] = set()

        def is_reported(status: Any) -> bool:
            seen.update(each["text"] for each in status["findings"])
            return bool(status["queues_fault"] and status["why"])

        broker.send(signal.SIGSTOP)
        try:
            site.wait("/status", is_reported)
        finally:
            broker.send(signal.SIGCONT)
        site.wait("/fleet", lambda found: [each.get("state") for each in found["nodes"]] == [None, None])
        site.wait("/status", lambda status: not is_reported(status))
        assert not [text for text in seen if node("far") in text or "has not answered" in text]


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
