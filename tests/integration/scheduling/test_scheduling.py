"""A sample of the unit tests' test_promises.py on real brokers: a Celery project has a minute of backlog."""

from __future__ import annotations

import bisect
import re
import time
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from greenworker.cli.main import run
from tests.support import speed
from tests.support.polling import wait_until
from tests.support.programs import load_program
from tests.support.scene import BROKERS, QUEUE, OpenScene, Scene
from tests.support.scheduling.project import lines, start
from tests.support.servers.rabbitmq import RabbitMQ

pytestmark = [pytest.mark.quick_cases("redis"), pytest.mark.environment("backlog")]

BACKLOG = 600
SECONDS = {"query": 0.4, "query_in_child": 0.8}  # ten start in a second, on two cores
REASONS = {"query": "a connection pool", "query_in_child": "a child process"}
MANY_SLOTS = ("-c", "100")  # on RabbitMQ, a larger pool begins with a larger prefetch
FEW_ASKERS = {"limit tests.ask*": {"max_running": 20}}  # so that the others form a backlog
CASES = [(broker, task) for broker in (*BROKERS, "quorum") for task in SECONDS]


class Backlog(NamedTuple):
    scene: Scene
    task: str
    ids: list[str]


def starts_before(scene: Scene, task: str, *args: object, **options: object) -> int:
    """Send a task, and return how many others start before it."""
    before = len(scene.ids("begin"))
    (task_id,) = scene.send(task, *args, **options)
    wait_until(lambda: task_id in scene.ids("begin"), 30)
    return scene.ids("begin").index(task_id) - before


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(case, marks=() if case[1] == "query" and case[0] in BROKERS else pytest.mark.full)
        for case in CASES
    ],
    ids="-".join,
)
def backlog(request: pytest.FixtureRequest, open_module_scene: OpenScene) -> Iterator[Backlog]:
    """The worker has no limits of its own. The tests share the backlog, and the last one ends it."""
    broker, task = request.param
    queues = {"queue celery": {"max_priority": 9}} if broker == "rabbitmq" else {}
    with open_module_scene(broker, **queues) as scene:
        start(scene, "first", *MANY_SLOTS)
        ids = scene.send(task, SECONDS[task], count=BACKLOG, priority=6)
        wait_until(lambda: len(scene.ids("end")) >= 30, 60)
        yield Backlog(scene, task, ids)


def test_urgent_tasks_pass_the_backlog(backlog: Backlog) -> None:
    scene, task, _ = backlog
    assert starts_before(scene, task, queue="urgent", priority=6) <= 25
    if "quorum" not in (scene.folder / "client.ini").read_text():
        assert starts_before(scene, task, priority=0 if scene.url.startswith("redis") else 9) <= 25


def test_another_queue_flows_past_the_backlog(backlog: Backlog) -> None:
    scene = backlog.scene
    before = len(scene.ids("begin"))
    light = scene.send("light", count=200, queue="urgent")
    wait_until(lambda: set(light) <= set(scene.ids("end")), 30)
    assert len(scene.ids("begin")) - before < 100


def test_the_commands_say_what_a_task_waits_for(backlog: Backlog, capsys: pytest.CaptureFixture[str]) -> None:
    scene, task, _ = backlog
    (scene.folder / "lock").touch()
    try:
        inspect = scene.client.control.inspect(timeout=20, limit=1)

        reserved = []

        def is_held() -> bool:
            (reserved[:],) = inspect.reserved().values()
            return bool(reserved) and reserved[0]["waits_for"].startswith(REASONS[task])

        wait_until(is_held, 30, "a held task", lambda: reserved[:1])
        run(["task", "-C", str(scene.folder / "client.ini"), reserved[0]["id"]])
        output = capsys.readouterr()
        assert re.search(f"RECEIVED: waiting for {REASONS[task]}", output.out), output
    finally:
        (scene.folder / "lock").unlink()


def test_a_second_worker_gets_its_share_and_no_task_counts_as_redelivered(backlog: Backlog) -> None:
    scene = backlog.scene
    start(scene, "second", *MANY_SLOTS)
    wait_until(lambda: len(lines(scene, "begin", node="second")) >= 30, 30)
    assert len(lines(scene, "begin", node="first")) < BACKLOG - 100
    assert not any(line["redelivered"] for line in lines(scene, "begin"))
    assert max(Counter((line["id"], line["node"]) for line in lines(scene, "received")).values()) == 1
    assert max(Counter(scene.ids("begin")).values()) == 1


def test_a_purge_reaches_every_waiting_task(backlog: Backlog) -> None:
    scene, _, ids = backlog
    deleted = scene.client.control.purge([QUEUE])
    for worker in scene.workers:
        assert worker.stop() == 0
    assert scene.waiting() == 0
    assert deleted > 0
    assert len(set(ids) - set(scene.ids("end"))) == deleted


@pytest.mark.full
@pytest.mark.parametrize("pool", ["gevent", "eventlet", "threads"])
@pytest.mark.parametrize("broker", BROKERS)
def test_a_rate_holds_after_a_stall(open_scene: OpenScene, broker: str, pool: str) -> None:
    """The stall also outlasts the pool's timeout, which is no failure while tasks are using its connections."""
    scene = open_scene(broker)
    (scene.folder / "lock").touch()
    worker = start(scene, "first", "-P", pool, "-c", "4" if pool == "threads" else "100")
    scene.send("limited_query", count=60)
    wait_until(lambda: scene.ids("begin"), 30)
    time.sleep(4)  # forty starts would be due by now
    (scene.folder / "lock").unlink()
    wait_until(lambda: len(scene.ids("end")) == 60, 30, "all tasks", lambda: worker.output)
    times = [line["at"] for line in lines(scene, "begin")]
    assert max(bisect.bisect(times, at + 1) - index for index, at in enumerate(times)) <= 18


@pytest.mark.full
def test_tasks_wait_for_a_pool_whose_connections_are_in_use(open_scene: OpenScene) -> None:
    """The queries hold their connections until the pool's timeout has passed for a task that waits."""
    scene = open_scene("redis")
    worker = start(scene, "first", "-c", "20")
    warning = "Tasks keep waiting because no connection became free in SQLAlchemy's QueuePool of 4"
    lock = scene.folder / "lock"
    lock.touch()
    scene.send("query", count=8)
    worker.wait_for_line(warning)
    lock.unlink()
    wait_until(lambda: len(scene.ids("end")) == 8, 30, "all tasks", lambda: worker.output)
    assert worker.output.count(warning) == 1


@pytest.mark.full
@pytest.mark.parametrize("task", ["ask", "ask_in_child"])
@pytest.mark.parametrize("broker", [*BROKERS, "quorum"])
def test_tasks_get_the_results_of_tasks_behind_their_own_backlog(open_scene: OpenScene, broker: str, task: str) -> None:
    scene = open_scene(broker, results="redis", **FEW_ASKERS)
    scene.send(task, count=150)
    worker = start(scene, "first", *MANY_SLOTS, result_backend=scene.results_url)
    wait_until(lambda: len(scene.ids("answered")) == 150, 60, "all answers", lambda: worker.output[-2_000:])


@pytest.mark.full
def test_tasks_whose_subtasks_run_elsewhere_leave_their_backlog_on_the_broker(open_scene: OpenScene) -> None:
    scene = open_scene("rabbitmq", results="redis", **{"task tests.ask_elsewhere": {"isolation": "process"}})
    start(scene, "first", *MANY_SLOTS, "--children", "4", result_backend=scene.results_url)
    scene.send("ask_elsewhere", count=BACKLOG)
    wait_until(lambda: len(scene.ids("answered")) >= 80, 60)
    # A stall of the machine looks like one of the tasks, and makes the worker fetch more.
    speed.at_least(scene.waiting(), BACKLOG // 2 + 1, "messages left on the broker")


@pytest.mark.full
@pytest.mark.parametrize("task", ["ask", "ask_async"])
def test_an_own_apps_tasks_get_the_results_of_tasks_behind_their_backlog(open_scene: OpenScene, task: str) -> None:
    scene = open_scene("rabbitmq", results="redis", **FEW_ASKERS)
    (scene.folder / "own_app.py").write_text(load_program("scheduling/own_app"))
    scene.send(task, count=150)
    (worker,) = scene.start("first", app="own_app:app")
    wait_until(lambda: len(scene.ids("answered")) == 150, 60, "all answers", lambda: worker.output[-2_000:])


@pytest.mark.full
def test_a_backlog_does_not_reach_the_consumer_timeout(open_scene: OpenScene, rabbitmq: RabbitMQ) -> None:
    scene = open_scene("rabbitmq")
    rabbitmq.set_consumer_timeout(15_000, 500)
    try:
        worker = start(scene, "first", *MANY_SLOTS, task_acks_late=True)
        scene.send("query", SECONDS["query"], count=BACKLOG)
        wait_until(lambda: len(set(scene.ids("end"))) == BACKLOG, 180)
    finally:
        rabbitmq.set_consumer_timeout(1_800_000, 60_000)
    assert "consumer_timeout" not in worker.output
    assert len(scene.ids("begin")) == BACKLOG
