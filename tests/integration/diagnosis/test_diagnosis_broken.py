"""What ``doctor``, ``queues`` and ``task`` report about broken and mixed deployments."""

from __future__ import annotations

import json
import re
import resource
import subprocess
from pathlib import Path

import pytest
from celery import chord

from greenworker.app.remote.survey import survey
from greenworker.cli import main
from tests.support.monitoring.diagnosis import Shop, wait_for_value
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import OpenScene
from tests.support.servers.rabbitmq import RabbitMQ, free_port
from tests.support.servers.redis_server import RedisServer, client
from tests.support.worker import run

pytestmark = pytest.mark.full


@pytest.mark.parametrize("command", ["queues", "doctor", "task"])
@pytest.mark.parametrize("scheme", ["redis", "amqp"])
def test_unreachable_broker_is_named_in_error(capsys: pytest.CaptureFixture[str], command: str, scheme: str) -> None:
    address = f"127.0.0.1:{free_port()}"
    assert main.run([command, *(["some-id"] if command == "task" else []), "-b", f"{scheme}://{address}"]) == 69
    assert address in "".join(capsys.readouterr())


def test_command_without_replies_names_its_broker(open_scene: OpenScene, capsys: pytest.CaptureFixture[str]) -> None:
    scene = open_scene("redis")
    for command in (["status"], ["inspect", "ping"], ["queues"]):
        main.run([*command, "-b", scene.url, "-t", "50ms"])
        assert scene.url in capsys.readouterr().err


@pytest.mark.usefixtures("redis_url")
def test_doctor_reports_redis_eviction_and_memory_alarm(open_scene: OpenScene, tmp_path: Path) -> None:
    with RedisServer(tmp_path / "redis", options={"maxmemory": "8mb", "maxmemory-policy": "allkeys-lru"}) as server:
        shop, redis = Shop(open_scene(url=server.url()), "native"), client(server.url())
        for number in range(1_000):
            redis.set(f"cache:{number}", b"x" * 10_000)
        assert "whole queues (allkeys-lru)" in shop.findings("problem", workers=False)["eviction"]
        assert "has evicted" in shop.findings("warning", workers=False)["eviction"]
        redis.config_set("maxmemory-policy", "noeviction")
        redis.config_set("maxmemory", "100mb")
        shop.send("mail", queue="mail")
        redis.config_set("maxmemory", "1mb")
        assert "memory alarm" in shop.findings("problem", workers=False)["alarms"]
        mail = json.loads(shop.run("queues", "--json").stdout)["queues"]["mail"]
        assert (mail["depth"], mail["consumers"]) == (1, None)


@pytest.mark.usefixtures("redis_url")
def test_checks_denied_by_managed_redis_are_reported_as_unknown(open_scene: OpenScene, tmp_path: Path) -> None:
    with RedisServer(tmp_path / "redis") as server:
        client(server.url()).execute_command("ACL", "SETUSER", "default", "-info", "-config", "-client")
        shop = Shop(open_scene(url=server.url()), "native")
        assert set(shop.findings("unknown", workers=False)) == {"alarms", "eviction"}


def test_rabbitmq_alarm_is_reported_without_blocking(open_scene: OpenScene, rabbitmq: RabbitMQ) -> None:
    shop = Shop(open_scene("rabbitmq"), "celery")
    shop.send("mail", queue="mail")
    rabbitmq.evaluate("vm_memory_monitor:set_vm_memory_high_watermark({absolute, 1000000}).")
    try:
        wait_until(lambda: survey(shop.scene.client, nodes=False).broker.alarms == ["memory"])
        assert set(shop.findings("problem", workers=False)) == {"alarms", "queues"}
    finally:
        rabbitmq.evaluate("vm_memory_monitor:set_vm_memory_high_watermark({absolute, 4000000000}).")
        wait_until(lambda: survey(shop.scene.client, nodes=False).broker.alarms == [])


@pytest.mark.parametrize("kind", ["native", "celery"])
def test_unreachable_result_backend_is_reported(open_scene: OpenScene, kind: str) -> None:
    backend = f"redis://127.0.0.1:{free_port()}/0"
    shop = Shop(open_scene("redis"), kind, backend)
    assert f"{backend} cannot be read" in shop.findings("problem", workers=False)["backend"]
    assert "result backend cannot be read" in shop.run("task", "some-id").stderr


def test_result_backend_that_takes_only_uuids_is_healthy(tmp_path: Path, redis_url: str) -> None:
    (tmp_path / "strict.py").write_text(load_program("diagnosis/uuid_backend"))
    done = run(tmp_path, "doctor", "-A", "strict", "-b", redis_url, "--json")
    findings = json.loads(done.stdout)["findings"]
    assert [each["level"] for each in findings if each["check"] == "backend"] == ["ok"]


def test_doctor_reports_problems_inside_worker(open_scene: OpenScene) -> None:
    shop = Shop(open_scene("rabbitmq"), "native")
    shop.start(task={"time_limit": "1h"})
    for _ in range(3):  # the first could be a warm-up
        shop.wait_for(shop.send("spin", 2.5), "SUCCESS")
    shop.wait_for(shop.send("fail", "QueuePool limit of size 5 overflow 10 reached"), "FAILURE")
    for task_id in [shop.send("retry", 300) for _ in range(50)]:
        shop.wait_for(task_id, "RETRY")
    shop.scene.client.control.pause("celery", reply=True, limit=1, timeout=20.0)
    problems, warnings = shop.findings("problem"), shop.findings("warning")
    assert "shop.retry was retried 50 times in a row: ConnectionError" in problems["retries"]
    assert "pool_size" in problems["connections"]
    assert "[task shop.spin]\nisolation = process" in warnings["blocking"]
    assert "shop.echo (1h)" in warnings["time limits"]
    assert "greenworker control -A shop:app resume celery" in warnings["queues"]


def test_tasks_waiting_for_max_running_count_as_delayed(open_scene: OpenScene) -> None:
    shop = Shop(open_scene("redis", **{"limit shop.hold": {"max_running": 1}}), "native")
    shop.start()
    for _ in range(300):
        shop.send("hold", str(shop.scene.folder / "gate"))
    wait_until(lambda: survey(shop.scene.client).delayed > 100)


def test_task_shows_missing_chord_parts_and_stored_result(open_scene: OpenScene, redis_url: str) -> None:
    shop = Shop(open_scene(url=redis_url, results=redis_url), "celery", redis_url)
    shop.start()
    celery, gate = shop.scene.celery, shop.scene.folder / "gate"
    parts = [celery.signature("shop.echo", [1]), celery.signature("shop.hold", [str(gate)])]
    body = chord(parts, celery.signature("shop.echo"), app=celery).delay()
    wait_until(lambda: "1 of 2 parts are missing" in shop.run_with_workers("task", body.id).stdout)
    gate.touch()
    body.get(timeout=30)
    task = json.loads(shop.run("task", body.id, "--json").stdout)
    assert (task["state"], task["result"]) == ("SUCCESS", "[1, 'released']")


def test_celery_workers_are_surveyed_without_unknown_commands(open_scene: OpenScene) -> None:
    shop = Shop(open_scene("redis"), "celery")
    with shop.scene.celery_worker("peer") as peer:
        task_id = shop.send("held", str(shop.scene.folder / "gate"))
        wait_for_value(lambda: "STARTED: running on peer@lab" in shop.run_with_workers("task", task_id).stdout)
        assert json.loads(shop.run_with_workers("queues", "--json").stdout)["queues"]["celery"]["nodes"] == ["peer@lab"]
        assert "peer@lab" in shop.findings("unknown")["workers"]
        (shop.scene.folder / "gate").touch()
        assert "KeyError" not in peer.output


def test_doctor_warns_about_file_limit_connections_and_blocking_drivers(open_scene: OpenScene) -> None:
    shop = Shop(open_scene("redis"), "native")
    (shop.scene.folder / "pylibmc.py").touch()  # only the module's name matters
    (shop.scene.folder / "site_settings.py").write_text(
        'DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql"}}'
    )
    shop.environ["DJANGO_SETTINGS_MODULE"] = "site_settings"
    worker = shop.start(worker={"concurrency": 200, "database_connections": 500, "include": "pylibmc, django.db"})
    resource.prlimit(worker.pid, resource.RLIMIT_NOFILE, (256, 256))
    warnings = shop.findings("warning")
    assert "256 for 200 slots" in warnings["files"]
    assert "may open 200 connections" in warnings["connections"]
    assert "use pymemcache" in warnings["drivers"]


def test_doctor_makes_one_finding_of_unconsumed_queues_and_only_if_a_worker_replied(open_scene: OpenScene) -> None:
    shop = Shop(open_scene("redis"), "native")
    queues = [f"queue-{number}" for number in range(10)]
    for queue in queues[:5]:
        shop.send("fail", "unseen", queue=queue)

    def about_queues(done: subprocess.CompletedProcess[str]) -> list[str]:
        findings = json.loads(done.stdout)["findings"]
        return [f"{each['level']}: {each['text']}" for each in findings if "queue-" in each["text"]]

    command = "doctor", "--json", "-Q", ",".join(queues)
    assert about_queues(shop.run(*command)) == [
        "ok: Looked at celery, mail, queue-0 and 9 more; name other queues with -Q",
        "unknown: 5 task(s) wait in queue-0, queue-1, queue-2 and 2 more, with no known consumer",
    ]
    shop.start(worker={"queues": "celery, mail"})
    assert about_queues(shop.run_with_workers(*command)) == [
        "ok: Looked at celery, mail, queue-0 and 9 more; name other queues with -Q",
        "warning: No worker consumes queue-5, queue-6, queue-7 and 2 more",
        "problem: No worker consumes queue-0, queue-1, queue-2 and 2 more; 5 task(s) wait",
    ]


def test_doctor_warns_about_clock_skew(open_scene: OpenScene) -> None:
    shop = Shop(open_scene("redis"), "native")
    (shop.scene.folder / "behind.py").write_text("import time\nnow = time.time\ntime.time = lambda: now() - 90\n")
    shop.start(worker={"include": "behind"})
    assert re.search(r"shop@lab \(-\d\ds\)", shop.findings("warning")["clocks"])
