"""Acting on one task name of a Celery project: pausing, limiting, terminating and purging it; and a queue's demand."""

from __future__ import annotations

import itertools
import json
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from greenworker.app.remote.survey import survey
from greenworker.app.services import control_state_store, driver_for, publisher_options
from greenworker.broker.limits.store import paused_queue
from greenworker.cli.main import run
from greenworker.errors import EXIT_INTERRUPTED, UsageError
from greenworker.protocol.redelivery import mark_returned
from tests.support.execution.isolation import BEGIN_GREEN
from tests.support.monitoring.diagnosis import NODE, Shop
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import BROKERS, OpenScene, Scene, counted, merged
from tests.support.servers.redis_server import RedisServer, client
from tests.support.worker import Worker

pytestmark = pytest.mark.quick_cases("rabbitmq")

MAIL = "shop.mail.*"
EARLY, LATE, CHILD, OTHER = "shop.mail.early", "shop.mail.late", "shop.mail.child", "shop.other"
NUMBERS = itertools.count()


class Incident(Shop):
    """The project of tests/programs/task_controls, with the operator's commands."""

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene, "celery", scene.results_url if scene.results_url.startswith("redis") else None)
        (scene.folder / "shop.py").write_text(load_program("task_controls/shop"))

    def start(self, **sections: Any) -> Worker:
        places = {**BEGIN_GREEN, f"task {CHILD}": {"isolation": "process"}}
        return super().start(worker={"concurrency": 10}, **merged(places, sections))

    def control(self, command: str, *args: Any) -> dict[str, str]:
        [reply] = getattr(self.scene.client.control, command)(*args, reply=True, limit=1, timeout=20.0)
        return reply[NODE]

    def cli(self, *arguments: str) -> int:
        return run([*arguments, "-C", str(self.scene.folder / "client.ini")])

    def paused(self) -> dict[str, int]:
        return {each.pattern: each.waiting for each in survey(self.scene.client, nodes=False).paused_tasks}

    def demand(self) -> int:
        return survey(self.scene.client, ["celery"], timeout=0.3).queues[0].demand

    def gate(self) -> Path:
        return self.scene.folder / f"gate{next(NUMBERS)}"

    def seen(self, event: str, ids: Sequence[str]) -> list[str]:
        wanted = set(ids)
        return [each for each in self.scene.ids(event) if each in wanted]

    def wait_seen(self, event: str, ids: Sequence[str], count: int | None = None) -> None:
        wanted = len(ids) if count is None else count
        wait_until(lambda: len(self.seen(event, ids)) >= wanted, 60.0, f"{wanted} times {event}")

    def most_at_once(self, ids: Sequence[str]) -> int:
        return max(itertools.accumulate(1 if each == "start" else -1 for each in self.scene.events(*ids)))


@pytest.fixture(scope="module", params=BROKERS)
def shop(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Incident]:
    shop = Incident(open_module_scene(request.param))
    worker = shop.start()
    yield shop
    assert "Traceback" not in worker.output
    worker.kill()


def test_paused_tasks_wait_on_the_broker_while_others_run(shop: Incident) -> None:
    scene, gate = shop.scene, shop.gate()
    running = scene.send(EARLY, str(gate))
    delayed = scene.fill(LATE, countdown=1.5)
    shop.wait_seen("start", running)
    assert shop.control("pause_task", MAIL) == {"ok": "4 task names paused"}
    held = scene.send(EARLY, count=300) + scene.send(CHILD, count=2) + delayed
    shop.wait_seen("end", scene.send(OTHER))
    gate.touch()
    shop.wait_seen("end", running)
    wait_until(lambda: shop.paused() == {MAIL: len(held)})
    assert not shop.seen("start", held)
    wait_until(lambda: shop.demand() == 0)
    assert "still paused by shop.mail.*" in shop.control("resume_task", EARLY)["error"]
    assert shop.control("resume_task", MAIL) == {"ok": f"{MAIL} resumed"}
    shop.wait_seen("end", held)
    assert not counted(shop.seen("start", held))
    assert {line.get("routing_key", "celery") for line in scene.notes(*held)} == {"celery"}  # where a retry would go


def test_terminated_tasks_run_again_only_if_requeued(shop: Incident) -> None:
    scene, gate = shop.scene, shop.gate()
    ids = [scene.send(name, str(gate))[0] for name in (EARLY, LATE, CHILD)]
    other = scene.send(OTHER, str(gate))
    shop.wait_seen("start", ids + other)
    assert scene.notes(ids[2])[0]["pid"] != scene.workers[0].pid
    assert shop.control("terminate_task", MAIL, True) == {"ok": "3 running task(s) terminated and requeued"}
    shop.wait_seen("start", ids, 6)
    assert shop.control("terminate_task", MAIL) == {"ok": "3 running task(s) terminated"}
    for each in ids:
        shop.wait_for(each, "REVOKED")
    gate.touch()
    shop.wait_seen("end", other)
    assert [scene.events(each) for each in ids] == [["start", "start"]] * 3
    assert "no task on this node matches 'shop.mial'" in shop.control("terminate_task", "shop.mial")["error"]


def test_max_running_is_set_lowered_and_removed(shop: Incident) -> None:
    scene, gate = shop.scene, shop.gate()
    if scene.url.startswith("amqp"):
        assert "[cluster] store_url to PostgreSQL or Redis" in shop.control("max_running", EARLY, 3)["error"]
        return
    assert shop.control("max_running", EARLY, 3) == {"ok": f"{EARLY}: at most 3 at once in the cluster"}
    first = scene.send(EARLY, str(gate), count=3)
    shop.wait_seen("start", first)
    rest = scene.send(EARLY, None, 0.02, count=8)
    wait_until(lambda: scene.waiting() == 0 and shop.demand() == 3)
    assert not shop.seen("start", rest)
    shop.control("max_running", EARLY, 1)
    gate.touch()
    shop.wait_seen("end", rest)
    assert shop.most_at_once(rest) == 1
    gate = shop.gate()
    last = scene.send(EARLY, str(gate), count=6)
    wait_until(lambda: scene.waiting() == 0 and shop.demand() == 1)
    assert shop.control("max_running", EARLY, 0) == {"ok": f"{EARLY} has no max_running"}
    shop.wait_seen("start", last)
    gate.touch()
    shop.wait_seen("end", last)
    assert not counted(shop.seen("start", first + rest + last))


@pytest.fixture
def patient_purge(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the worker more than one second to answer the ping that precedes a purge."""
    monkeypatch.setattr("greenworker.app.remote.purge.DEFAULT_TIMEOUT", 5.0)


@pytest.mark.usefixtures("patient_purge")
def test_purge_deletes_one_task_wherever_it_waits(shop: Incident, capsys: pytest.CaptureFixture[str]) -> None:
    scene, gate = shop.scene, shop.gate()
    shop.control("pause_task", LATE)
    doomed = scene.send(LATE, count=3) + scene.fill(EARLY, count=2, countdown=300)
    wait_until(lambda: shop.paused() == {LATE: 3})
    shop.cli("task", doomed[0])
    assert f"because {LATE} is paused" in capsys.readouterr().out
    kept = scene.send(OTHER, str(gate), count=10)
    shop.wait_seen("start", kept)
    doomed += scene.send(EARLY, count=300)
    kept += scene.send(OTHER, count=5)
    assert shop.cli("purge", "--task", MAIL, "--force") == 0
    printed = capsys.readouterr()
    assert sum(int(line.split(": ")[-1].split()[0]) for line in printed.out.splitlines()) == len(doomed)
    assert ("republished with confirms" in printed.err) == scene.url.startswith("amqp")
    shop.control("resume_task", LATE)
    gate.touch()
    shop.wait_seen("end", kept + scene.send(OTHER))
    assert not shop.seen("start", doomed)
    assert not counted(shop.seen("start", kept))


def test_purge_finds_a_task_in_the_queue_that_it_is_routed_to(
    open_scene: OpenScene, capsys: pytest.CaptureFixture[str]
) -> None:
    shop = Incident(open_scene("redis"))
    shop.scene.send(EARLY, count=3, queue="mail")
    with (shop.scene.folder / "client.ini").open("a") as ini:
        ini.write(f"\n[route {MAIL}]\nqueue = mail\n")
    assert shop.cli("purge", "--task", MAIL, "--force", "-Q", "celery") == 0
    assert capsys.readouterr().out == "celery: 0 messages deleted\n"
    assert shop.cli("purge", "--task", MAIL, "--force") == 0
    assert "mail: 3 messages deleted" in capsys.readouterr().out


def test_task_history_says_when_it_is_cut(shop: Incident, capsys: pytest.CaptureFixture[str]) -> None:
    shop.wait_seen("end", shop.scene.send(OTHER, count=201))
    assert shop.cli("inspect", "task_history", "n=1000", "--json", "-d", NODE, "-t", "20s") == 0
    printed = capsys.readouterr()
    assert len(json.loads(printed.out)[NODE]) == 200
    assert "returned only the latest 200" in printed.err


@pytest.mark.full
@pytest.mark.parametrize("kind", BROKERS)
def test_nothing_is_lost_or_duplicated_if_a_worker_is_killed_during_a_pause(kind: str, open_scene: OpenScene) -> None:
    shop = Incident(open_scene(kind, broker={"lease_timeout": "2s"}))
    scene = shop.scene
    scene.client.control.pause_task(MAIL)  # for workers that start later
    assert not control_state_store(scene.client.settings).read(5.0).ids  # all that earlier releases read
    held = scene.send(EARLY, count=1_000)
    worker = shop.start()
    wait_until(lambda: scene.waiting() < len(held))
    worker.kill()
    worker = shop.start()
    shop.wait_seen("end", scene.send(OTHER))
    wait_until(lambda: scene.waiting() == scene.held() == 0 and shop.paused()[MAIL] >= len(held), 60.0)
    assert not shop.seen("start", held)
    assert worker.stop() == 0
    scene.client.control.resume_task(MAIL)
    shop.start()
    shop.wait_seen("end", held)
    wait_until(lambda: scene.waiting(paused_queue("celery", MAIL).name) == scene.waiting() == 0)
    assert sorted(shop.seen("start", held)) == sorted(held)


def test_unpark_returns_paused_messages_without_the_duplicate_of_a_killed_worker(open_scene: OpenScene) -> None:
    shop = Incident(open_scene("rabbitmq"))
    scene, side = shop.scene, paused_queue("celery", MAIL).name
    scene.client.control.pause_task(MAIL)
    messages = [scene.client.message(EARLY, (), {}, {}) for _ in range(2)]
    first, second = (scene.client.outgoing(each, queue=side) for each in messages)
    redelivered = [replace(each, envelope=mark_returned(each.envelope)) for each in (first, second)]
    scene.client.publisher.publish([first, *redelivered])
    assert shop.cli("unpark") == 0
    assert ids_in_queue(scene) == [each.id for each in messages]


@pytest.mark.full
def test_resumed_task_is_not_taken_for_its_moved_message_after_a_reconnect(open_scene: OpenScene) -> None:
    shop = Incident(open_scene("rabbitmq"))
    scene, gate, proxy = shop.scene, shop.gate(), shop.scene.proxy()
    shop.start(broker={"url": scene.through(proxy)})
    shop.control("pause_task", MAIL)
    held = scene.send(EARLY, count=3)
    wait_until(lambda: shop.paused() == {MAIL: 3})
    shop.wait_seen("start", scene.send(OTHER, str(gate), count=10))
    shop.control("resume_task", MAIL)
    wait_until(lambda: len(scene.client.control.inspect(NODE, 20.0).reserved()) == 3)
    proxy.cut()
    scene.workers[0].wait_for_line("Connection to the broker lost")
    gate.touch()
    shop.wait_seen("end", held)


@pytest.mark.full
@pytest.mark.parametrize("kind", ["redis", "rabbitmq"])
def test_limits_of_the_project_give_way_to_the_operator(kind: str, open_scene: OpenScene) -> None:
    shop = Incident(open_scene(kind, results="redis"))
    scene, gate, worker = shop.scene, shop.gate(), shop.start()
    metered = scene.send("shop.mail.metered", count=4)
    limited = scene.send("shop.limited", str(gate), count=8)
    shop.wait_seen("start", metered + limited, 1 + 3)
    wait_until(lambda: shop.demand() == 3 + 8)  # both limits apply to each worker, so more workers would help
    shop.control("pause_task", MAIL)
    wait_until(lambda: shop.paused() == {MAIL: 3})
    assert shop.control("max_running", "shop.limited", 5) == {"ok": "shop.limited: at most 5 at once in each worker"}
    shop.wait_seen("start", limited, 5)
    shop.control("max_running", EARLY, 1)
    gate.touch()
    shop.wait_seen("end", limited)
    assert (shop.most_at_once(limited), worker.stop()) == (5, 0)
    shop.start()
    ids = scene.send(OTHER)
    shop.control("resume_task", MAIL)
    shop.wait_seen("end", ids + (early := scene.send(EARLY, None, 0.05, count=5)))
    assert shop.most_at_once(early) == 1


@pytest.mark.parametrize("broker", BROKERS)
def test_purge_without_workers_keeps_the_other_messages_in_order(broker: str, open_scene: OpenScene) -> None:
    shop = Incident(open_scene(broker))
    scene = shop.scene
    names = [OTHER if number % 3 else EARLY for number in range(1_200)]
    sent = [each.id for each in scene.client.bulk((name, (), {}, {}) for name in names)]
    if broker != "rabbitmq":  # whose delay queues take seconds to declare
        scene.send(EARLY, countdown=3_000)
        scene.send(OTHER, countdown=3_000)
    assert scene.client.control.purge(task=MAIL) == 400 + (broker != "rabbitmq")
    assert scene.parked() == (broker != "rabbitmq")
    assert ids_in_queue(scene) == [each for each, name in zip(sent, names, strict=True) if name == OTHER]


@pytest.mark.full
def test_interrupted_purge_loses_and_duplicates_nothing(open_scene: OpenScene) -> None:
    shop = Incident(open_scene("rabbitmq"))
    scene = shop.scene
    scene.send(EARLY, count=1_000)
    kept = scene.send(OTHER, count=20_000)
    with subprocess.Popen(shop.command("purge", "--task", MAIL, "--force"), **shop.process_options) as purge:
        wait_until(lambda: scene.waiting() < len(kept), 60.0)
        purge.send_signal(signal.SIGTERM)
        assert purge.wait(30.0) == EXIT_INTERRUPTED
    wait_until(lambda: scene.waiting() >= len(kept))
    assert sorted(ids_in_queue(scene)) == sorted(kept)


@pytest.mark.full
def test_purge_reaches_the_delay_queues_of_rabbitmq(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq")
    scene.send(EARLY, count=2, countdown=3_000)
    scene.send(OTHER, countdown=3_000)
    assert scene.client.control.purge(task=MAIL) == 2
    wait_until(lambda: scene.parked() == 1)


def ids_in_queue(scene: Scene) -> list[str]:
    queue = driver_for(scene.client.settings).dead_queue("celery", publisher_options(scene.client.settings))
    with closing(queue):
        return [each.envelope.headers["id"] for each in queue.browse()]


@pytest.mark.full
@pytest.mark.usefixtures("patient_purge")
def test_purge_works_on_a_redis_that_is_out_of_memory(
    tmp_path: Path, redis_url: str, open_scene: OpenScene, capsys: pytest.CaptureFixture[str]
) -> None:
    with RedisServer(tmp_path / "redis") as server:
        shop = Incident(open_scene(url=server.url()))
        scene, gate = shop.scene, shop.gate()
        shop.start()
        shop.wait_seen("start", scene.send(OTHER, str(gate), count=10))
        scene.send(OTHER, "x" * 10_000, count=1_000)
        scene.send(EARLY, count=5)
        redis = client(server.url())
        redis.config_set("maxmemory", redis.info()["used_memory"] // 2)
        assert shop.cli("purge", "--task", EARLY, "--force") == 0
        printed = capsys.readouterr()
        assert printed.out == "celery: 5 messages deleted\n"
        assert "still out of memory" in printed.err
        assert shop.cli("purge", "--force") == 0
        assert not capsys.readouterr().err
        wait_until(lambda: (scene.waiting(), scene.held(), shop.demand()) == (0, 0, 10))


@pytest.mark.parametrize("broker", ["redis", "sqlite"])
def test_demand_without_workers_includes_due_tasks(
    broker: str, open_scene: OpenScene, capsys: pytest.CaptureFixture[str]
) -> None:
    shop = Incident(open_scene(broker))
    scene = shop.scene
    scene.send(OTHER, count=2)
    scene.send(OTHER, countdown=3_000)
    message = scene.client.message(OTHER, (), {}, {})
    scene.client.publisher.publish([replace(scene.client.outgoing(message, queue="celery"), delay=0.01)])
    wait_until(lambda: shop.demand() == 3)
    assert shop.cli("queues", "--json", "-t", "0.1s", "-A", "tests.support.tasks:app") == 0
    queue = json.loads(capsys.readouterr().out)["queues"]["celery"]
    assert (queue["demand"], queue["depth"], queue["delayed"]) == (3, 2, 2)
    scene.client.control.pause("celery")
    assert shop.demand() == 0


def test_pause_for_one_node_is_refused(open_scene: OpenScene) -> None:
    with pytest.raises(UsageError, match="applies to all nodes"):
        open_scene().client.control.pause_task(MAIL, destination=NODE)


@pytest.mark.full
def test_name_with_brackets_is_resumed_after_the_dashboard_has_paused_it(open_scene: OpenScene) -> None:
    shop = Incident(open_scene("redis"))
    shop.start()
    shop.control("pause_task", "shop.report[[]daily]")
    held = shop.scene.send("shop.report[daily]")
    wait_until(lambda: sum(shop.paused().values()) == 1)
    assert shop.cli("control", "resume_task", "shop.report[daily]") == 0
    shop.wait_seen("end", held)
    assert not shop.paused(), "the broker has the pause for workers that start later"
