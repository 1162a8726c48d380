"""Limits that two workers share, on each broker: places by key, unique tasks, a rate."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from greenworker.base import units
from greenworker.broker.redis.limits import SIDE_QUEUES
from tests.support.limited_tasks import RATE
from tests.support.limits import LimitScene, open_limit_scene, peak_concurrency
from tests.support.polling import wait_until
from tests.support.redis_server import client
from tests.support.scene import BROKERS
from tests.support.tiers import quick_only


@pytest.fixture(params=quick_only(BROKERS, "rabbitmq"))
def scene(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[LimitScene]:
    with open_limit_scene(str(request.param), tmp_path, request, workers=2) as scene:
        yield scene


def test_limits_hold_over_two_workers(scene: LimitScene) -> None:
    """One scene for all of them: starting workers is what takes the time."""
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
    assert peak_concurrency(large) == peak_concurrency(small) == 2
    assert sorted(line["number"] for line in large if line["begins"]) == [*many]
    assert small[-1]["at"] < large[len(large) // 2]["at"]  # it did not stand behind the other's


def each_worker_has_places_of_its_own(scene: LimitScene) -> None:
    scene.send_for("here", range(40), 0.05, "limits.here")
    wait_until(lambda: len(scene.lines(tenant="here")) == 80, 20.0, "all have run")
    assert 2 < peak_concurrency(scene.lines(tenant="here")) <= 4


def one_of_many_equal_tasks_runs(scene: LimitScene) -> None:
    once = scene.app.tasks["limits.once"]
    results = scene.app.bulk((once, ("one",)) for _ in range(1_000))
    [(task_id, count)] = Counter(result.id for result in results).items()
    assert count == 1_000
    assert once.delay(what="one", held=True).id == task_id  # however it is written, it is the same call
    assert once.delay("two", held=False).get(timeout=10) == "two"
    scene.release("one")
    assert results[0].get(timeout=10) == "one"
    assert len(scene.lines(what="one")) == 1
    again = once.delay("one")  # who has seen the result may send it again
    assert again.id != task_id
    assert again.get(timeout=10) == "one"


def the_rate_is_that_of_both_together(scene: LimitScene) -> None:
    """How near they come to it is measured by the full tier, in test_limits_load.py."""
    seconds = 3
    scene.app.bulk(("limits.steady",) for _ in range(RATE * seconds))
    wait_until(lambda: len(scene.lines(task="limits.steady")) == RATE * seconds, 20.0, "all have run")
    at = [line["at"] for line in scene.lines(task="limits.steady")]
    assert max(at) - min(at) > 0.9 * seconds, "each worker had a rate of its own"


@pytest.mark.full
def test_places_that_redis_has_lost_are_not_there_twice_for_long(
    request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """Others get them at once; whoever had them does not pass them on."""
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


def test_a_worker_that_ends_leaves_its_places_and_what_waits_for_them_to_others(
    request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """It fetches no more messages, which does not mean that there are none: off the list nobody would find them."""
    with open_limit_scene("redis", tmp_path, request, workers=1) as scene, client(scene.url) as redis:
        [worker] = scene.workers
        scene.send_for("large", range(200), 0.05)
        wait_until(lambda: scene.waiting_in_side_queue("large") > 150, 20.0, "most are put aside")
        wait_until(lambda: len(scene.lines()) > 20, 20.0, "it takes what waits aside")
        worker.stop()
        assert redis.keys("greenworker:places:*") == []
        [entry] = redis.zrange(SIDE_QUEUES, 0, -1)
        redis.zadd(SIDE_QUEUES, {entry: (time.time() - units.DAY) * 1e6})  # as if it had not run for a day
        scene.send_for("here", range(1), 3.0, "limits.here")  # keeps it from ending at once
        done = len(scene.lines(tenant="large"))
        worker.start()
        wait_until(lambda: scene.lines(tenant="here"), 20.0, "it works")
        wait_until(lambda: len(scene.lines(tenant="large")) > done + 10, 20.0, "it takes what waits aside")
        worker.stop()
        assert scene.waiting_in_side_queue("large")
        assert redis.zrange(SIDE_QUEUES, 0, -1) == [entry]
