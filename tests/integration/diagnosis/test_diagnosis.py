"""Surveys, task history and the ``queues``, ``task`` and ``doctor`` commands against a running worker."""

from __future__ import annotations

import json
import re
import subprocess
import time
from typing import Any

import pytest

from greenworker.app.remote.history import find_tasks
from greenworker.app.remote.survey import Survey, survey
from tests.support.monitoring.diagnosis import NODE, Shop, wait_for_value
from tests.support.polling import wait_until
from tests.support.scene import OpenScene

pytestmark = pytest.mark.quick_cases("rabbitmq")

QUICK = {("redis", "celery"), ("rabbitmq", "native")}
CASES = [
    pytest.param((broker, kind), id=f"{broker}-{kind}", marks=[] if (broker, kind) in QUICK else [pytest.mark.full])
    for broker in ("redis", "rabbitmq", "sqlite")
    for kind in ("native", "celery")
]


@pytest.fixture(scope="module", params=CASES)
def shop(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Any:
    """A worker without a result backend, and three tasks in a queue that it does not consume."""
    broker, kind = request.param
    shop = Shop(open_module_scene(broker), kind)
    worker = shop.start()
    for _ in range(3):
        shop.send("mail", queue="mail")
    yield shop
    worker.kill()


def surveyed(shop: Shop) -> Survey:
    return wait_for_value(lambda: found if (found := survey(shop.scene.client, timeout=0.3)).nodes else None)


def test_survey_finds_routed_queues_and_counts_delayed_and_dead_tasks(shop: Shop) -> None:
    before = surveyed(shop).delayed
    shop.wait_for(shop.send("retry", 300), "RETRY")
    shop.send("echo", 1, countdown=7200)
    shop.send("reject")
    wait_until(lambda: survey(shop.scene.client, ["celery"], nodes=False).queues[0].dead)
    found = wait_for_value(lambda: found if (found := surveyed(shop)).delayed == before + 2 else None)
    celery, mail = found.queues  # the client has no tasks, so "mail" comes from the worker's reply
    assert (mail.name, mail.depth, mail.consumers, mail.unconsumed) == ("mail", 3, 0, True)
    assert (celery.consumers, celery.nodes, celery.dead, celery.unconsumed) == (1, [NODE], 1, False)
    if shop.scene.url.startswith("amqp"):
        assert (mail.oldest, celery.delayed) == (None, None)
    else:
        assert mail.oldest is not None
        assert (celery.delayed, mail.delayed) == (before + 2, 0)
    assert found.broker.version
    assert found.broker.alarms == []


def test_history_records_results_errors_and_due_times(shop: Shop) -> None:
    assert shop.wait_for(shop.send("echo", 42), "SUCCESS")["result"] == "42"
    assert shop.wait_for(shop.send("echo", "x" * 1000), "SUCCESS")["result"] == "<str>"
    failed = shop.wait_for(shop.send("fail", "out of stock"), "FAILURE")
    assert (failed["exception"], failed["error"]) == ("ValueError", "out of stock")
    assert "raise ValueError(text)" in failed["traceback"]
    retried = shop.wait_for(shop.send("retry", 3600), "RETRY")
    assert retried["due"] == pytest.approx(time.time() + 3600, abs=60)
    control = shop.scene.client.control
    groups = {group["exception"]: group for group in control.inspect(NODE, 20.0).task_failures()}
    assert (groups["ValueError"]["ids"][0], groups["ConnectionError"]["state"]) == (failed["id"], "RETRY")
    [found] = find_tasks(control, surveyed(shop).nodes, "p.fai", n=1, timeout=20.0)
    assert found.items() >= {**failed, "node": NODE}.items()


def test_queues_flags_unconsumed_queue(shop: Shop) -> None:
    done = shop.run("queues")
    assert done.returncode == 0, done.stderr
    assert re.search(r"^mail +3 .* 0 +no consumer", done.stdout, re.MULTILINE), done.stdout


def test_task_shows_the_last_error_without_a_backend(shop: Shop) -> None:
    task_id = shop.send("fail", "out of \x1b[31mstock")
    shop.wait_for(task_id, "FAILURE")
    done = shop.run_with_workers("task", task_id)
    assert done.returncode == 0
    assert re.search(rf"FAILURE: .* ago on {NODE}", done.stdout), done.stdout
    assert "ValueError: out of \\x1b[31mstock" in done.stdout
    assert "raise ValueError(text)" in done.stdout


def test_doctor_names_the_fix_for_an_unconsumed_queue(shop: Shop) -> None:
    done = shop.run_with_workers("doctor", "--json")
    report = json.loads(done.stdout)
    [problem] = [each for each in report["findings"] if each["level"] == "problem"]
    assert (done.returncode, problem["text"]) == (1, "No worker consumes mail; 3 task(s) wait")
    assert "-Q mail" in problem["fix"]
    acks = [each["level"] for each in report["findings"] if each["check"] == "acks"]
    assert acks == ["warning" if shop.environ["KIND"] == "celery" else "ok"]


@pytest.mark.full
def test_task_finds_unknown_delayed_and_dead_tasks(shop: Shop) -> None:
    def look(task_id: str) -> Any:
        return json.loads(shop.run_with_workers("task", task_id, "--json").stdout)

    unknown = shop.run("task", "shop")  # part of the tasks' names, but no id
    assert unknown.returncode == 1
    assert re.search(r"UNKNOWN.*one of these queues.*mail +3", unknown.stdout, re.DOTALL), unknown.stdout
    [delayed] = shop.scene.fill("shop.echo", 1, countdown=7200)  # parked by the worker
    shop.wait_for(delayed, "SCHEDULED")
    assert look(delayed)["due"] == pytest.approx(time.time() + 7200, abs=60)
    if not shop.scene.url.startswith("amqp"):  # the sender parks it, so no worker sees it
        assert look(shop.send("echo", 1, countdown=7200))["state"] == "SCHEDULED"
    rejected = shop.send("reject")
    dead = wait_for_value(lambda: look(rejected)["dead_letter"])
    assert (dead["kind"], dead["reason"]) == ("rejected", "not for us")


@pytest.mark.full
def test_task_follow_exits_when_task_finishes(shop: Shop) -> None:
    gate = shop.scene.folder / "gate"
    command = shop.command("task", shop.send("hold", str(gate)), "--follow")
    with subprocess.Popen(command, stdout=subprocess.PIPE, **shop.process_options) as following:
        try:
            assert any(f"STARTED: running on {NODE}" in line for line in following.stdout)
            gate.touch()
            assert re.search(r"Result +'released'", following.stdout.read())
            assert following.wait(30) == 0
        finally:
            following.kill()
