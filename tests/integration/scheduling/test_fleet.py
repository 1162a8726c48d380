"""Several workers and one backlog. The tests count tasks and messages; benchmarks/scale_out.py has the times."""

from __future__ import annotations

import json
import os
import re
import signal
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from urllib.request import urlopen
from uuid import uuid4

import pytest

from greenworker.broker.search import DEPTH
from greenworker.cli.main import run
from greenworker.protocol.message import TaskMessage, encode_task
from tests.support.celery_compat.celery_worker import CeleryWorker
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.repository.released import RELEASES, released
from tests.support.scene import BROKERS, OpenScene, Scene
from tests.support.scheduling.project import lines
from tests.support.servers.redis_server import RedisServer, client
from tests.support.worker import REPOSITORY, Worker

pytestmark = pytest.mark.full

SEARCHING = ("redis", "sqlite", "postgresql")
BACKLOG = 300
CHILDREN = 2  # of each process
MAX_WAITING = 12  # messages in a process; Celery has eight

# With a number of children, the counts do not depend on the cores. Green tasks have the other slots.
# On RabbitMQ, a much larger pool would begin with a larger prefetch.
STYLES = {
    "default": ((), {}),
    "early": (("-c", "100", "--children", "2"), {}),
    "late": (("-c", "100", "--children", "2"), {"task_acks_late": True}),
    "processes": (("-c", "100", "--children", "4", "--processes", "2"), {}),
}


def environ_of(scene: Scene, name: str, settings: dict) -> dict[str, str]:
    (scene.folder / "fleet.py").write_text(load_program("scheduling/fleet"))
    return {"BROKER": scene.url, "SETTINGS": json.dumps(settings), "NODE": name, "LOCK": str(scene.folder / "lock")}


def start(scene: Scene, name: str, style: str = "early", *flags: str, release: str = "", **sections) -> Worker:
    own_flags, settings = STYLES[style]
    environ = environ_of(scene, name, settings)
    if release:
        environ["PYTHONPATH"] = os.pathsep.join(map(str, (released(release, scene.folder), scene.folder, REPOSITORY)))
    arguments = [*(flags or own_flags), "-n", f"{name}@lab"]
    if own_flags:  # the exports leave no child for a mail
        sections["task tests.mail"] = {"isolation": "green"}
    (worker,) = scene.start(name, app="fleet:app", arguments=arguments, environ=environ, **sections)
    return worker


def shares(scene: Scene, event: str = "begin") -> Counter[str]:
    return Counter(line["node"] for line in lines(scene, event))


def assert_each_ran_once(scene: Scene, ids: Sequence[str]) -> None:
    wait_until(lambda: len(scene.ids("end")) >= len(ids), 120, state=lambda: shares(scene))
    assert sorted(scene.ids("begin")) == sorted(ids)
    assert not any(line["redelivered"] for line in lines(scene, "begin"))


def send_mail(scene: Scene) -> None:
    (mail,) = scene.send("mail")
    wait_until(lambda: mail in scene.ids("mailed"), 30, "the mail")


@pytest.mark.parametrize("style", ["default", "late", "processes"])
@pytest.mark.parametrize("broker", [*BROKERS, "quorum"])
def test_a_backlog_stays_in_its_queue_while_mails_pass_it(open_scene: OpenScene, broker: str, style: str) -> None:
    """On RabbitMQ, the mails wait for their turn. So they do by default, when the exports have all children."""
    scene = open_scene(broker)
    lock = scene.folder / "lock"
    lock.touch()
    for name in ("first", "second"):
        start(scene, name, style)
    processes = 4 if style == "processes" else 2
    scene.send("mail")
    ids = scene.send("export", count=BACKLOG)
    wait_until(lambda: len(shares(scene)) == 2, 30, "both workers to run exports")
    lengths = []
    for _ in range(8):
        if broker in SEARCHING and style != "default":
            send_mail(scene)
        for _ in range(10):
            lengths.append(scene.waiting())
            time.sleep(0.05)
    most_taken = len(scene.ids("begin")) + processes * MAX_WAITING
    assert min(lengths) >= BACKLOG - most_taken
    assert len(set(scene.ids("received")) & set(ids)) <= most_taken
    lock.unlink()
    assert_each_ran_once(scene, ids)
    assert len(set(scene.ids("mailed"))) == len(scene.ids("mailed"))


@pytest.mark.parametrize("style", ["default", "late", "processes"])
@pytest.mark.parametrize("broker", SEARCHING)
def test_a_deep_rate_limited_backlog_is_shared_while_mails_pass_it(
    open_scene: OpenScene, broker: str, style: str
) -> None:
    scene = open_scene(broker)
    start(scene, "first", style)
    ids = scene.send("newsletter", count=2 * DEPTH + BACKLOG)
    send_mail(scene)
    start(scene, "second", style)
    wait_until(lambda: shares(scene)["second"], 30, "the second worker to get a task")
    before = shares(scene)
    for _ in range(4):
        send_mail(scene)
    wait_until(lambda: min((shares(scene) - before)[name] for name in before) >= 30, 60, state=lambda: shares(scene))
    on_broker = scene.waiting()
    begun = scene.ids("begin")
    assert on_broker >= len(ids) - len(begun) - 4 * 2 * MAX_WAITING
    assert len(set(begun)) == len(begun)
    assert set(begun) <= set(ids[: len(begun) + 4 * 2 * MAX_WAITING])


@pytest.mark.parametrize(("backlog_protocol", "mail_protocol"), [(1, 1), (1, 2), (2, 1)])
@pytest.mark.parametrize("broker", SEARCHING)
def test_mails_pass_a_rate_limited_backlog_in_protocol_1(
    open_scene: OpenScene, broker: str, backlog_protocol: int, mail_protocol: int
) -> None:
    scene = open_scene(broker)

    def send(task: str, count: int, protocol: int) -> list[str]:
        messages = [TaskMessage(str(uuid4()), task) for _ in range(count)]
        outgoing = scene.client.outgoing(messages[0], queue="celery")
        envelopes = [encode_task(message, protocol=protocol) for message in messages]
        scene.client.publisher.publish([replace(outgoing, envelope=envelope) for envelope in envelopes])
        return [message.id for message in messages]

    send("tests.newsletter", DEPTH + BACKLOG, backlog_protocol)
    mails = send("tests.mail", 20, mail_protocol)
    start(scene, "first", "default")
    wait_until(lambda: sorted(scene.ids("mailed")) == sorted(mails), 60, "the mails")
    assert len(set(scene.ids("begin"))) == len(scene.ids("begin")) < BACKLOG


@pytest.mark.parametrize("broker", SEARCHING)
def test_all_workers_share_a_second_rate_limited_backlog_behind_the_first(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker)
    scene.send("newsletter", count=DEPTH + BACKLOG)
    scene.send("text", count=2 * DEPTH)
    names = ("first", "second", "third")
    for name in names:
        start(scene, name, "default")
    send_mail(scene)
    wait_until(lambda: min(shares(scene, "texted")[name] for name in names) >= 20, 60)
    before = shares(scene, "texted")
    wait_until(lambda: (shares(scene, "texted") - before).total() >= 300, 60)
    after = shares(scene, "texted") - before
    assert min(after[name] for name in names) >= 70, after
    send_mail(scene)


@pytest.mark.parametrize("broker", SEARCHING)
def test_a_mail_passes_waiting_exports_and_a_deep_rate_limited_backlog(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker)
    (scene.folder / "lock").touch()
    scene.send("export", count=25)
    scene.send("newsletter", count=2 * DEPTH)
    start(scene, "first", **{"task tests.newsletter": {"isolation": "green"}})
    send_mail(scene)


def test_a_backlog_costs_redis_few_commands(open_scene: OpenScene, redis_url: str, tmp_path) -> None:
    with RedisServer(tmp_path / "redis") as server, open_scene(url=server.url()) as scene:
        for name in ("first", "second", "third", "fourth"):
            start(scene, name)
        scene.send("export", 2.0, count=900)
        wait_until(lambda: len(shares(scene, "end")) == 4, 60)
        redis = client(scene.url)
        before, began = redis.info("stats")["total_commands_processed"], time.monotonic()
        for _ in range(8):
            send_mail(scene)
            time.sleep(1)
        commands = redis.info("stats")["total_commands_processed"] - before
        assert commands / (time.monotonic() - began) < 400  # a slow machine only lowers this


@pytest.mark.parametrize("broker", [*BROKERS, "quorum"])
def test_the_others_go_on_while_a_worker_is_stopped(open_scene: OpenScene, broker: str) -> None:
    """The stopped worker keeps its messages for longer than the test takes."""
    scene = open_scene(broker)
    first = start(scene, "first", broker={"lease_timeout": "10m", "heartbeat": "10m"})
    scene.send("mail")
    ids = scene.send("export", 0.5, count=80)
    wait_until(lambda: len(scene.ids("end")) >= 2, 30)
    first.send(signal.SIGSTOP)
    try:
        start(scene, "second")
        wait_until(lambda: len(scene.ids("end")) >= len(ids) - CHILDREN - MAX_WAITING, 60, state=lambda: shares(scene))
    finally:
        first.send(signal.SIGCONT)
    assert_each_ran_once(scene, ids)


@pytest.mark.parametrize("style", ["early", "late", "processes"])
@pytest.mark.parametrize("broker", [*BROKERS, "quorum"])
def test_workers_that_join_a_backlog_share_it_to_the_end(open_scene: OpenScene, broker: str, style: str) -> None:
    scene = open_scene(broker)
    lock = scene.folder / "lock"
    start(scene, "first", style)
    send_mail(scene)
    ids = scene.send("export", 0.5, count=140)
    wait_until(lambda: len(scene.ids("end")) >= 8, 30)
    lock.touch()
    for name in ("second", "third"):
        start(scene, name, style)
    wait_until(lambda: len(shares(scene)) == 3, 30, "all workers to run exports")
    before = shares(scene)
    lock.unlink()
    assert_each_ran_once(scene, ids)
    after = shares(scene) - before
    assert min(after[name] for name in before) >= 0.7 * after.total() / 3, after


@pytest.mark.parametrize("style", ["early", "late"])
@pytest.mark.parametrize("broker", [*BROKERS, "quorum"])
def test_idle_workers_share_a_burst(open_scene: OpenScene, broker: str, style: str) -> None:
    scene = open_scene(broker)
    names = ("first", "second", "third", "fourth")
    for name in names:
        start(scene, name, style)
    ids = scene.send("export", 2.0, count=40)
    assert_each_ran_once(scene, ids)
    assert all(6 <= shares(scene)[name] <= 14 for name in names), shares(scene)


@pytest.mark.parametrize("acks_late", [False, True], ids=["early", "late"])
@pytest.mark.parametrize("broker", ["rabbitmq", "quorum"])
def test_a_full_worker_leaves_slow_tasks_to_a_second_one(open_scene: OpenScene, broker: str, acks_late: bool) -> None:
    scene = open_scene(broker)
    (scene.folder / "lock").touch()
    style = "late" if acks_late else "early"
    green = {"task tests.export": {"isolation": "green"}}
    start(scene, "first", style, "-P", "gevent", "-c", "100", **green)
    scene.send("export", count=200)
    wait_until(lambda: shares(scene)["first"] == 100, 30, state=lambda: shares(scene))
    start(scene, "second", style, "-P", "gevent", "-c", "100", **green)
    wait_until(lambda: shares(scene)["second"] >= 80, 30, state=lambda: shares(scene))


@pytest.mark.parametrize("broker", [*BROKERS, "quorum"])
def test_a_rolling_upgrade_in_a_backlog_loses_and_repeats_nothing(open_scene: OpenScene, broker: str) -> None:
    scene = open_scene(broker)
    old = start(scene, "old", release=RELEASES[-1])
    start(scene, "new")
    ids = scene.send("export", 0.3, count=120)
    mails = []
    while len(scene.ids("end")) < 40:
        mails += scene.send("mail")
        time.sleep(0.2)
        assert len(mails) < 500
    assert old.stop() == 0
    start(scene, "newer")
    wait_until(lambda: (len(scene.ids("end")), len(scene.ids("mailed"))) == (len(ids), len(mails)), 120)
    assert (sorted(scene.ids("begin")), sorted(scene.ids("mailed"))) == (sorted(ids), sorted(mails))
    assert shares(scene)["old"]


def test_greenworker_gets_its_share_beside_celery_on_redis(open_scene: OpenScene) -> None:
    """Tasks arrive as fast as both workers together can run them, which never fills Celery's prefetch."""
    scene = open_scene("redis")
    environ = {**scene.journal.environ, **environ_of(scene, "celery", {})}
    environ["PYTHONPATH"] = os.pathsep.join(map(str, (scene.folder, REPOSITORY)))
    with CeleryWorker(scene.folder, "fleet", environ, pool="prefork"):
        start(scene, "ours", "early", "-c", "4", "--isolation", "process")
        ids = []
        for _ in range(24):
            ids.append(scene.celery.send_task("tests.export", [2.0]).id)
            time.sleep(0.25)
        assert_each_ran_once(scene, ids)
    assert min(shares(scene)["ours"], shares(scene)["celery"]) >= 8, shares(scene)


def test_two_workers_get_their_shares_beside_celery_with_the_guides_acl(
    open_scene: OpenScene, redis_url: str, tmp_path
) -> None:
    with RedisServer(tmp_path / "redis") as server:
        client(server.url()).execute_command("ACL", "SETUSER", "shop", "on", ">pw", "~*", "&*", "+@all", "-@dangerous")
        with open_scene(url=server.url().replace("//", "//shop:pw@")) as scene:
            environ = {**scene.journal.environ, **environ_of(scene, "celery", {})}
            environ["PYTHONPATH"] = os.pathsep.join(map(str, (scene.folder, REPOSITORY)))
            with CeleryWorker(scene.folder, "fleet", environ, pool="prefork"):
                for name in ("first", "second"):
                    start(scene, name, "default")
                ids = []
                for _ in range(36):
                    ids.append(scene.celery.send_task("tests.export").id)
                    time.sleep(0.15)
                assert_each_ran_once(scene, ids)
    assert min(shares(scene)[name] for name in ("first", "second", "celery")) >= 8, shares(scene)


def test_the_numbers_include_what_the_workers_hold(open_scene: OpenScene, capsys: pytest.CaptureFixture[str]) -> None:
    scene = open_scene("redis")
    (scene.folder / "lock").touch()
    ids = scene.send("export", count=50)
    workers = [start(scene, name, http={"listen": "127.0.0.1:0"}) for name in ("first", "second")]
    urls = [re.search(r"http://[\d.:]+", worker.wait_for_line("Serving HTTP at"))[0] for worker in workers]
    wait_until(lambda: len(scene.ids("begin")) == 2 * CHILDREN, 30)

    def scrape(path: str, metric: str) -> list[float]:
        values = []
        for url in urls:
            with urlopen(url + path, timeout=20) as response:
                found = re.findall(rf'^{metric}{{queue="celery"}} (.+)$', response.read().decode(), re.MULTILINE)
            values += map(float, found)
        return values

    def demand() -> float:
        on_broker = scrape("/metrics?nodes=no", "greenworker_queue_demand_on_broker")
        return max(on_broker, default=0) + sum(scrape("/metrics?nodes=no", "greenworker_queue_demand_in_worker"))

    def shows_all_waiting() -> bool:
        run(["queues", "-C", str(scene.folder / "client.ini")])
        return bool(re.search(rf"celery\W+{len(ids) - 2 * CHILDREN}\b", capsys.readouterr().out))

    wait_until(lambda: demand() == len(ids), 60, state=demand)
    assert scrape("/metrics?nodes=no", "greenworker_queue_consumers") == [1, 1]  # neither has asked the other
    wait_until(shows_all_waiting, 30)


def test_a_rate_limited_task_in_a_worker_is_counted_once(open_scene: OpenScene, capsys) -> None:
    scene = open_scene("redis")
    ids = scene.send("newsletter", count=50)
    start(scene, "first", **{"limit tests.newsletter": {"rate_limit": "1/h"}})
    wait_until(lambda: len(scene.ids("begin")) == 1 and scene.waiting() < len(ids) - 1, 30)

    def count_unstarted() -> int:
        run(["queues", "--json", "-C", str(scene.folder / "client.ini")])
        queue = json.loads(capsys.readouterr().out)["queues"]["celery"]
        return queue["depth"] + queue["prefetched"] + queue["delayed"]

    wait_until(lambda: count_unstarted() == len(ids) - 1, 30, state=count_unstarted)
