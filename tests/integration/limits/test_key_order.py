"""With ``max_running = 1`` per key, one worker starts each key's tasks in the order in which they were sent."""

from __future__ import annotations

import itertools
import random
from collections import defaultdict
from collections.abc import Iterator

import pytest

from tests.integration.limits.test_service_limits import Services, open_services
from tests.support.polling import wait_until
from tests.support.scene import BROKERS

pytestmark = pytest.mark.full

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


@pytest.mark.parametrize("kind", ["running", "shared", "rate"])
@pytest.mark.parametrize("batch", [1, 7, 600])
def test_tasks_of_a_key_start_in_order(scene: Services, kind: str, batch: int) -> None:
    """Short tasks often end while the next one is on its way to the side queue, and a later one is arriving."""
    chance = random.Random(batch)
    accounts = [f"{kind} {batch} {number}" for number in range(5)]
    sent: defaultdict[str, list[str]] = defaultdict(list)
    for _ in range(600 // batch):
        chosen = chance.choices(accounts, weights=[8, 4, 2, 1, 1], k=batch)
        calls = [
            (f"tests.{kind}.plain", (account, chance.choice([0, 0.002, 0.01])), {}, {"headers": {"account": account}})
            for account in chosen
        ]
        for account, result in zip(chosen, scene.client.bulk(calls), strict=True):
            sent[account].append(result.id)

    def started() -> dict[str, list[str]]:
        lines = [line for line in scene.journal.lines() if line["begins"]]
        return {account: [line["id"] for line in lines if line["account"] == account] for account in sent}

    count = sum(map(len, sent.values()))
    wait_until(lambda: sum(map(len, started().values())) == count, 60.0, "all have started", scene.log)
    for account, ids in started().items():
        numbers = [sent[account].index(each) for each in ids]
        assert [pair for pair in itertools.pairwise(numbers) if pair[0] > pair[1]] == []
