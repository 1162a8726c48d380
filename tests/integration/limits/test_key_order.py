"""With ``max_running = 1`` per key, one worker starts each key's tasks in the order in which they were sent."""

from __future__ import annotations

import itertools
import random
import time
from collections import defaultdict
from collections.abc import Iterator

import pytest

from tests.support.polling import wait_until
from tests.support.scene import BROKERS, port_of
from tests.support.scheduling.limited_services import Services, open_services
from tests.support.scheduling.limits import Line, peak_concurrency
from tests.support.servers.proxy import Proxy

pytestmark = [pytest.mark.full, pytest.mark.environment("scene")]

SECTIONS = {
    "limit tests.running.*": {"max_running": "1 per argument account"},
    "limit tests.shared.*": {"max_running": "1 per header account", "running_scope": "cluster"},
    "limit tests.rate.*": {"max_running": "1 per argument account", "rate_limit": "200/s per argument account"},
}
CASES = [f"{broker} gevent 20" for broker in BROKERS] + ["redis threads 20", "redis gevent 2", "rabbitmq gevent 2"]


@pytest.fixture(scope="module", params=CASES)
def scene(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Services]:
    broker, pool, concurrency = request.param.split()
    with open_services(tmp_path_factory.mktemp("order"), request, broker, **SECTIONS) as scene:
        scene.start("worker", worker={"pool": pool, "concurrency": concurrency}, log={"level": "WARNING"})
        yield scene


@pytest.mark.parametrize(("kind", "batch"), [("running", 1), ("running", 600), ("shared", 7), ("rate", 7)])
def test_tasks_of_a_key_start_in_order(scene: Services, kind: str, batch: int) -> None:
    """Short tasks often end while the next one is on its way to the side queue, and a later one is arriving."""
    chance = random.Random(batch)
    accounts = [f"{kind} {batch} {number}" for number in range(5)]
    sent: list[tuple[str, str]] = []
    for _ in range(600 // batch):
        chosen = chance.choices(accounts, weights=[8, 4, 2, 1, 1], k=batch)
        calls = [
            (f"tests.{kind}.plain", (account, chance.choice([0, 0.002, 0.01])), {}, {"headers": {"account": account}})
            for account in chosen
        ]
        sent += zip(chosen, [result.id for result in scene.client.bulk(calls)], strict=True)
    assert_in_order(scene, sent)


def test_order_holds_when_slow_tasks_follow_quick_ones(scene: Services) -> None:
    """The worker has then taken too many, and returns some to the queue or lets the keys take turns."""
    accounts = [f"slow {number}" for number in range(30)]
    chosen = random.Random(0).choices(accounts, weights=[20] * 3 + [1] * 27, k=300)
    scene.send("free.plain", "quick", count=500)
    ids = scene.send_each("tests.running.plain", [(account, 0.08) for account in chosen])
    assert_in_order(scene, list(zip(chosen, ids, strict=True)))


def test_a_permit_is_not_passed_on_beyond_its_lease_while_the_store_is_away(tmp_path, request, redis_url) -> None:
    """Another worker would get the same permit as soon as the store is back."""
    with open_services(tmp_path, request, "rabbitmq", **SECTIONS) as scene, Proxy(port_of(redis_url)) as proxy:
        store = {"store_url": redis_url.replace(f":{port_of(redis_url)}", f":{proxy.port}")}
        scene.start("one", "two", cluster=store, broker={"lease_timeout": "8s"})
        scene.send("shared.plain", "away", 0.1, count=150, headers={"account": "away"})
        scene.ended("away", 10)
        proxy.refuse()
        proxy.cut()
        wait_until(lambda: time.time() - scene.lines("away")[-1]["at"] > 3.0, 60.0, "the tasks wait")
        assert len(scene.lines("away", begins=False)) < 150
        proxy.refuse(False)
        scene.ended("away", 150)
        assert peak_concurrency(scene.lines("away")) == 1


def assert_in_order(scene: Services, sent: list[tuple[str, str]]) -> None:
    """Wait for the tasks, which are given by account and id, and check the order of their starts."""
    positions = {task_id: position for position, (_, task_id) in enumerate(sent)}

    def started() -> list[Line]:
        return [line for line in scene.journal.lines() if line["begins"] and line["id"] in positions]

    wait_until(lambda: len(started()) == len(sent), 90.0, "all have started", scene.log)
    by_account = defaultdict(list)
    for line in started():
        by_account[line["account"]].append(positions[line["id"]])
    assert [pair for each in by_account.values() for pair in itertools.pairwise(each) if pair[0] > pair[1]] == []
