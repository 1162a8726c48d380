"""Limits shared by two workers, on each broker: permits by key, unique tasks and a rate limit."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from greenworker.base import units
from greenworker.broker.redis.limits import SIDE_QUEUES
from tests.support import speed
from tests.support.polling import wait_until
from tests.support.scene import BROKERS
from tests.support.scheduling.limits import LimitScene, open_limit_scene, peak_concurrency
from tests.support.servers.redis_server import client
from tests.support.task_modules.limited_tasks import RATE
from tests.support.tiers import quick_only


@pytest.fixture(params=quick_only(BROKERS, "rabbitmq"))
def scene(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[LimitScene]:
    with open_limit_scene(str(request.param), tmp_path, request, workers=2) as scene:
        yield scene


def test_limits_apply_across_two_workers(scene: LimitScene) -> None:
    """All checks share one scene, because starting the workers takes most of the time."""
    tenants_have_two_places_each(scene)
    each_worker_has_places_of_its_own(scene)
    one_of_many_equal_tasks_runs(scene)
    the_rate_is_that_of_both_together(scene)


def tenants_have_two_places_each(scene: LimitScene) -> None:
    many, few = range(60), range(4)
    scene.send_for("large", many, 0.02)
    scene.send_for("small", few, 0.02)
    wait_until(lambda: len(scene.lines(begins=False)) == 64, 20.0, "all have run", lambda: len(scene.lines()))
    large, small = scene.lines(tenant="large"), scene.lines(tenant="small")
    for lines in large, small:
        assert peak_concurrency(lines) <= 2
        speed.at_least(peak_concurrency(lines), 2, "tasks of 20 ms that overlap")
    assert sorted(line["number"] for line in large if line["begins"]) == [*many]
    assert small[-1]["at"] < large[len(large) // 2]["at"]  # it did not wait behind the large tenant's backlog


def each_worker_has_places_of_its_own(scene: LimitScene) -> None:
    scene.send_for("here", range(40), 0.05, "limits.here")
    wait_until(lambda: len(scene.lines(tenant="here")) == 80, 20.0, "all have run")
    assert 2 < peak_concurrency(scene.lines(tenant="here")) <= 4


def one_of_many_equal_tasks_runs(scene: LimitScene) -> None:
    once = scene.app.tasks["limits.once"]
    results = scene.app.bulk((once, ("one",)) for _ in range(1_000))
    [(task_id, count)] = Counter(result.id for result in results).items()
    assert count == 1_000
    assert once.delay(what="one", held=True).id == task_id  # keyword and positional forms are the same call
    assert once.delay("two", held=False).get(timeout=10) == "two"
    scene.release("one")
    assert results[0].get(timeout=10) == "one"
    assert len(scene.lines(what="one")) == 1
    again = once.delay("one")  # once the result is visible, the task can be sent again
    assert again.id != task_id
    assert again.get(timeout=10) == "one"


def the_rate_is_that_of_both_together(scene: LimitScene) -> None:
    """test_limits_load.py measures the rate's accuracy."""
    seconds = 3
    scene.app.bulk(("limits.steady",) for _ in range(RATE * seconds))
    wait_until(lambda: len(scene.lines(task="limits.steady")) == RATE * seconds, 20.0, "all have run")
    at = [line["at"] for line in scene.lines(task="limits.steady")]
    assert max(at) - min(at) > 0.9 * seconds, "each worker had a rate of its own"


@pytest.mark.full
def test_limit_recovers_after_redis_loses_permits(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """Other tasks get the lost permits at once, but the previous holders do not pass theirs on."""
    with open_limit_scene("redis", tmp_path, request, workers=1, lease_timeout="6s") as scene:
        scene.send_for("large", range(300), 0.05)
        with client(scene.url) as redis:

            def given_twice() -> bool:
                for key in redis.keys("greenworker:places:*"):
                    redis.delete(key)
                return peak_concurrency(scene.lines()) > 2

            wait_until(given_twice, 20.0, "others have got the places, too")
        wait_until(lambda: len(scene.lines(begins=False)) == 300, 30.0, "all have run")
        begins = [line["begins"] for line in scene.lines()]
        running = [2 * sum(begins[:end]) - end for end in range(1, len(begins) + 1)]
        assert max(running[-100:]) == 2


@pytest.mark.full
def test_stopping_worker_releases_permits_and_keeps_side_queue_listed(
    request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """A stopping worker fetches nothing, but the side queue is not empty. Unlisted, it would never be consumed."""
    with open_limit_scene("redis", tmp_path, request, workers=1) as scene, client(scene.url) as redis:
        [worker] = scene.workers
        scene.send_for("large", range(200), 0.05)
        wait_until(lambda: scene.waiting_in_side_queue("large") > 150, 20.0, "most are put aside")
        wait_until(lambda: len(scene.lines()) > 20, 20.0, "it takes what waits aside")
        worker.stop()
        assert redis.keys("greenworker:places:*.side.*") == []
        [entry] = redis.zrange(SIDE_QUEUES, 0, -1)
        redis.zadd(SIDE_QUEUES, {entry: (time.time() - units.DAY) * 1e6})  # as if it had not run for a day
        scene.send_for("here", range(1), 3.0, "limits.here")  # delays the shutdown
        done = len(scene.lines(tenant="large"))
        worker.start()
        wait_until(lambda: scene.lines(tenant="here"), 20.0, "it works")
        wait_until(lambda: len(scene.lines(tenant="large")) > done + 10, 20.0, "it takes what waits aside")
        worker.stop()
        assert scene.waiting_in_side_queue("large")
        assert redis.zrange(SIDE_QUEUES, 0, -1) == [entry]
