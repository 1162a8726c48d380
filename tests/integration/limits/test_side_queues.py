"""No task stays behind in a side queue, whatever happens to its limit, the limit store or the broker."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.request import urlopen

import pytest

from greenworker.app.remote.survey import survey
from greenworker.broker.amqp.admin import BLOCK_SIZE
from greenworker.errors import EXIT_OK
from tests.support.polling import wait_until
from tests.support.scene import BROKERS, amqp_channel
from tests.support.scheduling.side_queues import FAST, HOURLY, PATTERN, TASK, LimitedScene
from tests.support.servers.rabbitmq import RabbitMQ
from tests.support.servers.rabbitmq_cluster import RabbitCluster
from tests.support.task_modules.service_tasks import down_file

MANY = 3 * BLOCK_SIZE
BREAKER = {"pause_after": "5 failures in 1m per argument account"}


@pytest.fixture
def scene(kind: str, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[LimitedScene]:
    with LimitedScene(tmp_path, request, kind) as scene:
        yield scene


@pytest.mark.full
@pytest.mark.parametrize("kind", [*BROKERS, "quorum"])
def test_several_blocks_are_unparked_resumed_and_freed_from_their_limit(scene: LimitedScene) -> None:
    def unpark() -> None:
        assert scene.workers[-1].stop() == EXIT_OK
        assert f"{MANY} delayed task(s) returned" in scene.command("unpark")
        wait_until(lambda: scene.waiting() == MANY)

    scene.hold(MANY)
    unpark()
    scene.client.control.pause_task(PATTERN)
    scene.start_with(HOURLY)
    wait_until(lambda: scene.waiting() == 0, 60.0)
    wait_until(lambda: [each.waiting for each in survey(scene.client, nodes=False).paused_tasks] == [MANY], 60.0)
    unpark()
    worker = scene.start_with(HOURLY)
    wait_until(lambda: scene.waiting() == 0, 60.0)
    scene.control("resume_task", PATTERN)
    wait_until(lambda: sum(survey(scene.client, nodes=False).limited.get("celery", {}).values()) == MANY, 60.0)
    assert worker.stop() == EXIT_OK
    scene.start_with({})
    scene.wait_finished(MANY + 1, 120.0)


@pytest.mark.full
@pytest.mark.parametrize("kind", BROKERS)
def test_several_blocks_of_dead_and_failed_tasks_are_retried_and_purged(scene: LimitedScene) -> None:
    down_file(scene.journal.path, "down").touch()
    worker = scene.start_with({}, log={"level": "CRITICAL"}, worker={"concurrency": 20})
    scene.send("tests.unknown", count=MANY)
    scene.send(TASK, "down", count=MANY)
    scene.wait_finished(MANY, 240.0)
    assert worker.stop() == EXIT_OK
    scene.command("dead", "retry", "--all")
    assert scene.waiting() == MANY
    scene.command("failed", "retry", "--all", "--force")
    assert scene.waiting() == 2 * MANY
    scene.command("purge", "--task", TASK, "--force")
    assert scene.waiting() == MANY


@pytest.mark.full
@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_side_queues_are_found_after_the_limit_store_was_emptied(scene: LimitedScene) -> None:
    assert scene.hold(20).stop() == EXIT_OK
    scene.empty_limit_store()
    assert scene.report().delayed == 20
    scene.start_with(FAST)
    scene.wait_finished(21, 30.0)


@pytest.mark.full
@pytest.mark.parametrize("kind", ["rabbitmq"])
@pytest.mark.parametrize(("command", "left"), [("unpark", 20), ("purge --force", 0)])
def test_commands_reach_side_queues_that_the_limit_store_has_lost(scene: LimitedScene, command: str, left: int) -> None:
    assert scene.hold(20).stop() == EXIT_OK
    scene.empty_limit_store()
    assert re.search(r"\b20 ", scene.command(*command.split()))
    assert scene.waiting() == scene.counted() == left


@pytest.mark.full
@pytest.mark.parametrize("kind", BROKERS)
@pytest.mark.parametrize("added", [BREAKER, {"shared": "yes"}], ids=["pause_after", "shared"])
def test_backlog_goes_on_after_its_limit_is_edited(scene: LimitedScene, added: dict[str, str]) -> None:
    worker = scene.start_with({"max_running": "1 per argument account"})
    scene.send(TASK, "busy", 0.5, count=60, priority=3)
    scene.wait_finished(2)
    assert worker.stop() == EXIT_OK
    scene.start_with({"max_running": "30 per argument account", **added}, arguments=["--thread-safe", "-c", "30"])
    scene.wait_finished(60, 30.0)


@pytest.mark.full
@pytest.mark.parametrize("kind", ["redis"])
def test_backlog_stays_while_another_worker_has_its_limit(scene: LimitedScene) -> None:
    old = scene.hold(20)
    new = scene.start_with({**FAST, "shared": "yes"})
    scene.send("tests.free.plain", "meanwhile", 15)
    scene.wait_finished(2)
    assert "moved back" not in new.output
    old.kill()
    scene.wait_finished(22, 30.0)


@pytest.mark.full
@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_paused_tasks_outlast_a_policy_with_expires(scene: LimitedScene, rabbitmq: RabbitMQ, kind: str) -> None:
    vhost = scene.url.rpartition("/")[2]
    rabbitmq.ctl("set_policy", "-p", vhost, "expiry", ".*", '{"expires": 25000}', "--apply-to", "queues")
    limited = 5 if kind == "classic" else 0
    scene.hold(limited)
    scene.control("pause_task", "tests.free.*")
    scene.send("tests.free.plain", "paused", count=20)
    wait_until(lambda: scene.waiting() == 0)
    for _ in range(2):  # quorum queues expire a few seconds late. Counting a side queue would keep it in use
        with amqp_channel(scene.url) as channel:
            channel.queue_declare("unused", durable=True, auto_delete=False)
        exists = f'element(1, rabbit_amqqueue:lookup(rabbit_misc:r(<<"{vhost}">>, queue, <<"unused">>))).'
        wait_until(lambda query=exists: time.sleep(1) or rabbitmq.evaluate(query) == "error", 60.0)
    assert [each.pattern for each in survey(scene.client, nodes=False).paused_tasks] == ["tests.free.*"]
    scene.control("resume_task", "tests.free.*")
    scene.wait_finished(21, 20.0)
    scene.wait_delayed(limited)


@pytest.mark.full
@pytest.mark.parametrize("kind", BROKERS)
def test_resumed_tasks_are_demand_for_a_queue_without_workers(scene: LimitedScene) -> None:
    worker = scene.start_with({})
    scene.control("pause_task", PATTERN)
    scene.send(TASK, "paused", count=20)
    wait_until(lambda: [each.waiting for each in survey(scene.client, nodes=False).paused_tasks] == [20])
    assert worker.stop() == EXIT_OK
    monitor = scene.start_with({}, arguments=["-Q", "unused"], http={"listen": "127.0.0.1:0"})
    url = re.search(r"http://[\d.:]+", monitor.wait_for_line("Serving HTTP at"))[0]

    def has_demand(count: int) -> bool:
        with urlopen(f"{url}/metrics", timeout=20) as response:
            return f'greenworker_queue_demand_on_broker{{queue="celery"}} {count}.0\n' in response.read().decode()

    wait_until(lambda: has_demand(0), 40.0)
    scene.control("resume_task", PATTERN)
    assert scene.report().demand == 20
    wait_until(lambda: has_demand(20), 40.0)
    scene.start_with({})
    scene.wait_finished(20)


@pytest.mark.full
@pytest.mark.parametrize("kind", ["redis"])
def test_resumed_tasks_return_to_a_queue_that_is_added_later(scene: LimitedScene) -> None:
    worker = scene.start_with({})
    scene.control("pause_task", PATTERN)
    scene.send(TASK, "paused", count=20)
    wait_until(lambda: [each.waiting for each in survey(scene.client, nodes=False).paused_tasks] == [20])
    assert worker.stop() == EXIT_OK
    (other,) = scene.start("other", arguments=["-Q", "unused"])
    scene.control("resume_task", PATTERN)
    assert other.stop() == EXIT_OK
    scene.start("other", arguments=["-Q", "unused"])
    scene.control("add_consumer", "celery")
    scene.wait_finished(20, 30.0)


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("rabbitmq")
def test_side_queues_outlast_the_outage_of_their_node(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    """The node is down for longer than an empty side queue stays listed, and than resumed tasks are polled for."""
    cluster = RabbitCluster(tmp_path)
    request.addfinalizer(cluster.stop)
    cluster.start()
    with LimitedScene(tmp_path, request, "rabbitmq", cluster.nodes[1].url) as scene:
        scene.send("tests.free.plain", "paused", count=10)  # the client's queues are on a node that stays up
        scene.client.control.pause_task("tests.free.*")
        assert scene.hold(20, paused=10, broker={"url": cluster.nodes[0].url}).stop() == EXIT_OK
        with cluster.without_first_node("killed"):
            worker = scene.start_with(FAST, broker={"lease_timeout": "12s"})
            scene.control("resume_task", "tests.free.*")
            scene.send("tests.time.plain", "outage", 80)
            scene.wait_finished(2, 120.0)
        scene.wait_finished(32)
        assert "Connection to the broker lost" not in worker.output
