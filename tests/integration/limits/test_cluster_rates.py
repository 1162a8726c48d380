"""The backlog of a cluster-wide rate waits in a side queue, and runs at that rate whatever happens to the workers."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from greenworker.app.remote.survey import survey
from tests.support import speed
from tests.support.polling import wait_until
from tests.support.repository.released import released
from tests.support.scene import BROKERS
from tests.support.scheduling.limited_services import Services, open_services
from tests.support.worker import REPOSITORY

pytestmark = pytest.mark.full


def recipe(rate: str, **more: object) -> dict[str, dict[str, object]]:
    """Return the first section of the guide to rates."""
    return {"limit tests.rate.*": {"rate_limit": rate, "rate_scope": "cluster", "shared": "yes", **more}}


@pytest.fixture(scope="module", params=BROKERS)
def scene(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Services]:
    """Two workers that allow 25 starts a second of ``rate.*``, and one an hour of ``burst.plain``."""
    hourly = {"limit tests.burst.plain": {"rate_limit": "1/h", "rate_scope": "cluster"}}
    priorities = {"queue celery": {"max_priority": 9}} if request.param == "rabbitmq" else {}
    sections = {**recipe("25/s"), **hourly, **priorities}
    with open_services(tmp_path_factory.mktemp("rates"), request, request.param, **sections) as scene:
        scene.start("one", "two", worker={"concurrency": 20}, task={"isolation": "green"})
        yield scene


def wait_until_parked(scene: Services, kind: str, count: int) -> None:
    def count_parked() -> int:
        found = scene.survey()
        return sum(found.parked.get(side.name, 0) for side in found.side_queues if f".{kind}." in side.task)

    wait_until(lambda: count_parked() >= count, 30.0, f"{count} tasks are in side queues", count_parked)


def test_backlog_waits_in_side_queues_and_runs_at_the_rate(scene: Services) -> None:
    scene.send("rate.plain", "steady", count=300)
    wait_until_parked(scene, "rate", 50)
    assert not scene.parked(), "a delay would outlast a change of the rate or of the workers"
    scene.pass_through()
    scene.send("rate.other", "steady")
    scene.ended("steady", 1, task="tests.rate.other")
    assert len(scene.starts("steady")) < 300, "the other name of the shared rate had to wait for the whole backlog"
    scene.ended("steady", 301)
    starts = scene.starts("steady")
    assert starts[-1] - starts[0] > 0.95 * 12
    speed.at_most(starts[-1] - starts[0], 1.05 * 12, "seconds for 301 starts at 25 a second")


def test_urgent_task_passes_the_parked_backlog(scene: Services) -> None:
    usual, urgent = (9, 0) if scene.url.startswith("redis") else (0, 9)
    scene.send("rate.plain", "usual", count=300, priority=usual)
    wait_until_parked(scene, "rate", 100)
    scene.send("rate.plain", "urgent", priority=urgent)
    scene.ended("urgent", 1)
    assert len(scene.starts("usual")) < 290
    scene.ended("usual", 300)


@pytest.mark.parametrize("rate", ["200/s", "0"])
def test_raised_or_lifted_rate_applies_to_the_parked_backlog(scene: Services, rate: str) -> None:
    account = f"raised to {rate}"
    scene.client.control.rate_limit("tests.burst.plain", "1/h", reply=True, limit=2)
    scene.send("burst.plain", account, count=200)
    wait_until_parked(scene, "burst", 190)
    assert len(scene.starts(account)) <= 1
    raised_at = time.time()
    scene.client.control.rate_limit("tests.burst.plain", rate)
    scene.ended(account, 200)
    speed.at_most(scene.starts(account)[-1] - raised_at, 3.0, "seconds for 200 tasks")


def test_backlog_is_demand_only_while_it_waits_for_slots(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    """An autoscaler should add workers only if they would help."""
    with open_services(tmp_path, request, "redis", **recipe("5/s")) as scene:
        scene.start("worker", worker={"concurrency": 30})
        scene.send("rate.plain", "long", 600, count=500)
        wait_until_parked(scene, "rate", 400)
        assert demand(scene) < 100
        wait_until(lambda: demand(scene) > 400, 30.0, "the slots are full", lambda: demand(scene))


def demand(scene: Services) -> int:
    return sum(queue.demand or 0 for queue in survey(scene.client, ["celery"]).queues)


@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
def test_rate_is_shared_with_0_12_whose_parked_tasks_still_run(
    broker: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    environ = {"PYTHONPATH": f"{released('0.12.0', tmp_path)}:{REPOSITORY}"}
    with open_services(tmp_path, request, broker, **recipe("25/s")) as scene:
        (old,) = scene.start("old", environ=environ, worker={"deferred_limit": 50})
        scene.send("rate.plain", "upgrade", count=250)
        wait_until(lambda: scene.parked() > 100, 30.0, "the old worker has parked tasks with a delay")
        scene.start("new")
        scene.send("rate.plain", "upgrade", count=250)
        scene.ended("upgrade", 300, 60.0)
        old.stop()
        scene.ended("upgrade", 500, 120.0)
        starts = scene.starts("upgrade")
        assert len(starts) == 500
        assert min(later - first for first, later in zip(starts, starts[100:], strict=False)) > 0.8 * 4


@pytest.mark.scale
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("broker", ["redis", "rabbitmq"])
def test_backlog_of_ten_minutes_takes_its_time_while_workers_join_and_die(
    broker: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    rate = 25
    count = rate * 600
    with open_services(tmp_path, request, broker, **recipe(f"{rate}/s"), log={"level": "WARNING"}) as scene:
        alive = scene.start("first", "second")
        scene.send_each("tests.rate.plain", [(str(number),) for number in range(count * 2 // 3)])
        scene.send_each("tests.rate.other", [(str(number),) for number in range(count * 2 // 3, count)])
        for number, step in enumerate(["join", "kill", "join", "join", "kill", "stop", "kill", "join"], start=1):
            wait_for_runs(scene, number * rate * 60)
            if step == "join":
                alive += scene.start(f"worker{number}")
            elif step == "kill":
                alive.pop(0).kill()
            else:
                alive.pop(0).stop()
        wait_for_runs(scene, count - rate)
        wait_until(lambda: len({line["account"] for line in scene.journal.lines()}) == count, 120.0, "all have run")
        starts = sorted(line["at"] for line in scene.journal.lines() if line["begins"])
        seconds = starts[-1] - starts[0]
        longest_gap = max(later - first for first, later in itertools.pairwise(starts))
        print(f"{broker}: {len(starts)} starts of {count} tasks in {seconds:.1f} s; longest gap {longest_gap:.2f} s")
        assert 0.99 * 600 < seconds < 1.05 * 600


def wait_for_runs(scene: Services, count: int) -> None:
    """Count the lines without parsing them, which would take a core."""
    journal = scene.journal.path
    wait_until(lambda: journal.exists() and journal.read_bytes().count(b"\n") >= 2 * count, 180.0, f"{count} runs")
