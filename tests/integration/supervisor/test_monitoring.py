"""A worker's HTTP API: what it shows with and without the token, its actions, and its responses while blocked."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

import httpx
import pytest

from greenworker.errors import EXIT_OK
from tests.support import speed
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene, Scene, node
from tests.support.worker import Worker

TOKEN = "0123456789abcdef"
GATED = load_program("monitoring/gated")


@pytest.fixture(scope="module")
def scene(open_module_scene: OpenScene) -> Scene:
    opened = open_module_scene("sqlite", worker={"concurrency": 5}, http={"listen": "127.0.0.1:0", "token": TOKEN})
    (opened.folder / "gated.py").write_text(GATED)
    return opened


@pytest.fixture(scope="module")
def worker(scene: Scene) -> Iterator[Worker]:
    with scene.worker(arguments=["-I", "gated"]) as worker:
        yield worker


@pytest.fixture
def visitor(worker: Worker) -> Iterator[httpx.Client]:
    """A client without the token."""
    url = re.search(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))
    assert url is not None
    with httpx.Client(base_url=url[0], timeout=15.0) as client:
        yield client


@pytest.fixture
def operator(visitor: httpx.Client) -> Iterator[httpx.Client]:
    headers = {"Authorization": f"Bearer {TOKEN}"}
    with httpx.Client(base_url=visitor.base_url, timeout=15.0, headers=headers) as client:
        yield client


def status(client: httpx.Client) -> Any:
    return client.get("/status").raise_for_status().json()


def test_outcomes_are_counted_and_error_texts_need_token(
    scene: Scene, visitor: httpx.Client, operator: httpx.Client
) -> None:
    scene.send("add", 1, 2, count=3)
    scene.send("fail", "<b>secret</b>")
    wait_until(lambda: status(visitor)["totals"]["failed"] == 1 and status(visitor)["totals"]["succeeded"] >= 3)
    assert "secret" not in json.dumps(status(visitor)) and "<b>secret</b>" in json.dumps(status(operator))
    lines = visitor.get("/metrics").text.splitlines()
    assert 'greenworker_task_outcomes_total{outcome="succeeded",task="tests.add"} 3.0' in lines
    assert 'greenworker_task_failures_total{exception="ShopError",task="tests.fail"} 1.0' in lines
    assert visitor.get("/livez").status_code == visitor.get("/readyz").status_code == 200


def order(client: httpx.Client, path: str, **fields: Any) -> str:
    """Post an action, and return its success message."""
    response = client.post(path, json=fields)
    assert response.status_code == 200, response.text
    return str(response.json()["ok"])


def test_api_terminates_tasks_pauses_queues_and_manages_dead_letters(scene: Scene, operator: httpx.Client) -> None:
    (slow,) = scene.send("work", 60.0)
    wait_until(lambda: operator.get("/running").json()["total"] == 1)
    (shown,) = operator.get("/running", params={"task": "tests.work"}).json()["running"]
    assert shown["id"] == slow and shown["args"] == "(60.0,) {}"
    assert "time.sleep(seconds)" in operator.get("/stack", params={"id": slow}).json()["stack"]
    order(operator, "/revoke", ids=[slow], terminate=True)
    wait_until(lambda: operator.get("/running").json()["total"] == 0)
    assert operator.get("/stack", params={"id": slow}).status_code == 404

    assert order(operator, "/pause", queue="celery") == "queue celery paused (1 node)"
    wait_until(lambda: operator.get("/readyz").status_code == 503)
    assert "all its queues are paused" in operator.get("/readyz").text
    scene.send("rejects")
    wait_until(lambda: status(operator)["queues"][0]["depth"] == 1)
    order(operator, "/resume", queue="celery")
    wait_until(lambda: operator.get("/dead", params={"queue": "celery"}).json()["total"] >= 1)
    (letter,) = operator.get("/dead", params={"queue": "celery"}).json()["letters"]
    assert letter["name"] == "tests.rejects" and letter["reason"] == "rejected"
    assert order(operator, "/dead/retry", queue="celery", ids=[letter["id"]]) == "1 message requeued"
    wait_until(lambda: operator.get("/dead", params={"queue": "celery"}).json()["letters"])
    assert order(operator, "/dead/drop", queue="celery", ids=[letter["id"]]) == "1 message deleted"


def test_invalid_requests_are_rejected_with_reason(visitor: httpx.Client, operator: httpx.Client) -> None:
    for path, content, told in (
        ("/pause", "{", "not valid JSON"),
        ("/pause", "[]", "queue"),
        ("/pause", '{"queue": "nowhere"}', "nowhere"),
        ("/revoke", '{"ids": [1]}', "a list of 1 to"),
        ("/dead/drop", '{"queue": "nowhere", "ids": ["a"]}', "expected a queue of these workers (celery)"),
        ("/nothing", "{}", "expected one of /pause"),
    ):
        answer = operator.post(path, content=content, headers={"Content-Type": "application/json"})
        assert answer.status_code in (400, 404, 409) and told in answer.json()["error"], answer.text
    assert visitor.post("/pause", json={"queue": "celery"}).status_code == 401
    assert visitor.get("/stack?id=1").status_code == visitor.get("/dead?queue=celery").status_code == 401
    assert operator.get("/running?limit=many").status_code == 400


def test_api_responds_and_names_task_while_worker_is_blocked(
    scene: Scene, visitor: httpx.Client, operator: httpx.Client
) -> None:
    gate = scene.folder / "gate"
    os.mkfifo(gate)
    (blocking,) = scene.send("gated.blocks", str(gate))
    wait_until(lambda: status(visitor)["processes"][0]["blocked_by"], 15.0)
    assert status(visitor)["processes"][0]["blocked_by"] == {"id": blocking, "name": "gated.blocks"}
    shown = visitor.get("/running").json()
    assert [each["id"] for each in shown["running"]] == [blocking] and "has been blocked for" in shown["silent"][0]
    assert "posix.open(gate" in operator.get("/stack", params={"id": blocking}).json()["stack"]
    assert operator.post("/pause", json={"queue": "celery"}).status_code == 503
    times = []
    for path in ("/livez", "/readyz", "/metrics", "/status") * 10:
        began = time.perf_counter()
        visitor.get(path)
        times.append(time.perf_counter() - began)
    speed.at_most(sorted(times)[20], 0.1, "median seconds for a request")
    with gate.open("w"):
        pass
    wait_until(lambda: not status(visitor)["processes"][0]["blocked_by"])


def test_reloaded_worker_keeps_name_and_counters(scene: Scene, worker: Worker, visitor: httpx.Client) -> None:
    before = status(visitor)
    scene.send("add", 1, 2)
    wait_until(lambda: status(visitor)["totals"]["succeeded"] == before["totals"]["succeeded"] + 1)
    worker.send(signal.SIGHUP)
    worker.wait_for_line(r"\bready\b", 20.0, count=2)
    scene.send("add", 1, 2)
    wait_until(lambda: status(visitor)["totals"]["succeeded"] == before["totals"]["succeeded"] + 2)
    assert status(visitor)["name"] == before["name"] == node("worker")
    assert worker.stop() == EXIT_OK


@pytest.mark.full
def test_readiness_reports_broker_outage_and_reconnects_are_counted(open_scene: OpenScene) -> None:
    scene = open_scene("redis", worker={"processes": 2})
    proxy, path = scene.proxy(), str(scene.folder / "http")
    worker = scene.worker(broker={"url": scene.through(proxy)}, http={"listen": f"unix:{path}"})
    transport = httpx.HTTPTransport(uds=path)
    with worker, httpx.Client(transport=transport, base_url="http://worker", timeout=15.0) as client:
        worker.wait_for_line("all 2 worker processes are ready", 20.0)
        wait_until(lambda: client.get("/readyz").text == "ok\n")
        proxy.refuse()
        proxy.cut()
        wait_until(lambda: client.get("/readyz").status_code == 503)
        assert client.get("/readyz").text.count("it has no connection to the broker") == 2
        assert client.get("/livez").status_code == 200
        proxy.refuse(False)
        wait_until(lambda: client.get("/readyz").text == "ok\n", 20.0)
        wait_until(lambda: re.search(r"^greenworker_reconnects_total [2-9]", client.get("/metrics").text, re.MULTILINE))


@pytest.mark.scale
@pytest.mark.timeout(1_200)
def test_million_requests_leak_no_memory_and_tasks_keep_running(open_scene: OpenScene) -> None:
    scene = open_scene("sqlite", results=True)
    path = str(scene.folder / "http")
    paths = ["/livez", "/readyz", "/nothing"] * 166 + ["/metrics", "/status"]
    requests = "".join(f"GET {each} HTTP/1.1\r\nHost: a\r\n\r\n" for each in paths).encode()

    def flood(times: int) -> None:
        with socket.socket(socket.AF_UNIX) as client, client.makefile("rb") as answers:
            client.settimeout(30.0)
            client.connect(path)
            for _ in range(times):
                client.sendall(requests)
                for _ in paths:
                    assert answers.readline().split()[1] in (b"200", b"404")
                    head = b"".join(iter(answers.readline, b"\r\n"))
                    answers.read(int(head.partition(b"Content-Length: ")[2].split()[0]))

    with scene.worker(http={"listen": f"unix:{path}"}) as worker, ThreadPoolExecutor() as clients:
        assert scene.run("add", 1, 2) == 3
        wait_until(lambda: httpx.Client(transport=httpx.HTTPTransport(uds=path)).get("http://a/readyz").is_success)
        flood(10)
        before = worker.rss_bytes
        floods = [clients.submit(flood, 500) for _ in range(4)]
        while wait(floods, timeout=1.0).not_done:
            assert scene.run("add", 1, 2) == 3
        for each in floods:
            each.result()
        assert worker.rss_bytes - before < 5_000_000
