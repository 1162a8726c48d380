"""Incidents in a Celery project, as a real worker reports them and doctor judges them."""

from __future__ import annotations

import json
import re
import time
from contextlib import closing

import pytest
from celery import Celery

from greenworker.app.remote.survey import impatient_driver
from greenworker.broker.health import StrayQueue
from tests.support.monitoring.diagnosis import NODE, Shop, wait_for_value
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import BROKERS
from tests.support.servers import redis_server
from tests.support.servers.redis_server import RedisServer
from tests.support.tiers import quick_only


@pytest.fixture(scope="module", params=quick_only(BROKERS, "redis"))
def shop(request, open_module_scene):
    shop = Shop(open_module_scene(request.param), "celery")
    (shop.scene.folder / "shop.py").write_text(load_program("diagnosis/incidents"))
    sections = {"task shop.child": {"isolation": "process"}, "task shop.leak": {"isolation": "green"}}
    sections |= {f"task shop.{name}": {"thread_safe": "yes"} for name in ("green", "slow")}
    worker = shop.start(worker={"concurrency": 4, "children": 2}, **sections)
    yield shop
    worker.kill()


def vitals(shop):
    return shop.scene.client.control.inspect(NODE, 20.0).vitals()


def diagnose(shop, kind):
    """Run doctor until it has a finding of this kind. Return its exit code and the finding."""

    def attempt():
        done = shop.run("doctor", "--json")
        assert done.stdout, done.stderr
        return [(done.returncode, each) for each in json.loads(done.stdout)["findings"] if each["kind"] == kind]

    return wait_for_value(attempt)[0]


def wait_until_idle(shop):
    wait_until(lambda: not any(task["running"] or task["waiting"] for task in vitals(shop)["tasks"].values()), 60.0)


def test_an_idle_worker_does_not_count_its_queues(shop):
    wait_until(lambda: len(vitals(shop)["queues"]["celery"]) == 5)
    assert not (shop.scene.folder / "counted").exists()


@pytest.mark.quick_cases("green")
@pytest.mark.parametrize(("task", "state"), [("green", "All 4 slot(s)"), ("child", "All child processes")])
def test_hanging_tasks_are_a_problem_with_their_line(shop, task, state):
    gate = shop.scene.folder / task
    shop.wait_for(shop.send(task, "."), "SUCCESS")
    for _ in range(8):
        shop.send(task, str(gate))
    try:
        wait_until(lambda: (found := vitals(shop)["tasks"][f"shop.{task}"])["line"] and found["age"] > 1)
        code, found = diagnose(shop, "stuck")
        assert (code, found["level"]) == (1, "problem") and found["text"].startswith(state)
        assert f"of shop.{task} have lasted" in found["text"] and re.search(r"shop.py:\d+ \(wait\)$", found["text"])
        stacks = shop.scene.client.control.inspect(NODE, 20.0).stacks()
        assert any("time.sleep(0.2)" in each["stack"] for each in stacks.values())
    finally:
        gate.touch()
        wait_until_idle(shop)


@pytest.mark.full
def test_a_long_backlog_is_a_warning_with_its_tasks_and_bottleneck(shop):
    shop.scene.fill("shop.slow", count=1_000)
    try:
        wait_until(lambda: (node := vitals(shop))["busy"] >= node["slots"])
        code, found = diagnose(shop, "behind")
        assert (code, found["level"]) == (0, "warning")
        assert "the oldest for" in found["text"] and "100% shop.slow. The bottleneck is the number of" in found["text"]
        assert (shop.scene.folder / "counted").exists()
        sample = impatient_driver(shop.scene.client.settings).sample_tasks("celery", 5)
        assert sample == ([] if shop.scene.url.startswith("amqp") else ["shop.slow"] * 5)
    finally:
        shop.scene.client.control.purge()
        wait_until_idle(shop)


@pytest.mark.full
def test_a_schedule_without_beat_is_a_warning(shop):
    code, found = diagnose(shop, "no_beat")
    assert code == 0 and found["text"].endswith("have not run: often (shop.tick)")  # without celery.backend_cleanup


@pytest.mark.full
def test_a_beat_that_has_stopped_is_a_warning(shop):
    beat = shop.scene.start("beat", app="shop:app", environ=shop.environ, arguments=["-B", "-Q", "other"])[0]
    wait_until(lambda: shop.history("shop.tick"))
    assert "schedule" in shop.findings("ok")
    beat.kill()
    assert "Beat has stopped" in diagnose(shop, "no_beat")[1]["text"]


@pytest.mark.full
def test_a_leak_names_its_task(shop):
    def leak():
        shop.send("leak")
        time.sleep(0.1)  # the pace of the leak
        return vitals(shop)["leaks"]

    assert wait_for_value(leak)["worker"]["tasks"] == ["shop.leak"]


@pytest.mark.full
def test_tasks_in_another_database_or_prefix_are_found(open_scene, tmp_path):
    with RedisServer(tmp_path / "redis") as server:
        shop = Shop(open_scene(url=server.url(0)), "celery")
        for database, prefix, queue in (
            (0, "", "bulk_celery"),
            (0, "prod-", "celery"),
            (3, "", "celery"),
            (4, "", "celery"),
        ):
            with Celery(broker=server.url(database), set_as_current=False) as producer:
                producer.conf.broker_transport_options = {"global_keyprefix": prefix}
                producer.send_task("shop.echo", queue=queue, priority=database)
        with closing(redis_server.client(server.url(4))) as consumed:
            consumed.hset("unacked", "tag", "a message that a worker holds")
        strays = impatient_driver(shop.scene.client.settings).find_strays(["celery"])
        assert strays == [StrayQueue("celery", 0, "prod-", 1), StrayQueue("celery", 3, "", 1)]
        assert "a queue celery in database 3 of this Redis" in shop.findings("warning", workers=False)["queues"]
